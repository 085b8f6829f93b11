//! The commands for recovering from lost disks.

use std::error::Error;
use std::sync::Arc;

use mq_protocol::feature_level::SUBSCRIPTIONS;
use mq_raft::recovery::command::ForceRecover;
use mq_raft::recovery::{Origin, Recovery};
use mq_raft::{GroupConfig, MakeApply};
use mq_store::{Backend, QueueConfig};

use crate::Deps;
use crate::cluster::acl;
use crate::config::{BrokerConfig, Config};
use crate::server::group_config;
use crate::state;

const CONSEQUENCES: &str = "Lost sends are never delivered, messages whose acks are lost are delivered again, and \
                            queue offsets are reused. Topics and consumer groups return to their state at that time.";

/// Makes this stopped broker the only member of the named groups, or of all its groups. Without `confirmed`, only
/// prints what may be lost.
///
/// # Errors
/// See [`ForceRecover::run`].
pub fn force_recover(config: &Config, names: &[String], confirmed: bool) -> Result<(), Box<dyn Error>> {
    let (groups, make_apply) = (select_groups(&config.to_full(), names)?, make_apply(Backend::Rocks));
    let (data, tls) = (&config.data, &config.node_tls);
    ForceRecover { data, tls, groups, make_apply, consequences: CONSEQUENCES, confirmed }.run()?;
    warn_of_client_offsets("the time printed above");
    Ok(())
}

/// Like a confirmed [`force_recover`] of all groups, for a broker that runs with `deps`. Asks no other member.
#[doc(hidden)]
pub fn force_recover_with(config: &BrokerConfig, deps: &Deps) -> Result<(), Box<dyn Error>> {
    for group in select_groups(config, &[])? {
        Recovery::open(&group, &deps.fs, &make_apply(deps.backend))?
            .take_over(Origin::Survivor, &deps.random)?;
    }
    Ok(())
}

/// Prints what to do about the consumers that the broker cannot fence. `time` describes where the recovered data ends.
#[doc(hidden)]
pub fn warn_of_client_offsets(time: &str) {
    eprintln!(
        "warning: new messages reuse the queue offsets of lost ones, so a consumer that stores its own offsets can skip them.\n\
         - Broadcasting push consumers: while they run, use `mqadmin resetOffsetByTime -g GROUP -t TOPIC -s TIME`.\n\
         - Broadcasting pull consumers, and applications that store offsets elsewhere: seek to TIME.\n\
         - If `mqadmin feature-level show` reports a level below {SUBSCRIPTIONS}: raise it only after the running \
         consumers have resumed, and restart gRPC clients that commit with UpdateOffset.\n\
         TIME is {time}, or earlier."
    );
}

/// Sends this broker's copy of the users and rules to name servers that have no users.
///
/// # Errors
/// Fails if there is no copy, or if the name servers are unreachable or have other users.
pub fn restore_users(config: &Config) -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (users, revision) = runtime.block_on(acl::restore::run(&config.to_full()))?;
    println!("restored {users} users and their rules from this broker's copy of revision {revision}");
    Ok(())
}

/// Returns the named groups that this node stores, or all of them.
pub(crate) fn select_groups(
    config: &BrokerConfig,
    names: &[String],
) -> Result<Vec<GroupConfig>, Box<dyn Error>> {
    let mut groups: Vec<_> = config.data_groups().map(|section| group_config(config, section)).collect();
    if let Some(name) = names.iter().find(|name| groups.iter().all(|group| group.group != **name)) {
        let known: Vec<_> = groups.iter().map(|group| group.group.as_str()).collect();
        return Err(format!("this node stores no broker group {name:?}, only [{}]", known.join(", ")).into());
    }
    groups.retain(|group| names.is_empty() || names.contains(&group.group));
    if groups.is_empty() {
        return Err("this node stores no broker group".into());
    }
    Ok(groups)
}

/// Opens a group's state outside a running broker.
pub(crate) fn make_apply(backend: Backend) -> MakeApply {
    Arc::new(move |deps| Ok(Box::new(state::open(deps, (backend, QueueConfig::default()))?.0)))
}
