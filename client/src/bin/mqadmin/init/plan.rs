//! The validated layout of a new cluster.

use std::net::{IpAddr, Ipv6Addr};

use mq_protocol::names::NODE_CERTIFICATE_NAME;

use super::Init;
use crate::certificates;
use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;

pub(super) const CLIENT_PORT: u16 = 8081;
pub(super) const BROKER_API_PORT: u16 = 10911;
pub(super) const NAME_API_PORT: u16 = 9876;
/// RocketMQ's default.
const DEFAULT_CLUSTER: &str = "DefaultCluster";
const CLUSTER_BYTES_MAX: usize = 64;
const MEMBERS_MAX: usize = 9;

#[derive(Debug)]
pub(super) struct Plan {
    pub cluster: String,
    /// The brokers' hosts come first.
    pub hosts: Vec<Host>,
    pub client_names: Vec<String>,
    pub node_name: String,
    pub timers: String,
    pub ipv6: bool,
    pub secure: bool,
    pub rocketmq_defaults: bool,
    groups: u8,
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
        if self.is_ipv6() { format!("[{}]:{port}", self.name) } else { format!("{}:{port}", self.name) }
    }

    /// Returns the node after which the host's certificate is named.
    pub(super) fn node(&self) -> &str {
        self.broker.as_deref().or(self.name_server.as_deref()).unwrap_or_default()
    }

    fn is_ipv6(&self) -> bool {
        self.name.parse::<Ipv6Addr>().is_ok()
    }

    fn is_loopback(&self) -> bool {
        self.name == "localhost" || self.name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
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
            node_name: node_name(options.security.node_name())?,
            timers: arguments.timers.clone(),
            ipv6: arguments.ipv6 || hosts.iter().any(Host::is_ipv6),
            secure: !arguments.insecure,
            rocketmq_defaults: arguments.rocketmq_defaults,
            groups: arguments.groups,
            hosts,
        };
        plan.check_names()?;
        Ok(plan)
    }

    fn check_names(&self) -> CliResult {
        if let Some(host) = self.hosts.iter().find(|host| host.is_loopback() && self.hosts.len() > 1) {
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
        all.take(self.groups.into()).map(|(letter, port)| (format!("broker-{letter}"), port))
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
        let open = "without TLS and access control, whoever reaches a port is an administrator";
        sizes.chain((!self.secure).then(|| open.to_owned())).collect()
    }
}

/// Parses the name or address of one machine.
pub(super) fn host(text: &str) -> Result<String, String> {
    let host = certificates::host(text)?;
    if host.starts_with('*') || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified() || ip.is_multicast())
    {
        return Err("expected the name or address of one machine, not a wildcard".to_owned());
    }
    Ok(host)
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

fn node_name(name: &str) -> CliResult<String> {
    let parsed = host(name).ok().filter(|name| name.parse::<IpAddr>().is_err());
    parsed.ok_or_else(|| CliError::usage(format!("--node-name {name:?} is not a DNS name")))
}
