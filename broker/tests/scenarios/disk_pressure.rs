//! Cleaning under disk pressure: what nobody needs is purged, and whatever holds the rest is named.
//!
//! Each log has 70 segments, so the ten that a pass purges at once are less than a fifth of it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mq_broker::config::WhenFull;
use mq_broker::{Broker, Config};
use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::subscription_admin_client::SubscriptionAdminClient;
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, DeleteExpiredCommitLogResponse, DeleteSubscriptionGroupRequest,
    DeleteTopicRequest, EndSubscriptionRequest, GetStatusRequest, PutSubscriptionGroupRequest,
    RedriveDeadLettersRequest,
};
use mq_protocol::names::TRACE_TOPIC;
use mq_protocol::v2::{self, MessageType};
use mq_runtime::clock::{Clock as _, ManualClock};

use crate::child_process::status;
use crate::delay::{delayed, id};
use crate::manual_clock;
use crate::remoting::offsets::reset;
use crate::remoting::pulling::outcome;
use crate::remoting::skipping::lite_heartbeat;
use crate::remoting::support::{connect, ok, pull};
use crate::support::{
    Client, OK, admin, admin_request, channel, cluster, code, digests, handle, message, put_group, put_topic,
    receive_and_hold, resource, stable_leader, stop, stored, test_permit, wait_until,
};

pub const SEGMENTS: u64 = 70;
pub const HOUR_MS: u64 = 3_600_000;

/// A client of a broker group with the topics `bulk` and `delays`, and the consumer group `g`.
pub struct Log {
    pub config: Config,
    pub client: Client,
}

impl Log {
    pub async fn new(config: &Config) -> Self {
        put_topic(config, "bulk", MessageType::Normal).await;
        put_topic(config, "delays", MessageType::Delay).await;
        put_group(config, "g").await;
        Self { config: config.clone(), client: Client::for_node(config) }
    }

    /// Returns the numbers of the open segment and of the oldest one on disk.
    pub async fn segments(&self) -> (u64, u64) {
        let (status, size) = (status(&self.config).await, self.config.log.segment_size);
        (status.log_end / size, status.log_start / size)
    }

    /// Sends copies of a message with a large body until `count` more segments are sealed. Returns their ids.
    pub async fn fill(&self, count: u64, make: impl Fn() -> v2::Message) -> BTreeSet<String> {
        let (end, mut ids) = (self.segments().await.0 + count, BTreeSet::new());
        while self.segments().await.0 < end {
            let body = vec![7; self.config.log.segment_size as usize / 5].into();
            let message = v2::Message { body, ..make() };
            ids.insert(id(&message));
            self.client.store(message).await;
        }
        ids
    }

    pub async fn fill_bulk(&self, count: u64) -> BTreeSet<String> {
        self.fill(count, || message("bulk", "")).await
    }

    /// Receives and acknowledges exactly these messages, each once.
    pub async fn consume(&self, group: &str, topic: &str, mut ids: BTreeSet<String>) {
        while !ids.is_empty() {
            let (status, messages) = self.client.receive(receive_and_hold(group, topic, 10_000)).await;
            assert_eq!(status, OK, "{} messages are missing", ids.len());
            for message in messages {
                assert!(ids.remove(&id(&message)) && message.body.iter().all(|byte| *byte == 7));
                assert_eq!(code(&self.client.ack(group, &message).await.status), OK);
            }
        }
    }

    /// Sends a message with a small body, and returns its id.
    pub async fn send(&self, message: v2::Message) -> BTreeSet<String> {
        let ids = [id(&message)].into();
        self.client.store(v2::Message { body: vec![7].into(), ..message }).await;
        ids
    }

    /// Makes a new message of `bulk` a dead letter of `g`.
    pub async fn dead_letter(&self) -> BTreeSet<String> {
        let ids = self.send(message("bulk", "")).await;
        let (_, messages) = self.client.receive(receive_and_hold("g", "bulk", 10_000)).await;
        dead_letter(&self.client, "bulk", &messages[0]).await;
        ids
    }

    pub async fn start_redrive(&self, ids: &BTreeSet<String>) {
        let message_ids = ids.iter().cloned().collect();
        let request =
            RedriveDeadLettersRequest { consumer_group: "g".into(), message_ids, ..Default::default() };
        let mut admin = MessageAdminClient::new(channel(&self.config.api_listen));
        let response = admin.redrive_dead_letters(admin_request(request)).await.expect("a response");
        assert_eq!(response.into_inner().result.map(|result| result.code), Some(OK));
    }

