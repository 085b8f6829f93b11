//! `init`: the settings and certificates of a new cluster, in one directory per host.

mod instructions;
mod overrides;
mod plan;
mod settings;
mod stable_address;

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::{Args, value_parser};
use mq_runtime::random::Random;
use serde_json::json;

use self::plan::{CLIENT_PORT, Host, Plan};
pub(crate) use self::plan::{address, host as parse_host, is_loopback};
pub(crate) use self::stable_address::replace_backend;
use crate::certificates::{self, PRIVATE_MODE, PUBLIC_MODE};
use crate::error::{CliError, CliResult};
use crate::files::{self, at};
use crate::host::directory::{
    self, ADMINISTRATOR, DEFAULT_CONFIG_DIR, DEFAULT_DIRECTORY, ENVIRONMENT, HAPROXY, HAPROXY_KEEPALIVED,
    HAPROXY_RULES, KEEPALIVED, MANIFEST, Manifest,
};
use crate::options::GlobalOptions;
use crate::output;

#[derive(Debug, Args)]
#[command(after_help = "-c sets the name of the new cluster [default: DefaultCluster].")]
pub(crate) struct Init {
    /// DNS names or IP addresses of the hosts, usually three. Each runs a broker and a name server
    #[arg(value_name = "HOST", required = true, value_delimiter = ',', value_parser = plan::host)]
    hosts: Vec<String>,
    /// Directory to write; it must be absent or empty
    #[arg(long, default_value = DEFAULT_DIRECTORY)]
    dir: PathBuf,
    /// Number of broker groups. Every broker is a member of each
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=26))]
    groups: u8,
    /// Name the broker groups PREFIX-a, PREFIX-b and so on
    #[arg(long, value_name = "PREFIX", default_value = "broker", value_parser = plan::group_prefix)]
    group_prefix: String,
    /// Run the name servers on these hosts instead, separated by commas
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = plan::host)]
    name_servers: Vec<String>,
    /// Unused addresses in the hosts' network that keepalived moves between them, usually one per broker group, separated by commas
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', value_parser = plan::virtual_ip, group = "stable_address")]
    virtual_ips: Vec<IpAddr>,
    /// Network interface for the virtual IPs, or for HAProxy's address [default: eth0]
    #[arg(long, value_name = "NAME", value_parser = plan::interface, requires = "stable_address")]
    interface: Option<String>,
    /// DNS name or IP address of a TCP load balancer in front of the brokers
    #[arg(long, value_name = "HOST", value_parser = plan::host, group = "stable_address")]
    load_balancer: Option<String>,
    /// Directory of the settings and certificates on the hosts. The systemd units need the default
    #[arg(long, value_name = "DIR", default_value = DEFAULT_CONFIG_DIR, value_parser = plan::remote_dir)]
    config_dir: String,
    /// Directory of the data on the hosts
    #[arg(long, value_name = "DIR", default_value = "/var/lib/raftmq", value_parser = plan::remote_dir)]
    data_dir: String,
    /// Further DNS name or IP address for every certificate; repeat it for several
    #[arg(long = "client-name", value_name = "HOST", value_delimiter = ',', value_parser = certificates::host, conflicts_with = "insecure")]
    client_names: Vec<String>,
    /// Timer profile: lan for round trips of up to 100 ms, wan for up to 250 ms, test for one busy machine
    #[arg(long, default_value = "lan", value_parser = ["lan", "wan", "test"])]
    timers: String,
    /// Listen on IPv6 as well. Implied if a host is an IPv6 address
    #[arg(long)]
    ipv6: bool,
    /// Leave out TLS and access control: whoever reaches a port is an administrator
    #[arg(long)]
    insecure: bool,
    /// Also accept clients that do not use TLS
    #[arg(long, conflicts_with = "insecure")]
    allow_plaintext: bool,
    /// Serve applications and RocketMQ's tools without credentials or TLS. Nodes keep mutual TLS, and the console its login
    #[arg(long, conflicts_with = "insecure")]
    allow_anonymous: bool,
    /// Delay levels, as in RocketMQ's messageDelayLevel: "1s 5m 2h" [default: RocketMQ's 18 levels]
    #[arg(long, value_name = "DELAYS", value_parser = plan::delay_levels)]
    delay_levels: Option<String>,
    /// Use RocketMQ's defaults: the VIP ports, topics that the first send creates, no gRPC namespaces, and at most 32 messages per receive
    #[arg(long)]
    rocketmq_defaults: bool,
    /// Further setting of the brokers, with a dotted key and a TOML value; repeat it for several
    #[arg(long, value_name = "KEY=VALUE", value_parser = overrides::parse)]
    set: Vec<overrides::Override>,
}

pub(crate) fn run(options: &GlobalOptions, arguments: &Init) -> CliResult {
    let plan = Plan::new(options, arguments)?;
    let dir = &arguments.dir;
    let absolute = std::path::absolute(dir).map_err(at(dir))?;
    if absolute.to_str().is_none() {
        return Err(CliError::usage(format!("--dir {}: the path is not valid UTF-8", absolute.display())));
    }
    claim(dir)?;
    write(&plan, &absolute)
        .map_err(|error| error.with_note(&format!("remove {} before you try again", dir.display())))?;
    plan.warnings().iter().for_each(output::warning);
    if options.json {
        output::json(&summary(&plan, &absolute))
    } else {
        output::line(instructions::text(&plan, dir))
    }
}

