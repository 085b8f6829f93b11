//! The Rust producer's features across the kill of a leader.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mq_client::{
    Client, FilterExpression, Interceptor, Message, MessageQueue, MessageView, Producer, RecallHandle,
    RequestError, Resolution, SendError, SendReceipt,
};
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::{headers, v2};
use mq_tests::{Cluster, ClusterBuilder, CommandExt, TIMEOUT, block_on, wait_until};
use serde_json::json;
use tokio::sync::watch;

const GROUPS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
const SEVERAL: [&str; 3] = ["one", "two", "three"];
const QUEUES: usize = 4;
const DELAY: Duration = Duration::from_secs(4);

fn builder() -> ClusterBuilder {
    Cluster::builder().three_groups().set("balance_leaders", "false")
}

fn set_leaders(cluster: &Cluster, leaders: [&str; 3]) {
    for (group, node) in GROUPS.into_iter().zip(leaders) {
        wait_until("the leadership is transferred", || {
            cluster.admin(&format!("transfer --broker-group {group} --to {node}")).ok().is_ok()
        });
    }
}

fn client(cluster: &Cluster) -> Client {
    cluster.client().build().expect("valid settings")
}

fn producer(cluster: &Cluster) -> Producer {
    client(cluster).producer().timeout(TIMEOUT).build().expect("valid settings")
}

/// Creates topics, and waits until the name servers have them in every broker group.
fn create_topics(cluster: &Cluster, topics: &[(&str, &str)]) {
    for (topic, kind) in topics {
        cluster.admin(&format!("topic create --topic {topic} --type {kind} --queues {QUEUES}")).run();
    }
    for (topic, _) in topics {
        wait_until("the route is complete", || {
            let queues = block_on(async { producer(cluster).queues(topic).await });
            queues.is_ok_and(|queues| queues.len() == GROUPS.len() * QUEUES)
        });
    }
}

/// Kills `b1`, which leads every broker group, once all features are ready for it.
struct Failover<'a> {
    cluster: &'a Cluster,
    unready: Cell<usize>,
    killed: watch::Sender<bool>,
}

impl Failover<'_> {
    async fn kill(&self) {
        if self.unready.replace(self.unready.get() - 1) == 1 {
            self.cluster.kill(&["b1"]);
            self.killed.send_replace(true);
        }
        self.killed.subscribe().wait_for(|killed| *killed).await.expect("the sender is alive");
    }

    /// Runs numbered rounds before, during and after the kill.
    async fn across<T>(&self, round: impl AsyncFn(usize) -> T) -> Vec<T> {
        let mut results = vec![round(0).await, round(1).await, round(2).await];
        let rounds = async {
            let mut after = 0;
            while after < 3 {
                after += usize::from(*self.killed.borrow());
                results.push(round(results.len()).await);
            }
        };
        tokio::join!(rounds, self.kill());
        results
    }

    async fn receive(&self, topic: &str, count: usize) -> Vec<MessageView> {
        let consumer =
            client(self.cluster).simple_consumer("readers").subscribe(topic, FilterExpression::all());
        let (consumer, mut messages) = (consumer.build().expect("valid settings"), Vec::new());
        while messages.len() < count {
            messages.extend(consumer.receive(32, TIMEOUT, Duration::from_secs(20)).await.expect("received"));
        }
        messages
    }
}

/// Returns one queue of each broker group.
async fn last_queues(producer: &Producer, topic: &str) -> Vec<MessageQueue> {
    producer.queues(topic).await.expect("a route").into_iter().skip(QUEUES - 1).step_by(QUEUES).collect()
}

fn text(message: &MessageView) -> String {
    String::from_utf8_lossy(message.body()).into_owned()
}

/// Asserts that the messages are one with each of `bodies` from each broker group.
#[track_caller]
fn assert_from_every_group(messages: &[MessageView], bodies: &[&str]) {
    let mut actual: Vec<_> = messages.iter().map(|message| (message.broker_group(), text(message))).collect();
    actual.sort();
    let expected = GROUPS.iter().flat_map(|group| bodies.iter().map(|body| (*group, (*body).to_owned())));
    assert_eq!(actual, expected.collect::<Vec<_>>());
}

fn rejection(result: Result<(), RequestError>) -> Option<i32> {
    match result {
        Err(RequestError::Refused(cause)) => cause.code(),
        other => panic!("expected a rejection, got {other:?}"),
    }
}

