//! Reads the retained entries of all queues. It pulls, because a subscription would hold back the cleaning of a disk.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mq_protocol::cluster::{
    ListTopicsRequest, ListTopicsResponse, PutSubscriptionGroupRequest, QueueInfo, ReadQueueRequest,
    ReadQueueResponse, TopicInfo,
};
use mq_protocol::names::RETRY_PREFIX;
use mq_protocol::plan::READ;
use tokio::task::JoinSet;

use crate::rpc::admin::parse_record;
use crate::workload::actor::{Actor, Pull, Retry, Step, Stop, require};
use crate::workload::driver::Context;

/// Entries that are read at each end of a long queue, after the run and during it.
const FINAL_WINDOW: u64 = 5_000;
const PURGE_WINDOW: u64 = 250;
const BATCH: u64 = 256;
/// The shortest pause between two readings during a run.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// The most entries per second that are read during a run, on average.
const PURGE_RATE: u64 = 500;
/// A part of the error for an entry whose record is gone.
const PURGED_RECORD: &str = "refers to a purged part of the log";

/// Reads all broker groups, and returns the number of entries.
pub(super) async fn read_all(c: &mut Actor) -> Step<u64> {
    let mut reader = Reader { c, is_under_load: false, created: &mut BTreeSet::new(), count: 0 };
    for at in 0..reader.c.context.cluster.broker_groups.len() {
        reader.broker_group(at).await?;
    }
    Ok(reader.count)
}

/// Keeps reading each broker group from its first purge on. A pointer to a purged record can enter its queue at any time.
pub(crate) struct PurgeReader {
    context: Arc<Context>,
    task: JoinSet<()>,
    count: Arc<AtomicU64>,
}

impl PurgeReader {
    pub(crate) fn start(context: &Context) -> Self {
        let (context, count, mut task) = (Arc::new(context.clone()), Arc::default(), JoinSet::new());
        task.spawn(read_after_purges(Arc::clone(&context), Arc::clone(&count)));
        Self { context, task, count }
    }

    /// Ends the reading, and fails if it has panicked.
    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        self.task.try_join_next().transpose()?;
        self.task.shutdown().await;
        if let count @ 1.. = self.count.load(Ordering::Relaxed) {
            self.context.phase(&format!("note: entries read back after purges: {count}"));
        }
        Ok(())
    }
}

