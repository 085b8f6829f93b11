//! Settings of the remoting protocol, and the port on which each broker group is served.

use mq_runtime::host_port;
use serde::{Deserialize, Serialize};

use super::validate::{check_address, check_name, in_range, invalid};
use super::{BrokerConfig, ConfigError};

/// `[remoting]`: RocketMQ's TCP protocol, which `DefaultMQProducer` and `DefaultMQPushConsumer` use.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct RemotingSection {
    /// One `[[remoting.port]]` table per broker group. If exactly one group has none, it is served on the API port.
    /// A broker with ports but no `[[broker.group]]` is a gateway. Default: none.
    pub port: Vec<PortSection>,
    /// Also listen on each remoting port minus 2, for clients with `vipChannelEnabled`. Default false.
    pub vip_channel: bool,
    /// Time in milliseconds for which a stopping broker keeps forwarding for connected remoting clients, which
    /// refresh their routes every 30 s. Default 35,000; range 0 to 600,000.
    pub stop_grace_ms: u64,
}

impl Default for RemotingSection {
    fn default() -> Self {
        Self { port: Vec::new(), vip_channel: false, stop_grace_ms: 35_000 }
    }
}

/// The remoting port of one broker group on this node.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "a table with the keys group, listen and optionally advertise")]
pub struct PortSection {
    /// Name of the broker group. Never give a port to another group while clients may have it in their routes.
    pub group: String,
    /// Listen address. The value of `api_listen` shares the API port.
    pub listen: String,
    /// `host:port` that clients receive in routes. Default: this node's advertised client host and the port of
    /// `listen`.
    pub advertise: Option<String>,
}

impl BrokerConfig {
    /// Returns whether this process has no broker group's data and only forwards remoting requests.
    #[must_use]
    pub fn is_gateway(&self) -> bool {
        self.data_groups().next().is_none() && !self.remoting.port.is_empty()
    }

    /// Returns the broker groups without a `[[remoting.port]]` table.
    fn groups_without_port(&self) -> Vec<&str> {
        let names = self.data_groups().map(|group| group.name.as_str());
        names.filter(|name| self.remoting.port.iter().all(|port| port.group != *name)).collect()
    }

    /// Returns all remoting ports, including the implicit one. Most requests do not name their broker group, so the
    /// API port is never given to one of several candidates: reordering them would redirect cached routes.
    pub(crate) fn remoting_ports(&self) -> Vec<PortSection> {
        let mut ports = self.remoting.port.clone();
        if let [group] = self.groups_without_port()[..]
            && !ports.iter().any(|port| self.is_api_port(port))
        {
            ports.push(PortSection {
                group: group.to_owned(),
                listen: self.api_listen.clone(),
                advertise: None,
            });
        }
        ports
    }

    pub(crate) fn is_api_port(&self, port: &PortSection) -> bool {
        // Port 0 asks for a port of its own.
        port.listen == self.api_listen && !(port.listen.ends_with(":0") && self.remoting.port.contains(port))
    }

    pub(super) fn remoting_warning(&self) -> Option<String> {
        let (mut unserved, ports) = (self.groups_without_port(), self.remoting_ports());
        unserved.retain(|name| ports.iter().all(|port| port.group != *name));
        (!unserved.is_empty()).then(|| {
            format!(
                "remoting clients cannot use {}: each broker group needs its own port; add `[[remoting.port]]` tables",
                unserved.join(", ")
            )
        })
    }

