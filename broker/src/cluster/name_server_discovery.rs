//! Asks other brokers for the name servers' addresses while none is reachable.
//!
//! A broker discovers new name servers from the responses of the old ones. If all were replaced between two of its
//! requests, or while it was down, only the other brokers can tell it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mq_runtime::ticks;
use tokio_util::sync::CancellationToken;

use super::admin;
use super::forward::Forwarder;
use super::routes::Routes;
use crate::group::Groups;

/// The pause between two rounds, and the timeout of a request.
const INTERVAL: Duration = Duration::from_secs(2);

/// Returns the API addresses of the data members of this node's groups and of the cached remote ones.
fn brokers(groups: &Groups, routes: &Routes) -> BTreeSet<String> {
    let statuses = Vec::from_iter(groups.iter().map(|group| group.raft.status()));
    let local =
        statuses.iter().flat_map(|status| status.data_members()).map(|member| member.api_address.clone());
    let registered = routes.broker_groups().into_iter().flat_map(|group| routes.members(&group));
    local.chain(registered.map(|member| member.api_address)).collect()
}

/// Runs until `stop` is cancelled.
pub(crate) async fn run(
    groups: Arc<Groups>,
    routes: Arc<Routes>,
    forwarder: Arc<Forwarder>,
    stop: CancellationToken,
) {
    let ask = async |address| {
        if let Some(status) = admin::status(Arc::clone(&forwarder), address, INTERVAL).await {
            routes.adopt_name_servers(&status.name_servers);
        }
    };
    let rounds = async {
        loop {
            ticks::next(INTERVAL).await;
            if routes.name_server_error().is_some() {
                join_all(brokers(&groups, &routes).into_iter().map(&ask)).await;
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
}
