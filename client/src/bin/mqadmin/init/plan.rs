//! The validated layout of a new cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use mq_protocol::internal::DELAY_MS_LIMIT_MAX;
use mq_protocol::names::NODE_CERTIFICATE_NAME;

use super::Init;
use super::overrides::Overrides;
use crate::certificates;
use crate::error::{CliError, CliResult};
use crate::host::directory::DEFAULT_CONFIG_DIR;
use crate::options::GlobalOptions;

pub(super) const CLIENT_PORT: u16 = 8081;
pub(super) const PROBE_PORT: u16 = 8082;
pub(super) const BROKER_API_PORT: u16 = 10911;
pub(super) const NAME_API_PORT: u16 = 9876;
/// RocketMQ's default.
const DEFAULT_CLUSTER: &str = "DefaultCluster";
const CLUSTER_BYTES_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 32;
const INTERFACE_BYTES_MAX: usize = 15;
const MEMBERS_MAX: usize = 9;

#[derive(Debug)]
pub(super) struct Plan {
    pub cluster: String,
    /// The brokers' hosts come first.
    pub hosts: Vec<Host>,
    pub client_names: Vec<String>,
    pub virtual_ips: Vec<IpAddr>,
    pub interface: String,
    pub load_balancer: Option<String>,
    pub config_dir: String,
    pub data_dir: String,
    pub node_name: String,
    pub timers: String,
    pub ipv6: bool,
    pub secure: bool,
    pub allow_plaintext: bool,
    pub allow_anonymous: bool,
    pub overrides: Overrides,
    groups: u8,
    group_prefix: String,
}

/// A machine and the names of the nodes that it runs.
#[derive(Debug)]
pub(super) struct Host {
    pub name: String,
    pub broker: Option<String>,
    pub name_server: Option<String>,
}

impl Host {
    pub(super) fn address(&self, port: u16) -> String {
        address(&self.name, port)
    }

    /// Returns the node after which the host's certificate is named.
    pub(super) fn node(&self) -> &str {
        self.broker.as_deref().or(self.name_server.as_deref()).unwrap_or_default()
    }
}

impl Plan {
    pub(super) fn new(options: &GlobalOptions, arguments: &Init) -> CliResult<Self> {
        if options.namesrv.is_some() || options.broker.is_some() {
            return Err(CliError::usage(
                "init contacts no server; to place the name servers, use --name-servers",
            ));
        }
        let name_servers =
            if arguments.name_servers.is_empty() { &arguments.hosts } else { &arguments.name_servers };
        check_members(&arguments.hosts)?;
        check_members(name_servers)?;
        let node = |letter, list: &[String], name: &String| {
            list.iter().position(|other| other == name).map(|index| format!("{letter}{}", index + 1))
        };
        let further = name_servers.iter().filter(|name| !arguments.hosts.contains(name));
        let hosts = arguments.hosts.iter().chain(further).map(|name| Host {
            name: name.clone(),
            broker: node('b', &arguments.hosts, name),
            name_server: node('n', name_servers, name),
        });
        let hosts: Vec<_> = hosts.collect();
        let plan = Self {
            cluster: cluster_name(options.cluster_name.as_deref().unwrap_or(DEFAULT_CLUSTER))?,
            client_names: arguments.client_names.clone(),
            virtual_ips: arguments.virtual_ips.clone(),
            interface: arguments.interface.clone().unwrap_or_else(|| "eth0".to_owned()),
            load_balancer: arguments.load_balancer.clone(),
            config_dir: arguments.config_dir.clone(),
            data_dir: arguments.data_dir.clone(),
            node_name: node_name(options.security.node_name())?,
            timers: arguments.timers.clone(),
            ipv6: arguments.ipv6
                || arguments.virtual_ips.iter().any(IpAddr::is_ipv6)
                || hosts
                    .iter()
                    .map(|host| &host.name)
                    .chain(&arguments.load_balancer)
                    .any(|name| is_ipv6(name)),
            secure: !arguments.insecure,
            allow_plaintext: arguments.allow_plaintext || arguments.allow_anonymous,
            allow_anonymous: arguments.allow_anonymous,
            overrides: Overrides::new(arguments)?,
            groups: arguments.groups,
            group_prefix: arguments.group_prefix.clone(),
            hosts,
        };
        plan.check_names()?;
        plan.check_stable_hosts()?;
        Ok(plan)
    }