    pub(super) fn validate_remoting(&self) -> Result<(), ConfigError> {
        let RemotingSection { port: ports, vip_channel: _, stop_grace_ms } = &self.remoting;
        in_range("remoting.stop_grace_ms", *stop_grace_ms, 0, 600_000)?;
        for (index, PortSection { group, listen, advertise }) in ports.iter().enumerate() {
            let key = |field| format!("remoting.port[{index}].{field}");
            check_name(&key("group"), group)?;
            if !self.is_gateway() && self.data_groups().all(|known| known.name != *group) {
                let listed: Vec<_> = self.data_groups().map(|group| group.name.as_str()).collect();
                return Err(invalid(key("group"), format!("`{group}` is not among [{}]", listed.join(", "))));
            }
            if ports[..index].iter().any(|other| other.group == *group) {
                return Err(invalid(key("group"), format!("`{group}` is listed twice")));
            }
            check_address(&key("listen"), listen)?;
            if !listen.ends_with(":0") && ports[..index].iter().any(|other| other.listen == *listen) {
                return Err(invalid(
                    key("listen"),
                    format!("`{listen}` is listed twice; each group needs its own"),
                ));
            }
            if let Some(address) = advertise {
                host_port::check_destination(address)
                    .map_err(|problem| invalid(key("advertise"), problem))?;
                if ports[..index].iter().any(|other| other.advertise == *advertise) {
                    let problem = format!("`{address}` is listed twice; each group needs its own");
                    return Err(invalid(key("advertise"), problem));
                }
            }
        }
        if self.is_gateway() && self.name.members.is_empty() {
            return Err(invalid(
                "name.members",
                "is empty; a gateway finds the brokers through the name servers",
            ));
        }
        if self.is_gateway() && host_port::is_wildcard(self.gateway_host()) {
            return Err(invalid(
                "advertise",
                "is not set; the brokers need a host name to reach this gateway",
            ));
        }
        Ok(())
    }

    /// Returns the host at which brokers reach a gateway.
    pub(crate) fn gateway_host(&self) -> &str {
        let listening = self.api_listen.rsplit_once(':').map_or("", |(host, _)| host);
        self.advertise.as_deref().unwrap_or(listening)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::GroupSection;

    fn config(groups: &[&str], ports: &[(&str, u16)]) -> BrokerConfig {
        let mut config = BrokerConfig::default();
        let group = |name: &&str| GroupSection { name: (*name).to_owned(), members: Vec::new() };
        config.broker.group = groups.iter().map(group).collect();
        let port = |(group, port): &(&str, u16)| PortSection {
            group: (*group).to_owned(),
            listen: format!("0.0.0.0:{port}"),
            advertise: None,
        };
        config.remoting.port = ports.iter().map(port).collect();
        config
    }

    #[test]
    fn api_port_serves_a_group_only_if_there_is_no_choice() {
        for (config, served, unserved) in [
            (config(&["a"], &[]), "a:10911", None),
            (config(&["a", "b"], &[("a", 1)]), "a:1 b:10911", None),
            (config(&["a", "b"], &[]), "", Some("a, b")),
            (config(&["a", "b", "c"], &[("b", 1)]), "b:1", Some("a, c")),
            (config(&["a", "b"], &[("a", 10_911)]), "a:10911", Some("b")),
        ] {
            let show = |port: &PortSection| port.listen.replace("0.0.0.0", &port.group);
            assert_eq!(config.remoting_ports().iter().map(show).collect::<Vec<_>>().join(" "), served);
            let warning = config.remoting_warning();
            let named = warning.as_deref().and_then(|text| text.split_once("use ")?.1.split(':').next());
            assert_eq!(named, unserved);
        }
    }

    #[test]
    fn ambiguous_ports_and_incomplete_gateways_are_rejected() {
        let key = |config: &BrokerConfig| {
            config.validate_remoting().err().map(|error| error.key).unwrap_or_default()
        };
        assert_eq!(key(&config(&["a"], &[("typo", 1)])), "remoting.port[0].group");
        assert_eq!(key(&config(&["a"], &[("a", 1), ("a", 2)])), "remoting.port[1].group");
        assert_eq!(key(&config(&["a", "b"], &[("a", 1), ("b", 1)])), "remoting.port[1].listen");
        let mut mapped = config(&["a", "b"], &[("a", 1), ("b", 2)]);
        for (address, rejected) in [("h", 0), ("0.0.0.0:1", 0), ("h:0", 0), ("h:1", 1)] {
            mapped.remoting.port.iter_mut().for_each(|port| port.advertise = Some(address.to_owned()));
            assert_eq!(key(&mapped), format!("remoting.port[{rejected}].advertise"), "{address}");
        }
        let mut gateway = config(&[], &[("a", 1)]);
        assert_eq!(key(&gateway), "name.members");
        gateway.name.members = vec!["n1:9876".to_owned()];
        assert_eq!(key(&gateway), "advertise");
        gateway.advertise = Some("g1".to_owned());
        assert_eq!(key(&gateway), "");
    }
}
