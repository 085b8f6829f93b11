//! Spreads leaders, and adds, drains and retires broker groups.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use mq_client::{ClientBuilder, FilterExpression, Message, SendError};
use mq_tests::{Cluster, CommandExt, TIMEOUT, block_on, read, wait_for, wait_until};

use crate::array;
use crate::cluster_script::await_status;

const MESSAGE_GROUPS: u64 = 12;
/// How far a message group's producer may be ahead of its consumer. A drain needs a short backlog, also on a slow machine.
const BACKLOG_MAX: u64 = 2;

/// Returns the nodes that lead a broker group.
fn leaders(cluster: &Cluster) -> Option<BTreeSet<String>> {
    let status = cluster.admin("status").try_json()?;
    array(&status["broker_groups"]).iter().map(|group| Some(group["leader"].as_str()?.to_owned())).collect()
}

fn is_ready(cluster: &Cluster, node: &str) -> bool {
    let mut response = String::new();
    let request = std::net::TcpStream::connect(cluster.address(node, "admin")).and_then(|mut stream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        stream.read_to_string(&mut response)
    });
    request.is_ok() && response.starts_with("HTTP/1.1 200")
}

#[test]
fn leaders_spread_after_a_rolling_restart() {
    let cluster = Cluster::builder().three_groups().start();
    cluster.script("rolling-restart").run();
    // The node that restarted last leads nothing.
    assert!(wait_for("the cluster is healthy", TIMEOUT, || leaders(&cluster)).len() < 3);
    wait_until("each broker leads one group", || leaders(&cluster).is_some_and(|leaders| leaders.len() == 3));
}

#[test]
fn a_broker_that_waits_for_a_new_group_is_ready_and_serves_the_others() {
    let cluster = Cluster::start();
    cluster.admin("topic create --topic orders").run();
    cluster.edit_config("b1", |config| {
        let table =
            config.split("\n\n").find(|table| table.starts_with("[[broker.group]]")).expect("a group");
        format!("{config}\n{}\n", table.replace("broker-a", "broker-b"))
    });
    cluster.restart("b1");
    wait_until("b1 is ready", || is_ready(&cluster, "b1"));
    let send = |topic| {
        let mut send = mq_tests::command(mq_tests::bin_dir().join("mqadmin"), "send --broker");
        send.args([&cluster.address("b1", "api"), "--topic", topic]).write_stdin("1\n");
        send
    };
    send("orders").run();
    send("unknown").exits(3, "unknown");
}

#[test]
fn a_group_that_is_gone_is_retired_only_with_data_loss() {
    let cluster = Cluster::builder().broker_groups(&["broker-a", "broker-b"]).start();
    cluster.admin("topic create --topic fifo --type FIFO --allow-several-broker-groups").run();
    cluster.kill(&["b1", "b2", "b3"]);
    for node in ["b1", "b2", "b3"] {
        cluster.edit_config(node, |config| {
            Vec::from_iter(config.split("\n\n").filter(|table| !table.contains("broker-b"))).join("\n\n")
        });
        cluster.start_node(node, None);
    }
    cluster.leader("--brokerName broker-a");
    cluster.impatient_admin("broker-group list").exits(10, "unknown");
    cluster.impatient_admin("broker-group retire broker-b").exits(3, "broker-b");
    cluster.impatient_admin("broker-group retire broker-b --accept-data-loss").exits(0, "moved to broker-a");
    wait_until("the cluster is healthy", || leaders(&cluster).is_some());
    for group in 0..MESSAGE_GROUPS {
        cluster.admin(&format!("send --topic fifo --message-group {group}")).write_stdin("1\n").run();
    }
}

#[derive(Default)]
struct Progress {
    /// By message group.
    received: [AtomicU64; MESSAGE_GROUPS as usize],
    stop: AtomicBool,
}

impl Progress {
    fn total_received(&self) -> u64 {
        self.received.iter().map(|count| count.load(SeqCst)).sum()
    }
}

/// What the consumer acknowledged, in order: the message group, the number and the broker group.
type Received = Vec<(u64, u64, String)>;

