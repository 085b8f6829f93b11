//! `init`: the settings and certificates of a new cluster, in one directory per host.

mod plan;
mod settings;

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, value_parser};
use mq_runtime::random::Random;
use serde_json::json;

use self::plan::{CLIENT_PORT, Host, NAME_API_PORT, Plan};
use crate::certificates::{self, PRIVATE_MODE, PUBLIC_MODE};
use crate::error::{CliError, CliResult};
use crate::files::{self, at};
use crate::options::GlobalOptions;
use crate::output;

const ADMINISTRATOR: &str = "admin";

#[derive(Debug, Args)]
#[command(after_help = "-c sets the name of the new cluster [default: DefaultCluster].")]
pub(crate) struct Init {
    /// DNS names or IP addresses of the hosts, usually three. Each runs a broker and a name server
    #[arg(value_name = "HOST", required = true, value_delimiter = ',', value_parser = plan::host)]
    hosts: Vec<String>,
    /// Directory to write; it must be absent or empty
    #[arg(long, default_value = "raftmq-cluster")]
    dir: PathBuf,
    /// Number of broker groups. Every broker is a member of each
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=26))]
    groups: u8,
    /// Run the name servers on these hosts instead, separated by commas
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = plan::host)]
    name_servers: Vec<String>,
    /// Further DNS name or IP address for every certificate, such as a load balancer's; repeat it for several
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
    /// Use RocketMQ's defaults: the VIP ports, topics that the first send creates, and at most 32 messages per receive
    #[arg(long)]
    rocketmq_defaults: bool,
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
    if options.json { output::json(&summary(&plan, &absolute)) } else { output::line(next_steps(&plan, dir)) }
}

/// Creates the output directory, or takes over an empty one.
fn claim(dir: &Path) -> CliResult {
    fs::create_dir_all(dir).map_err(at(dir))?;
    if fs::read_dir(dir).map_err(at(dir))?.next().is_some() {
        return Err(at(dir)("not empty; init never overwrites, so choose another --dir"));
    }
    set_mode(dir, 0o700)?;
    // Of two concurrent runs, one fails here.
    create_dir(&dir.join("hosts"))
}

fn write(plan: &Plan, dir: &Path) -> CliResult {
    let pki = dir.join("pki");
    let ca = plan.secure.then(|| certificates::default_ca(&pki)).transpose()?;
    for host in &plan.hosts {
        let target = host_dir(dir, host);
        create_dir(&target)?;
        if let Some(node) = &host.name_server {
            create_file(&target.join("namesrv.toml"), &settings::name_server(plan, node), PUBLIC_MODE)?;
        }
        if let Some(node) = &host.broker {
            create_file(&target.join("broker.toml"), &settings::broker(plan, node), PUBLIC_MODE)?;
        }
        let Some(ca) = &ca else { continue };
        let names = [&host.name].into_iter().chain(&plan.client_names).cloned().collect();
        let own = certificates::default_certificate(&pki, host.node(), names, &plan.node_name)?;
        create_dir(&target.join("tls"))?;
        for (source, name, mode) in [
            (&ca.certificate, "tls/ca.pem", PUBLIC_MODE),
            (&own.certificate, "tls/node.pem", PUBLIC_MODE),
            (&own.key, "tls/node.key", PRIVATE_MODE),
        ] {
            create_file(&target.join(name), &fs::read_to_string(source).map_err(at(source))?, mode)?;
        }
    }
    let mut variables = vec![("NAMESRV_ADDR", name_server_addresses(plan).join(";"))];
    if let Some(ca) = &ca {
        let random = Random::from_os();
        variables.extend([
            ("MQADMIN_TLS_CA", ca.certificate.display().to_string()),
            ("MQADMIN_ACCESS_KEY", ADMINISTRATOR.to_owned()),
            ("MQADMIN_SECRET_KEY", format!("{:016x}{:016x}", random.u64(), random.u64())),
        ]);
    }
    let mut lines: Vec<_> =
        variables.iter().map(|(name, value)| format!("export {name}={}\n", quote(value))).collect();
    if !plan.secure {
        lines.push("unset MQADMIN_TLS MQADMIN_TLS_CA MQADMIN_ACCESS_KEY MQADMIN_SECRET_KEY\n".to_owned());
    }
    create_file(&dir.join("admin.env"), &lines.concat(), PRIVATE_MODE)
}