#[test]
fn every_kind_of_send_survives_a_leader_kill() {
    let builder = builder().set("limits.transaction_check_interval_ms", "300");
    let cluster = builder.set("limits.transaction_checks_max", "1000").start();
    set_leaders(&cluster, ["b1"; 3]);
    cluster.admin("group create --group readers").run();
    let typed =
        [("delayed", "DELAY"), ("checked", "TRANSACTION"), ("orphaned", "TRANSACTION"), ("jobs", "PRIORITY")];
    let normal = ["batches", "selected", "large", "traced"].map(|topic| (topic, "NORMAL"));
    let several = SEVERAL.map(|topic| (topic, "NORMAL"));
    create_topics(&cluster, &[&typed[..], &normal, &several].concat());
    let failover = &Failover { cluster: &cluster, unready: 9.into(), killed: watch::Sender::new(false) };
    let features = async {
        // A recall must arrive within the delay, so it does not compete with the load of the other features.
        send_and_recall(&cluster).await;
        tokio::join!(
            delay_and_recall(failover),
            transactions(failover),
            checks_after_a_producer_restart(failover),
            priorities(failover),
            batches(failover),
            several_topics(failover),
            queue_selection(failover),
            compression(failover),
            interceptors(failover),
        )
    };
    block_on(async { tokio::time::timeout(TIMEOUT, features).await }).expect("every feature finishes");
}

/// If a recall is lost, its message arrives before those of [`delay_and_recall`].
async fn send_and_recall(cluster: &Cluster) {
    let sender = producer(cluster);
    for queue in last_queues(&sender, "delayed").await {
        let receipt = sender.send_after(Message::new("delayed", "recalled").queue(&queue), DELAY).await;
        sender.recall(&receipt.expect("stored").recall_handle).await.expect("recalled");
    }
}

async fn delay_and_recall(failover: &Failover<'_>) {
    let (sender, started) = (producer(failover.cluster), Instant::now());
    let mut handles = Vec::new();
    for queue in last_queues(&sender, "delayed").await {
        let send = async |body, delay| {
            let receipt = sender.send_after(Message::new("delayed", body).queue(&queue), delay).await;
            receipt.expect("stored").recall_handle
        };
        handles.push((send("kept", DELAY).await, send("distant", 1_000 * DELAY).await.to_string()));
    }
    failover.kill().await;
    let restarted = producer(failover.cluster);
    for (_, distant) in &handles {
        let handle: RecallHandle = distant.parse().expect("a handle");
        restarted.recall(&handle).await.expect("recalled");
        sender.recall(&handle).await.expect("a duplicate succeeds");
    }
    let messages = failover.receive("delayed", 3).await;
    assert!(started.elapsed() >= DELAY);
    assert_from_every_group(&messages, &["kept"]);
    assert!(messages.iter().all(|message| message.delivery_time().is_some() && message.queue_offset() == 0));
    for (kept, _) in &handles {
        assert_eq!(rejection(sender.recall(kept).await), Some(40_400));
    }
}

async fn transactions(failover: &Failover<'_>) {
    let (killed, decided) = (failover.killed.subscribe(), watch::Sender::new(BTreeSet::new()));
    let recorder = decided.clone();
    let checker = move |message: MessageView| {
        let resolution = match text(&message).as_str() {
            "checker commits" if *killed.borrow() => Resolution::Commit,
            "checker rolls back" if *killed.borrow() => Resolution::Rollback,
            _ => Resolution::Unknown,
        };
        if resolution != Resolution::Unknown {
            recorder.send_if_modified(|ids| ids.insert(message.message_id().to_owned()));
        }
        async move { resolution }
    };
    let client = client(failover.cluster);
    let builder = client.producer().timeout(TIMEOUT).transactional(checker).topic("checked");
    let sender = builder.check_after(Duration::from_millis(100)).start().await.expect("started");
    // A later checker on the same client must not get the checks of the first.
    let other = client.producer().timeout(TIMEOUT).transactional(|_| async { Resolution::Rollback });
    let _other = other.topic("traced").start().await.expect("started");
    let mut prepared = Vec::new();
    for queue in last_queues(&producer(failover.cluster), "checked").await {
        let bodies = ["caller commits", "caller rolls back", "checker commits", "checker rolls back"];
        let prepares = bodies.map(|body| sender.prepare(Message::new("checked", body).queue(&queue)));
        prepared.push(try_join_all(prepares).await.expect("prepared"));
    }
    failover.kill().await;
    for transactions in &prepared {
        transactions[0].commit().await.expect("committed");
        transactions[1].rollback().await.expect("rolled back");
        assert_eq!(rejection(transactions[1].commit().await), Some(40_008));
    }
    decided.subscribe().wait_for(|ids| ids.len() == 6).await.expect("the sender is alive");
    assert_from_every_group(&failover.receive("checked", 6).await, &["caller commits", "checker commits"]);
    for transactions in &prepared {
        assert_eq!(rejection(transactions[2].rollback().await), Some(40_008));
        transactions[3].rollback().await.expect("the checker has not committed it");
    }
}

