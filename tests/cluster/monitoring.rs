//! The metrics and the files in `deploy/monitoring`, as a real Prometheus sees them on a secure cluster.

mod prometheus;
mod queries;

use std::time::Duration;

use mq_client::{Client, FilterExpression, Message, Resolution};
use mq_remoting::{Frame, request, response};
use mq_tests::{Cluster, CommandExt, block_on, command, repository, wait_until};
use mq_timing::speed_bound;

use self::prometheus::{Prometheus, program};

const HOUR: Duration = Duration::from_secs(3_600);
const BILLING: &str = r#"{consumer_group="billing",topic="orders"}"#;
const LEGACY: &str = r#"{consumer_group="legacy",topic="invoices"}"#;

#[test]
#[ignore = "needs Prometheus, which `make setup` installs"]
fn alert_rules_pass_their_unit_tests() {
    let directory = repository().join("deploy/monitoring");
    command(program("promtool"), "check rules --lint-fatal alerts.yml").current_dir(&directory).run();
    command(program("promtool"), "test rules alerts_test.yml").current_dir(&directory).run();
}

#[test]
#[ignore = "needs Prometheus, which `make setup` installs"]
fn gauges_follow_the_traffic_and_every_shipped_query_matches_the_scrape() {
    let builder = Cluster::builder().secure().broker_groups(&["broker-a", "broker-b"]);
    // The remoting requests below are neither signed nor encrypted.
    let builder = builder.set("tls.mode", "permissive").set("auth.mode", "permissive");
    let cluster = builder.set("balance_leaders", "false").set("limits.invisible_ms_min", "1000").start();
    let prometheus = Prometheus::start(&cluster);
    for arguments in [
        "topic create --topic orders --queues 2",
        "topic create --topic invoices --queues 1 --broker-group broker-a",
        "topic create --topic reminders --type DELAY",
        "topic create --topic payments --type TRANSACTION",
        "group create --group billing",
        "group create --group legacy",
        "group create --group failing --max-attempts 1",
    ] {
        cluster.admin(arguments).run();
    }
    cluster.send("orders", 1..=20);
    cluster.admin("receive --topic orders --group failing --max 20 --wait 20s --no-ack --invisible 1s").run();
    consume_over_remoting(&cluster);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(async { cluster.client().build().expect("valid settings") });
    let (consumer, mut received) = runtime.block_on(async {
        let consumer = client
            .simple_consumer("billing")
            .subscribe("orders", FilterExpression::all())
            .build()
            .expect("valid settings");
        let mut received = Vec::new();
        while received.len() < 8 {
            received.extend(
                consumer.receive(8 - received.len(), HOUR, Duration::from_secs(1)).await.expect("received"),
            );
        }
        // The later messages first, so that the offsets alone would give a wrong lag.
        for message in received.split_off(5) {
            consumer.ack(&message).await.expect("acknowledged");
        }
        (consumer, received)
    });
    let _producer = runtime.block_on(send_pending_messages(&client));

    check_gauges(&cluster, &prometheus);
    queries::check(&prometheus);

    let leader = cluster.leader("--brokerName broker-a");
    cluster.kill(&[&leader]);
    let lost = format!(r#"count(ALERTS{{alertname="RaftMQMemberLost",member_node="{leader}"}})"#);
    prometheus.await_values(&[(&lost, 2), (r#"count(ALERTS{alertname="RaftMQMemberLost"})"#, 2)]);
    prometheus.await_values(&[(&format!("sum(rocketmq_consumer_lag_messages{BILLING})"), 17)]);

    runtime.block_on(async {
        while received.len() < 17 {
            received.extend(consumer.receive(32, HOUR, Duration::from_secs(1)).await.unwrap_or_default());
        }
        assert!(consumer.ack_all(&received).await.iter().all(Result::is_ok));
    });
    let backlog =
        r#"{__name__=~"rocketmq_consumer_(lag|inflight|ready|queueing).*",consumer_group="billing"}"#;
    prometheus.await_values(&[(&format!("count({backlog})"), 10), (&format!("sum({backlog})"), 0)]);

    for arguments in [
        "group delete --group failing --delete-dead-letters",
        "topic delete --topic reminders",
        "topic delete --topic payments",
    ] {
        wait_until(arguments, || cluster.admin(arguments).ok().is_ok());
    }
    let deleted =
        r#"absent({job="raftmq",consumer_group="failing"}) * on () absent({topic=~"reminders|payments"})"#;
    prometheus.await_values(&[(deleted, 1)]);
}

fn check_gauges(cluster: &Cluster, prometheus: &Prometheus) {
    prometheus.await_values(&[
        ("sum(up)", 6),
        (&format!("sum(rocketmq_consumer_lag_messages{BILLING})"), 17),
        (&format!("sum(rocketmq_consumer_inflight_messages{BILLING})"), 5),
        (&format!("sum(rocketmq_consumer_ready_messages{BILLING})"), 12),
        (&format!("sum(rocketmq_consumer_lag_messages{LEGACY})"), 2),
        (&format!("sum(rocketmq_send_to_dlq_messages_total{LEGACY})"), 1),
        (&format!("sum(rocketmq_send_to_dlq_messages_total{BILLING})"), 0),
        (r#"sum(rocketmq_send_to_dlq_messages_total{consumer_group="failing",topic="orders"})"#, 20),
        (r#"sum(rocketmq_consumer_lag_messages{consumer_group="failing"})"#, 0),
        (r#"sum(rocketmq_timer_enqueue_total{topic="reminders"})"#, 3),
        ("sum(rocketmq_delay_message_latency_seconds_count)", 3),
        ("sum(rocketmq_timer_dequeue_total)", 1),
        (r#"sum(rocketmq_timing_messages{topic="reminders"})"#, 2),
        (r#"sum(rocketmq_timer_message_snapshot{timer_bound_s="3600"})"#, 2),
        (r#"sum(rocketmq_half_messages{topic="payments"})"#, 1),
        (r#"sum(rocketmq_commit_messages_total{topic="payments"})"#, 1),
        ("sum(rocketmq_finish_message_latency_milliseconds_count)", 1),
        (r#"sum(rocketmq_rollback_messages_total{topic="payments"})"#, 1),
        ("count(rocketmq_storage_size_bytes > 0)", 3),
        ("count(rocketmq_storage_message_reserve_time_milliseconds > 0)", 6),
        ("count(raftmq_log_sync_duration_seconds_sum > 0)", 6),
        ("count(raftmq_kept_bytes)", 6),
        (r#"count(raftmq_topic_bytes{topic="invoices"} > 0)"#, 1),
        (r#"sum(raftmq_topic_needed_messages{topic="%DLQ%failing",holder="dead_letters"})"#, 20),
        ("sum(raftmq_member_up)", 18),
        ("min(raftmq_voters)", 3),
    ]);
    for (group, labels) in [("billing", BILLING), ("legacy", LEGACY)] {
        let value = |query: &str| prometheus.value(&format!("{query}{labels})")).expect(query);
        let (age_ms, queued_ms) = (
            value("max(rocketmq_consumer_lag_latency_milliseconds"),
            value("max(rocketmq_consumer_queueing_latency_milliseconds"),
        );
        let progress = cluster.admin("consumerProgress -g").arg(group).json();
        assert_eq!(progress["lag"], value("sum(rocketmq_consumer_lag_messages"));
        assert_eq!(progress["in_flight"], value("sum(rocketmq_consumer_inflight_messages"));
        let later_ms = progress["lag_ms"].as_u64().expect("an age");
        let staleness_ms = speed_bound(Duration::from_secs(10)).as_secs() * 1_000;
        assert!(
            queued_ms > 0 && age_ms <= later_ms && later_ms < age_ms + staleness_ms,
            "{age_ms} ms: {progress}"
        );
    }
}

/// Leaves two delayed messages and a half message pending. Returns the producer, which stays connected.
async fn send_pending_messages(client: &Client) -> impl Sized + use<> {
    let producer = client.producer().build().expect("valid settings");
    for delay in [Duration::from_secs(5), HOUR / 2, HOUR / 2] {
        producer.send_after(Message::new("reminders", "x"), delay).await.expect("stored");
    }
    let producer = client.producer().transactional(|_| async { Resolution::Unknown });
    let producer = producer.topic("payments").start().await.expect("started");
    let prepare = async || producer.prepare(Message::new("payments", "x")).await.expect("prepared");
    let (committed, rolled_back, _open) = (prepare().await, prepare().await, prepare().await);
    // A repeated decision must not count again.
    for _ in 0..2 {
        committed.commit().await.expect("committed");
        rolled_back.rollback().await.expect("rolled back");
    }
    producer
}

/// Stores three messages, sends the first back as a dead letter and commits the offset after it.
fn consume_over_remoting(cluster: &Cluster) {
    let address = cluster.address(&cluster.leader("--brokerName broker-a"), "api");
    block_on(async {
        let mut connection = mq_remoting::Client::connect(&address).await.expect("connects");
        let mut call = async |code, fields: &str| {
            let fields = fields.split(' ').map(|field| field.split_once('=').expect("name=value"));
            let request = fields.fold(Frame::request(code), |frame, (name, value)| frame.with(name, value));
            let response = connection.call(request.with_body("x")).await.expect("a response");
            assert_eq!(response.code, response::SUCCESS, "{}", response.remark);
            response
        };
        let mut ids = Vec::new();
        for number in 0..3 {
            let fields = format!("a=producers b=invoices e=0 f=0 g=1 h=0 i=UNIQ_KEY\u{1}{number:032}\u{2}");
            ids.push(call(request::SEND_MESSAGE_V2, &fields).await.text("msgId").expect("an id").to_owned());
        }
        let fields = "consumerGroup=legacy topic=invoices queueId=0 queueOffset=0 maxMsgNums=1 sysFlag=4";
        call(request::PULL_MESSAGE, fields).await;
        let offset = u64::from_str_radix(&ids[0][ids[0].len() - 16..], 16).expect("a physical offset");
        let fields = format!("group=legacy originTopic=invoices delayLevel=-1 offset={offset}");
        call(request::CONSUMER_SEND_MSG_BACK, &fields).await;
        call(request::UPDATE_CONSUMER_OFFSET, "consumerGroup=legacy topic=invoices queueId=0 commitOffset=1")
            .await;
    });
}