fn summary(plan: &Plan, dir: &Path) -> serde_json::Value {
    let host = |host: &Host| json!({ "host": host.name, "directory": host_dir(dir, host), "broker": host.broker, "name_server": host.name_server });
    let group = |(name, port): (String, u16)| json!({ "name": name, "remoting_port": port });
    json!({
        "cluster": plan.cluster,
        "directory": dir,
        "secure": plan.secure,
        "hosts": plan.hosts.iter().map(host).collect::<Vec<_>>(),
        "broker_groups": plan.groups().map(group).collect::<Vec<_>>(),
        "name_servers": name_server_addresses(plan),
        "endpoints": plan.brokers().map(|(_, host)| host.address(CLIENT_PORT)).collect::<Vec<_>>(),
        "environment": dir.join("admin.env"),
        "ca": plan.secure.then(|| dir.join("pki/ca.pem")),
        "administrator": plan.secure.then_some(ADMINISTRATOR),
    })
}

fn next_steps(plan: &Plan, dir: &Path) -> String {
    let path = |name: &str| quote(&dir.join(name).display().to_string());
    let mut lines = vec![
        format!("Wrote the settings of cluster {} to {}.", plan.cluster, dir.display()),
        "\nInstall the package on every host, then copy the settings and start the servers:".to_owned(),
    ];
    for host in &plan.hosts {
        let (name, files) = (&host.name, path(&format!("hosts/{}", host.name)));
        lines.push(format!("  tar -C {files} -c . | ssh {name} sudo tar -C /etc/raftmq -x --no-same-owner"));
        if plan.secure {
            lines.push(format!("  ssh {name} sudo chown raftmq /etc/raftmq/tls/node.key"));
        }
        let units = [
            host.name_server.as_ref().map(|_| " raftmq-namesrv"),
            host.broker.as_ref().map(|_| " raftmq-broker"),
        ];
        lines.push(format!(
            "  ssh {name} sudo systemctl enable --now{}",
            units.into_iter().flatten().collect::<String>()
        ));
    }
    lines.push(format!("\nThen, on this machine:\n  . {}", path("admin.env")));
    if plan.secure {
        let (certificate, key) = (path("pki/b1.pem"), path("pki/b1.key"));
        let node_name =
            plan.custom_node_name().map(|name| format!(" --node-name {name}")).unwrap_or_default();
        lines.push(format!(
            "  printenv MQADMIN_SECRET_KEY | mqadmin createUser -u {ADMINISTRATOR} -t Super --password-file - --timeout 60s \\\n    \
             --node-certificate {certificate} --node-key {key}{node_name}"
        ));
    }
    lines.push("  mqadmin status".to_owned());
    if plan.secure {
        lines.push(format!(
            "\nKeep {} private and back it up: it holds the CA's key and the administrator's password.",
            dir.display()
        ));
    }
    lines.join("\n")
}

fn name_server_addresses(plan: &Plan) -> Vec<String> {
    plan.name_servers().map(|(_, host)| host.address(NAME_API_PORT)).collect()
}

fn host_dir(dir: &Path, host: &Host) -> PathBuf {
    dir.join("hosts").join(&host.name)
}

/// Quotes a word for a POSIX shell, if it needs it.
fn quote(word: &str) -> String {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

fn create_dir(path: &Path) -> CliResult {
    fs::create_dir(path).map_err(at(path))?;
    set_mode(path, 0o755)
}

fn create_file(path: &Path, text: &str, mode: u32) -> CliResult {
    files::create(path, text, mode).map_err(at(path))?;
    set_mode(path, mode)
}

/// Overrides the umask: copies keep these modes, and the servers read them as another user.
fn set_mode(path: &Path, mode: u32) -> CliResult {
    #[cfg(unix)]
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).map_err(at(path))?;
    Ok(())
}