    pub async fn redrive(&self, ids: BTreeSet<String>) {
        self.start_redrive(&ids).await;
        self.consume("g", "bulk", ids).await;
    }

    pub async fn trace(&self) {
        put_topic(&self.config, TRACE_TOPIC, MessageType::Normal).await;
        self.send(message(TRACE_TOPIC, "")).await;
    }

    pub async fn wait_until_purged(&self, count: u64) {
        wait_until("the segments are deleted", async || self.segments().await.1 >= count).await;
    }

    /// Seals the open segment, whose pointers may hold kept records, and waits until the kept files are deleted.
    pub async fn wait_until_nothing_is_kept(&self) {
        self.consume("g", "bulk", self.fill_bulk(1).await).await;
        wait_until("the kept files are deleted", async || status(&self.config).await.kept_bytes == 0).await;
    }

    pub async fn clean(&self) -> DeleteExpiredCommitLogResponse {
        let request = admin_request(DeleteExpiredCommitLogRequest::default());
        admin(&self.config).delete_expired_commit_log(request).await.expect("a response").into_inner()
    }

    /// Waits until `deleteExpiredCommitLog` and the status of one of `members` both name all of `parts`.
    pub async fn wait_until_named(&self, members: &[Config], parts: &[&str]) {
        let names = |text: &String| parts.iter().all(|part| text.contains(part));
        wait_until(&format!("the reason names {parts:?}"), async || names(&self.clean().await.reason)).await;
        wait_until("a warning names them", async || warnings(members).await.iter().any(names)).await;
    }

    pub async fn delete_group(&self, name: &str) {
        let request =
            admin_request(DeleteSubscriptionGroupRequest { name: name.into(), ..Default::default() });
        let result = admin(&self.config).delete_subscription_group(request).await.expect("a response");
        assert_eq!(result.into_inner().code, OK);
    }
}

/// Makes a message that `g` has received a dead letter.
pub async fn dead_letter(client: &Client, topic: &str, message: &v2::Message) {
    let request = client.request(v2::ForwardMessageToDeadLetterQueueRequest {
        group: resource("g"),
        topic: resource(topic),
        receipt_handle: handle(message),
        ..Default::default()
    });
    let response = client.stub.clone().forward_message_to_dead_letter_queue(request).await;
    assert_eq!(code(&response.expect("a response").into_inner().status), OK);
}

pub async fn warnings(members: &[Config]) -> Vec<String> {
    let mut all = Vec::new();
    for config in members {
        let status = admin(config).get_status(GetStatusRequest::default()).await.expect("a response");
        all.extend(status.into_inner().warnings);
    }
    all
}

struct Group {
    log: Log,
    configs: Vec<Config>,
    brokers: Vec<Broker>,
    clock: Arc<ManualClock>,
    _held: (tempfile::TempDir, tokio::sync::SemaphorePermit<'static>),
}

impl Group {
    /// Starts members whose disks always count as nearly full.
    async fn start(members: usize, when_full: WhenFull) -> Self {
        Self::cleaning_every(100, members, when_full).await
    }