async fn checks_after_a_producer_restart(failover: &Failover<'_>) {
    let start = async |resolution: Resolution| {
        let builder = client(failover.cluster)
            .producer()
            .timeout(TIMEOUT)
            .transactional(move |_| async move { resolution });
        builder.topic("orphaned").check_after(Duration::from_millis(100)).start().await.expect("started")
    };
    let first = start(Resolution::Unknown).await;
    for queue in last_queues(&producer(failover.cluster), "orphaned").await {
        drop(first.prepare(Message::new("orphaned", "open").queue(&queue)).await.expect("prepared"));
    }
    drop(first);
    failover.kill().await;
    let _second = start(Resolution::Commit).await;
    assert_from_every_group(&failover.receive("orphaned", 3).await, &["open"]);
}

async fn priorities(failover: &Failover<'_>) {
    let producer = producer(failover.cluster);
    let send = |priority| producer.send(Message::new("jobs", "job").priority(priority));
    let rounds = failover.across(async |_| try_join_all([1, 3, 0, 2].map(send)).await.expect("stored")).await;
    assert!(rounds.iter().flatten().all(|receipt| receipt.queue.is_none()));
    let messages = failover.receive("jobs", 4 * rounds.len()).await;
    assert!(messages.iter().all(|message| message.priority() == Some(message.queue())));
    for group in GROUPS {
        let of_group = messages.iter().filter(|message| message.broker_group() == group);
        let priorities: Vec<_> = of_group.map(MessageView::priority).collect();
        assert!(priorities.first() > priorities.last(), "{group}: {priorities:?}");
        assert!(priorities.is_sorted_by(|a, b| a >= b), "{group}: {priorities:?}");
    }
}

async fn batches(failover: &Failover<'_>) {
    let producer = producer(failover.cluster);
    let batch = |_| producer.send_batch((0..5).map(|index| Message::new("batches", index.to_string())));
    let rounds = failover.across(async |_| try_join_all((0..3).map(batch)).await.expect("stored")).await;
    let mut expected = BTreeMap::new();
    for receipts in rounds.iter().flatten() {
        let first = &receipts[0];
        for (index, receipt) in (0..).zip(receipts) {
            let place = (receipt.broker_group.as_str(), receipt.queue, receipt.offset);
            assert_eq!(place, (first.broker_group.as_str(), first.queue, first.offset + index));
            expected.insert(place, (receipt.message_id.as_str(), index.to_string()));
        }
    }
    let messages = failover.receive("batches", 15 * rounds.len()).await;
    let actual = messages.iter().map(|message| {
        let place = (message.broker_group(), Some(message.queue()), message.queue_offset());
        (place, (message.message_id(), text(message)))
    });
    assert_eq!(actual.collect::<BTreeMap<_, _>>(), expected);
}

/// The topics share requests, which also carry a message that the broker rejects.
async fn several_topics(failover: &Failover<'_>) {
    let producer = producer(failover.cluster);
    let send = |number: usize| producer.send(Message::new(SEVERAL[number % 3], number.to_string()));
    let round = async |round| {
        let rejected = producer.send(Message::new("delayed", "without a delay"));
        let (receipts, rejected) =
            tokio::join!(try_join_all((18 * round..18 * round + 18).map(send)), rejected);
        assert!(rejected.is_err(), "{rejected:?}");
        receipts.expect("stored")
    };
    let receipts = failover.across(round).await.concat();
    for topic in SEVERAL {
        let sent = receipts.iter().enumerate().filter(|(_, receipt)| receipt.topic == topic);
        let expected: BTreeMap<_, _> = sent
            .map(|(number, receipt)| {
                ((receipt.broker_group.as_str(), receipt.queue, receipt.offset), number.to_string())
            })
            .collect();
        let messages = failover.receive(topic, receipts.len() / 3).await;
        let actual = messages.iter().map(|message| {
            ((message.broker_group(), Some(message.queue()), message.queue_offset()), text(message))
        });
        assert_eq!(actual.collect::<BTreeMap<_, _>>(), expected);
    }
}

