//! `consumerProgress`, `tail`, `dead-letter` and `explain`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use mq_client::{FilterExpression, Message, Resolution};
use mq_protocol::message::Record;
use mq_remoting::{Frame, request};
use mq_tests::{
    Background, Cluster, CommandExt, TIMEOUT, assert_exactly_once, bin_dir, block_on, command, wait_for,
    wait_until,
};
use serde_json::{Value, json};

use crate::array;

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn messages_are_inspected_and_redriven() {
    // A leadership transfer during a receive could change the delivery attempts.
    let builder = Cluster::builder().three_groups().secure().set("balance_leaders", "false");
    let cluster = builder.set("limits.invisible_ms_min", "1000").start();
    std::thread::scope(|scope| {
        for check in [lag, stored_messages, redrive, ordered_messages, ordered_letters, pending_messages] {
            let cluster = &cluster;
            scope.spawn(move || check(cluster));
        }
    });
    follow_through_a_failover(&cluster);
    cluster.verify_replicas();
}

fn lines(output: &str) -> Vec<Value> {
    output.lines().map(|line| serde_json::from_str(line).expect("the output is not JSON")).collect()
}

fn numbers(output: &str) -> Vec<u64> {
    lines(output)
        .iter()
        .map(|message| message["body"].as_str().and_then(|body| body.parse().ok()).expect("a number"))
        .collect()
}

/// Returns the lag and the number of messages in flight.
fn progress(cluster: &Cluster, options: &str) -> (Value, Value) {
    let report = cluster.admin(&format!("consumerProgress {options}")).json();
    assert_eq!(report["lag"] == 0, report["lag_ms"] == 0, "{report}");
    (report["lag"].clone(), report["in_flight"].clone())
}

fn explain(cluster: &Cluster, topic: &str, group: &str, key: &str) -> Value {
    let report = cluster.admin(&format!("explain -t {topic} -g {group} -k {key}")).json();
    let [message] = array(&report["messages"]) else { panic!("expected one message: {report}") };
    message.clone()
}

fn lag(cluster: &Cluster) {
    let (topic, own) = ("--namespace shop --topic lagging", "--namespace shop -g slow");
    cluster.admin(&format!("topic create {topic} --queues 1 --broker-group broker-a")).run();
    for group in ["slow", "idle"] {
        cluster.admin("group create --namespace shop --group").arg(group).run();
    }
    // With several messages, a poll of a slow broker group could take a second one.
    cluster.admin(&format!("send {topic} --body 1")).run();
    let receive = "receive --namespace shop -t lagging -g slow";
    cluster.admin(&format!("{receive} --max 1 --no-ack --invisible 1h --wait 60s")).run();
    cluster.admin(&format!("topic create {topic} --broker-group broker-b,broker-c")).run();
    cluster.admin(&format!("send {topic}")).write_stdin("1\n".repeat(29)).run();
    assert_eq!(progress(cluster, "--namespace shop -g idle -t lagging"), (json!(30), json!(0)));
    assert_eq!(
        progress(cluster, own),
        (json!(30), json!(1)),
        "all broker groups count, whether consumed or not"
    );
    cluster.admin(&format!("{receive} --max 29 --wait 60s")).run();
    assert_eq!(progress(cluster, own), (json!(1), json!(1)), "acknowledged out of order");
    cluster.admin("consumerProgress").exits(0, "shop%slow");
    cluster.admin(&format!("consumerProgress {own} -s true")).exits(0, "CLIENTS");
    cluster.admin("consumerProgress -g absent").exits(3, "absent");
}