/// Sends consecutive numbers in each message group, one at a time. Returns how many each group got.
async fn produce(client: ClientBuilder, topic: &str, progress: &Progress) -> Vec<u64> {
    let producer = client.build().expect("a client").producer().timeout(TIMEOUT).build().expect("a producer");
    let send_all = async |group: u64| {
        let (mut sent, mut accepted_at) = (0_u64, Instant::now());
        while !progress.stop.load(SeqCst) {
            if sent >= progress.received[group as usize].load(SeqCst) + BACKLOG_MAX {
                tokio::time::sleep(Duration::from_millis(50)).await;
                accepted_at = Instant::now();
                continue;
            }
            let mut message = Message::new(topic, format!("{group} {}", sent + 1));
            if topic == "fifo" {
                message = message.message_group(group.to_string());
            }
            match producer.send(message).await {
                Ok(_) => (sent, accepted_at) = (sent + 1, Instant::now()),
                // A message group that is moving rejects sends.
                Err(SendError::NotStored { .. }) if topic == "fifo" && accepted_at.elapsed() < TIMEOUT => {}
                Err(error) => panic!("a send to {topic} failed: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
        sent
    };
    futures::future::join_all((0..MESSAGE_GROUPS).map(send_all)).await
}

/// Consumes until `expected` messages have arrived.
async fn consume(
    client: ClientBuilder,
    topic: &str,
    progress: &Progress,
    expected: &AtomicUsize,
) -> Received {
    let consumer = client.build().expect("a client").simple_consumer(format!("{topic}-readers"));
    let consumer =
        consumer.subscribe(topic, FilterExpression::all()).timeout(TIMEOUT).build().expect("a consumer");
    let (mut received, mut received_at) = (Received::new(), Instant::now());
    while received.len() < expected.load(SeqCst) {
        assert!(received_at.elapsed() < TIMEOUT, "{topic}: {} of {expected:?} arrived", received.len());
        let messages = consumer.receive(32, Duration::from_secs(10), Duration::from_secs(5)).await;
        let messages = messages.expect("a receive failed");
        for (message, ack) in messages.iter().zip(consumer.ack_all(&messages).await) {
            ack.expect("an ack failed");
            let body = String::from_utf8_lossy(message.body());
            let (group, number) = body.split_once(' ').expect("two numbers");
            let (group, number): (u64, u64) =
                (group.parse().expect("a number"), number.parse().expect("a number"));
            received.push((group, number, message.broker_group().to_owned()));
            received_at = Instant::now();
            progress.received[group as usize].fetch_add(1, SeqCst);
        }
    }
    received
}

/// A producer and a consumer on one topic.
struct Traffic {
    progress: Arc<Progress>,
    thread: std::thread::JoinHandle<(Vec<u64>, Received)>,
}

impl Traffic {
    fn start(cluster: &Cluster, topic: &'static str) -> Self {
        let (client, progress) = (cluster.client(), Arc::<Progress>::default());
        let shared = Arc::clone(&progress);
        let run = async move {
            let expected = AtomicUsize::new(usize::MAX);
            let produce = async {
                let sent = produce(client.clone(), topic, &shared).await;
                expected.store(sent.iter().sum::<u64>() as usize, SeqCst);
                sent
            };
            tokio::join!(produce, consume(client.clone(), topic, &shared, &expected))
        };
        Self { progress, thread: std::thread::spawn(|| block_on(run)) }
    }

    fn wait_for_more(&self) {
        let target = self.progress.total_received() + 2 * MESSAGE_GROUPS;
        wait_until("more messages arrive", || {
            assert!(!self.thread.is_finished(), "the traffic failed");
            self.progress.total_received() >= target
        });
    }

    /// Asserts that each message arrived once. Returns the broker groups that each message group went through.
    fn finish(self, in_order: bool) -> Vec<Vec<String>> {
        self.progress.stop.store(true, SeqCst);
        let (sent, received) = self.thread.join().expect("the traffic failed");
        let check = |(group, sent): (u64, u64)| {
            let of_group = received.iter().filter(|(of, ..)| *of == group);
            let (mut numbers, mut path): (Vec<_>, Vec<_>) =
                of_group.map(|(_, n, at)| (*n, at.clone())).unzip();
            if !in_order {
                numbers.sort_unstable();
            }
            assert_eq!(numbers, Vec::from_iter(1..=sent), "message group {group}");
            path.dedup();
            path
        };
        (0..).zip(sent).map(check).collect()
    }
}

/// Returns each topic with the letters of its broker groups.
fn homes(cluster: &Cluster) -> Vec<String> {
    let mut homes = BTreeMap::<_, String>::new();
    let topics = cluster.admin("topic list").json();
    for topic in array(&topics) {
        let group = topic["broker_group"].as_str().expect("a name");
        homes
            .entry(topic["topic"].as_str().expect("a name"))
            .or_default()
            .push_str(&group["broker-".len()..]);
    }
    homes.iter().map(|(topic, groups)| format!("{topic} {groups}")).collect()
}

/// Returns the retention of each copy of a topic.
fn retention_days(cluster: &Cluster, topic: &str) -> Vec<Option<u64>> {
    let copies = cluster.admin("topic show --topic").arg(topic).json();
    array(&copies).iter().map(|copy| copy["retention_s"].as_u64().map(|seconds| seconds / 86_400)).collect()
}

#[test]
fn broker_groups_are_added_drained_and_retired_under_load() {
    let cluster = Cluster::builder().broker_groups(&["broker-a", "broker-b"]).start();
    let admin = |args: &str| cluster.admin(args).run();
    admin("topic create --topic normal --queues 2");
    admin("topic create --topic fifo --queues 2 --type FIFO --allow-several-broker-groups");
    admin("topic create --topic unread --queues 3 --type FIFO --broker-group broker-a");
    admin("group create --group normal-readers");
    admin("group create --group latest --from-latest");
    admin("group create --group fifo-readers --ordered true");
    admin("topic create --topic %DLQ%normal-readers --retention 30d");
    admin("topic create --topic %DLQ%fifo-readers --retention 9d --broker-group broker-a");
    let send_unread = |body| cluster.admin("send --topic unread --message-group g").write_stdin(body).run();
    send_unread("1\n");
    let (normal, fifo) = (Traffic::start(&cluster, "normal"), Traffic::start(&cluster, "fifo"));
    let flows = || [&normal, &fifo].map(Traffic::wait_for_more);
    flows();

    cluster.script("add-group broker-c").run();
    cluster.admin("broker-group extend broker-c").exits(0, "skipped topic fifo");
    assert_eq!(retention_days(&cluster, "%DLQ%normal-readers"), [Some(30); 3]);
    let groups = cluster.admin("group list").json();
    let latest = array(&groups).iter().filter(|copy| copy["group"] == "latest");
    let from_latest: Vec<_> = latest.map(|copy| copy["from_latest"] == true).collect();
    assert_eq!(from_latest, [true, true, false], "a copy must skip no message");
    flows();
    cluster.script("remove-group broker-a").exits(1, "is in service");
    cluster.admin("broker-group retire broker-a").exits(5, "still takes sends");
    cluster.admin("broker-group drain broker-a --to broker-c --within 2s").exits(4, "no consumer group has");
    cluster.admin("broker-group retire broker-a").exits(5, "unread");
    // The drain has copied it to broker-b.
    assert_eq!(retention_days(&cluster, "%DLQ%fifo-readers"), [Some(9); 3]);

    admin("topic create --topic late --broker-group broker-a");
    admin("group create --group late-readers --ordered true");
    assert_eq!(cluster.receive("--topic unread --group late-readers --max 1 --wait 60s"), [1]);
    admin("broker-group drain broker-a --within 80s");
    let list = cluster.admin("broker-group list").json();
    assert_eq!((&list[0]["state"], &list[0]["backlog"]), (&"read-only".into(), &0.into()), "{list}");
    flows();
    admin("broker-group retire broker-a");
    // Unlike the name servers, a broker still lists the retired group.
    let mut direct = mq_tests::command(
        mq_tests::bin_dir().join("mqadmin"),
        "--timeout 30s topic create --topic direct --broker",
    );
    direct.arg(cluster.address("b2", "api")).run();
    let created = cluster.admin("updateSubGroup -g direct -b").arg(cluster.address("b2", "api")).run();
    assert!(created.contains("broker-b") && !created.contains("broker-a"), "{created}");
    flows();
    cluster.script("restart b1").run();
    cluster.script("remove-group broker-a").run();
    assert!(!read(cluster.path("b1", "config.toml")).contains("broker-a"));
    flows();

    assert!(normal.finish(false).concat().contains(&"broker-c".to_owned()), "the new group got no message");
    let paths: BTreeSet<_> = fifo.finish(true).iter().map(|path| path.join(" ")).collect();
    assert_eq!(
        Vec::from_iter(paths),
        ["broker-a broker-b", "broker-b"],
        "only the drained message groups move"
    );
    send_unread("2\n");
    assert_eq!(cluster.receive("--topic unread --group late-readers --max 1 --wait 60s"), [2]);
    let expected =
        "%DLQ%fifo-readers bc, %DLQ%normal-readers bc, direct bc, fifo b, late b, normal bc, unread c";
    assert_eq!(homes(&cluster).join(", "), expected);
    await_status(&cluster, 0, "broker-c");
}

#[test]
fn a_drain_that_cannot_finish_reopens_the_fifo_topic() {
    let cluster = Cluster::builder().broker_groups(&["broker-a", "broker-b"]).start();
    cluster.admin("topic create --topic fifo --type FIFO --broker-group broker-a").run();
    cluster.admin("group create --group fifo-readers --ordered true --broker-group broker-a,broker-b").run();
    cluster.admin("send --topic fifo --message-group held --body 1").run();
    assert_eq!(
        cluster.receive("--topic fifo --group fifo-readers --max 1 --wait 60s --no-ack --invisible 10m"),
        [1]
    );
    let traffic = Traffic::start(&cluster, "fifo");
    traffic.wait_for_more();
    wait_until("the drain pauses the topic", || {
        let output = cluster
            .admin("broker-group drain broker-a --within 4s --max-pause 1s")
            .exits(4, "is not drained");
        let pauses = output.matches("no longer takes sends").count();
        assert_eq!(output.matches("takes sends again").count(), pauses, "{output}");
        pauses > 0
    });
    traffic.wait_for_more();
    assert_eq!(BTreeSet::from_iter(traffic.finish(true).concat()), BTreeSet::from(["broker-a".to_owned()]));
}

#[test]
fn a_replay_and_a_new_group_get_a_drained_message_group_in_order() {
    let cluster = Cluster::builder().broker_groups(&["broker-a", "broker-b"]).start();
    cluster.admin("topic create --topic fifo --type FIFO --broker-group broker-a").run();
    cluster.admin("group create --group first --ordered true").run();
    let send = |numbers: std::ops::RangeInclusive<u64>| {
        let lines: String = numbers.map(|number| number.to_string() + "\n").collect();
        cluster.admin("send --topic fifo --message-group key").write_stdin(lines).run();
    };
    let expect = |group: &str, count: u64| {
        let received = cluster.receive(&format!("--topic fifo --group {group} --max {count} --wait 60s"));
        assert_eq!(received, Vec::from_iter(1..=count), "{group}");
    };
    send(1..=10);
    expect("first", 10);
    cluster.admin("broker-group drain broker-a").run();
    send(11..=20);
    cluster.admin("resetOffsetByTime -g first -t fifo -s 0").run();
    expect("first", 20);
    cluster.admin("group create --group second --ordered true").run();
    expect("second", 20);

    cluster.admin("broker-group retire broker-a").run();
    cluster.admin("resetOffsetByTime -g second -t fifo -s 0").run();
    assert_eq!(cluster.receive("--topic fifo --group second --max 10 --wait 60s"), Vec::from_iter(11..=20));
}