    fn check_names(&self) -> CliResult {
        if let Some(host) = self.hosts.iter().find(|host| is_loopback(&host.name) && self.hosts.len() > 1) {
            return Err(CliError::usage(format!(
                "{} is a loopback address, which the other hosts cannot reach; for one machine, use `mqbroker dev`",
                host.name
            )));
        }
        if self
            .hosts
            .iter()
            .map(|host| &host.name)
            .chain(&self.client_names)
            .chain(&self.load_balancer)
            .any(|name| *name == self.node_name)
        {
            return Err(CliError::usage(format!(
                "{} marks certificates as nodes' and cannot be a host",
                self.node_name
            )));
        }
        if !self.secure && self.custom_node_name().is_some() {
            return Err(CliError::usage("--node-name contradicts --insecure"));
        }
        Ok(())
    }

    fn check_stable_hosts(&self) -> CliResult {
        let names = self.stable_hosts();
        if names.len() > self.groups.into() {
            return Err(CliError::usage(format!(
                "{} virtual IPs; the limit is one per broker group, {}",
                names.len(),
                self.groups
            )));
        }
        if !self.virtual_ips.is_empty() && self.custom_config_dir().is_some() {
            return Err(CliError::usage(
                "--virtual-ips needs the systemd units, which --config-dir excludes",
            ));
        }
        for (index, name) in names.iter().enumerate() {
            if names[..index].contains(name) {
                return Err(CliError::usage(format!("virtual IP {name} is listed twice")));
            }
            if self.hosts.iter().any(|host| host.name == *name) {
                return Err(CliError::usage(format!(
                    "{name} is a host; a stable address must outlive every host"
                )));
            }
        }
        Ok(())
    }

    /// Returns the virtual IPs or the load balancer.
    pub(super) fn stable_hosts(&self) -> Vec<String> {
        self.virtual_ips.iter().map(IpAddr::to_string).chain(self.load_balancer.clone()).collect()
    }

    /// Returns the `host:port` of each broker group, if there are stable hosts.
    pub(super) fn stable_addresses(&self) -> BTreeMap<String, String> {
        let hosts = self.stable_hosts().into_iter().cycle();
        self.groups().zip(hosts).map(|((group, port), host)| (group, address(&host, port))).collect()
    }

    pub(super) fn name_server_addresses(&self) -> Vec<String> {
        self.name_servers().map(|(_, host)| host.address(NAME_API_PORT)).collect()
    }

    pub(super) fn custom_config_dir(&self) -> Option<&str> {
        Some(self.config_dir.as_str()).filter(|dir| *dir != DEFAULT_CONFIG_DIR)
    }

    pub(super) fn custom_node_name(&self) -> Option<&str> {
        Some(self.node_name.as_str()).filter(|name| *name != NODE_CERTIFICATE_NAME)
    }

    pub(super) fn brokers(&self) -> impl Iterator<Item = (&str, &Host)> {
        self.hosts.iter().filter_map(|host| Some((host.broker.as_deref()?, host)))
    }

    /// Returns the name servers in the order of their node names.
    pub(super) fn name_servers(&self) -> impl Iterator<Item = (&str, &Host)> {
        let mut nodes: Vec<_> =
            self.hosts.iter().filter_map(|host| Some((host.name_server.as_deref()?, host))).collect();
        nodes.sort_by_key(|(node, _)| *node);
        nodes.into_iter()
    }

    /// Returns the name and the remoting port of each broker group.
    pub(super) fn groups(&self) -> impl Iterator<Item = (String, u16)> {
        let all = ('a'..='z').zip((BROKER_API_PORT..).step_by(10));
        all.take(self.groups.into()).map(|(letter, port)| (format!("{}-{letter}", self.group_prefix), port))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let counts = [("broker", self.brokers().count()), ("name server", self.name_servers().count())];
        let sizes = counts.into_iter().filter_map(|(kind, count)| match count {
            1 | 2 => Some(format!("a {kind} group of {count} tolerates no failure; use three hosts")),
            4 | 6 | 8 => Some(format!(
                "a {kind} group of {count} tolerates no more failures than one of {}",
                count - 1
            )),
            _ => None,
        });
        let open = "without TLS and access control, whoever reaches a port is an administrator; \
                    --allow-anonymous opens only what applications need";
        let anonymous = "whoever reaches a client or API port can read, send and delete messages";
        let exposure = [(!self.secure).then_some(open), self.allow_anonymous.then_some(anonymous)];
        sizes
            .chain(exposure.into_iter().flatten().map(str::to_owned))
            .chain(self.overrides.warning.clone())
            .collect()
    }
}

