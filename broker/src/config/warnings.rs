//! Settings that are valid but probably do not do what the operator intends.

use mq_node::exposure::Exposure;
use mq_runtime::host_port::{self, NAME_SERVER_VARIABLE};
use mq_store::CommitLogConfig;

use super::{BrokerConfig, DiskSection, GroupSection, LimitsSection};
use crate::Broker;

/// What a message with few properties adds to its body in the log.
const MESSAGE_OVERHEAD: usize = 1 << 10;

impl LimitsSection {
    /// Describes the problem if a log entry of `entry_bytes` cannot hold the largest body.
    pub(crate) fn frame_conflict(&self, entry_bytes: usize) -> Option<String> {
        let (limit, room) = (self.body_bytes_max as usize, entry_bytes.saturating_sub(MESSAGE_OVERHEAD));
        (limit > room).then(|| {
            format!(
                "limits.body_bytes_max is {limit}, but log.frame_limit rejects a body above about {room} bytes; it is \
                 fixed when a broker group is created"
            )
        })
    }
}

impl BrokerConfig {
    /// Returns the warnings to log at startup. `namesrv_addr` is the value of `NAMESRV_ADDR`, or empty if it
    /// is unset.
    #[must_use]
    pub fn warnings(&self, namesrv_addr: &str) -> Vec<String> {
        let malformed = self.name.members.iter().filter_map(|member| host_port::check(member).err());
        let mut warnings: Vec<_> = malformed.map(|problem| format!("name.members: {problem}")).collect();
        if host_port::split_list(namesrv_addr).iter().any(|address| !self.name.members.contains(address)) {
            warnings.push(format!(
                "{NAME_SERVER_VARIABLE}={namesrv_addr:?} has no effect on a broker whose name.members is set, here \
                 to {:?}",
                self.name.members
            ));
        }
        let DiskSection { clean_percent, clean_forcibly_percent, refuse_percent, .. } = self.disk;
        if refuse_percent < clean_percent.max(clean_forcibly_percent) {
            warnings.push(format!(
                "disk.refuse_percent ({refuse_percent}) is below disk.clean_percent ({clean_percent}) or \
                 disk.clean_forcibly_percent ({clean_forcibly_percent}): sends are rejected before that cleanup starts"
            ));
        }
        warnings.extend(self.broker.group.iter().filter_map(|group| self.group_warning(group)));
        warnings.extend(self.remoting_warning());
        let super::LogSection { segment_size, frame_limit, .. } = self.log;
        let log = CommitLogConfig { segment_size, frame_limit, ..CommitLogConfig::default() };
        warnings.extend(self.limits.frame_conflict(log.largest_frame() as usize));
        warnings
    }

    /// Returns the warnings about unprotected listeners, to log at startup.
    #[must_use]
    pub fn security_warnings(&self) -> Vec<String> {
        let mut listeners = vec![("client_listen", &*self.client_listen), ("api_listen", &*self.api_listen)];
        let own_ports = self.remoting.port.iter().filter(|port| !self.is_api_port(port));
        listeners.extend(own_ports.map(|port| ("remoting.port.listen", &*port.listen)));
        listeners.push(("metrics_listen", &self.metrics_listen));
        listeners.extend(self.console.enabled.then_some(("admin_listen", &*self.admin_listen)));
        let (raft_listen, tls, node_tls) = (&*self.raft_listen, self.tls.mode, self.node_tls.mode);
        let auth_required = self.auth.mode == mq_auth::AuthMode::Required;
        let mut warnings = Exposure { listeners, raft_listen, auth_required, tls, node_tls }.warnings();
        warnings.extend(mq_auth::AuthSection::anonymous_warning(self.allow_anonymous));
        warnings
    }

    /// Warns where this node's configured Raft address differs from that in a group's stored membership, which wins.
    #[must_use]
    pub fn membership_warnings(&self, broker: &Broker) -> Vec<String> {
        let warning = |GroupSection { name, members }: &GroupSection| {
            let own = members.iter().find(|member| member.node == self.node)?;
            // Port 0 matches any address. The broker publishes its API and client addresses itself.
            broker.groups().named(name)?.raft.status().address_warning(&self.node, [&own.raft, ":0", ":0"])
        };
        self.broker.group.iter().filter_map(warning).collect()
    }

    fn group_warning(&self, GroupSection { name, members }: &GroupSection) -> Option<String> {
        let own = members.iter().find(|member| member.node == self.node)?;
        let (host, _) = own.client.rsplit_once(':')?;
        let host = self.advertise.as_deref().unwrap_or(host);
        matches!(host, "0.0.0.0" | "[::]").then(|| {
            format!("{name}: routes carry the client host {host}, which other machines cannot reach")
        })
    }
}
