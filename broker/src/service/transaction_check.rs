//! Delivers transaction checks to producers anywhere in the cluster.
//!
//! The sender of a half message gets the first check and every second one after it, because it usually knows the outcome
//! but may not know it yet. The remaining checks rotate over the topic's other producers, in case the sender has hung or
//! has restarted under another client id. The checks of a remoting transaction rotate over its producer group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::OnceCell;

use super::BrokerService;
use crate::group::BrokerGroup;
use crate::group::transaction::CheckSender;
use crate::model::{
    CheckTransactionRequest, ClientCommand, ListProducersRequest, PushCommand, PushRequest, Recipient,
    Resource, is_from_remoting,
};

/// How long another node may take to list its producers or to pass a check to one.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the checks of a topic share one directory.
const DIRECTORY_TTL: Duration = Duration::from_millis(250);
/// How long a connected sender may take to accept a check, and the time between attempts.
const BUSY_SENDER_TIMEOUT: Duration = Duration::from_secs(1);
const BUSY_SENDER_BACKOFF: Duration = Duration::from_millis(10);
/// Maximum number of producers that are tried for one check.
const ATTEMPTS_MAX: usize = 8;

/// A broker's API address; `None` for this node.
type Node = Option<String>;

/// The producers of a topic in the whole cluster.
struct Directory {
    /// The nodes that responded.
    nodes: Vec<Node>,
    /// The nodes to which each producer is connected, by client id.
    producers: BTreeMap<String, Vec<Node>>,
    built: Instant,
}

/// The current directories, by broker group and topic.
#[derive(Default)]
pub(super) struct Directories(Mutex<FxHashMap<(String, Resource), SharedDirectory>>);

type SharedDirectory = Arc<OnceCell<Directory>>;

impl Directories {
    fn get(&self, broker_group: &str, topic: &Resource) -> SharedDirectory {
        let mut all = self.0.lock();
        let is_current = |cell: &SharedDirectory| match cell.get() {
            Some(directory) => directory.built.elapsed() < DIRECTORY_TTL,
            None => Arc::strong_count(cell) > 1,
        };
        let key = (broker_group.to_owned(), topic.clone());
        if !all.get(&key).is_some_and(is_current) {
            all.retain(|_, cell| is_current(cell));
        }
        Arc::clone(all.entry(key).or_default())
    }
}

impl BrokerService {
    /// Pushes a check to the producer that it names, or else to any producer of the topic, on this node. Returns whether
    /// one accepted it.
    pub fn check_transaction(&self, check: CheckTransactionRequest) -> bool {
        let (topic, client_id) = (check.topic.clone(), check.client_id.clone());
        let command = ClientCommand::CheckTransaction(check);
        match client_id {
            Some(client_id) => self.producers.push_to(&client_id, &command),
            None => self.producers.push(&topic, &command),
        }
    }

    /// Asks every broker for its producers of the topic.
    async fn build_directory(&self, group: &BrokerGroup, topic: &Resource) -> Directory {
        let addresses = self.other_nodes(group).await;
        let request = &ListProducersRequest { topic: topic.clone() };
        let remote = join_all(addresses.into_iter().map(|address| async move {
            let client_ids = self.cluster.forwarder.try_send(None, &address, request, NODE_TIMEOUT).await?;
            Some((Some(address), client_ids))
        }));
        let remote = remote.await.into_iter().flatten();
        let mut directory =
            Directory { nodes: Vec::new(), producers: BTreeMap::new(), built: Instant::now() };
        for (node, client_ids) in [(None, self.producers.list(topic))].into_iter().chain(remote) {
            for client_id in client_ids {
                directory.producers.entry(client_id).or_default().push(node.clone());
            }
            directory.nodes.push(node);
        }
        directory
    }

    /// Sends the check to the producer that it names, through the first of `nodes` that accepts it.
    async fn relay_check(&self, nodes: &[Node], check: &CheckTransactionRequest) -> bool {
        for node in nodes {
            let sent = match node {
                Some(address) => {
                    self.cluster.forwarder.try_send(None, address, check, NODE_TIMEOUT).await == Some(true)
                }
                None => self.check_transaction(check.clone()),
            };
            if sent {
                return true;
            }
        }
        false
    }
}

/// The transactions of a topic start their rotations at different producers.
pub(super) fn rotation_start(check: &CheckTransactionRequest) -> usize {
    check.transaction_id.bytes().map(usize::from).sum()
}

impl CheckSender for BrokerService {
    fn send_check<'a>(
        &'a self,
        group: &'a BrokerGroup,
        mut check: CheckTransactionRequest,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            if is_from_remoting(&check.half_message) {
                let recipient = check.client_id.clone().map(Recipient::ProducerGroup);
                let command = Some(PushCommand::CheckTransaction(check));
                return self
                    .push(PushRequest { broker_group: group.name.clone(), recipient, command })
                    .await
                    .is_some();
            }
            let cell = self.directories.get(&group.name, &check.topic);
            let directory = cell.get_or_init(|| self.build_directory(group, &check.topic)).await;
            let sender = check.client_id.take();
            let checks = check.half_message.attempt.saturating_sub(1) as usize;
            let start = rotation_start(&check);
            for client_id in directory.candidates(sender.as_deref(), checks, start).take(ATTEMPTS_MAX) {
                check.client_id = Some(client_id.to_owned());
                let nodes = directory.producers.get(client_id);
                // A burst of checks fills the sender's command queue. That is no reason to spend its turn on another.
                let retries =
                    nodes.is_some() && Some(client_id) == sender.as_deref() && checks.is_multiple_of(2);
                let give_up = Instant::now() + BUSY_SENDER_TIMEOUT;
                loop {
                    // A sender that has not announced the topic can be on any node.
                    if self.relay_check(nodes.unwrap_or(&directory.nodes), &check).await {
                        return true;
                    }
                    if !retries || Instant::now() >= give_up {
                        break;
                    }
                    tokio::time::sleep(BUSY_SENDER_BACKOFF).await;
                }
            }
            false
        })
    }
}

impl Directory {
    /// Returns the producers to try for a transaction that has had `checks` checks, in order.
    fn candidates<'a>(
        &'a self,
        sender: Option<&'a str>,
        checks: usize,
        start: usize,
    ) -> impl Iterator<Item = &'a str> {
        let mut others: Vec<_> =
            self.producers.keys().map(String::as_str).filter(|id| Some(*id) != sender).collect();
        let (count, senders_turn) = (others.len().max(1), checks.is_multiple_of(2));
        // The turns that the sender misses rotate backwards, so that they reach other producers than the rest.
        let step = checks / 2 % count;
        others.rotate_left((start + if senders_turn { count - 1 - step } else { step }) % count);
        let (first, last) = if senders_turn { (sender, None) } else { (None, sender) };
        first.into_iter().chain(others).chain(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_alternates_with_a_rotation_of_the_other_producers() {
        let producers = ["a", "b", "c", "s"].map(|id| (id.to_owned(), vec![None])).into();
        let directory = Directory { nodes: vec![None], producers, built: Instant::now() };
        // The first candidate that is connected gets the check.
        let asked = |sender| -> String {
            let connected = |id: &&str| directory.producers.contains_key(*id);
            (0..8).filter_map(|checks| directory.candidates(sender, checks, 0).find(connected)).collect()
        };
        assert_eq!(asked(Some("s")), "sasbscsa");
        assert_eq!(asked(Some("gone")), "sacbbcas");
        assert_eq!(asked(None), "sacbbcas");
    }
}