async fn queue_selection(failover: &Failover<'_>) {
    let producer = producer(failover.cluster);
    let queues = last_queues(&producer, "selected").await;
    let send = |number: usize| {
        producer.send(Message::new("selected", number.to_string()).queue(&queues[number % 3]))
    };
    let round = async |round| try_join_all((9 * round..9 * round + 9).map(send)).await.expect("stored");
    let count = 9 * failover.across(round).await.len();
    for message in failover.receive("selected", count).await {
        let number: usize = text(&message).parse().expect("a number");
        assert_eq!(
            (&message.message_queue(), message.queue_offset()),
            (&queues[number % 3], number as u64 / 3)
        );
    }
}

async fn compression(failover: &Failover<'_>) {
    let producer = producer(failover.cluster);
    let random = (0..1_024).flat_map(|_| mq_runtime::random::u64().to_le_bytes()).collect();
    // The second is too large to be compressed inline.
    let bodies = [b"paid ".repeat(820), b"paid ".repeat(20_000), vec![b'x'; 4_096], random];
    let send =
        |index: usize| producer.send(Message::new("large", bodies[index].clone()).tag(index.to_string()));
    let rounds = failover.across(async |_| try_join_all((0..4).map(send)).await.expect("stored")).await;
    for message in failover.receive("large", 4 * rounds.len()).await {
        let index: usize = message.tag().and_then(|tag| tag.parse().ok()).expect("an index");
        assert!(message.body() == &bodies[index], "body {index} differs");
        assert_eq!(message.stored_size() < bodies[index].len(), index < 2, "body {index}");
    }
    let receipt = &rounds[0][0];
    for (language, version, inflated) in
        [("JAVA", "5.2.0", false), ("RUST", "5.0.0", true), ("RUST", "raftmq-0.1.0", true)]
    {
        let message = pull_as(failover.cluster, receipt, language, version).await;
        let encoding = message.system_properties.expect("always set").body_encoding();
        let expected = if inflated { v2::Encoding::Identity } else { v2::Encoding::Gzip };
        assert_eq!((encoding, message.body == bodies[0]), (expected, inflated), "{language} {version}");
    }
}

/// Reads a stored message with the headers of another client.
async fn pull_as(cluster: &Cluster, receipt: &SendReceipt, language: &str, version: &str) -> v2::Message {
    let resource = |name: &str| Some(v2::Resource { name: name.to_owned(), ..Default::default() });
    let mut request = tonic::Request::new(v2::PullMessageRequest {
        group: resource("readers"),
        message_queue: Some(v2::MessageQueue {
            topic: resource(&receipt.topic),
            id: receipt.queue.expect("selected").cast_signed(),
            broker: Some(v2::Broker { name: receipt.broker_group.clone(), ..Default::default() }),
            ..Default::default()
        }),
        offset: receipt.offset.cast_signed(),
        batch_size: 1,
        long_polling_timeout: Some(prost_types::Duration { seconds: 5, nanos: 0 }),
        ..Default::default()
    });
    request.set_timeout(TIMEOUT);
    for (key, value) in
        [(headers::CLIENT_ID, "other"), (headers::LANGUAGE, language), (headers::CLIENT_VERSION, version)]
    {
        request.metadata_mut().insert(key, value.parse().expect("a valid header"));
    }
    let client = MessagingServiceClient::connect(format!("http://{}", cluster.address("b2", "client"))).await;
    let mut stream = client.expect("connected").pull_message(request).await.expect("a response").into_inner();
    loop {
        match stream.message().await.expect("a response").expect("a message").content {
            Some(v2::pull_message_response::Content::Message(message)) => return message,
            Some(v2::pull_message_response::Content::Status(status)) => {
                assert_eq!(status.code, 20_000, "{status:?}")
            }
            _ => {}
        }
    }
}

#[derive(Clone, Default)]
struct Tracer {
    started: Arc<AtomicUsize>,
    finished: Arc<Mutex<Vec<Option<SendReceipt>>>>,
}

impl Interceptor for Tracer {
    fn before_send(&self, message: Message) -> Message {
        message.property("span", self.started.fetch_add(1, Ordering::Relaxed).to_string())
    }

    fn after_send(&self, message: &Message, result: Result<&SendReceipt, &SendError>) {
        assert!(message.property_value("span").is_some());
        self.finished.lock().expect("not poisoned").push(result.ok().cloned());
    }
}

