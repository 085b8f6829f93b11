//! Any node serves any request: a script that covers every RPC gets the same responses from each member of a
//! three-node group and from a single-node group.

use std::time::{Duration, Instant};

use mq_broker::{Broker, Config};
use mq_protocol::cluster::{PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2;

use crate::pop::{duration, named_queue, put};
use crate::receiving::wake_bound;
use crate::support::{
    Client, OK, admin, cluster, code, handle, leader, message, put_group, put_topic, receive_and_hold,
    resource, stable_leader, start, wait_for_leader, wait_until,
};

const MESSAGE_TYPES: [(&str, v2::MessageType); 4] = [
    ("normal", v2::MessageType::Normal),
    ("fifo", v2::MessageType::Fifo),
    ("delay", v2::MessageType::Delay),
    ("transaction", v2::MessageType::Transaction),
];

/// One run of the script against one node, with its own topic and group names.
struct Run {
    client: Client,
    tag: String,
    ports: Vec<String>,
    steps: Vec<String>,
    messages: u32,
}

impl Run {
    /// Creates the run's topics and groups through `config` and waits until every member has them.
    async fn new(tag: &str, config: &Config, all: &[Config], brokers: &[Broker]) -> Self {
        for (name, kind) in MESSAGE_TYPES {
            let request = PutTopicRequest {
                name: format!("{name}-{tag}"),
                queues: Some(1),
                message_type: Some(kind as u32),
                ..Default::default()
            };
            let created = admin(config).put_topic(request).await.expect("a response").into_inner();
            assert_eq!(created.code, OK, "{}", created.message);
        }
        put_group(config, &format!("g-{tag}")).await;
        let ordered = PutSubscriptionGroupRequest {
            name: format!("o-{tag}"),
            ordered: Some(true),
            ..Default::default()
        };
        put(config, ordered).await;
        wait_until("every node knows the names", async || {
            brokers.iter().flat_map(|broker| broker.groups().iter()).all(|group| {
                group.subscription_group("", &format!("o-{tag}")).is_some()
                    && group.topic("", &format!("transaction-{tag}")).is_some()
            })
        })
        .await;
        let ports =
            all.iter().map(|config| config.client_listen.rsplit_once(':').expect("a port").1.to_owned());
        let client = Client { id: format!("client-{tag}"), ..Client::for_node(config) };
        Self { client, tag: tag.to_owned(), ports: ports.collect(), steps: Vec::new(), messages: 0 }
    }

    fn name(&self, prefix: &str) -> String {
        format!("{prefix}-{}", self.tag)
    }

    fn resource(&self, prefix: &str) -> Option<v2::Resource> {
        resource(&self.name(prefix))
    }

    /// Returns a message whose id is its sequence number in this run.
    fn message(&mut self, topic: &str, body: &str) -> v2::Message {
        self.messages += 1;
        let mut message = message(&self.name(topic), body.to_owned());
        let system = message.system_properties.get_or_insert_default();
        system.message_id = format!("{:034X}", self.messages);
        system.message_type =
            MESSAGE_TYPES.iter().find(|(name, _)| *name == topic).map_or(0, |(_, kind)| *kind as i32);
        message
    }

    /// Records a response, masking the names and ports that differ between runs and nodes.
    fn record(&mut self, step: &str, response: &impl std::fmt::Debug) {
        let mut text = format!("{response:?}").replace(&format!("-{}", self.tag), "-RUN");
        for port in &self.ports {
            text = text.replace(&format!("port: {port}"), "port: PORT");
        }
        self.steps.push(format!("{step}: {text}"));
    }

    fn record_messages(&mut self, step: &str, status: i32, messages: &[v2::Message]) {
        let masked: Vec<_> = messages
            .iter()
            .cloned()
            .map(|mut message| {
                let system = message.system_properties.get_or_insert_default();
                assert!(system.store_timestamp.is_some() && !system.receipt_handle().is_empty());
                (system.store_timestamp, system.receipt_handle) = (None, None);
                // The port depends on the node that received the send.
                system.store_host = system.store_host.split(':').next().unwrap_or_default().to_owned();
                system.born_timestamp = None;
                system.delivery_timestamp = None;
                message
            })
            .collect();
        self.record(step, &(status, masked));
    }

    async fn send(&mut self, step: &str, sent: v2::Message) -> v2::SendResultEntry {
        let mut response = self.client.send(sent).await;
        let entry = response.entries.first().cloned().unwrap_or_default();
        for entry in &mut response.entries {
            entry.recall_handle = (!entry.recall_handle.is_empty()).to_string();
            entry.transaction_id = (!entry.transaction_id.is_empty()).to_string();
        }
        self.record(step, &response);
        entry
    }

    async fn receive(&mut self, step: &str, group: &str, topic: &str) -> Vec<v2::Message> {
        let request = receive_and_hold(&self.name(group), &self.name(topic), 700);
        let (status, messages) = self.client.receive(request).await;
        self.record_messages(step, status, &messages);
        messages
    }
}

/// Invokes a unary RPC and records its response.
macro_rules! unary {
    ($run:ident, $step:literal, $rpc:ident, $request:expr) => {{
        let request = $run.client.request($request);
        let response = $run.client.stub.clone().$rpc(request).await.expect("a response").into_inner();
        $run.record($step, &response);
        response
    }};
}

async fn routes_and_sends(run: &mut Run) {
    for topic in ["normal", "fifo", "nowhere"] {
        let topic = run.resource(topic);
        unary!(run, "route", query_route, v2::QueryRouteRequest { topic, endpoints: None });
    }
    for (group, topic) in [("g", "normal"), ("o", "fifo"), ("g", "nowhere"), ("unknown", "normal")] {
        let (topic, group) = (run.resource(topic), run.resource(group));
        let request = v2::QueryAssignmentRequest { topic, group, endpoints: None };
        unary!(run, "assignment", query_assignment, request);
    }
    let first = run.message("normal", "first");
    run.send("send", first.clone()).await;
    run.send("a duplicate send returns the original offset", first).await;
    let mut wrong = run.message("normal", "x");
    wrong.system_properties.get_or_insert_default().message_group = Some("g".into());
    run.send("a message of another type", wrong).await;
    let empty = run.message("normal", "");
    run.send("an empty body", empty).await;
    let unknown = run.message("nowhere", "x");
    run.send("an unknown topic", unknown).await;
    for body in ["f1", "f2"] {
        let mut fifo = run.message("fifo", body);
        fifo.system_properties.get_or_insert_default().message_group = Some("g".into());
        run.send("fifo", fifo).await;
    }
    unary!(run, "heartbeat", heartbeat, v2::HeartbeatRequest { group: run.resource("g"), client_type: 3 });
    let subscription = v2::Subscription { group: run.resource("o"), ..Default::default() };
    let settings = v2::Settings {
        client_type: Some(v2::ClientType::PushConsumer as i32),
        pub_sub: Some(v2::settings::PubSub::Subscription(subscription)),
        ..Default::default()
    };
    let stream = tokio_stream::iter([crate::telemetry::command(settings)]);
    let mut responses =
        run.client.stub.clone().telemetry(run.client.request(stream)).await.expect("open").into_inner();
    let response = responses.message().await.expect("a stream").expect("a response");
    run.record("telemetry", &response);
}

async fn deliveries(run: &mut Run) {
    let held = run.receive("receive of an ordered group", "o", "fifo").await;
    run.receive("the queue is locked", "o", "fifo").await;
    let (group, topic) = (run.name("o"), run.resource("fifo"));
    let response = run.client.ack(&group, &held[0]).await;
    run.record("ack", &code(&response.status));
    let next = run.receive("the next of the message group", "o", "fifo").await;
    let request = v2::ForwardMessageToDeadLetterQueueRequest {
        group: resource(&group),
        topic,
        receipt_handle: handle(&next[0]),
        ..Default::default()
    };
    for step in ["dead-letter", "again"] {
        let mut stub = run.client.stub.clone();
        let response = stub.forward_message_to_dead_letter_queue(run.client.request(request.clone())).await;
        run.record(step, &response.expect("a response").into_inner());
    }
    let dead = receive_and_hold(&run.name("g"), &format!("%DLQ%{group}"), 2_000);
    let (status, messages) = run.client.receive(dead).await;
    run.record_messages("a dead letter", status, &messages);

    let got = run.receive("receive", "g", "normal").await;
    let group = run.name("g");
    let changed = run.client.change(&group, &got[0], &handle(&got[0]), 30).await;
    run.record("change", &(code(&changed.status), changed.receipt_handle.is_empty()));
    let response = run.client.ack(&group, &got[0]).await;
    run.record("ack of the replaced handle", &code(&response.status));
    let mut updated = got[0].clone();
    updated.system_properties.get_or_insert_default().receipt_handle = Some(changed.receipt_handle);
    for step in ["ack of the new handle", "again"] {
        let response = run.client.ack(&group, &updated).await;
        run.record(step, &code(&response.status));
    }
    let response = run.client.change(&group, &got[0], "broken", 30).await;
    run.record("change with a broken handle", &response);
    run.receive("nothing is left", "g", "normal").await;
    run.receive("an unknown group", "unknown", "normal").await;
    run.receive("an unknown topic", "g", "nowhere").await;
}

async fn delayed_and_transactional(run: &mut Run) {
    let due = prost_types::Timestamp { seconds: crate::delay::now_ms() / 1_000 + 3_600, nanos: 0 };
    let mut delayed = run.message("delay", "later");
    delayed.system_properties.get_or_insert_default().delivery_timestamp = Some(due);
    let entry = run.send("delay", delayed).await;
    for (step, handle) in
        [("recall", entry.recall_handle.as_str()), ("again", &entry.recall_handle), ("broken", "x")]
    {
        let request =
            v2::RecallMessageRequest { topic: run.resource("delay"), recall_handle: handle.to_owned() };
        let response = run.client.stub.clone().recall_message(run.client.request(request)).await;
        run.record(step, &response.expect("a response").into_inner());
    }
    use v2::TransactionResolution::{Commit, Rollback, Unspecified};
    for (body, resolutions) in [
        ("committed", [Unspecified, Commit, Commit, Rollback]),
        ("dropped", [Rollback, Rollback, Commit, Unspecified]),
    ] {
        let half = run.message("transaction", body);
        let entry = run.send("half", half).await;
        run.receive("invisible", "g", "transaction").await;
        for resolution in resolutions {
            let request = v2::EndTransactionRequest {
                topic: run.resource("transaction"),
                message_id: entry.message_id.clone(),
                transaction_id: entry.transaction_id.clone(),
                resolution: resolution as i32,
                ..Default::default()
            };
            let response = run.client.stub.clone().end_transaction(run.client.request(request)).await;
            run.record("end", &response.expect("a response").into_inner());
        }
        run.receive("after the transaction ended", "g", "transaction").await;
    }
}

async fn offsets(run: &mut Run) {
    let queue = |run: &Run, topic: &str, id| named_queue(&run.name(topic), id);
    for (policy, at) in [(0, None), (1, None), (2, None), (2, Some(0)), (9, None)] {
        let request = v2::QueryOffsetRequest {
            message_queue: queue(run, "normal", 0),
            query_offset_policy: policy,
            timestamp: at.map(|seconds| prost_types::Timestamp { seconds, nanos: 0 }),
        };
        unary!(run, "query offset", query_offset, request);
    }
    for (topic, id, offset) in [("normal", 0, 0), ("normal", 0, 9), ("normal", 7, 0), ("nowhere", 0, 0)] {
        let get = v2::GetOffsetRequest { group: run.resource("g"), message_queue: queue(run, topic, id) };
        unary!(run, "get offset", get_offset, get.clone());
        let (group, message_queue) = (get.group.clone(), get.message_queue.clone());
        unary!(run, "update offset", update_offset, v2::UpdateOffsetRequest { group, message_queue, offset });
        unary!(run, "get offset", get_offset, get);
    }
    for (topic, offset) in [("normal", 0), ("normal", 1), ("normal", 5), ("nowhere", 0)] {
        let request = v2::PullMessageRequest {
            group: run.resource("g"),
            message_queue: queue(run, topic, 0),
            offset,
            batch_size: 5,
            filter_expression: None,
            long_polling_timeout: duration(200),
        };
        let stream = run.client.stub.clone().pull_message(run.client.request(request)).await;
        let mut stream = stream.expect("a response").into_inner();
        while let Some(item) = stream.message().await.expect("a stream") {
            match item.content {
                Some(v2::pull_message_response::Content::Message(message)) => {
                    run.record("pulled", &(message.body, message.user_properties));
                }
                other => run.record("pull", &other),
            }
        }
    }
    let lite = v2::SyncLiteSubscriptionRequest { topic: run.resource("normal"), ..Default::default() };
    unary!(run, "lite", sync_lite_subscription, lite);
    for group in [run.resource("g"), None] {
        unary!(
            run,
            "client termination",
            notify_client_termination,
            v2::NotifyClientTerminationRequest { group }
        );
    }
}

async fn run_script(mut run: Run) -> Vec<String> {
    routes_and_sends(&mut run).await;
    deliveries(&mut run).await;
    delayed_and_transactional(&mut run).await;
    offsets(&mut run).await;
    run.steps
}

/// Compares the leader and each follower with a single node, including responses for unknown names.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_returns_the_same_responses() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(&dir.path().join("three"), 3);
    configs.iter_mut().for_each(stable_leader);
    let brokers = start(&configs).await;
    let single_node = cluster(&dir.path().join("alone"), 1);
    let single = start(&single_node).await;
    let mut runs = vec![Run::new("s1", &single_node[0], &single_node, &single).await];
    for (index, config) in configs.iter().enumerate() {
        runs.push(Run::new(&format!("n{}", index + 1), config, &configs, &brokers).await);
    }
    let results = futures::future::join_all(runs.into_iter().map(run_script)).await;
    for (index, result) in results.iter().enumerate().skip(1) {
        for (number, (actual, single_node)) in result.iter().zip(&results[0]).enumerate() {
            assert_eq!(
                actual,
                single_node,
                "step {number} at node {index}; the leader is node {:?}",
                leader(&brokers).map(|index| index + 1)
            );
        }
        assert_eq!(result.len(), results[0].len());
    }
    assert!(results[0].len() > 70, "{} steps", results[0].len());
    crate::support::stop(brokers).await;
    crate::support::stop(single).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_rejects_unknown_names_within_a_second() {
    let (_env, configs, brokers) = crate::consumer_groups::started_without_auto_creation(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    for config in &configs {
        assert!(!config.auto_create_topics, "topics are not created on first use by default");
        let client = Client::for_node(config);
        let start_time = Instant::now();
        let codes = [
            code(&client.send(message("nowhere", "x")).await.status),
            code(&client.route("nowhere").await.status),
            client.receive(receive_and_hold("g", "nowhere", 20_000)).await.0,
            client.receive(receive_and_hold("nobody", "t", 20_000)).await.0,
        ];
        assert_eq!(codes, [40_402, 40_402, 40_402, 40_403], "{}", config.node);
        assert!(
            start_time.elapsed() < wake_bound(Duration::from_secs(1)),
            "all four took {:?}",
            start_time.elapsed()
        );
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_and_assignments_omit_a_node_that_is_down() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let down = wait_for_leader(&brokers).await;
    brokers.remove(down).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    let knows_successor = |broker: &Broker| {
        let leadership = broker.groups().only().expect("one group").leadership().borrow().clone();
        leadership.leader.is_some_and(|current| current.id != down as u64 + 1)
    };
    wait_until("both survivors know the new leader", async || brokers.iter().all(knows_successor)).await;
    let dead = configs[down].client_listen.rsplit_once(':').expect("a port").1.to_owned();
    for config in configs.iter().filter(|config| config.node != configs[down].node) {
        let client = Client { id: format!("new at {}", config.node), ..Client::for_node(config) };
        let route = client.route("t").await;
        assert_eq!((code(&route.status), route.message_queues.len()), (OK, 4));
        let request =
            v2::QueryAssignmentRequest { topic: resource("t"), group: resource("g"), endpoints: None };
        let assigned = client.stub.clone().query_assignment(client.request(request)).await;
        let assigned = assigned.expect("a response").into_inner();
        assert_eq!((code(&assigned.status), assigned.assignments.len()), (OK, 1));
        for text in [format!("{route:?}"), format!("{assigned:?}")] {
            assert!(!text.contains(&format!("port: {dead}")), "{text}");
        }
        client.store(message("t", config.node.clone())).await;
        let (status, got) = client.receive(receive_and_hold("g", "t", 2_000)).await;
        assert_eq!((status, got.len()), (OK, 1));
        assert_eq!(code(&client.ack("g", &got[0]).await.status), OK);
    }
    crate::support::stop(brokers).await;
}
