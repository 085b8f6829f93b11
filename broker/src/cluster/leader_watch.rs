//! Follows the leaders of the broker groups that have a remoting port here but no running member, as on a gateway.
//!
//! The members are asked directly and independently, so a new leader is found without the name servers, and a frozen
//! member delays nothing. Learning of the new leader also releases the requests that wait for the frozen one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_store::Term;
use tokio_util::sync::CancellationToken;

use super::admin;
use super::forward::Forwarder;
use super::routes::Routes;
use crate::group::Groups;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the set of polled members stays fixed.
const ROUND: Duration = Duration::from_secs(2);

/// Polls the members of the groups in `names` until `stop` is cancelled.
pub(crate) async fn run(
    names: Vec<String>,
    groups: Arc<Groups>,
    routes: Arc<Routes>,
    forwarder: Arc<Forwarder>,
    stop: CancellationToken,
) {
    let poll = async |address: String| {
        loop {
            let next = Instant::now() + POLL_INTERVAL;
            let status = admin::status(Arc::clone(&forwarder), address.clone(), ROUND).await;
            let led = status.into_iter().flat_map(|status| status.groups);
            for status in led.filter(|status| status.leader_ready && status.unavailable.is_empty()) {
                if let Some(member) =
                    routes.members(&status.group).iter().find(|member| member.api_address == address)
                {
                    routes.found_leader(&status.group, member, Term(status.term));
                }
            }
            tokio::time::sleep_until(next.into()).await;
        }
    };
    let rounds = async {
        routes.wait_for_first_refresh().await;
        loop {
            let remote = names.iter().filter(|name| groups.serving_named(name).is_none());
            let addresses: BTreeSet<_> =
                remote.flat_map(|name| routes.members(name)).map(|member| member.api_address).collect();
            let polls = join_all(addresses.into_iter().map(&poll));
            let _ = tokio::join!(tokio::time::timeout(ROUND, polls), tokio::time::sleep(ROUND));
        }
    };
    stop.run_until_cancelled(rounds).await;
}