async fn interceptors(failover: &Failover<'_>) {
    let tracer = Tracer::default();
    let client = failover.cluster.client().interceptor(tracer.clone()).build().expect("valid settings");
    let producer = client.producer().timeout(TIMEOUT).build().expect("valid settings");
    let send = async |round: usize| producer.send(Message::new("traced", round.to_string())).await.ok();
    let receipts = failover.across(send).await;
    assert_eq!(tracer.started.load(Ordering::Relaxed), receipts.len(), "retries are not intercepted");
    assert_eq!(*tracer.finished.lock().expect("not poisoned"), receipts);
    for message in failover.receive("traced", receipts.len()).await {
        assert_eq!(message.property("span"), Some(text(&message).as_str()));
    }
    let batch =
        producer.send_batch(["a", "b"].map(|body| Message::new("traced", body))).await.expect("stored");
    producer.send(Message::new("traced", "")).await.expect_err("the body is empty");
    let expected: Vec<_> = batch.into_iter().map(Some).chain([None]).collect();
    assert_eq!(tracer.finished.lock().expect("not poisoned")[receipts.len()..], expected);
}

#[test]
fn batch_for_a_former_write_queue_stays_together_and_queries_show_its_original_bodies() {
    let cluster = Cluster::builder().set("balance_leaders", "false").start();
    cluster.admin("topic create --topic orders --queues 4").run();
    let bodies = ["first ", "second ", "third "].map(|word| word.repeat(1_000));
    let receipts = block_on(async {
        let producer = producer(&cluster);
        let started = Instant::now();
        let queues = loop {
            match producer.queues("orders").await {
                Ok(queues) => break queues,
                Err(error) => assert!(started.elapsed() < TIMEOUT, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        // A route is refreshed only after it was used, so the batch is sent with the old one.
        cluster.admin("updateTopic -t orders -w 2").run();
        producer.send_batch(bodies.clone().map(|body| Message::new("orders", body).queue(&queues[3]))).await
    });
    for (receipt, body) in receipts.expect("stored").iter().zip(&bodies) {
        let found = cluster.admin(&format!("queryMsgByOffset -t orders -i 1 -o {}", receipt.offset)).json();
        assert_eq!((&found["message_id"], &found["body"]), (&json!(receipt.message_id), &json!(body)));
    }
}

/// Relays connections to `target`, and delays what clients write while `slow` is set.
fn relay(listener: TcpListener, target: String, slow: Arc<AtomicBool>) {
    let copy = |mut from: TcpStream, mut to: TcpStream, slow: Arc<AtomicBool>| {
        std::thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while from.peek(&mut buffer).is_ok_and(|count| count > 0) {
                if slow.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(400));
                }
                if from.read(&mut buffer).and_then(|count| to.write_all(&buffer[..count])).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        })
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&target) else { continue };
            let [to_client, to_server] =
                [&client, &server].map(|stream| stream.try_clone().expect("a socket"));
            copy(client, to_server, Arc::clone(&slow));
            copy(server, to_client, Arc::default());
        }
    });
}

#[test]
fn slow_broker_group_is_avoided_until_its_leader_is_replaced() {
    let (cluster, slow) = (builder().prepare(), Arc::new(AtomicBool::new(false)));
    let (advertised, hidden) = (cluster.address("b1", "client"), cluster.spare_address(0));
    let listen = |address| format!("client_listen = \"{address}\"");
    cluster.edit_config("b1", |config| config.replace(&listen(&advertised), &listen(&hidden)));
    relay(TcpListener::bind(&advertised).expect("a reserved port"), hidden, Arc::clone(&slow));
    cluster.start_all();
    set_leaders(&cluster, ["b1", "b2", "b3"]);
    create_topics(&cluster, &[("orders", "NORMAL")]);
    // Sends 30 messages and returns how many each broker group stored.
    let shares = async |producer: &Producer| {
        let receipts = try_join_all((0..30).map(|_| producer.send(Message::new("orders", "m")))).await;
        let receipts = receipts.expect("stored");
        GROUPS.map(|group| receipts.iter().filter(|receipt| receipt.broker_group == group).count())
    };
    let scenario = async {
        let client = client(&cluster);
        let avoiding = client.producer().timeout(TIMEOUT).build().expect("valid settings");
        while shares(&avoiding).await != [10; 3] {}
        slow.store(true, Ordering::Relaxed);
        while shares(&avoiding).await != [0, 15, 15] {}
        let indifferent =
            client.producer().timeout(TIMEOUT).slow_threshold(None).build().expect("valid settings");
        while shares(&indifferent).await != [10; 3] {}
        cluster.kill(&["b1"]);
        while shares(&avoiding).await != [10; 3] {}
    };
    block_on(async { tokio::time::timeout(TIMEOUT, scenario).await }).expect("the load follows the latency");
}
