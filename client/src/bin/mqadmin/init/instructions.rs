//! What `init` prints: the next commands and the clients' settings.

use std::net::IpAddr;
use std::path::Path;

use super::plan::{PROBE_PORT, Plan};
use super::quote;
use crate::host::directory::{self, ADMINISTRATOR, ENVIRONMENT, HAPROXY, HAPROXY_KEEPALIVED, HAPROXY_RULES};

const SECURITY: &str = "  JVM      -Dtls.enable=true -Dtls.test.mode.enable=false -Dtls.client.authServer=true -Dtls.client.trustCertPath=ca.pem
  Java     pass new AclClientRPCHook(new SessionCredentials(USER, PASSWORD)) to each producer and consumer
  Spring   rocketmq.producer.access-key, .secret-key and .tls-enable=true; rocketmq.consumer.access-key and .secret-key;
           tlsEnable = \"true\" on each @RocketMQMessageListener";

/// `tests/hosts` applies these lines to its clients.
const FAILOVER: &str = "
Without --virtual-ips or --load-balancer, a lost host stalls some queues until the clients' 30 s timeouts expire. To shorten that:
  JVM      -Dcom.rocketmq.remoting.client.connect.timeout=1000 -Dcom.rocketmq.remoting.client.channel.maxIdleTimeSeconds=4
  Client   setPollNameServerInterval(1000); setHeartbeatBrokerInterval(2000); setMqClientApiTimeout(1000)
  Producer setSendLatencyFaultEnable(true)";

pub(super) fn text(plan: &Plan, dir: &Path) -> String {
    let path = |name: &str| quote(&dir.join(name).display().to_string());
    let mut lines = vec![format!("Wrote the settings of cluster {} to {}.", plan.cluster, dir.display())];
    if plan.secure {
        lines.push(
            "Keep it private and back it up: it holds the CA's key and the administrator's password."
                .to_owned(),
        );
    }
    if !plan.virtual_ips.is_empty() {
        lines.push(
            "\nInstall keepalived, nftables and curl on the brokers' hosts, and allow VRRP between them."
                .to_owned(),
        );
    }
    if let Some(name) = &plan.load_balancer {
        lines.push(format!(
            "\nSet up the load balancer {name} with the ports and checks in {}.\nHAProxy also needs: nft -f {}\n\
             Two HAProxy machines share its address with {}.",
            path(HAPROXY), path(HAPROXY_RULES), path(HAPROXY_KEEPALIVED)
        ));
        if name.parse::<IpAddr>().is_err() {
            lines.push(format!("In that file, replace {name} with its IP address."));
        }
    }
    if let Some(target) = plan.custom_config_dir() {
        lines.push(format!(
            "\nCopy {} to {target} on each host, and check and start the servers that it has files for:",
            path("hosts/HOST")
        ));
        lines.extend(["namesrv", "broker"].map(|server| {
            format!(
                "  mq{server} config check -c {target}/{server}.toml\n  mq{server} -c {target}/{server}.toml"
            )
        }));
        lines.push(format!("Then, on this machine:\n  {}", directory::command(dir, "bootstrap")));
    } else {
        lines.push(format!(
            "\nInstall and start the cluster over ssh:\n  {} --package FILE",
            directory::command(dir, "install")
        ));
    }
    lines.push(format!("  . {}\n  mqadmin status", path(ENVIRONMENT)));
    if let Some((_, host)) = plan.brokers().next().filter(|_| plan.secure && plan.overrides.enables_console())
    {
        let address = host.address(PROBE_PORT);
        lines.push(format!(
            "\nLog in to https://{address}/ as {ADMINISTRATOR}, with the password in {ENVIRONMENT}."
        ));
    }
    lines.push(format!(
        "\nRemoting clients need:\n  Address  namesrvAddr={}",
        plan.name_server_addresses().join(";")
    ));
    let needs_credentials = plan.secure && !plan.allow_anonymous;
    lines.extend(needs_credentials.then(|| format!("  CA       {}\n{SECURITY}", path("pki/ca.pem"))));
    lines.extend((plan.stable_hosts().is_empty() && plan.brokers().count() > 1).then(|| FAILOVER.to_owned()));
    lines.join("\n")
}
