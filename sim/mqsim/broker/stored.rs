//! Reads stored state back: every retained entry, the servers' checkpoints, and what is left once all is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use mq_client::admin::{BrokerGroupEntry, KvListing, Scope};
use mq_model::{Checked, Exception, QueueId, require, violation};
use mq_protocol::cluster::{ListDeadLettersRequest, TopicRoute};
use mq_protocol::v2;
use mq_store::FileSystem as _;
use mq_store::fs::CrashingFs;

use super::consume::Consumer;
use super::faults::DAY;
use super::plan::{GroupPlan, Large, TopicPlan};
use super::pull::records;
use super::retention::Rules;
use super::servers::DATA;
use super::wire::{self, Failure, Reply, Stub, duration, resource};
use super::{Outcome, Patience, Run, verify_body};

/// The groups that read without a subscription.
const TOOLS: &str = "TOOLS_CONSUMER";
const INSPECTOR: &str = "inspector";

static FILLER: TopicPlan = TopicPlan { name: "filler", kind: v2::MessageType::Normal };

/// The sizes of what the brokers hold, by name.
pub type Footprint = BTreeMap<String, u64>;

/// Returns the offset and body of each message, and the next offset.
async fn pull_messages(
    mut stub: Stub,
    request: v2::PullMessageRequest,
) -> Reply<(Vec<(usize, Bytes)>, usize)> {
    use v2::pull_message_response::Content;
    let mut stream = stub.pull_message(wire::request(request, 0)).await?.into_inner();
    let (mut status, mut messages, mut next) = (None, Vec::new(), 0);
    while let Some(item) = stream.message().await? {
        match item.content {
            Some(Content::Status(value)) => status = Some(value),
            Some(Content::Message(message)) => messages
                .push((message.system_properties.unwrap_or_default().queue_offset() as usize, message.body)),
            Some(Content::NextOffset(offset)) => next = offset as usize,
            None => {}
        }
    }
    match wire::accepted(status) {
        Err(Failure::Rejected(code, _))
            if [v2::Code::IllegalOffset as i32, v2::Code::MessageNotFound as i32].contains(&code) =>
        {
            Ok((messages, next))
        }
        result => result.map(|()| (messages, next)),
    }
}

fn files(fs: &CrashingFs, path: PathBuf) -> Vec<PathBuf> {
    match fs.read_dir(&path) {
        Ok(names) => {
            names.into_iter().flat_map(|name| files(fs, path.join(name))).chain([path.clone()]).collect()
        }
        Err(_) => vec![path],
    }
}

struct NameServerState {
    routes: Vec<TopicRoute>,
    groups: Vec<BrokerGroupEntry>,
    keys: KvListing,
}

impl NameServerState {
    fn lost_groups(&self) -> impl Iterator<Item = String> {
        let copies = self.routes.iter().flat_map(|route| &route.groups);
        copies.filter(|copy| copy.lost).map(|copy| copy.broker_group.clone())
    }

    /// Leaves out which groups are lost, and the leaders of those in `lost`, which a route can omit.
    fn describe(mut self, lost: &BTreeSet<String>) -> String {
        self.groups.iter_mut().for_each(|group| group.lost = false);
        let copies = self.routes.iter_mut().flat_map(|route| &mut route.groups);
        for copy in copies.filter(|copy| lost.contains(&copy.broker_group)) {
            (copy.lost, copy.leader_client_address) = Default::default();
        }
        format!("{:?} {:?} {:?}", self.routes, self.groups, self.keys)
    }
}

impl Run {
    /// After a purge, lets a group without a subscription read every retained entry.
    pub(super) async fn read_back_after_purge(&mut self) -> Checked {
        if std::mem::take(&mut self.retention.has_purged) { self.read_back_all().await } else { Ok(()) }
    }

    pub(super) async fn read_back_all(&mut self) -> Checked {
        self.faults.is_suspended = true;
        let queues = self.model.topics.values().flat_map(|topic| &topic.queues);
        for (id, mut offset, end) in
            Vec::from_iter(queues.map(|(id, queue)| (id.clone(), queue.min, queue.entries.len())))
        {
            while offset < end {
                offset = self.read_back(&id, offset).await?;
            }
        }
        self.faults.is_suspended = false;
        Ok(())
    }

    /// Pulls once over either protocol, and returns the next offset.
    async fn read_back(&mut self, id: &QueueId, offset: usize) -> Checked<usize> {
        let (messages, next) = if id.topic.starts_with("%RETRY%") || self.dice.coin() {
            let pull = super::work::pull(TOOLS, &id.topic, id.number.into(), 0).with("queueOffset", offset);
            let response = self.call((TOOLS, id.broker_group), pull).await?;
            let messages = records(&response.body)
                .map(|record| (record.queue_offset as usize, response.body.slice_ref(record.body)));
            (messages.collect(), response.number("nextBeginOffset").unwrap_or(0))
        } else {
            let (group, message_queue) =
                (resource(INSPECTOR), wire::message_queue(&id.topic, id.broker_group, id.number));
            let pull = v2::PullMessageRequest {
                group,
                message_queue,
                offset: offset as i64,
                batch_size: 256,
                long_polling_timeout: duration(10),
                ..Default::default()
            };
            let reply = self.grpc_until(pull, pull_messages).await?;
            reply.map_err(|failure| violation!(Balance, "failed to read {offset} in {id:?}: {failure:?}"))?
        };
        let read = messages
            .iter()
            .map(|(at, body)| Ok((*at, verify_body(&self.model, body)?)))
            .collect::<Checked<_>>()?;
        require!(Balance, next > offset, "a pull at {offset} in {id:?} continues at {next}");
        self.expect(|model| model.check_read(id, offset..next, &read)).await?;
        Ok(next)
    }