    async fn cleaning_every(interval_ms: u64, members: usize, when_full: WhenFull) -> Self {
        let (permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
        let mut configs = cluster(dir.path(), members);
        for config in &mut configs {
            (config.log.segment_size, config.log.frame_limit) = (64 << 10, 32 << 10);
            config.limits.body_bytes_max = 16 << 10;
            (config.disk.clean_forcibly_percent, config.disk.refuse_percent) = (1, 99);
            (config.retention.clean_interval_ms, config.retention.when_full) = (interval_ms, when_full);
            stable_leader(config);
        }
        let (clock, brokers) = manual_clock::start(&configs).await;
        Self { log: Log::new(&configs[0]).await, configs, brokers, clock, _held: (dir, permit) }
    }

    fn in_an_hour(&self) -> impl Fn() -> v2::Message + use<> {
        let due = (self.clock.wall_ms() + HOUR_MS).cast_signed();
        move || delayed("delays", due)
    }

    /// Waits until the delays have ended and `delays` has `count` messages.
    async fn pass_an_hour(&self, count: usize) {
        self.clock.set_wall(self.clock.wall_ms() + HOUR_MS + 1_000);
        wait_until("the delays end", async || stored(&self.log.config, "delays").await == count as u64).await;
    }

    /// Sends and consumes 70 segments, and waits until they are deleted.
    async fn purges_bulk(&self) {
        let ids = self.log.fill_bulk(SEGMENTS).await;
        self.log.consume("g", "bulk", ids).await;
        self.log.wait_until_purged(SEGMENTS).await;
    }

    fn skipped(&self) -> u64 {
        let open = self.brokers[0].groups().only().expect("one group").open().expect("open");
        open.view.skipped().iter().map(|(.., count)| count).sum()
    }

    async fn finish(self) {
        assert_eq!(self.skipped(), 0);
        let all = digests(&self.configs).await;
        assert!(all.iter().all(|digest| *digest == all[0]), "the replicas are equal");
        stop(self.brokers).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_delayed_message_keeps_no_consumed_segment() {
    let group = Group::start(1, WhenFull::Refuse).await;
    let ids = group.log.send(group.in_an_hour()()).await;
    group.purges_bulk().await;
    group.pass_an_hour(1).await;
    group.log.consume("g", "delays", ids).await;
    group.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dense_prefix_of_delayed_messages_keeps_no_consumed_segment() {
    let group = Group::start(1, WhenFull::Refuse).await;
    let ids = group.log.fill(15, group.in_an_hour()).await;
    group.log.wait_until_named(&group.configs, &["delayed", "\"delays\""]).await;
    assert_eq!(group.log.segments().await, (15, 0), "nothing is copied while that frees nothing");
    group.purges_bulk().await;
    group.pass_an_hour(ids.len()).await;
    group.log.consume("g", "delays", ids).await;
    group.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_record_and_a_redriven_letter_keep_no_consumed_segment() {
    let group = Group::start(1, WhenFull::Refuse).await;
    group.log.trace().await;
    group.log.redrive(group.log.dead_letter().await).await;
    group.purges_bulk().await;
    group.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_consumer_is_named_and_its_deleted_group_keeps_nothing() {
    let group = Group::start(1, WhenFull::Refuse).await;
    let log = &group.log;
    put_topic(&log.config, "side", MessageType::Normal).await;
    put_group(&log.config, "stopped").await;
    let first = log.send(message("side", "")).await;
    log.consume("g", "bulk", log.fill_bulk(SEGMENTS).await).await;
    log.wait_until_named(&group.configs, &["no consumer group has subscribed", "\"side\""]).await;
    let (_, held) = log.client.receive(receive_and_hold("stopped", "side", 10_000)).await;
    assert!(first.contains(&id(&held[0])));
    log.wait_until_named(&group.configs, &["\"stopped\"", "\"side\"", "group unsubscribe"]).await;
    log.wait_until_purged(SEGMENTS).await;
    log.delete_group("stopped").await;
    log.wait_until_nothing_is_kept().await;
    assert!(!warnings(&group.configs).await.concat().contains("side"));
    group.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_dead_letter_is_named_and_outlasts_a_deleted_reader() {
    only_an_unread_dead_letter_is_needed_after(async |log| log.delete_group("reader").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_dead_letter_outlasts_an_ended_subscription() {
    only_an_unread_dead_letter_is_needed_after(async |log| {
        let (consumer_group, topic) = ("reader".into(), "%DLQ%g".into());
        let request = admin_request(EndSubscriptionRequest { consumer_group, topic, ..Default::default() });
        let response =
            SubscriptionAdminClient::new(channel(&log.config.api_listen)).end_subscription(request).await;
        assert_eq!(response.expect("a response").into_inner().result.map(|result| result.code), Some(OK));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_queues_of_a_dead_letter_topic_do_not_make_read_letters_needed() {
    only_an_unread_dead_letter_is_needed_after(async |log| {
        let update = mq_remoting::Frame::request(mq_remoting::request::UPDATE_AND_CREATE_TOPIC)
            .with("topic", "%DLQ%g");
        let update = update.with("readQueueNums", 8).with("writeQueueNums", 8).with("perm", 6);
        ok(&mut connect(&log.config).await, update).await;
        log.delete_group("reader").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_with_only_broadcasting_consumers_stays_needed() {
    for pulls_first in [false, true] {
        let group = Group::start(1, WhenFull::Refuse).await;
        let (log, client) = (&group.log, &mut connect(&group.log.config).await);
        put_topic(&log.config, "t", MessageType::Normal).await;
        log.send(message("t", "")).await;
        if pulls_first {
            outcome(client, pull("g", "t", 0, 0, 0)).await;
        }
        ok(client, lite_heartbeat("BROADCASTING")).await;
        ok(client, reset(0, true)).await;
        log.fill(3, || message("t", "")).await;
        let reason = ["no consumer group has subscribed to topic \"t\""];
        log.wait_until_named(&group.configs, &reason).await;
        log.delete_group("g").await;
        log.wait_until_named(&group.configs, &reason).await;
        assert_eq!(log.segments().await, (3, 0));
        group.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_outlasts_a_reader_that_starts_after_it() {
    let group = Group::start(1, WhenFull::Refuse).await;
    let log = &group.log;
    let letter = log.dead_letter().await;
    let reader =
        PutSubscriptionGroupRequest { name: "reader".into(), from_latest: Some(true), ..Default::default() };
    admin(&log.config).put_subscription_group(admin_request(reader)).await.expect("a response");
    assert_eq!(log.client.receive(receive_and_hold("reader", "%DLQ%g", 0)).await.1, []);
    log.consume("g", "bulk", log.fill_bulk(3).await).await;
    log.wait_until_named(&group.configs, &["\"%DLQ%g\"", "redrive"]).await;
    let operator = mq_client::Client::builder()
        .brokers([log.config.api_listen.clone()])
        .build()
        .expect("a client")
        .admin();
    let backlog = operator.backlog("").await.expect("a response");
    assert_eq!(mq_client::admin::cluster::backlog_totals(vec![backlog]), [1], "a drain waits for it too");
    log.delete_group("reader").await;
    log.wait_until_named(&group.configs, &["\"%DLQ%g\"", "redrive"]).await;
    log.redrive(letter).await;
    log.wait_until_nothing_is_kept().await;
    group.finish().await;
}

/// Lets the group `reader` read a dead letter and leave.
async fn only_an_unread_dead_letter_is_needed_after(leave: impl AsyncFnOnce(&Log)) {
    let group = Group::start(1, WhenFull::Refuse).await;
    let log = &group.log;
    put_group(&log.config, "reader").await;
    log.consume("reader", "%DLQ%g", log.dead_letter().await).await;
    leave(log).await;
    log.consume("g", "bulk", log.fill_bulk(3).await).await;
    let letter = log.dead_letter().await;
    log.consume("g", "bulk", log.fill_bulk(3).await).await;
    log.wait_until_purged(6).await;
    log.wait_until_named(&group.configs, &["\"%DLQ%g\"", "consumer group \"g\"", "redrive"]).await;
    assert_eq!(crate::support::retained(&log.config, "%DLQ%g").await, 1);
    log.redrive(letter).await;
    log.wait_until_nothing_is_kept().await;
    group.finish().await;
}

/// The records fill the log, and their queue entries are all in the open segment or the one before.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_keep_their_segments_only_until_they_are_consumed() {
    let mut group = Group::start(3, WhenFull::Refuse).await;
    let ids = group.log.fill(SEGMENTS, group.in_an_hour()).await;
    group.pass_an_hour(ids.len()).await;
    group.log.wait_until_named(&group.configs, &["no consumer group has subscribed", "\"delays\""]).await;
    assert_eq!(group.log.segments().await.1, 0);
    // A pass may copy the rest of a backlog that is half consumed, so a second group needs all of it until the end.
    put_group(&group.log.config, "slow").await;
    assert_eq!(group.log.client.receive(receive_and_hold("slow", "delays", 10_000)).await.0, OK);
    group.log.consume("g", "delays", ids).await;
    group.log.delete_group("slow").await;
    group.log.wait_until_purged(SEGMENTS).await;
    assert!(group.log.segments().await.0 <= SEGMENTS + 3, "nothing was copied");
    for broker in group.brokers.drain(..) {
        broker.kill().await;
    }
    group.brokers = manual_clock::join(&group.configs, &group.clock).await;
    let later = group.log.send(group.in_an_hour()()).await;
    group.clock.set_wall(group.clock.wall_ms() + 2 * HOUR_MS);
    group.log.consume("g", "delays", later).await;
    group.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delivered_messages_of_a_deleted_topic_keep_no_segment() {
    let group = Group::start(1, WhenFull::Refuse).await;
    let ids = group.log.fill(SEGMENTS, group.in_an_hour()).await;
    group.pass_an_hour(ids.len()).await;
    let request = admin_request(DeleteTopicRequest { name: "delays".into(), ..Default::default() });
    assert_eq!(
        admin(&group.log.config).delete_topic(request).await.expect("a response").into_inner().code,
        OK
    );
    group.log.wait_until_purged(SEGMENTS).await;
    group.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn when_full_delete_gives_up_unconsumed_delayed_messages_and_counts_them() {
    let group = Group::start(1, WhenFull::Delete).await;
    group.log.client.receive(receive_and_hold("g", "delays", 0)).await;
    let ids = group.log.fill(SEGMENTS, group.in_an_hour()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(group.log.segments().await.1, 0, "pending messages are never given up");
    group.pass_an_hour(ids.len()).await;
    group.log.wait_until_purged(SEGMENTS).await;
    let left = crate::delay::visible_entries(&group.log.config, "delays").await.len();
    assert_eq!(group.skipped() as usize + left, ids.len());
    stop(group.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn when_full_delete_copies_a_small_record_rather_than_drop_its_queue() {
    let group = Group::cleaning_every(600_000, 1, WhenFull::Delete).await;
    let (log, now) = (&group.log, group.clock.wall_ms().cast_signed());
    put_topic(&log.config, "orders", MessageType::Delay).await;
    log.client.receive(receive_and_hold("g", "orders", 0)).await;
    log.send(delayed("orders", now + 1_000)).await;
    log.fill(12, group.in_an_hour()).await;
    let count = log.fill(40, || delayed("orders", 1)).await.len() as u64 + 1;
    group.clock.set_wall(group.clock.wall_ms() + 2_000);
    wait_until("the delay ends", async || stored(&log.config, "orders").await == count).await;
    wait_until("segments are purged", async || log.clean().await.offset > 0).await;
    // Nine of its 40 segments are purged. A trim would drop the rest of one queue too.
    assert!((1..count / 4).contains(&group.skipped()), "{} of {count} are skipped", group.skipped());
    stop(group.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_letter_that_is_redriven_without_a_subscription_is_needed() {
    let group = Group::start(1, WhenFull::Refuse).await;
    let log = &group.log;
    let letter = log.dead_letter().await;
    let delete =
        mq_remoting::Frame::request(mq_remoting::request::DELETE_SUBSCRIPTIONGROUP).with("groupName", "g");
    ok(&mut connect(&log.config).await, delete).await;
    put_group(&log.config, "g").await;
    log.start_redrive(&letter).await;
    log.fill_bulk(3).await;
    log.wait_until_named(&group.configs, &["consumer group \"g\" has not consumed topic \"bulk\""]).await;
    let (_, messages) = log.client.receive(receive_and_hold("g", "bulk", 10_000)).await;
    assert!(messages.iter().any(|message| letter.contains(&id(message))));
    group.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_offsets_keep_no_segment() {
    let group = Group::start(1, WhenFull::Refuse).await;
    let log = &group.log;
    log.consume("g", "bulk", log.send(message("bulk", "")).await).await;
    let delete =
        mq_remoting::Frame::request(mq_remoting::request::DELETE_SUBSCRIPTIONGROUP).with("groupName", "g");
    ok(&mut connect(&log.config).await, delete).await;
    log.fill_bulk(3).await;
    log.wait_until_purged(3).await;
    put_group(&log.config, "g").await;
    log.send(message("bulk", "")).await;
    assert_eq!(log.client.receive(receive_and_hold("g", "bulk", 10_000)).await.0, OK);
    group.finish().await;
}

/// Without further writes no second checkpoint lets the purged segments go, as during a backup.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_copied_on_a_full_disk_until_the_last_purge_has_freed_its_space() {
    let group = Group::cleaning_every(600_000, 1, WhenFull::Refuse).await;
    let log = &group.log;
    log.consume("g", "bulk", log.fill_bulk(2).await).await;
    log.send(delayed("delays", (group.clock.wall_ms() + 200 * HOUR_MS).cast_signed())).await;
    log.fill_bulk(3).await;
    assert_eq!(log.clean().await.segments, 2);
    group.clock.set_wall(group.clock.wall_ms() + 100 * HOUR_MS);
    wait_until("the rest has expired", async || {
        let response = log.clean().await;
        assert_eq!(response.segments, 0);
        response.reason.contains("needed messages must be copied")
    })
    .await;
    wait_until("the rest is purged", async || {
        log.send(message("bulk", "")).await;
        log.clean().await.segments >= 3
    })
    .await;
    stop(group.brokers).await;
}
