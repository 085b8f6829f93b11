//! Order across broker groups after message groups have moved, and what else a drain must keep.

use std::ops::RangeInclusive;

use mq_broker::Config;
use mq_broker::config::{GroupSection, PortSection};
use mq_client::admin::{Admin, AdminError, DrainOptions, RetireOptions, Scope};
use mq_protocol::cluster::explain_message_request::By;
use mq_protocol::cluster::explanation::State;
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, DeleteTopicRequest, ExplainMessageRequest, GetConsumerProgressRequest,
    GetStatusRequest, PutSubscriptionGroupRequest, PutTopicRequest, RedriveDeadLettersRequest,
    ResetOffsetRequest,
};
use mq_protocol::v2::{self, MessageType};
use mq_remoting::{Frame, request, response};
use mq_timing::DEADLINE;
use serde_json::json;

use crate::disk_pressure::dead_letter;
use crate::remoting::popping::{ack, handles, pop};
use crate::remoting::support::{bodies, ok, pull, send};
use crate::support::{Client, Cluster, OK, admin, code, free_ports, message, receive_and_hold, wait_until};

const A: &str = "broker-a";
const B: &str = "broker-b";
const C: &str = "broker-c";

/// A cluster with the FIFO topic `t` in broker-a, which has one queue and one message group.
struct Scene {
    cluster: Cluster,
    admin: Admin,
    client: Client,
}

impl Scene {
    /// Starts one node with three broker groups.
    async fn on_one_node() -> Self {
        Self::on_one_node_with(|_| {}).await
    }

    async fn on_one_node_with(edit: fn(&mut Config)) -> Self {
        let mut cluster = Cluster::plan(1, 0).await;
        let config = &mut cluster.configs[0];
        edit(config);
        let first = config.broker.group[0].clone();
        config.auto_create_topics = true;
        config.broker.group =
            [A, B, C].map(|name| GroupSection { name: name.into(), ..first.clone() }).into();
        for (group, port) in [A, B, C].into_iter().zip(free_ports::<3>()) {
            let listen = format!("127.0.0.1:{port}");
            config.remoting.port.push(PortSection { group: group.into(), listen, advertise: None });
        }
        let builder = mq_client::Client::builder().brokers([config.api_listen.clone()]);
        Self::start(cluster, builder, 3).await
    }

    /// Starts a name server, a node with broker-b and a node with broker-a.
    async fn on_two_nodes() -> Self {
        let mut cluster = Cluster::plan(2, 1).await;
        for (index, (config, name)) in cluster.configs.iter_mut().zip([B, A]).enumerate() {
            let members = vec![config.broker.group[0].members[index].clone()];
            config.broker.group = vec![GroupSection { name: name.into(), members }];
        }
        cluster.start_name_servers(1).await;
        let builder = mq_client::Client::builder().name_servers(cluster.configs[0].name.members.clone());
        Self::start(cluster, builder, 2).await
    }

    async fn start(mut cluster: Cluster, builder: mq_client::ClientBuilder, groups: usize) -> Self {
        cluster.start_stopped().await;
        let admin = builder.build().expect("a client").admin();
        let is_complete = async || admin.broker_groups().await.is_ok_and(|found| found.len() == groups);
        wait_until("all broker groups are known", is_complete).await;
        let scene = Self { client: Client::for_node(&cluster.configs[0]), cluster, admin };
        let topic = PutTopicRequest {
            name: "t".into(),
            queues: Some(1),
            message_type: Some(MessageType::Fifo as u32),
            ..Default::default()
        };
        let scope = Scope::Named(vec![A.into()]);
        wait_until("the topic exists", async || {
            scene.admin.create_topic(topic.clone(), &scope).await.is_ok()
        })
        .await;
        scene.create_group("g", true).await;
        scene
    }

    fn config(&self) -> &Config {
        &self.cluster.configs[0]
    }

    async fn create_group(&self, name: &str, ordered: bool) {
        let group =
            PutSubscriptionGroupRequest { name: name.into(), ordered: Some(ordered), ..Default::default() };
        self.admin.create_consumer_group(group, &Scope::Default).await.expect("created");
    }

