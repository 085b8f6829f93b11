//! The `[[broker.group]]` table, which brokers and the name servers that host a witness share.

use mq_runtime::host_port;
use serde::{Deserialize, Serialize};

use crate::config::{MemberConfig, Role, check_founders};

const MEMBERS_MAX: usize = 9;

/// A broker group: one Raft group with its own CommitLog.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct GroupSection {
    /// Name of the broker group, as clients see it in routes (`brokerName`).
    pub name: String,
    /// The group's 1 to 9 members. Their order assigns the ids 1 to n, so the list must be identical on every
    /// member. With `join`, it needs to contain only this node.
    pub members: Vec<MemberSection>,
}

/// One member of a broker group.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(try_from = "MemberTable", into = "MemberTable")]
pub struct MemberSection {
    /// Name of the node.
    pub node: String,
    /// `host:port` of its Raft listener.
    pub raft: String,
    /// `host:port` of its API listener.
    pub api: String,
    /// `host:port` of its client listener; empty for a witness.
    pub client: String,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "a table with the keys node, raft, api and client")]
pub(crate) struct MemberTable {
    /// Name of the node.
    pub node: String,
    /// `host:port` of its Raft listener.
    pub raft: String,
    /// `host:port` of its API listener.
    pub api: String,
    /// `host:port` of its client listener, which clients receive in routes. Required, except for a witness, which
    /// has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// Whether the member is a witness: a voter that keeps only the end of the log and serves no clients. A broker
    /// or a name server can host it. It must not be listed first. Default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl TryFrom<MemberTable> for MemberSection {
    type Error = String;

    fn try_from(MemberTable { node, raft, api, client, witness }: MemberTable) -> Result<Self, String> {
        let client = match (client, witness) {
            (None, true) => String::new(),
            (Some(_), true) => {
                return Err(format!("witness `{node}` serves no clients; remove its `client`"));
            }
            (Some(client), false) if !client.is_empty() => client,
            (_, false) => {
                return Err(format!(
                    "missing field `client` of member `{node}`; only `witness = true` needs none"
                ));
            }
        };
        Ok(Self { node, raft, api, client })
    }
}

impl From<MemberSection> for MemberTable {
    fn from(member: MemberSection) -> Self {
        let witness = member.is_witness();
        let MemberSection { node, raft, api, client } = member;
        Self { node, raft, api, client: (!witness).then_some(client), witness }
    }
}

impl MemberSection {
    /// Returns whether this member is a witness.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.client.is_empty()
    }

    fn role(&self) -> Role {
        if self.is_witness() { Role::Witness } else { Role::Data }
    }
}

impl GroupSection {
    /// Returns whether `node` is a witness of this group.
    #[must_use]
    pub fn has_witness(&self, node: &str) -> bool {
        self.members.iter().any(|member| member.node == node && member.is_witness())
    }

    /// Returns the members with their ids.
    #[must_use]
    pub fn member_configs(&self) -> Vec<MemberConfig> {
        let config = |(member, id): (&MemberSection, _)| MemberConfig {
            id,
            node: member.node.clone(),
            raft_address: member.raft.clone(),
            api_address: member.api.clone(),
            client_address: member.client.clone(),
            role: member.role(),
        };
        self.members.iter().zip(1..).map(config).collect()
    }

    /// Checks the tables of `node`.
    ///
    /// # Errors
    /// Returns the dotted key of the first invalid setting and its problem.
    pub fn validate_all(groups: &[Self], node: &str, join: bool) -> Result<(), (String, String)> {
        for (index, group) in groups.iter().enumerate() {
            let at = |(key, problem)| (format!("broker.group[{index}].{key}"), problem);
            if groups[..index].iter().any(|other| other.name == group.name) {
                return Err(at(("name".to_owned(), format!("`{}` is listed twice", group.name))));
            }
            group.validate(node, join).map_err(at)?;
        }
        Ok(())
    }

    fn validate(&self, node: &str, join: bool) -> Result<(), (String, String)> {
        Self::check_name(&self.name).map_err(|problem| ("name".to_owned(), problem))?;
        let list = |problem| ("members".to_owned(), problem);
        if self.members.len() > MEMBERS_MAX {
            return Err(list(format!("found {} members, expected 1 to {MEMBERS_MAX}", self.members.len())));
        }
        for (index, member) in self.members.iter().enumerate() {
            let at = |field: &'static str| move |problem| (format!("members[{index}].{field}"), problem);
            Self::check_name(&member.node).map_err(at("node"))?;
            host_port::check(&member.raft).map_err(at("raft"))?;
            host_port::check(&member.api).map_err(at("api"))?;
            if !member.is_witness() {
                host_port::check(&member.client).map_err(at("client"))?;
            }
            if self.members[..index].iter().any(|other| other.node == member.node) {
                return Err(at("node")(format!("`{}` is listed twice", member.node)));
            }
        }
        if !self.members.iter().any(|member| member.node == node) {
            let listed: Vec<_> = self.members.iter().map(|member| member.node.as_str()).collect();
            return Err(list(format!("this node `{node}` is not among [{}]", listed.join(", "))));
        }
        let roles: Vec<_> = self.members.iter().map(MemberSection::role).collect();
        if join { Ok(()) } else { check_founders(&roles).map_err(list) }
    }

    /// Checks a cluster, node or broker group name. These are used in directory names and tokens.
    ///
    /// # Errors
    /// Describes the problem.
    pub fn check_name(name: &str) -> Result<(), String> {
        if name.is_empty() {
            return Err("is not set".to_owned());
        }
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if name.len() > 64 || !name.chars().all(allowed) || name.starts_with('.') {
            let rule = "expected 1 to 64 letters, digits, `-`, `_` and `.`, not beginning with `.`";
            return Err(format!("`{name}` is not a valid name: {rule}"));
        }
        Ok(())
    }
}