fn stored_messages(cluster: &Cluster) {
    cluster.admin("topic create --topic stored --queues 2").run();
    block_on(async {
        let producer = cluster
            .client()
            .build()
            .expect("a client")
            .producer()
            .timeout(TIMEOUT)
            .build()
            .expect("a producer");
        for number in 1..=12 {
            let message = Message::new("stored", number.to_string()).tag(if number % 4 == 0 {
                "rare"
            } else {
                "usual"
            });
            producer.send(message).await.expect("stored");
            // Store times order the messages of different broker groups.
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    });
    let tail = |options: &str| cluster.admin(&format!("--json tail -t stored --no-follow {options}")).run();
    assert_eq!(numbers(&tail("--last 5")), [8, 9, 10, 11, 12]);
    assert_eq!(numbers(&tail("--last 2 --filter rare")), [8, 12]);
    let time = &lines(&tail("--last 3"))[0]["stored_ms"];
    assert_eq!(numbers(&tail(&format!("--from {time}"))), [10, 11, 12]);
    assert_eq!(numbers(&tail("--from 1h --max 2")), [1, 2]);
    block_on(async {
        let producer = cluster
            .client()
            .build()
            .expect("a client")
            .producer()
            .timeout(TIMEOUT)
            .build()
            .expect("a producer");
        producer.send(Message::new("stored", &b"\x1b[2J\xff\xc2\x9b"[..])).await.expect("stored");
    });
    cluster.admin("tail -t stored --no-follow --last 1").exits(0, r"\u{1b}[2J\xff\u{9b}");
    let last = &lines(&tail("--last 1"))[0];
    assert_eq!(last["body_hex"], "1b5b324affc29b");
    let id = last["message_id"].as_str().expect("an id");
    let query = format!("queryMsgById -t stored -i {id}");
    let piped = cluster.admin(&query).output().expect("mqadmin runs");
    assert!(piped.stdout.ends_with(b"\n\x1b[2J\xff\xc2\x9b\n"), "{piped:?}");
    assert_eq!(cluster.admin(&query).json()[0]["body_hex"], last["body_hex"]);
    cluster.admin("tail -t absent").exits(3, "absent");
}

fn redrive(cluster: &Cluster) {
    cluster.admin("topic create --topic jobs --queues 2").run();
    cluster.admin("group create --group failing --max-attempts 1").run();
    for group in ["healthy", "late"] {
        cluster.admin("group create --group").arg(group).run();
    }
    cluster.admin("send -t jobs --key first --tag red --property color=red --body 1").run();
    cluster.send("jobs", 2..=9);
    assert_exactly_once(&cluster.receive("-t jobs -g healthy --max 9 --wait 60s"), 9);
    assert_eq!(explain(cluster, "jobs", "healthy", "first")["state"], "acknowledged_or_skipped");
    cluster.receive("-t jobs -g failing --max 9 --wait 20s --no-ack --invisible 1s");
    let list = |options: &str| cluster.admin(&format!("dead-letter list -g failing {options}")).json();
    wait_until("all messages are dead letters", || list("")["pending"] == 9);
    let first = list("--max 5");
    let second = list(&format!("--max 5 --page {}", first["next_page"].as_str().expect("a token")));
    let letters = [array(&first["dead_letters"]), array(&second["dead_letters"])].concat();
    assert_eq!((letters.len(), &second["next_page"]), (9, &Value::Null));
    let letter = letters.iter().find(|letter| letter["keys"] == json!(["first"])).expect("the first message");
    assert_eq!((&letter["topic"], &letter["attempts"]), (&json!("jobs"), &json!(1)));
    assert_eq!(explain(cluster, "jobs", "failing", "first")["state"], "dead_lettered");
    let read = cluster.admin("receive -t %DLQ%failing -g late --max 1 --wait 60s").json();
    assert_eq!(read["original_topic"], "jobs");

    let run = |options: &str| cluster.admin(&format!("dead-letter redrive -g failing {options}")).json();
    assert_eq!((&run("--all --dry-run")["redriven"], &list("")["pending"]), (&json!(9), &json!(9)));
    let by_id = format!("--id {}", letter["message_id"].as_str().expect("an id"));
    assert_eq!((&run(&by_id)["redriven"], &run(&by_id)["already_redriven"]), (&json!(1), &json!(1)));
    assert_eq!(explain(cluster, "jobs", "failing", "first")["redriven"], true);
    let again = cluster.admin("receive -t jobs -g failing --filter red --max 1 --wait 60s").json();
    assert_eq!(again["message_id"], letter["message_id"]);
    assert_eq!((&again["attempt"], &again["properties"]), (&json!(1), &json!({ "color": "red" })));
    assert_eq!((&run("--all")["redriven"], &run("--all")["redriven"]), (&json!(8), &json!(0)));
    assert_eq!(list("")["dead_letters"], json!([]));
    assert_eq!(progress(cluster, "-g healthy").0, 0);
    let mut bodies = cluster.receive("-t jobs -g failing --max 8 --wait 60s");
    bodies.push(1);
    assert_exactly_once(&bodies, 9);
    assert_eq!(progress(cluster, "-g failing").0, 0);
    assert_exactly_once(&cluster.receive_all("-t jobs -g late", 9), 9);
    assert_exactly_once(&numbers(&cluster.admin("--json tail -t jobs --no-follow --last 100").run()), 9);
    cluster.admin("dead-letter redrive -g failing --id unknown").exits(3, "unknown");
}

fn ordered_messages(cluster: &Cluster) {
    cluster.admin("topic create --topic ledger --queues 1 --type FIFO").run();
    cluster.admin("group create --group clerks --ordered").run();
    for key in ["one", "two"] {
        cluster
            .admin(&format!("send -t ledger --message-group account --tag entry --key {key} --body {key}"))
            .run();
    }
    cluster.admin("group create --group newcomers --ordered --from-latest").run();
    assert_eq!(explain(cluster, "ledger", "newcomers", "one")["state"], "before_start");
    let second = explain(cluster, "ledger", "clerks", "two");
    assert_eq!((&second["state"], &second["ahead"]), (&json!("no_consumer"), &json!(1)));
    block_on(async {
        let client = cluster.client().build().expect("a client");
        let consumer = |group: &str, tag: &str| {
            client
                .simple_consumer(group)
                .subscribe("ledger", FilterExpression::tag(tag))
                .build()
                .expect("a consumer")
        };
        let clerk = consumer("clerks", "*");
        let held = clerk.receive(1, HOUR, TIMEOUT / 3).await.expect("received").remove(0);
        let first = explain(cluster, "ledger", "clerks", "one");
        assert_eq!((&first["state"], &first["attempt"]), (&json!("in_flight"), &json!(1)));
        let second = explain(cluster, "ledger", "clerks", "two");
        assert_eq!((&second["state"], &second["blocked_by"]), (&json!("blocked"), &first["message_id"]));
        clerk.change_invisible(&held, HOUR).await.expect("postponed");
        assert_eq!(explain(cluster, "ledger", "clerks", "one")["state"], "waiting_for_retry");
    });
    cluster.admin("group create --group picky --ordered").run();
    let _picky =
        cluster.spawn_admin(&bin_dir(), "picky", "receive -t ledger -g picky --filter other --follow");
    wait_until("the filter is known", || {
        explain(cluster, "ledger", "picky", "one")["state"] == "filtered_out"
    });
    cluster.admin("group create --group clerks --consume-enabled false").run();
    assert_eq!(explain(cluster, "ledger", "clerks", "two")["state"], "consumption_disabled");
    cluster.admin("explain -t ledger -g clerks -k absent").exits(3, "no such message");
}

fn ordered_letters(cluster: &Cluster) {
    let topic = "topic create --topic moving --broker-group broker-a";
    cluster.admin(&format!("{topic} --queues 1 --type FIFO")).run();
    cluster.admin("group create --group movers --ordered --max-attempts 1").run();
    cluster.admin("send -t moving --body 1 --message-group account").run();
    cluster.receive("-t moving -g movers --max 1 --wait 20s --no-ack --invisible 1s");
    let pending = || cluster.admin("dead-letter list -g movers").json()["pending"].clone();
    wait_until("the message is a dead letter", || pending() == 1);
    let redrive = "dead-letter redrive -g movers --all";
    cluster.admin(&format!("{topic} --perm 4")).run();
    cluster.admin(redrive).exits(1, "is read-only");
    cluster.admin(&format!("{topic} --perm 6")).run();
    assert_eq!(cluster.admin(redrive).json()["redriven"], 1);
}

fn pending_messages(cluster: &Cluster) {
    cluster.admin("topic create --topic later --type DELAY").run();
    cluster.admin("topic create --topic payments --type TRANSACTION").run();
    cluster.admin("group create --group patient").run();
    block_on(async {
        let client = cluster.client().build().expect("a client");
        let producer = client.producer().timeout(TIMEOUT).build().expect("a producer");
        let receipt = producer.send_after(Message::new("later", "x").key("k"), HOUR).await.expect("stored");
        assert_eq!(explain(cluster, "later", "patient", "k")["state"], "not_due");
        producer.recall(&receipt.recall_handle).await.expect("recalled");
        assert_eq!(explain(cluster, "later", "patient", "k")["state"], "recalled");

        let builder = client.producer().timeout(TIMEOUT).transactional(|_| async { Resolution::Unknown });
        let producer = builder.topic("payments").start().await.expect("started");
        for (key, commits, state) in
            [("kept", true, "no_consumer"), ("undone", false, "transaction_rolled_back")]
        {
            let transaction =
                producer.prepare(Message::new("payments", "x").key(key)).await.expect("prepared");
            assert_eq!(explain(cluster, "payments", "patient", key)["state"], "transaction_open");
            if commits { transaction.commit().await } else { transaction.rollback().await }.expect("ended");
            assert_eq!(explain(cluster, "payments", "patient", key)["state"], state);
        }
    });
}

fn follow_through_a_failover(cluster: &Cluster) {
    cluster.admin("topic create --topic followed").run();
    cluster.send("followed", 1..=50);
    let mut tail = cluster.spawn_admin(&bin_dir(), "tail", "--json tail -t followed --last 50 --max 3000");
    wait_for("the stored messages are printed", TIMEOUT, || {
        (tail.stdout().lines().count() == 50).then_some(())
    });
    cluster.send("followed", 51..=1_500);
    cluster.kill(&[&cluster.leader("--brokerName broker-a")]);
    cluster.send("followed", 1_501..=3_000);
    assert!(tail.wait().success(), "{}", tail.stderr());
    assert_exactly_once(&numbers(&tail.stdout()), 3_000);
    assert_eq!(cluster.admin("dead-letter list -g failing").json()["pending"], 0);
    cluster.start_all();
}

/// A remoting client without credentials.
struct Remoting(String);

impl Remoting {
    fn call(&self, code: i32, fields: &str, edit: impl FnOnce(Frame) -> Frame) -> Frame {
        let fields = fields.split_whitespace().filter_map(|field| field.split_once('='));
        let request = edit(fields.fold(Frame::request(code), |frame, (name, value)| frame.with(name, value)));
        block_on(async { mq_remoting::Client::connect(&self.0).await?.call(request).await })
            .expect("a response")
    }

    fn send(&self, topic: &str, properties: &str, more: &str) {
        let properties = properties.replace('=', "\u{1}").replace(' ', "\u{2}");
        let fields = format!("a=producers b={topic} e=0 f=0 g=1 h=0 {more}");
        let sent =
            self.call(request::SEND_MESSAGE_V2, &fields, |frame| frame.with("i", properties).with_body("x"));
        assert_eq!(sent.code, 0, "{}", sent.remark);
    }

    /// Returns the physical offset and the retry count of the message at an offset of queue 0, if the group gets one.
    fn pull(&self, group: &str, topic: &str, offset: u64) -> Option<(u64, i32)> {
        let fields = format!(
            "consumerGroup={group} topic={topic} queueId=0 queueOffset={offset} maxMsgNums=1 sysFlag=4 subscription=red"
        );
        let pulled = self.call(request::PULL_MESSAGE, &fields, |frame| frame);
        let record = Record::parse(&pulled.body).ok()?;
        Some((record.physical_offset, record.reconsume_times))
    }

    fn send_back(&self, group: &str, offset: u64, delay_level: i32) {
        let fields = format!("group={group} offset={offset} delayLevel={delay_level}");
        assert_eq!(self.call(request::CONSUMER_SEND_MSG_BACK, &fields, |frame| frame).code, 0);
    }
}

#[test]
fn remoting_dead_letters_are_redriven_to_their_group() {
    let work = tempfile::tempdir().expect("a directory");
    let mut dev = std::process::Command::new(bin_dir().join("mqbroker"));
    dev.args(["dev", "--memory"]);
    dev.args(
        ["client", "api", "raft", "metrics", "admin"].map(|name| format!("--{name}-listen=127.0.0.1:0")),
    );
    let process = Background::spawn(dev.env("TMPDIR", work.path()), &work.path().join("dev"));
    let api = wait_for("the broker is ready", TIMEOUT, || {
        process
            .stdout()
            .lines()
            .find_map(|line| line.strip_prefix("admin")?.split_whitespace().next().map(str::to_owned))
    });
    let admin = |args: &str| {
        command(bin_dir().join("mqadmin"), &format!("--broker {api} --timeout 30s {args}")).json()
    };
    let state = |id: &str| admin(&format!("explain -t jobs -g own -i {id}"))["messages"][0]["state"].clone();
    let client = Remoting(api.clone());
    for args in ["topic create -t jobs --queues 1", "group create -g own", "group create -g other"] {
        admin(args);
    }
    for id in ["DEAD", "RETRIED"] {
        client.send("jobs", &format!("UNIQ_KEY={id} TAGS=red"), "");
    }
    for (offset, delay_level) in [(0, -1), (1, 18)] {
        client.send_back("own", client.pull("own", "jobs", offset).expect("a message").0, delay_level);
    }
    wait_until("the first is a dead letter", || admin("dead-letter list -g own")["pending"] == 1);
    // An orderly consumer stores a copy instead, which becomes a dead letter if it has too many retries.
    client.send("%RETRY%own", "UNIQ_KEY=COPY TAGS=red RETRY_TOPIC=jobs", "j=17 l=16");
    let commit = "consumerGroup=own topic=jobs queueId=0 commitOffset=2";
    assert_eq!(client.call(request::UPDATE_CONSUMER_OFFSET, commit, |frame| frame).code, 0);
    wait_until("both are dead letters", || admin("dead-letter list -g own")["pending"] == 2);
    assert_eq!(
        ["DEAD", "RETRIED", "COPY"].map(state),
        ["dead_lettered", "waiting_for_retry", "dead_lettered"]
    );
    assert_eq!(admin("consumerProgress -g own -t jobs")["lag"], 0);

    assert_eq!(admin("dead-letter redrive -g own --all")["redriven"], 2);
    assert_eq!(admin("consumerProgress -g own -t jobs")["lag"], 2);
    assert_eq!(client.pull("other", "jobs", 2), None);
    assert_eq!(client.pull("own", "jobs", 3).expect("the copy").1, 0);
    let (offset, retries) = client.pull("own", "jobs", 2).expect("the redriven message");
    assert_eq!(retries, 0);
    client.send_back("own", offset, -1);
    wait_until("it is a new dead letter", || admin("dead-letter list -g own")["pending"] == 1);

    // This group does not consume the letter's original topic.
    client.send_back("other", client.pull("other", "%DLQ%own", 2).expect("the letter").0, -1);
    wait_until("it fails in the other group", || admin("dead-letter list -g other")["pending"] == 1);
    command(bin_dir().join("mqadmin"), &format!("--broker {api} dead-letter redrive -g other --all"))
        .exits(1, "%RETRY%other");
    // A retry in two hours creates the topic.
    client.send_back("other", client.pull("other", "jobs", 1).expect("a message").0, 18);
    assert_eq!(admin("dead-letter redrive -g other --all")["redriven"], 1);
    let fields = "consumerGroup=other topic=%RETRY%other queueId=0 queueOffset=0 maxMsgNums=1 sysFlag=4 subscription=red";
    let pulled = client.call(request::PULL_MESSAGE, fields, |frame| frame);
    let record = Record::parse(&pulled.body).expect("the redriven message");
    assert_eq!(record.reconsume_times, 0);
    assert_eq!(mq_protocol::message::properties::find(record.properties, "RETRY_TOPIC"), Some("jobs"));
}

pub(crate) fn http_get(address: &str, path: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).expect("connected"), String::new());
    stream.set_read_timeout(Some(TIMEOUT)).expect("a valid timeout");
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("sent");
    stream.read_to_string(&mut response).expect("a response");
    response
}

