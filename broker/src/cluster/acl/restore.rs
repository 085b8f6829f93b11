//! Gives rebuilt name servers the users of this broker's copy.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_node::tls::NodeTls;
use mq_protocol::cluster::acl_change::{Change, CreateUser, PutRules, UpdateUser};
use mq_protocol::cluster::{AclChange, User};
use mq_store::OsFileSystem;

use super::copy::DiskCopy;
use crate::cluster::forward::Forwarder;
use crate::cluster::routes::NameServers;
use crate::config::BrokerConfig;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the number of users and the revision of the copy.
///
/// It is one atomic change, because brokers replace their copies with the first table that the name servers publish.
pub(crate) async fn run(config: &BrokerConfig) -> Result<(usize, u64), Box<dyn Error>> {
    let copy = DiskCopy { fs: Arc::new(OsFileSystem), data: config.data.clone() }.load()?;
    let table = copy.and_then(|copy| copy.table).filter(|table| !table.users.is_empty());
    let table = table.ok_or_else(|| format!("{} holds no copy of the users", config.data.display()))?;
    let forwarder = Forwarder::new(config.node.clone(), TIMEOUT).with_tls(NodeTls::new(&config.node_tls)?);
    let servers = NameServers::new(config.name.members.clone(), Arc::new(forwarder));
    let deadline = Instant::now() + TIMEOUT;
    let existing = super::list(&servers, "", deadline).await.map_err(|error| error.message)?.len();
    if existing > 0 {
        return Err(format!("the name servers already have {existing} users; nothing was changed").into());
    }
    let users = table.users.len();
    let changes = table.users.into_iter().flat_map(changes).collect();
    super::change(&servers, changes, mq_runtime::random::uuid(), deadline)
        .await
        .map_err(|error| error.message)?;
    Ok((users, table.revision))
}

fn changes(User { name, secret, r#type, disabled, rules }: User) -> impl Iterator<Item = AclChange> {
    let changes = [
        Some(Change::CreateUser(CreateUser { secret, r#type, replace: false })),
        (!rules.is_empty()).then_some(Change::PutRules(PutRules { rules })),
        disabled.then(|| Change::UpdateUser(UpdateUser { disabled: Some(true), ..UpdateUser::default() })),
    ];
    changes.into_iter().flatten().map(move |change| AclChange { user: name.clone(), change: Some(change) })
}