/// Parses the name or address of one machine.
pub(crate) fn host(text: &str) -> Result<String, String> {
    let host = certificates::host(text)?;
    if host.starts_with('*') || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified() || ip.is_multicast())
    {
        return Err("expected the name or address of one machine, not a wildcard".to_owned());
    }
    Ok(host)
}

pub(super) fn virtual_ip(text: &str) -> Result<IpAddr, String> {
    let address = host(text).ok().filter(|host| !is_loopback(host)).and_then(|host| host.parse().ok());
    address.ok_or_else(|| {
        "expected an IP address in the hosts' network, without a port or prefix length".to_owned()
    })
}

pub(super) fn interface(text: &str) -> Result<String, String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=INTERFACE_BYTES_MAX).contains(&text.len()) || !text.bytes().all(is_valid) {
        return Err(format!("expected 1 to {INTERFACE_BYTES_MAX} letters, digits, '.', '_' or '-'"));
    }
    Ok(text.to_owned())
}

/// Parses a directory on the hosts. It appears in TOML, systemd units and commands.
pub(super) fn remote_dir(text: &str) -> Result<String, String> {
    let dir = text.trim_end_matches('/');
    if !dir.starts_with('/')
        || !dir.chars().all(|letter| letter.is_alphanumeric() || "/._+@-".contains(letter))
    {
        return Err("expected an absolute path of letters, digits and . _ + @ -".to_owned());
    }
    Ok(dir.to_owned())
}

pub(crate) fn address(host: &str, port: u16) -> String {
    if is_ipv6(host) { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn is_ipv6(host: &str) -> bool {
    host.parse::<Ipv6Addr>().is_ok()
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn check_members(hosts: &[String]) -> CliResult {
    if hosts.len() > MEMBERS_MAX {
        return Err(CliError::usage(format!(
            "{} hosts; a group has at most {MEMBERS_MAX} members",
            hosts.len()
        )));
    }
    match hosts.iter().enumerate().find(|(index, host)| hosts[..*index].contains(host)) {
        Some((_, host)) => Err(CliError::usage(format!("host {host} is listed twice"))),
        None => Ok(()),
    }
}

fn cluster_name(name: &str) -> CliResult<String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=CLUSTER_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_valid) || name.starts_with('.')
    {
        return Err(CliError::usage(format!(
            "cluster name {name:?}: expected 1 to {CLUSTER_BYTES_MAX} letters, digits, '.', '_' or '-', not starting with '.'"
        )));
    }
    Ok(name.to_owned())
}

pub(super) fn group_prefix(text: &str) -> Result<String, String> {
    let is_valid = text.len() <= PREFIX_BYTES_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    is_valid.then(|| text.to_owned()).ok_or_else(|| {
        format!(
            "expected 1 to {PREFIX_BYTES_MAX} letters, digits, '_' or '-', starting with a letter or digit"
        )
    })
}

pub(super) fn delay_levels(text: &str) -> Result<String, String> {
    let (levels, delays) = (Vec::from_iter(text.split_whitespace()), mq_remoting::delay_levels::parse(text)?);
    match levels.iter().zip(delays).find(|(_, ms)| *ms > DELAY_MS_LIMIT_MAX) {
        Some((level, _)) => Err(format!("{level} exceeds the limit of {}d", DELAY_MS_LIMIT_MAX / 86_400_000)),
        None => Ok(levels.join(" ")),
    }
}

fn node_name(name: &str) -> CliResult<String> {
    let parsed = host(name).ok().filter(|name| name.parse::<IpAddr>().is_err());
    parsed.ok_or_else(|| CliError::usage(format!("--node-name {name:?} is not a DNS name")))
}
