//! The leader's background work on consumer lists: tells members when to rebalance, removes those that are gone, and logs
//! their mistakes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use mq_node::health::Task;
use mq_protocol::cluster::ConsumerProblem;
use mq_runtime::ticks;
use mq_store::Term;
use rustc_hash::FxHashSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::diagnosis::{Diagnosis, IDLE_CONSUMERS, WAITS_FOR_BROKER_GROUP};
use crate::group::BrokerGroup;
use crate::group::members::contacts::{MemberId, Presence};
use crate::model::{BrokerError, PushCommand, PushRequest, Recipient};
use crate::service::BrokerService;

const INTERVAL: Duration = Duration::from_secs(1);
/// The changes that a new leader announces again. Notices to all groups would make every client rebalance during the
/// failover, and clients find any other change in their own rebalance, within 20 s.
const RECENT_CHANGES: u64 = 128;
/// Lease time between two scans of all members.
const SILENCE_SCAN_MS: u64 = 5_000;
const CONCURRENT_NOTIFICATIONS: usize = 64;
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(5);
/// The groups that are diagnosed at once, and the pause before the next ones.
const DIAGNOSIS_STEP: (usize, Duration) = (64, Duration::from_millis(200));
/// The number of diagnoses after which a lasting problem is logged again: 10 minutes, or longer with many groups.
const DIAGNOSES_PER_LINE: u64 = 120;

/// Runs whenever this node leads `broker`, until `stop` is cancelled.
pub(crate) async fn run(service: Arc<BrokerService>, broker: Arc<BrokerGroup>, stop: CancellationToken) {
    let mut leadership = broker.leadership();
    let terms = async {
        while let Ok(term) = leadership.wait_for(|now| now.me && now.ready).await.map(|now| now.term) {
            tokio::select! {
                () = notify_members(&service, &broker) => {}
                () = remove_members(&service, &broker, term) => {}
                () = log_problems(&service, &broker) => {}
                _ = leadership.wait_for(|now| !now.me || !now.ready || now.term != term) => {}
            }
        }
    };
    stop.run_until_cancelled(terms).await;
}

/// Follows the applied state instead of the requests, so that a change whose request timed out is announced too. The
/// first round covers the recent changes, since the previous leader may not have announced them.
///
/// Every notice is repeated once: a starting consumer is spared the first, and an ordered one may have asked for a lock
/// before the previous holder released it.
async fn notify_members(service: &BrokerService, broker: &BrokerGroup) {
    let latest = broker.open().map_or(0, |open| open.view.shared().members.read().revision());
    let mut revision = latest.saturating_sub(RECENT_CHANGES);
    let mut repeats: Vec<(Instant, String)> = Vec::new();
    loop {
        let mut groups = BTreeSet::new();
        if let Ok(open) = broker.open() {
            let changed;
            (revision, changed) = open.view.shared().members.read().changed_since(revision);
            groups.extend(
                changed.iter().filter_map(|group| Some(open.view.group_by_id(group.id)?.name.clone())),
            );
        }
        let now = Instant::now();
        for group in broker.members.take_routed() {
            // Java 4 fetches a missing route in one rebalance and takes its queues in the next.
            repeats.push((now + 2 * INTERVAL, group.clone()));
            groups.insert(group);
        }
        repeats.extend(groups.iter().map(|group| (now + INTERVAL, group.clone())));
        groups.extend(repeats.extract_if(.., |(due, _)| *due <= now).map(|(_, group)| group));
        let notify = |group: String| async {
            let recipient = Some(Recipient::ConsumerGroup(group.clone()));
            let command = Some(PushCommand::ConsumersChanged(group));
            service.push(PushRequest { broker_group: broker.name.clone(), recipient, command }).await;
        };
        stream::iter(groups).for_each_concurrent(CONCURRENT_NOTIFICATIONS, notify).await;
        let next = repeats.iter().map(|(due, _)| *due).fold(now + INTERVAL, Instant::min);
        let _ = timeout_at(next, broker.members.changed.notified()).await;
    }
}

/// Logs a problem of remoting consumers when it is found for the second time in a row, which ignores a reconnecting client.
async fn log_problems(service: &BrokerService, broker: &BrokerGroup) {
    let mut counts = BTreeMap::<_, u64>::new();
    loop {
        sleep(DIAGNOSIS_INTERVAL).await;
        let Ok(open) = broker.open() else { continue };
        let (previous, diagnosis) = (std::mem::take(&mut counts), Diagnosis::new(service));
        let (_, groups) = open.view.shared().members.read().changed_since(0);
        for (number, consumer) in
            (1..).zip(groups.into_iter().filter_map(|group| open.view.group_by_id(group.id)))
        {
            if number % DIAGNOSIS_STEP.0 == 0 {
                sleep(DIAGNOSIS_STEP.1).await;
            }
            for ConsumerProblem { kind, topic, description } in diagnosis.problems(open, &consumer) {
                let key = (consumer.id, kind.clone(), topic);
                let count = previous.get(&key).map_or(0, |count| count + 1);
                counts.insert(key, count);
                let (group, consumer_group) = (&broker.name, &consumer.name);
                if kind == IDLE_CONSUMERS && count == 1 {
                    tracing::info!(group, consumer_group, kind, description, "consumers are idle");
                } else if kind == WAITS_FOR_BROKER_GROUP && count % DIAGNOSES_PER_LINE == 1 {
                    tracing::warn!(
                        group,
                        consumer_group,
                        kind,
                        description,
                        "consumers wait for another broker group"
                    );
                } else if kind != IDLE_CONSUMERS && count % DIAGNOSES_PER_LINE == 1 {
                    tracing::warn!(group, consumer_group, kind, description, "consumers are misconfigured");
                }
            }
        }
    }
}

async fn remove_members(service: &BrokerService, broker: &BrokerGroup, term: Term) {
    broker.members.contacts.lock().begin_term();
    let mut next_scan = 0;
    loop {
        let mut result = remove_disconnected(service, broker, term).await;
        if result.is_ok() && broker.raft.lease_now() >= next_scan {
            result = broker.evict_silent(term).await;
            next_scan = broker.raft.lease_now() + if result.is_ok() { SILENCE_SCAN_MS } else { 0 };
        }
        broker.record_task(Task::essential("remove consumers that are gone"), term, &result);
        ticks::next(INTERVAL).await;
    }
}

/// A node that does not respond counts as having no connections. Only members that closed one themselves are examined,
/// so the death of a node removes nobody.
async fn remove_disconnected(
    service: &BrokerService,
    broker: &BrokerGroup,
    term: Term,
) -> Result<(), BrokerError> {
    let now = broker.raft.lease_now();
    if !broker.members.contacts.lock().has_checks_due(now) {
        return Ok(());
    }
    let sessions = service.list_sessions(&broker.name).await;
    let consumers = sessions.iter().flat_map(|session| {
        session.consumer_groups.iter().map(|group| (group.as_str(), session.client_id.as_str()))
    });
    let consumers: FxHashSet<_> = consumers.collect();
    let presence = |MemberId { group, client_id }: &MemberId| {
        if consumers.contains(&(group, client_id)) {
            Presence::Connected
        } else if consumers.contains(&(group, "")) {
            Presence::Unidentified
        } else {
            Presence::Absent
        }
    };
    let gone = broker.members.contacts.lock().gone(now, presence);
    let result = broker.evict(gone.clone(), now, "disconnected", term).await;
    if result.is_err() {
        let mut contacts = broker.members.contacts.lock();
        gone.into_iter().for_each(|member| contacts.disconnected(member, now));
    }
    result
}