    /// Sends numbers, each with itself as its key and with the tag `odd` or `even`.
    async fn send(&self, numbers: RangeInclusive<u32>) {
        for number in numbers {
            let mut message = message("t", number.to_string());
            let system = message.system_properties.as_mut().expect("field is set");
            (system.message_type, system.message_group) = (MessageType::Fifo as i32, Some("key-0".into()));
            system.tag = Some(if number % 2 == 1 { "odd" } else { "even" }.into());
            system.keys = vec![number.to_string()];
            let is_stored = async || code(&self.client.send(message.clone()).await.status) == OK;
            wait_until("the message is stored", is_stored).await;
        }
    }

    /// Receives from one broker group and acknowledges.
    async fn take(&self, group: &str, broker_group: &str, tags: &str, poll_ms: u64) -> Vec<u32> {
        let filter = v2::FilterExpression { r#type: v2::FilterType::Tag as i32, expression: tags.into() };
        let mut request = v2::ReceiveMessageRequest {
            // With an attempt id, a receive stays in the broker group that it names.
            attempt_id: Some(mq_runtime::random::u64().to_string()),
            filter_expression: Some(filter),
            ..receive_and_hold(group, "t", poll_ms)
        };
        let broker = v2::Broker { name: broker_group.into(), ..Default::default() };
        request.message_queue.as_mut().expect("field is set").broker = Some(broker);
        let mut numbers = Vec::new();
        for message in self.client.receive(request).await.1 {
            assert_eq!(code(&self.client.ack(group, &message).await.status), OK);
            numbers.push(String::from_utf8_lossy(&message.body).parse().expect("a number"));
        }
        numbers
    }

    /// Receives from the broker groups in turn until as many messages as expected have arrived.
    async fn expect(&self, group: &str, from: &[&str], tags: &str, expected: impl IntoIterator<Item = u32>) {
        let (expected, mut numbers) = (Vec::from_iter(expected), Vec::new());
        wait_until("all messages arrive", async || {
            for broker_group in from {
                numbers.extend(self.take(group, broker_group, tags, 0).await);
            }
            numbers.len() >= expected.len()
        })
        .await;
        assert_eq!(numbers, expected, "consumer group {group}");
    }

    /// Asserts that a broker group delivers nothing, and waits until it gives a reason that contains `text`.
    async fn expect_wait(&self, group: &str, broker_group: &str, text: &str) {
        let request = GetConsumerProgressRequest {
            group: broker_group.into(),
            consumer_group: group.into(),
            ..Default::default()
        };
        wait_until(text, async || {
            assert_eq!(self.take(group, broker_group, "*", 300).await, [0; 0], "{text}");
            let progress = self.admin.get_consumer_progress(request.clone()).await.expect("a response");
            let mut problems = progress.consumer_groups.iter().flat_map(|consumer| &consumer.problems);
            problems
                .any(|problem| problem.kind == "waits_for_broker_group" && problem.description.contains(text))
        })
        .await;
    }

    /// Returns the first node's warnings about consumer groups that wait for a former owner.
    async fn stalls(&self) -> String {
        let status = admin(self.config()).get_status(GetStatusRequest::default()).await.expect("a response");
        status.into_inner().warnings.into_iter().filter(|warning| warning.contains("have moved")).collect()
    }

    /// Polls broker-b, which must deliver nothing, until the status has a warning. Returns the warning.
    async fn poll_until_stalled(&self, group: &str) -> String {
        let mut stalls = String::new();
        wait_until("the status shows the wait", async || {
            assert_eq!(self.take(group, B, "*", 300).await, [0; 0]);
            stalls = self.stalls().await;
            !stalls.is_empty()
        })
        .await;
        stalls
    }

    async fn spread(&self) {
        let spread = PutTopicRequest {
            name: "t".into(),
            allow_several_broker_groups: true,
            allow_reorder: true,
            ..Default::default()
        };
        self.admin.create_topic(spread, &Scope::Everywhere).await.expect("spread");
    }

    async fn drain(&self, from: &str, to: &str) {
        let mut options = DrainOptions::default();
        (options.to, options.within) = (Some(to.into()), DEADLINE);
        self.admin.drain(from, &options, |_| {}).await.expect("drained");
    }

    /// Stores 1 to 10 in broker-a and 11 to 20 in broker-b. The group `g` has consumed the first ten.
    async fn move_to_b(&self) {
        self.send(1..=10).await;
        self.expect("g", &[A], "*", 1..=10).await;
        self.drain(A, B).await;
        self.send(11..=20).await;
    }

    async fn reset(&self, broker_group: &str, to: To) -> Result<(), AdminError> {
        self.reset_group("g", broker_group, to).await
    }

    async fn reset_group(&self, group: &str, broker_group: &str, to: To) -> Result<(), AdminError> {
        let request = ResetOffsetRequest {
            group: broker_group.into(),
            topic: "t".into(),
            subscription_group: group.into(),
            queue: matches!(to, To::Offset(_)).then_some(0),
            to: Some(to),
            ..Default::default()
        };
        self.admin.reset_offset(request).await.map(drop)
    }

    async fn rewind(&self, broker_group: &str) {
        self.reset(broker_group, To::StoreTime(0)).await.expect("reset");
    }

    async fn connect(&self, index: usize) -> mq_remoting::Client {
        let address = &self.config().remoting.port[index].listen;
        let mut client = mq_remoting::Client::connect(address).await.expect("connects");
        client.timeout = DEADLINE;
        client
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ordered_group_gets_the_drained_copy_first() {
    let mut scene = Scene::on_one_node().await;
    scene.move_to_b().await;
    for (name, ordered) in [("new", true), ("filtering", true), ("unordered", false)] {
        scene.create_group(name, ordered).await;
    }
    assert_eq!(scene.take("g", B, "*", 0).await, [11], "a group that had finished does not wait");
    assert_eq!(scene.take("unordered", B, "*", 0).await.len(), 10);

    scene.expect_wait("new", B, "up to 10 earlier messages in broker-a").await;
    let request = ExplainMessageRequest {
        group: B.into(),
        topic: "t".into(),
        consumer_group: "new".into(),
        by: Some(By::Key("11".into())),
        ..Default::default()
    };
    let verdict = scene.admin.explain_message(request).await.expect("a response").messages.remove(0);
    assert!(verdict.state() == State::Blocked && verdict.reason.contains(A), "{verdict:?}");
    let (waiting, ()) =
        tokio::join!(scene.take("new", B, "*", 12_000), scene.expect("new", &[A], "*", 1..=10));
    assert_eq!(waiting, [11], "a long poll ends with the wait");
    scene.expect("new", &[B], "*", 12..=20).await;

    // The last message in broker-a does not match.
    scene.expect("filtering", &[B, A], "odd", (1..=20).step_by(2)).await;
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_is_in_order_whichever_broker_group_is_reset_first() {
    let mut scene = Scene::on_one_node().await;
    scene.move_to_b().await;
    scene.expect("g", &[B], "*", 11..=20).await;

    scene.rewind(B).await;
    scene.expect_wait("g", B, "has not reached broker-a").await;
    scene.rewind(A).await;
    scene.expect("g", &[B, A], "*", 1..=20).await;

    scene.rewind(A).await;
    scene.expect("g", &[B, A], "*", 1..=10).await;
    scene.rewind(B).await;
    assert_eq!(scene.take("g", B, "*", 10_000).await, [11], "it does not wait for another reset");

    scene.rewind(A).await;
    scene.expect("g", &[B, A], "*", (1..=10).chain(12..=20)).await;

    // Tools reset a stopped group queue by queue.
    for broker_group in [B, A] {
        scene.reset(broker_group, To::Offset(0)).await.expect("reset");
    }
    scene.expect("g", &[B, A], "*", 1..=20).await;

    scene.cluster.skip(31);
    scene.rewind(B).await;
    scene.expect_wait("g", B, "has not reached broker-a").await;
    scene.cluster.skip(31);
    scene.expect("g", &[B, A], "*", 11..=20).await;
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn order_survives_a_return_a_further_drain_and_a_retirement() {
    let mut scene = Scene::on_one_node().await;
    scene.move_to_b().await;
    scene.expect("g", &[B], "*", 11..=20).await;
    let reopen =
        PutTopicRequest { group: A.into(), name: "t".into(), permission: Some(6), ..Default::default() };
    scene.admin.put_topic(reopen).await.expect("writable");
    scene.drain(B, A).await;
    scene.send(21..=30).await;
    scene.expect("g", &[A], "*", 21..=30).await;
    scene.drain(A, C).await;
    scene.send(31..=40).await;
    scene.expect("g", &[C], "*", 31..=40).await;

    scene.create_group("new", true).await;
    scene.expect("new", &[C, B, A], "*", 1..=40).await;
    tokio::join!(scene.rewind(A), scene.rewind(B), scene.rewind(C));
    scene.expect("g", &[C, A, B], "*", 1..=40).await;

    scene.admin.retire(A, &RetireOptions::default(), |_| {}).await.expect("retired");
    scene.create_group("late", true).await;
    scene.expect("late", &[C, B], "*", (11..=20).chain(31..=40)).await;
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_waits_for_purged_messages() {
    let mut scene = Scene::on_one_node_with(|config| {
        (config.log.segment_size, config.log.frame_limit) = (64 << 10, 32 << 10);
        (config.limits.body_bytes_max, config.retention.file_reserved_s) = (8 << 10, 1);
    })
    .await;
    scene.move_to_b().await;
    scene.create_group("new", true).await;
    scene.expect_wait("new", B, "earlier messages in broker-a").await;
    let filler = PutTopicRequest { group: A.into(), name: "filler".into(), ..Default::default() };
    scene.admin.put_topic(filler).await.expect("created");
    wait_until("broker-a has purged the topic", async || {
        scene.client.store(message("filler", vec![0; 4_096])).await;
        let purge = DeleteExpiredCommitLogRequest { group: A.into(), past_members: true };
        scene.admin.delete_expired_commit_log(purge).await.expect("a response");
        let topics = scene.admin.topics(A, true).await.expect("listed");
        topics.iter().any(|topic| topic.name == "t" && topic.stored() == 0)
    })
    .await;
    scene.expect("new", &[B], "*", 11..=20).await;
    scene.cluster.stop().await;
}

/// The new copy has the offsets that broker-b waits for, and itself waits for broker-b.
#[tokio::test(flavor = "multi_thread")]
async fn a_return_to_a_recreated_copy_does_not_deadlock() {
    let mut scene = Scene::on_one_node().await;
    scene.move_to_b().await;
    scene.expect("g", &[B], "*", 11..=20).await;
    let delete = DeleteTopicRequest { group: A.into(), name: "t".into(), ..Default::default() };
    scene.admin.delete_topic(delete).await.expect("deleted");
    scene.drain(B, A).await;
    scene.send(21..=30).await;
    scene.create_group("new", true).await;
    scene.expect("new", &[A, B], "*", 11..=30).await;
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spreading_a_topic_keeps_the_order_of_the_message_groups_that_move() {
    let mut scene = Scene::on_one_node().await;
    scene.send(1..=10).await;
    scene.spread().await;
    scene.send(11..=20).await;
    let kept = scene.admin.topics(A, true).await.expect("listed")[0].stored();
    assert_eq!(kept, 10, "the message group has moved");
    scene.expect("g", &[C, B, A], "*", 1..=20).await;
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_is_not_redriven_after_spreading_has_moved_its_message_group() {
    let mut scene = Scene::on_one_node().await;
    scene.send(1..=1).await;
    let (_, messages) = scene.client.receive(receive_and_hold("g", "t", 10_000)).await;
    dead_letter(&scene.client, "t", &messages[0]).await;
    let redrive = RedriveDeadLettersRequest {
        group: A.into(),
        consumer_group: "g".into(),
        all: true,
        ..Default::default()
    };
    let dry_run = RedriveDeadLettersRequest { dry_run: true, ..redrive.clone() };
    assert_eq!(scene.admin.redrive_dead_letters(dry_run).await.expect("a response").results[0].reason, "");
    scene.spread().await;
    let results = scene.admin.redrive_dead_letters(redrive).await.expect("a response").results;
    assert!(results[0].reason.contains("has moved out of broker group"), "{results:?}");
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_unfinished_groups_wait_for_a_former_owner_that_is_down() {
    let mut scene = Scene::on_two_nodes().await;
    scene.move_to_b().await;
    scene.create_group("finished", true).await;
    scene.create_group("new", true).await;
    scene.expect("finished", &[B, A], "*", 1..=11).await;
    for broker in std::mem::take(&mut scene.cluster.brokers) {
        broker.stop().await;
    }
    // The new term of broker-b has only the replicated state.
    scene.cluster.brokers.push(scene.cluster.start_broker(0).await);
    scene.expect("finished", &[B], "*", 12..=20).await;
    scene.expect("g", &[B], "*", 11..=15).await;
    scene.expect_wait("new", B, "broker-a does not respond").await;
    let error = scene.reset(B, To::StoreTime(0)).await.expect_err("it would start in the middle");
    assert!(error.to_string().contains(A), "{error}");
    scene.expect("g", &[B], "*", 16..=20).await;
    let stalls = scene.poll_until_stalled("new").await;
    let parts = ["consumer group new ", "topic t ", "broker-a does not respond", "--accept-data-loss"];
    assert!(parts.iter().all(|part| stalls.contains(part)), "{stalls}");

    let mut options = RetireOptions::default();
    options.accept_data_loss = true;
    scene.admin.retire(A, &options, |_| {}).await.expect("retired");
    scene.expect("new", &[B], "*", 11..=20).await;
    assert_eq!(scene.stalls().await, "");
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_running_consumers_at_a_gate_are_reported_as_stalled() {
    let mut scene = Scene::on_one_node().await;
    scene.move_to_b().await;
    scene.create_group("plain", false).await;
    scene.create_group("stopped", true).await;
    scene.create_group("a|b", true).await;
    for broker_group in [A, B] {
        scene.reset_group("plain", broker_group, To::StoreTime(0)).await.expect("reset");
    }
    assert_eq!(scene.take("stopped", B, "*", 0).await, [0; 0]);
    let stalls = scene.poll_until_stalled("a|b").await;
    assert!(stalls.ends_with("-s now --group='a|b' --topic='t' --brokerName broker-a`."), "{stalls}");
    scene.expect("a|b", &[A], "*", 1..=10).await;
    scene.expect("a|b", &[B], "*", 11..=20).await;
    assert_eq!(scene.stalls().await, "");
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_has_skipped_ahead_does_not_wait_for_a_former_owner_that_is_down() {
    let mut scene = Scene::on_two_nodes().await;
    scene.move_to_b().await;
    for broker_group in [A, B] {
        scene.reset(broker_group, To::StoreTime(i64::MAX as u64)).await.expect("reset");
    }
    // The gate opens although no consumer polls.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    scene.cluster.brokers.remove(1).stop().await;
    scene.send(21..=22).await;
    scene.expect("g", &[B], "*", 21..=22).await;
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_starts_by_time_waits_until_the_former_owner_knows_that_time() {
    let mut scene = Scene::on_one_node().await;
    scene.move_to_b().await;
    scene.create_group("timed", false).await;
    let (a, b) = (&mut scene.connect(0).await, &mut scene.connect(1).await);
    let consumer = json!({
        "groupName": "timed", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
        "consumeFromWhere": "CONSUME_FROM_TIMESTAMP",
        "subscriptionDataSet": [{ "topic": "t", "subString": "*", "expressionType": "TAG", "subVersion": 1 }],
    });
    let heartbeat = json!({ "clientID": "c", "producerDataSet": [], "consumerDataSet": [consumer] });
    for client in [&mut *a, &mut *b] {
        ok(client, Frame::request(request::HEART_BEAT).with_json(&heartbeat)).await;
    }
    let queue = json!({ "topic": "t", "brokerName": B, "queueId": 0 });
    let lock = json!({ "consumerGroup": "timed", "clientId": "c", "mqSet": [queue] });
    ok(b, Frame::request(request::LOCK_BATCH_MQ).with_json(&lock)).await;
    let held = b.call(pull("timed", "t", 0, 0, 1_000)).await.expect("a response");
    assert_eq!(held.code, response::PULL_NOT_FOUND);
    // Its time is after the former owner's last message.
    a.call(pull("timed", "t", 0, 10, 0)).await.expect("a response");
    assert_eq!(bodies(&ok(b, pull("timed", "t", 0, 0, 20_000)).await).len(), 10);
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orderly_remoting_consumers_get_the_drained_copy_first() {
    let mut scene = Scene::on_one_node().await;
    scene.move_to_b().await;
    let (a, b) = (&mut scene.connect(0).await, &mut scene.connect(1).await);
    let numbers = |range: RangeInclusive<u32>| Vec::from_iter(range.map(|number| number.to_string()));

    scene.create_group("popping", true).await;
    let mut popped = Vec::new();
    wait_until("all messages are popped", async || {
        for client in [&mut *b, &mut *a] {
            let frame = client.call(pop("popping", "t").with("order", true)).await.expect("a response");
            for handle in handles(&frame) {
                ok(client, ack(&handle).with("consumerGroup", "popping")).await;
            }
            popped.extend(bodies(&frame));
        }
        popped.len() >= 20
    })
    .await;
    assert_eq!(popped, numbers(1..=20));

    // An orderly push consumer locks its queues, and its group need not be ordered.
    scene.create_group("locking", false).await;
    scene.create_group("concurrent", false).await;
    let queue = json!({ "topic": "t", "brokerName": B, "queueId": 0 });
    let lock = json!({ "consumerGroup": "locking", "clientId": "c", "mqSet": [queue] });
    ok(b, Frame::request(request::LOCK_BATCH_MQ).with_json(&lock)).await;
    assert_eq!(bodies(&ok(b, pull("concurrent", "t", 0, 0, 0)).await), numbers(11..=20));
    assert_eq!(bodies(&ok(a, pull("locking", "t", 0, 0, 0)).await), numbers(1..=10));
    let held = b.call(pull("locking", "t", 0, 0, 600)).await.expect("a response");
    assert_eq!((held.code, held.optional_text("nextBeginOffset")), (response::PULL_NOT_FOUND, Some("0")));
    wait_until("the status shows the wait", async || {
        ok(b, Frame::request(request::LOCK_BATCH_MQ).with_json(&lock)).await;
        let held = b.call(pull("locking", "t", 0, 0, 600)).await.expect("a response");
        assert_eq!(held.code, response::PULL_NOT_FOUND);
        scene.stalls().await.contains("consumer group locking has made no progress in topic t")
    })
    .await;
    let commit = Frame::request(request::UPDATE_CONSUMER_OFFSET).with("consumerGroup", "locking");
    let commit = commit.with("topic", "t").with("queueId", 0).with("commitOffset", 10);
    let (released, _) = tokio::join!(ok(b, pull("locking", "t", 0, 0, 20_000)), ok(a, commit));
    assert_eq!(bodies(&released), numbers(11..=20));
    scene.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_creates_a_topic_in_a_drained_broker_group() {
    let mut scene = Scene::on_one_node().await;
    // The last broker group of a node is the one that creates topics.
    let topic = PutTopicRequest { name: "everywhere".into(), ..Default::default() };
    scene.admin.create_topic(topic, &Scope::Default).await.expect("created");
    scene.drain(C, B).await;

    scene.client.store(message("by-send", "x")).await;
    scene.client.clone().with("x-mq-broker-group", C).send(message("by-named-send", "x")).await;
    let mut request = receive_and_hold("g", "by-receive", 0);
    let broker = v2::Broker { name: C.into(), ..Default::default() };
    request.message_queue.as_mut().expect("field is set").broker = Some(broker);
    scene.client.receive(request).await;
    let remoting = &mut scene.connect(2).await;
    let rejected = remoting.call(send("by-remoting", 0, "x", &[])).await.expect("a response");
    let topics = scene.admin.topics(C, false).await.expect("listed");
    assert_eq!(Vec::from_iter(topics.iter().map(|topic| &topic.name)), ["everywhere"]);
    assert_eq!(rejected.code, response::TOPIC_NOT_EXIST);
    let route = ok(remoting, Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", "TBW102")).await;
    let route = String::from_utf8_lossy(&route.body);
    assert!(route.contains(B) && !route.contains(C), "{route}");
    scene.admin.retire(C, &RetireOptions::default(), |_| {}).await.expect("retired");

    // Broker groups whose topics are read-only everywhere are not being drained.
    for name in ["t", "everywhere", "by-send"] {
        let closed = PutTopicRequest { name: name.into(), permission: Some(4), ..Default::default() };
        scene.admin.create_topic(closed, &Scope::Default).await.expect("changed");
    }
    scene.client.store(message("later", "x")).await;
    scene.cluster.stop().await;
}