/// Creates the output directory, or takes over an empty one.
fn claim(dir: &Path) -> CliResult {
    fs::create_dir_all(dir).map_err(at(dir))?;
    if fs::read_dir(dir).map_err(at(dir))?.next().is_some() {
        return Err(at(dir)("not empty; init never overwrites, so choose another --dir"));
    }
    files::set_mode(dir, 0o700)?;
    // Of two concurrent runs, one fails here.
    files::create_dir(&dir.join("hosts"))
}

fn write(plan: &Plan, dir: &Path) -> CliResult {
    let pki = dir.join("pki");
    let ca = plan.secure.then(|| certificates::default_ca(&pki)).transpose()?;
    for (position, host) in plan.hosts.iter().enumerate() {
        let target = host_dir(dir, host);
        files::create_dir(&target)?;
        if let Some(node) = &host.name_server {
            files::write(&target.join("namesrv.toml"), &settings::name_server(plan, node), PUBLIC_MODE)?;
        }
        if let Some(node) = &host.broker {
            files::write(&target.join("broker.toml"), &settings::broker(plan, node), PUBLIC_MODE)?;
        }
        if host.broker.is_some() && !plan.virtual_ips.is_empty() {
            files::write(&target.join(KEEPALIVED), &stable_address::keepalived(plan, position), PUBLIC_MODE)?;
        }
        let Some(ca) = &ca else { continue };
        let names = [vec![host.name.clone()], plan.client_names.clone(), plan.stable_hosts()].concat();
        certificates::issue_to_host(&pki, host.node(), names, &plan.node_name, &target.join("tls"))?;
        files::copy(&ca.certificate, &target.join("tls/ca.pem"), PUBLIC_MODE)?;
    }
    if let Some(address) = &plan.load_balancer {
        files::write(
            &dir.join(HAPROXY_KEEPALIVED),
            &stable_address::haproxy_keepalived(plan, address),
            PUBLIC_MODE,
        )?;
        files::write(&dir.join(HAPROXY), &stable_address::haproxy(plan), PUBLIC_MODE)?;
        files::write(&dir.join(HAPROXY_RULES), &stable_address::haproxy_rules(plan), PUBLIC_MODE)?;
    }
    let (config_dir, stable_addresses) =
        (plan.custom_config_dir().map(str::to_owned), plan.stable_addresses());
    directory::write_json(&dir.join(MANIFEST), &Manifest { is_new: true, config_dir, stable_addresses })?;
    let mut variables = vec![("NAMESRV_ADDR", plan.name_server_addresses().join(";"))];
    if let Some(ca) = &ca {
        let random = Random::from_os();
        variables.extend([
            ("MQADMIN_TLS_CA", ca.certificate.display().to_string()),
            ("MQADMIN_ACCESS_KEY", ADMINISTRATOR.to_owned()),
            ("MQADMIN_SECRET_KEY", format!("{:016x}{:016x}", random.u64(), random.u64())),
        ]);
    }
    let mut lines: Vec<_> = variables.iter().map(|(name, value)| directory::export(name, value)).collect();
    if !plan.secure {
        lines.push("unset MQADMIN_TLS MQADMIN_TLS_CA MQADMIN_ACCESS_KEY MQADMIN_SECRET_KEY\n".to_owned());
    }
    files::write(&dir.join(ENVIRONMENT), &lines.concat(), PRIVATE_MODE)
}

fn summary(plan: &Plan, dir: &Path) -> serde_json::Value {
    let host = |host: &Host| json!({ "host": host.name, "directory": host_dir(dir, host), "broker": host.broker, "name_server": host.name_server });
    let group = |(name, port): (String, u16)| json!({ "name": name, "remoting_port": port });
    json!({
        "cluster": plan.cluster,
        "directory": dir,
        "secure": plan.secure,
        "allow_plaintext": plan.allow_plaintext,
        "allow_anonymous": plan.allow_anonymous,
        "hosts": plan.hosts.iter().map(host).collect::<Vec<_>>(),
        "broker_groups": plan.groups().map(group).collect::<Vec<_>>(),
        "name_servers": plan.name_server_addresses(),
        "endpoints": plan.brokers().map(|(_, host)| host.address(CLIENT_PORT)).collect::<Vec<_>>(),
        "stable_addresses": plan.stable_addresses(),
        "environment": dir.join(ENVIRONMENT),
        "ca": plan.secure.then(|| dir.join("pki/ca.pem")),
        "administrator": plan.secure.then_some(ADMINISTRATOR),
    })
}

fn host_dir(dir: &Path, host: &Host) -> PathBuf {
    dir.join("hosts").join(&host.name)
}

/// Quotes a word for a POSIX shell, if it needs it.
pub(crate) fn quote(word: &str) -> String {
    let is_plain =
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}