    /// Reads every retained entry, and lets new groups consume every topic.
    pub(super) async fn read_all(&mut self) -> Outcome {
        self.read_back_all().await?;
        // Only its own group can consume a retry topic.
        let topics =
            Vec::from_iter(self.model.topics.keys().filter(|topic| !topic.starts_with("%RETRY%")).cloned());
        let is_ordered = self
            .model
            .topics
            .get("fifo")
            .is_some_and(|topic| topic.queues.values().any(|queue| queue.min < queue.entries.len()));
        let mut count = 0;
        // An ordered group gets other messages one batch at a time.
        for (is_ordered, topics) in [(is_ordered, vec!["fifo".to_owned()]), (false, topics)] {
            let name = format!("newcomer{}", self.consumers.len());
            self.consumers
                .push(Consumer::new(&GroupPlan { is_ordered, ..GroupPlan::reliable(name, topics) }));
            count += self.consume_all(self.consumers.len() - 1).await?;
        }
        Ok(Some(format!("{count} messages")))
    }

    /// Restarts all servers from a checkpoint alone. They must report what they did before, and the replicas must agree.
    pub(super) async fn reload(&mut self) -> Outcome {
        self.faults.cancel();
        self.start_member().await?;
        self.audit(true).await?;
        self.reload_name_servers().await?;
        let (changes, before) = (self.changes, self.describe_brokers().await?);
        futures::future::join_all(self.cluster.brokers.iter().map(|broker| broker.stop())).await;
        self.cluster.brokers.iter().for_each(|broker| broker.start());
        self.faults.is_disturbed = true;
        self.recovered().await?;
        let after = self.describe_brokers().await?;
        self.observe().await?;
        // An arrival or a purge changes the reports too.
        let difference = before
            .iter()
            .zip(&after)
            .find(|(before, after)| before != after)
            .filter(|_| changes == self.changes);
        require!(
            Balance,
            difference.is_none(),
            "a broker's checkpoint differs from its state: {difference:?}"
        );
        for broker_group in self.broker_groups.clone() {
            self.verify(broker_group).await?;
        }
        Ok(Some(String::new()))
    }

    pub(super) async fn verify(&mut self, broker_group: &str) -> Checked {
        let report = self.must("verify", async |admin| admin.digest(broker_group, 0, None).await).await?;
        let errors = Vec::from_iter(report.members.iter().filter_map(|member| member.parts.as_ref().err()));
        require!(
            Balance,
            report.is_equal(),
            "the members of {broker_group} differ: {:?} {errors:?}",
            report.difference
        );
        Ok(())
    }

    async fn reload_name_servers(&mut self) -> Checked {
        // A broker's report would replace what a name server has lost. A witness needs the brokers to stop.
        tokio::time::sleep(Duration::from_millis(500)).await;
        self.cluster.brokers.iter().for_each(|broker| broker.set_paused(true));
        tokio::time::sleep(Duration::from_millis(50)).await;
        let before = self.read_name_servers().await?;
        futures::future::join_all(self.cluster.name_servers.iter().map(|server| server.stop())).await;
        self.cluster.name_servers.iter().for_each(|server| server.start());
        self.faults.is_disturbed = true;
        let after = self.read_name_servers().await?;
        // A paused broker group can time out at any moment.
        let lost = BTreeSet::from_iter(before.lost_groups().chain(after.lost_groups()));
        let (before, after) = (before.describe(&lost), after.describe(&lost));
        require!(Balance, before == after, "a name server had {before}, but its checkpoint has {after}");
        self.cluster.brokers.iter().for_each(|broker| broker.set_paused(false));
        self.recovered().await
    }

    async fn read_name_servers(&mut self) -> Checked<NameServerState> {
        let retired =
            Vec::from_iter(self.plan.broker_groups.iter().filter(|name| !self.broker_groups.contains(name)));
        let read = async |admin: &mq_client::admin::Admin| {
            let (routes, groups, mut keys) =
                (admin.topic_routes().await?, admin.broker_groups().await?, admin.list_kv("").await?);
            if !retired.is_empty() {
                // The name servers delete its keys in the background.
                keys.entries.retain(|entry| !retired.iter().any(|name| entry.key.contains(**name)));
                keys.revision = 0;
            }
            Ok(NameServerState { routes, groups, keys })
        };
        self.must("read the name servers", read).await
    }