/// Adds the entries that it reads to `count`. Returns only after an anomaly.
async fn read_after_purges(context: Arc<Context>, count: Arc<AtomicU64>) {
    let groups = &context.cluster.broker_groups[..context.cluster.lasting_groups()];
    let (mut first_starts, mut created) = (vec![None; groups.len()], BTreeSet::new());
    loop {
        let mut pause = PURGE_INTERVAL;
        for leader in context.observer.broker_leaders().await {
            let Some(at) = groups.iter().position(|group| *group == leader.group.group) else { continue };
            if leader.group.log_start <= *first_starts[at].get_or_insert(leader.group.log_start) {
                continue;
            }
            let mut c = Actor::new(&context, "jepsen-purge-reader");
            let mut reader = Reader { c: &mut c, is_under_load: true, created: &mut created, count: 0 };
            let result = reader.broker_group(at).await;
            count.fetch_add(reader.count, Ordering::Relaxed);
            pause += Duration::from_millis(reader.count * 1_000 / PURGE_RATE);
            if let Err(violation @ Stop::Violation(..)) = c.unless_rewound().and(result) {
                return c.report(&violation);
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Lists the topics of the actor's broker group with their offsets, or only the named one.
pub(super) async fn topics(c: &mut Actor, namespace: &str, name: &str) -> Step<Vec<TopicInfo>> {
    let (group, namespace, name) = (c.broker_group(), namespace.to_owned(), name.to_owned());
    let request = ListTopicsRequest { group, with_queues: true, namespace, name, with_usage: false };
    Ok(c.rpc::<ListTopicsResponse>("BrokerAdmin/ListTopics", Retry::Safe, request).await?.topics)
}

/// Returns the offsets to read: all, or `window` at each end.
fn windows(queue: &QueueInfo, window: u64) -> [Range<u64>; 2] {
    let (min, max) = (queue.min_offset, queue.max_offset);
    let head = max.min(min + window);
    [min..head, head.max(max.saturating_sub(window))..max]
}

struct Entry {
    offset: u64,
    /// Whether it has a body. One that fails its digest or cannot be inflated counts as missing.
    has_body: bool,
    /// Whether the body has the checksum and the id of [`crate::body`].
    is_verified: bool,
    /// Whether it is known to be a pointer. A pull does not show that.
    is_pointer: bool,
}

struct Reader<'a> {
    c: &'a mut Actor,
    /// Whether workloads and faults are running, so that topics can change.
    is_under_load: bool,
    /// The broker groups and namespaces in which the consumer group exists.
    created: &'a mut BTreeSet<(usize, String)>,
    count: u64,
}

impl Reader<'_> {
    async fn broker_group(&mut self, at: usize) -> Step {
        self.c.at = at;
        let window = if self.is_under_load { PURGE_WINDOW } else { FINAL_WINDOW };
        let mut topics = topics(self.c, "", "").await?;
        topics.sort_by(|a, b| a.namespace.cmp(&b.namespace));
        for topics in topics.chunk_by(|a, b| a.namespace == b.namespace) {
            self.c.namespace.clone_from(&topics[0].namespace);
            self.create_group().await?;
            for topic in topics {
                self.c.topic.clone_from(&topic.name);
                for queue in &topic.queue_info {
                    for offsets in windows(queue, window) {
                        match self.queue(topic, queue.queue, offsets).await {
                            // The topic was deleted or closed, or a restore has removed the consumer group.
                            Err(Stop::Rejected(..)) if self.is_under_load => self.created.clear(),
                            result => result?,
                        }
                    }
                }
            }
        }
        Ok(())
    }

    async fn create_group(&mut self) -> Step {
        if !self.created.insert((self.c.at, self.c.namespace.clone())) {
            return Ok(());
        }
        let (group, namespace, name) = self.c.names(&self.c.group);
        let broadcast_enabled = Some(true);
        let request =
            PutSubscriptionGroupRequest { group, namespace, name, broadcast_enabled, ..Default::default() };
        self.c.rpc("BrokerAdmin/PutSubscriptionGroup", Retry::Safe, request).await
    }

    async fn queue(&mut self, topic: &TopicInfo, queue: u32, mut offsets: Range<u64>) -> Step {
        let may_pull = self.may_pull(topic);
        while !offsets.is_empty() {
            self.c.progressed();
            let (from, batch) = (offsets.start, BATCH.min(offsets.end - offsets.start));
            let entries = match may_pull {
                true => self.pull(topic, queue, from, batch).await?,
                false => self.read(queue, from, batch).await?,
            };
            for (entry, _) in entries.iter().zip(from..).take_while(|(entry, next)| entry.offset == *next) {
                self.verify(queue, entry)?;
                offsets.start += 1;
            }
            if offsets.start == from {
                offsets.start = self.pass_gap(topic, queue, from).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the consumer group can read the topic. A retry topic is served only to its own group.
    fn may_pull(&self, topic: &TopicInfo) -> bool {
        // A pull would create a topic again that a workload has just deleted.
        let may_create = self.is_under_load && self.c.context.creates_topics();
        topic.permission & READ != 0 && !topic.name.starts_with(RETRY_PREFIX) && !may_create
    }

    /// Returns where to continue after an offset that a read has left out, if there is a reason for that.
    async fn pass_gap(&mut self, topic: &TopicInfo, queue: u32, offset: u64) -> Step<u64> {
        // A redriven dead letter is only for its own consumer group.
        if self.is_of_contract()
            && let Some(entry) = self
                .read(queue, offset, 1)
                .await?
                .pop()
                .filter(|entry| entry.offset == offset && entry.is_pointer)
        {
            return self.verify(queue, &entry).map(|()| offset + 1);
        }
        let Some(now) = self.queue_now(topic, queue).await? else {
            require!(self.is_under_load, "lost", "{} is gone", self.describe(queue, offset));
            return Ok(u64::MAX);
        };
        let retained = now.min_offset..now.max_offset;
        require!(
            offset < retained.start,
            "lost",
            "{} cannot be read, although the queue has {retained:?}",
            self.describe(queue, offset)
        );
        Ok(retained.start)
    }

    /// Returns the queue's current offsets, unless this incarnation of the topic is gone.
    async fn queue_now(&mut self, topic: &TopicInfo, queue: u32) -> Step<Option<QueueInfo>> {
        let listed = topics(self.c, &topic.namespace, &topic.name).await?;
        let now = listed.into_iter().find(|now| (now.id, now.incarnation) == (topic.id, topic.incarnation));
        Ok(now.and_then(|now| now.queue_info.into_iter().find(|info| info.queue == queue)))
    }

    /// Pulls until the response has messages, or shows that the offset has none.
    async fn pull(&mut self, topic: &TopicInfo, queue: u32, offset: u64, batch: u64) -> Step<Vec<Entry>> {
        let pull = Pull { queue, offset, batch: batch as usize, ..Pull::default() };
        loop {
            let pulled = self.c.pull(pull).await?;
            // A recreated topic can end at this offset.
            if pulled.moved || pulled.next != offset || self.queue_now(topic, queue).await?.is_none() {
                let entries = pulled.messages.iter().map(|seen| Entry {
                    offset: seen.offset,
                    has_body: !seen.content.body.is_empty(),
                    is_verified: seen.verify(false).1,
                    is_pointer: false,
                });
                return Ok(entries.collect());
            }
            self.c.wait(self.describe(queue, offset)).await?;
        }
    }

    /// Reads without a consumer group. Returns nothing if one of the records is gone.
    async fn read(&mut self, queue: u32, from: u64, batch: u64) -> Step<Vec<Entry>> {
        let ((group, namespace, topic), max) = (self.c.names(&self.c.topic), batch as u32);
        let request = ReadQueueRequest { group, namespace, topic, queue, from, max, ..Default::default() };
        let response: ReadQueueResponse = loop {
            match self.c.rpc("BrokerAdmin/ReadQueue", Retry::Unsafe, request.clone()).await {
                // Retries would last until retention has removed the evidence.
                Err(Stop::Abandoned(reason)) if reason.contains(PURGED_RECORD) => return Ok(Vec::new()),
                Err(Stop::Abandoned(reason)) => self.c.wait(reason).await?,
                response => break response?,
            }
        };
        let entries = response.records.iter().map(|record| Entry {
            offset: record.offset,
            has_body: !record.body.is_empty(),
            is_verified: parse_record(record).intact,
            is_pointer: record.record_offset < record.log_offset,
        });
        Ok(entries.collect())
    }

    fn verify(&mut self, queue: u32, entry: &Entry) -> Step {
        self.count += 1;
        let is_intact = entry.is_verified || entry.has_body && self.is_of_contract();
        require!(is_intact, "corrupt", "{} is not intact", self.describe(queue, entry.offset));
        Ok(())
    }

    /// Returns whether the topic belongs to a contract case. Only those redrive, and send bodies without a checksum.
    fn is_of_contract(&self) -> bool {
        !self.c.topic.contains("jepsen-")
    }

    fn describe(&self, queue: u32, offset: u64) -> String {
        format!("offset {offset} in queue {queue} of {} in {}", self.c.topic, self.c.broker_group())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_cover_a_short_queue_once_and_both_ends_of_a_long_one() {
        let of = |min_offset, max_offset| windows(&QueueInfo { queue: 0, min_offset, max_offset }, 10);
        assert_eq!(of(7, 7), [7..7, 7..7]);
        assert_eq!(of(0, 4), [0..4, 4..4]);
        assert_eq!(of(5, 20), [5..15, 15..20]);
        assert_eq!(of(5, 100), [5..15, 90..100]);
    }
}
