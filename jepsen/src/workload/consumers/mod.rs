//! Workloads for the state of consumer groups.

mod dead_letters;
mod locks;
mod offsets;

use rand::Rng;
use tokio::task::JoinSet;

use super::Workload;
use super::client::WorkloadClient;
use crate::history::record::{Kind, Payload};
use crate::rpc::RequestError;

/// The groups of both offset workloads, which have different topics.
const GROUPS: &[&str] = &["jepsen-g", "jepsen-h"];

pub(super) const WORKLOADS: &[Workload] = &[
    Workload {
        groups: GROUPS,
        ..Workload::new("offset", "Pull, and commit, query and reset consumer offsets", offsets::grpc)
    },
    Workload {
        groups: GROUPS,
        settings: &[super::NO_STOP_GRACE],
        ..Workload::new("remoting-offset", "Like offset, over the remoting protocol", offsets::remoting)
    },
    Workload {
        groups: &["jepsen-lock-g", "jepsen-lock-h"],
        settings: &[super::NO_STOP_GRACE],
        varies_requests: false,
        ..Workload::new("remoting-lock", "Compete for queue locks over the remoting protocol", locks::driver)
    },
    Workload {
        groups: &["jepsen-dlq-g", "jepsen-dlq-h"],
        receives: true,
        ..Workload::new(
            "dlq",
            "Like queue, with messages that always fail; read the dead-letter queues",
            dead_letters::driver,
        )
    },
];

/// Records a request as one operation. `op` builds its values, with the response if there is one.
async fn record<T>(
    client: &mut WorkloadClient,
    node: &str,
    op: impl Fn(Option<&T>) -> Payload,
    request: impl AsyncFnOnce(&mut WorkloadClient) -> Result<T, RequestError>,
) -> Option<T> {
    let process = client.begin(op(None), node);
    match request(client).await {
        Ok(response) => {
            client.end(process, Kind::Ok, op(Some(&response)), node, None);
            Some(response)
        }
        Err(error) => {
            client.record_failure(process, op(None), node, error).await;
            None
        }
    }
}

/// Chooses the index of the node for the next request: usually `last`, which a failure clears.
fn choose_node(client: &mut WorkloadClient, last: &mut Option<usize>, nodes: usize) -> usize {
    last.take_if(|_| client.random.random_bool(0.05));
    *last.get_or_insert_with(|| client.random.random_range(0..nodes))
}

/// Waits for all tasks and returns their results.
async fn join<T: 'static>(tasks: &mut JoinSet<T>) -> anyhow::Result<Vec<T>> {
    let mut results = Vec::new();
    while let Some(ended) = tasks.join_next().await {
        results.push(ended?);
    }
    Ok(results)
}