    async fn describe_brokers(&mut self) -> Checked<Vec<String>> {
        // The audit waits until a new copy of a topic has the subscriptions of the others.
        let mut parts = vec![format!("{:?}", self.audited_reports(false).await?)];
        for group in self.broker_groups.clone() {
            let describe = async |admin: &mq_client::admin::Admin| {
                let mut consumer_groups = admin.subscription_groups(group).await?;
                let (topics, mut backlog) = (admin.topics(group, true).await?, admin.backlog(group).await?);
                // The leader learns this from its clients.
                backlog.iter_mut().flat_map(|topic| &mut topic.consumers).for_each(|it| it.unread_queues = 0);
                let mut parts = vec![format!("{topics:?}"), format!("{backlog:?}")];
                for info in &mut consumer_groups {
                    // The leader learns these from its clients.
                    (info.unordered_fifo_topics, info.contradicting_filters) = Default::default();
                    let request = ListDeadLettersRequest {
                        group: group.to_owned(),
                        consumer_group: info.name.clone(),
                        with_redriven: true,
                        ..Default::default()
                    };
                    parts.push(format!("{info:?} {:?}", admin.list_dead_letters(request).await.ok()));
                }
                Ok(parts)
            };
            parts.extend(self.must("read a broker group", describe).await?);
        }
        Ok(parts)
    }

    pub(super) async fn footprints(&mut self) -> Checked<Footprint> {
        let mut footprint = Footprint::new();
        for server in &self.cluster.brokers {
            footprint.insert(format!("tasks of {server:?}"), server.tasks() as u64);
            for broker_group in &self.broker_groups {
                let (fs, paths) = (server.fs(), files(&server.fs(), Path::new(DATA).join(broker_group)));
                tracing::debug!(?server, ?paths);
                footprint.insert(format!("files of {broker_group} on {server:?}"), paths.len() as u64);
                footprint.insert(
                    format!("bytes of {broker_group} on {server:?}"),
                    paths.iter().flat_map(|path| fs.len(path)).sum(),
                );
            }
        }
        for broker_group in self.broker_groups.clone() {
            let report = self.must("verify", async |admin| admin.digest(broker_group, 0, None).await).await?;
            let parts = report
                .members
                .into_iter()
                .take(1)
                .flat_map(|member| member.parts)
                .flatten()
                .filter(|part| !part.name.starts_with("log/"));
            footprint.extend(parts.map(|part| (format!("{} rows of {broker_group}", part.name), part.count)));
        }
        Ok(footprint)
    }

    /// Deletes all groups and topics, and lets the log expire. State, files and tasks must return to their initial size.
    pub(super) async fn delete_all(&mut self) -> Outcome {
        if self.plan.segment_size > 1 << 20 {
            return Ok(None);
        }
        // The duplicates of retried sends would stay in the last segments.
        self.faults.is_suspended = true;
        self.fill_to(0).await?;
        for consumer in 0..self.consumers.len() {
            self.remove_group(consumer, true).await?;
        }
        for topic in Vec::from_iter(self.model.topics.keys().cloned()) {
            self.delete_topic(&topic).await?;
        }
        // Retention keeps the last segments, with whatever is in them.
        for broker_group in self.broker_groups.clone() {
            self.create_copy(&FILLER, Scope::Named(vec![broker_group.to_owned()])).await?;
            self.observe().await?;
            // A disk that was full can reject sends until the next measurement.
            let (count, patience) = (3 * self.plan.segment_size / 8_000, Patience::new());
            while self.send_until_full(&FILLER, count, 8_000).await?.is_some_and(|sent| sent < count) {
                patience.wait(violation!(Rejections, "the disks were freed, but reject sends")).await?;
            }
            self.delete_topic(FILLER.name).await?;
        }
        self.wire.disconnect_all();
        self.set_rules(Rules::default()).await?;
        // The first purge can still relocate the pending messages of a deleted topic.
        for _ in 0..2 {
            self.expire_after(40 * DAY).await?;
        }
        self.model.exceptions.insert(Exception::LeftAfterDeletion);
        let patience = Patience::new();
        loop {
            let grown =
                self.footprints().await?.into_iter().filter(|(name, size)| *size > self.footprint_max(name));
            let grown = Vec::from_iter(
                grown.map(|(name, size)| format!("{name}: {size} instead of {:?}", self.empty.get(&name))),
            );
            if grown.is_empty() {
                return Ok(Some(String::new()));
            }
            patience.wait(violation!(Space, "all is deleted, but {grown:?}")).await?;
        }
    }

    fn footprint_max(&self, name: &str) -> u64 {
        let population =
            if let Large::Topics(size) | Large::Groups(size) | Large::Polls(size) = self.plan.large {
                size + 20
            } else {
                0
            };
        let allowance = match name.split(' ').next().unwrap_or_default() {
            "bytes" => {
                4 * self.plan.segment_size + 1_000 * (population + self.producer.last_number) + (8 << 20)
            }
            "files" | "tasks" => 30,
            "state/topics" | "state/groups" | "state/meta" => 4 * (20 + population),
            "state/outcomes" | "state/outcome_times" | "state/repeats" => self.producer.last_number,
            _ => 8,
        };
        self.empty.get(name).unwrap_or(&0) + allowance
    }
}