/// Sums a consumer group's lag series over all brokers.
fn exported_lag(cluster: &Cluster, group: &str) -> u64 {
    let text =
        ["b1", "b2", "b3"].map(|node| http_get(&cluster.address(node, "metrics"), "/metrics")).concat();
    let label = format!("consumer_group=\"{group}\"");
    let series = text
        .lines()
        .filter(|line| line.starts_with("rocketmq_consumer_lag_messages") && line.contains(&label));
    series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

#[test]
fn lag_counts_before_the_first_delivery() {
    let cluster = Cluster::builder().three_groups().set("balance_leaders", "false").start();
    cluster.admin("group create -g late --from-latest --broker-group broker-a").run();
    cluster.admin("topic create -t spread").run();
    cluster.admin("sendMessage -t spread -b broker-b -k x -p 1").run();
    assert_eq!(progress(&cluster, "-g late -t spread").0, 1, "a copy starts at the oldest message");
    assert_eq!(explain(&cluster, "spread", "late", "x")["state"], "no_consumer");
    assert_eq!(cluster.receive("-t spread -g late --max 1 --wait 60s"), [1]);

    cluster.admin("topic create -t empty").run();
    assert!(cluster.receive("-t empty -g fresh").is_empty());
    cluster.send("empty", 1..=10);
    assert_eq!(progress(&cluster, "-g fresh").0, 10);
    assert_eq!(progress(&cluster, "").0, 10);
    wait_until("the lag is exported", || exported_lag(&cluster, "fresh") == 10);
}

#[test]
fn tools_name_different_topics_and_count_no_lag_in_a_dropped_one() {
    let builder = Cluster::builder().three_groups().set("balance_leaders", "false");
    let cluster = builder.set("console.enabled", "true").start();
    cluster.admin("topic create -t kept").run();
    cluster.admin("topic create -t dropped").run();
    // A member stays while it has a connection. Only broker-a gets these heartbeats.
    let join = |id: &str, topic: &str| {
        let consumer = json!({ "groupName": "split", "subscriptionDataSet": [{ "topic": topic }] });
        let heartbeat = json!({ "clientID": id, "consumerDataSet": [consumer] });
        wait_for("the heartbeat succeeds", TIMEOUT, || {
            block_on(async {
                let mut client = mq_remoting::Client::connect(&cluster.address("b1", "api")).await.ok()?;
                let response =
                    client.call(Frame::request(request::HEART_BEAT).with_json(&heartbeat)).await.ok()?;
                (response.code == 0).then_some(client)
            })
        })
    };
    let (first, second) = (join("one", "kept"), join("two", "dropped"));
    cluster.send("dropped", 1..=19);
    cluster.admin("sendMessage -t dropped -b broker-b -k x -p 20").run();
    let console = || http_get(&cluster.address("b1", "admin"), "/consumer?group=split");
    let cause = "nobody reads the share";
    cluster.admin("consumerProgress -g split -s").exits(0, cause);
    cluster.admin("explain -t dropped -g split -k x").exits(0, cause);
    assert!(console().contains(cause));
    let report = cluster.admin("consumerProgress -g split").json();
    let kinds = array(&report["groups"][0]["problems"]).iter().map(|problem| &problem["kind"]);
    assert!(kinds.eq(["different_topics"; 2]) && report["lag"] == 20, "{report}");
    wait_until("the cause is logged", || cluster.logs().iter().any(|(_, log)| log.contains(cause)));
    wait_until("the lag is exported", || exported_lag(&cluster, "split") == 20);

    let corrected = join("two", "kept");
    drop(second);
    wait_until("the lag is gone", || cluster.admin("consumerProgress -g split").json()["lag"] == 0);
    wait_until("no lag is exported", || exported_lag(&cluster, "split") == 0);
    assert!(console().contains("not counted as lag"));
    drop((first, corrected));
    wait_until("the stopped group has its lag", || exported_lag(&cluster, "split") == 20);
}

#[test]
fn dead_letter_in_another_broker_group_has_one_verdict() {
    let builder = Cluster::builder().three_groups().set("limits.invisible_ms_min", "1000");
    let cluster = builder.set("console.enabled", "true").start();
    cluster.admin("group create -g own --max-attempts 1").run();
    let client = Remoting(cluster.address("b1", "api"));
    let shows_dead_letter = |query: &str| {
        let page = http_get(&cluster.address("b1", "admin"), &format!("/message?{query}")).to_lowercase();
        assert!(page.matches("dead lettered").count() == 1 && !page.contains("acknowledged or"), "{page}");
    };
    // The letter's broker group need not have the original topic.
    for (offset, topic, options) in [(0, "wide", ""), (1, "narrow", "--broker-group broker-b")] {
        cluster.admin(&format!("topic create -t {topic} {options}")).run();
        cluster.admin(&format!("sendMessage -t {topic} -b broker-b -k k -p 1")).run();
        let verdict = || explain(&cluster, topic, "own", "k");
        let original = verdict();
        let id = original["message_id"].as_str().expect("an id");
        client.send(
            "%RETRY%own",
            &format!("UNIQ_KEY={id} KEYS=k RETRY_TOPIC={topic}"),
            "j=17 l=16 n=broker-a",
        );
        wait_until("the undelivered original mentions the letter", || {
            verdict()["reason"].to_string().contains("also a dead letter in broker-a")
        });
        cluster.receive(&format!("-t {topic} -g own --max 1 --wait 60s"));
        let dead = verdict();
        assert_eq!((&dead["state"], &dead["stored_ms"]), (&json!("dead_lettered"), &original["stored_ms"]));
        shows_dead_letter(&format!("topic={topic}&id={id}&group=own"));
        shows_dead_letter(&format!("topic=%25DLQ%25own&broker_group=broker-a&queue=0&offset={offset}"));
    }
    cluster.admin("explain -t absent -g own -k k").exits(3, "does not exist");

    // A gRPC consumer's dead letter stays in its broker group.
    cluster.admin("sendMessage -t narrow -b broker-b -p 2").run();
    cluster.receive("-t narrow -g own --max 1 --wait 20s --no-ack --invisible 1s");
    wait_until("it is a dead letter", || cluster.admin("dead-letter list -g own").json()["pending"] == 3);
    shows_dead_letter("topic=%25DLQ%25own&broker_group=broker-b&queue=0&offset=0");
}
