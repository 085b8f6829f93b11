//! Reads a server's identity and addresses from its settings file, and changes them without touching other text.

use std::ops::Range;
use std::path::Path;

use mq_client::admin::MemberGroup;
use mq_protocol::names::NODE_CERTIFICATE_NAME;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::{Spanned, Value};

use super::directory;
use crate::error::CliResult;
use crate::files::at;
use crate::init;

type Text = Spanned<String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    NameServer,
    Broker,
}

impl Role {
    /// Returns the word in the names of the program, its unit and its settings file.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::NameServer => "namesrv",
            Self::Broker => "broker",
        }
    }

    pub(super) fn file(self) -> String {
        format!("{}.toml", self.name())
    }
}

#[derive(Deserialize)]
struct Document {
    cluster: String,
    node: Text,
    data: String,
    join: Option<Spanned<bool>>,
    advertise: Option<Text>,
    admin_listen: Option<String>,
    metrics_listen: Option<String>,
    node_tls: Option<NodeTls>,
    #[serde(default)]
    broker: BrokerTable,
    #[serde(default)]
    remoting: RemotingTable,
}

#[derive(Deserialize)]
struct NodeTls {
    name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BrokerTable {
    group: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    name: String,
    members: Vec<Member>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RemotingTable {
    port: Vec<Port>,
}

#[derive(Deserialize)]
struct Port {
    advertise: Option<Text>,
}

#[derive(Deserialize)]
pub(super) struct Member {
    node: Text,
    raft: Text,
    api: Text,
    client: Option<Text>,
}

impl Member {
    pub(super) fn raft(&self) -> &str {
        self.raft.get_ref()
    }

    pub(super) fn api(&self) -> &str {
        self.api.get_ref()
    }
}

/// Parses `name.members`, whose type differs between the servers.
fn name_members<T: DeserializeOwned>(text: &str) -> Result<T, toml::de::Error> {
    #[derive(Deserialize)]
    struct Root<T> {
        name: Table<T>,
    }
    #[derive(Deserialize)]
    struct Table<T> {
        members: T,
    }
    toml::from_str(text).map(|root: Root<T>| root.name.members)
}

pub(super) struct Settings {
    pub role: Role,
    text: String,
    document: Document,
    /// The name server group, and broker groups or their witnesses.
    groups: Vec<(MemberGroup, Vec<Member>)>,
    /// The position of a broker's list of name servers.
    name_servers: Option<Range<usize>>,
}

impl Settings {
    pub(super) fn read(dir: &Path, role: Role) -> CliResult<Self> {
        let path = dir.join(role.file());
        Self::parse(directory::read(&path)?, role).map_err(at(&path))
    }

    fn parse(text: String, role: Role) -> Result<Self, toml::de::Error> {
        let mut document: Document = toml::from_str(&text)?;
        let (mut groups, name_servers) = match role {
            Role::NameServer => (vec![(MemberGroup::Name, name_members(&text)?)], None),
            Role::Broker => (Vec::new(), Some(name_members::<Spanned<Value>>(&text)?.span())),
        };
        groups.extend(
            document.broker.group.drain(..).map(|group| (MemberGroup::Broker(group.name), group.members)),
        );
        Ok(Self { role, text, document, groups, name_servers })
    }

    pub(super) fn cluster(&self) -> &str {
        &self.document.cluster
    }

    pub(super) fn node(&self) -> &str {
        self.document.node.get_ref()
    }

    pub(super) fn data(&self) -> &str {
        &self.document.data
    }

    /// Returns the name that marks a node's certificate, if the server has one.
    pub(super) fn node_name(&self) -> Option<&str> {
        self.document.node_tls.as_ref().map(|tls| tls.name.as_deref().unwrap_or(NODE_CERTIFICATE_NAME))
    }

    /// Returns the address at which the server's own host reaches its probes.
    pub(super) fn probe_address(&self) -> String {
        let listen = match self.role {
            Role::NameServer => self.document.metrics_listen.as_deref().unwrap_or("0.0.0.0:9879"),
            Role::Broker => self.document.admin_listen.as_deref().unwrap_or("0.0.0.0:8082"),
        };
        match listen.rsplit_once(':') {
            Some(("0.0.0.0", port)) => format!("127.0.0.1:{port}"),
            Some(("[::]", port)) => format!("[::1]:{port}"),
            _ => listen.to_owned(),
        }
    }

    /// Returns each group of the server with its own entry in the member list.
    pub(super) fn memberships(&self) -> impl Iterator<Item = (&MemberGroup, &Member)> {
        self.groups.iter().filter_map(|(group, members)| {
            Some((group, members.iter().find(|member| member.node.get_ref() == self.node())?))
        })
    }

    /// Returns the text for the server `node` on host `new` instead of `old`. The server never forms a group of its own.
    pub(super) fn moved(&self, node: &str, old: &str, new: &str) -> String {
        let set = |text: &Text, value: &str| (text.span(), Value::from(value).to_string());
        let rehost = |text: &Text, from: &str, to: &str| {
            let port = text.get_ref().rsplit_once(':')?.1.parse().ok()?;
            text.get_ref()
                .eq_ignore_ascii_case(&init::address(from, port))
                .then(|| set(text, &init::address(to, port)))
        };
        let Document { join, advertise, remoting, .. } = &self.document;
        let join = join.as_ref().map_or((0..0, "join = true\n"), |join| (join.span(), "true"));
        let mut edits = vec![(join.0, join.1.to_owned()), set(&self.document.node, node)];
        edits.extend(advertise.iter().filter(|host| host.get_ref() == old).map(|host| set(host, new)));
        edits.extend(remoting.port.iter().filter_map(|port| rehost(port.advertise.as_ref()?, old, new)));
        for member in self.groups.iter().flat_map(|(_, members)| members) {
            let is_own = member.node.get_ref() == self.node();
            edits.extend(is_own.then(|| set(&member.node, node)));
            // The list may name a former member on the new host, and addresses must be unique.
            let (from, to) = if is_own { (old, new) } else { (new, old) };
            let addresses = [&member.raft, &member.api].into_iter().chain(&member.client);
            edits.extend(addresses.filter_map(|address| rehost(address, from, to)));
        }
        self.edited(edits)
    }

    /// Returns a broker's text with another list of name servers.
    pub(super) fn with_name_servers(&self, addresses: &[String]) -> String {
        let list = Value::from(addresses.to_vec()).to_string();
        self.edited(Vec::from_iter(self.name_servers.clone().map(|span| (span, list))))
    }

    fn edited(&self, mut edits: Vec<(Range<usize>, String)>) -> String {
        let mut text = self.text.clone();
        edits.sort_by_key(|(span, _)| span.start);
        edits.into_iter().rev().for_each(|(span, value)| text.replace_range(span, &value));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROKER: &str = r#"cluster = "b1" # h1
node = 'b1'
data = "/b1"
name.members = ["h1:9876"]
[[broker.group]]
name = "b1"
members = [{ node = "b1", raft = "h1:2", api = "H1:1", client = "lb:3" }, { node = "b2", raft = "h11:2", api = "h11:1" }]
"#;

    fn parse(text: &str) -> Settings {
        Settings::parse(text.to_owned(), Role::Broker).expect("valid")
    }

    #[test]
    fn a_move_changes_only_the_identity_and_own_addresses() {
        let moved = parse(BROKER).moved("b4", "h1", "fd00::4");
        let expected = BROKER.replace("'b1'", r#""b4""#).replace(
            r#""b1", raft = "h1:2", api = "H1:1""#,
            r#""b4", raft = "[fd00::4]:2", api = "[fd00::4]:1""#,
        );
        assert_eq!(moved, format!("join = true\n{expected}"));
        assert_eq!(parse(&moved.replace("true", "false")).moved("b4", "fd00::4", "fd00::4"), moved);
    }

    #[test]
    fn a_reused_host_is_listed_once() {
        assert_eq!(parse(BROKER).moved("b4", "h1", "h11").matches("h11:2").count(), 1);
    }

    #[test]
    fn name_servers_are_replaced() {
        let text = parse(BROKER).with_name_servers(&["a:1".to_owned(), "b:1".to_owned()]);
        assert_eq!(text, BROKER.replace(r#""h1:9876""#, r#""a:1", "b:1""#));
    }
}
