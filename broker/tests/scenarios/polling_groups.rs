//! Receives on a topic in several broker groups.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{StreamExt as _, future};
use mq_broker::{Broker, Config};
use mq_protocol::cluster::subscription_admin_client::SubscriptionAdminClient;
use mq_protocol::cluster::{
    DeleteSubscriptionGroupRequest, DeleteTopicRequest, EndSubscriptionRequest, ExchangeSubscriptionsRequest,
    PutTopicRequest,
};
use mq_protocol::forward::forward_request::Operation;
use mq_protocol::forward::forwarding_client::ForwardingClient;
use mq_protocol::forward::forwarding_server::{Forwarding, ForwardingServer};
use mq_protocol::forward::{FilterExpression, ForwardRequest, ForwardResponse, PopRequest, Resource};
use mq_protocol::v2;
use mq_timing::DEADLINE;
use tonic::{Request, Response, Status};

use crate::mock_name_server::{self, SPREAD_TOPIC as TOPIC};
use crate::pop::bodies;
use crate::receiving::{LONG_POLL_MS, timed, wake_bound};
use crate::support::{
    Client, OK, admin, attempt, channel, cluster, code, join, message, put_group, put_ordered_group,
    put_topic, receive, stop, test_permit, wait_until,
};

/// The speed bound of a receive that does not wait for the end of its poll.
const PROMPT: Duration = Duration::from_secs(3);

/// Returns the configs of single-node broker groups `broker-a`, `broker-b` and so on.
pub fn separate_groups(dir: &Path, count: usize) -> Vec<Config> {
    let config = |letter: char| {
        let mut config = cluster(&dir.join(letter.to_string()), 1).remove(0);
        config.node = letter.to_string();
        config.broker.group[0].name = format!("broker-{letter}");
        config.broker.group[0].members[0].node = letter.to_string();
        config
    };
    ('a'..).take(count).map(config).collect()
}

/// Starts the brokers, each with the topic and the consumer group `g`.
pub async fn start_with_topic(configs: &[Config]) -> Vec<Broker> {
    let brokers = join(configs).await;
    for config in configs {
        put_topic(config, TOPIC, v2::MessageType::Normal).await;
        put_group(config, "g").await;
    }
    brokers
}

/// Waits until the node's route lists this many broker groups.
pub async fn wait_for_route(config: &Config, groups: usize) {
    let client = Client::for_node(config);
    let complete = async || client.route(TOPIC).await.message_queues.len() == 4 * groups;
    wait_until("the route is complete", complete).await;
}

/// Stores a message in the broker group of this node.
pub async fn store(config: &Config, body: &str) {
    let client = Client::for_node(config).with("x-mq-broker-group", &config.broker.group[0].name);
    client.store(message(TOPIC, body.to_owned())).await;
}

fn consumer(config: &Config) -> Client {
    Client { timeout: DEADLINE, ..Client::for_node(config) }
}

fn naming(broker_group: &str, poll_ms: u64) -> v2::ReceiveMessageRequest {
    let mut request = receive("g", TOPIC, poll_ms);
    let queue = request.message_queue.as_mut().expect("a queue");
    (queue.id, queue.broker) = (-1, Some(v2::Broker { name: broker_group.into(), ..Default::default() }));
    v2::ReceiveMessageRequest { invisible_duration: None, ..request }
}

/// Returns a receive that names `broker-a` and wants only the tag `a`.
fn tagged(poll_ms: u64) -> v2::ReceiveMessageRequest {
    let filter = v2::FilterExpression { r#type: v2::FilterType::Tag as i32, expression: "a".into() };
    v2::ReceiveMessageRequest { filter_expression: Some(filter), ..naming("broker-a", poll_ms) }
}

/// Receives and acks one message, which must be in its first attempt.
async fn expect(client: &Client, request: v2::ReceiveMessageRequest, body: &str) {
    let (took, status, messages) = timed(client, request).await;
    assert_eq!((status, bodies(&messages)), (OK, vec![body.to_owned()]));
    assert!(took < wake_bound(PROMPT) && attempt(&messages[0]) == 1, "{body} after {took:?}");
    assert_eq!(code(&client.ack("g", &messages[0]).await.status), OK);
}

/// Checks a message that is stored before the receive, and one that arrives during it.
async fn expect_from(holder: &Config, client: &Client, named: &str) {
    store(holder, "stored").await;
    expect(client, naming(named, LONG_POLL_MS), "stored").await;
    let arrive = async {
        tokio::time::sleep(Duration::from_millis(150)).await;
        store(holder, "arriving").await;
    };
    tokio::join!(expect(client, naming(named, LONG_POLL_MS), "arriving"), arrive);
}

#[tokio::test(flavor = "multi_thread")]
async fn receive_finds_a_message_in_any_broker_group_and_serves_them_in_turn() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = separate_groups(dir.path(), 3);
    mock_name_server::serve(&mut configs, Default::default()).await;
    let brokers = start_with_topic(&configs).await;
    wait_for_route(&configs[0], 3).await;
    let client = consumer(&configs[0]);
    for holder in &configs {
        expect_from(holder, &client, "broker-a").await;
        expect_from(holder, &client, "broker-b").await;
        store(holder, "without waiting").await;
        expect(&client, naming("broker-c", 0), "without waiting").await;
    }
    assert_eq!(client.receive(naming("broker-a", 0)).await.0, 40_401);

    future::join_all((0..40).map(|_| store(&configs[0], "busy"))).await;
    future::join_all(configs[1..].iter().map(|config| store(config, "rare"))).await;
    let mut received = Vec::new();
    while received.len() < 42 {
        let one = v2::ReceiveMessageRequest { batch_size: 1, ..naming("broker-a", LONG_POLL_MS) };
        let (status, messages) = client.receive(one).await;
        assert_eq!((status, messages.len(), attempt(&messages[0])), (OK, 1, 1));
        received.extend(bodies(&messages));
    }
    assert_eq!(received[..20].iter().filter(|body| *body == "rare").count(), 2, "{received:?}");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn native_push_and_retried_receives_stay_in_their_broker_group() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = separate_groups(dir.path(), 2);
    configs.iter_mut().for_each(|config| config.auto_create_groups = false);
    mock_name_server::serve(&mut configs, Default::default()).await;
    let brokers = start_with_topic(&configs).await;
    wait_for_route(&configs[0], 2).await;
    let client = consumer(&configs[0]);
    store(&configs[1], "in b").await;
    let native = client.clone().with("x-mq-no-forward", "1");
    assert_eq!(native.receive(naming("broker-a", 100)).await.0, 40_401);
    let push = v2::ReceiveMessageRequest { auto_renew: true, ..naming("broker-a", 100) };
    assert_eq!(client.receive(push).await.0, 40_401);

    store(&configs[0], "in a").await;
    for config in &configs {
        put_ordered_group(config, "ordered").await;
    }
    let mut retried = naming("broker-b", LONG_POLL_MS);
    (retried.group, retried.attempt_id) = (crate::support::resource("ordered"), Some("same".into()));
    for _ in 0..3 {
        let (_, messages) = client.receive(retried.clone()).await;
        assert_eq!((bodies(&messages), attempt(&messages[0])), (vec!["in b".to_owned()], 1));
    }
    for poll_ms in [LONG_POLL_MS, 0] {
        let (took, status, _) = timed(&client, receive("unknown", TOPIC, poll_ms)).await;
        assert!(
            status == 40_403 && took < wake_bound(PROMPT),
            "every broker group rejects it: {status} after {took:?}"
        );
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_groups_that_cannot_serve_do_not_affect_a_receive() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = separate_groups(dir.path(), 6);
    configs.iter_mut().for_each(|config| config.auto_create_topics = true);
    mock_name_server::serve(&mut configs, Default::default()).await;
    // a is write-only, b works, c loses the topic, d is killed, e is frozen, f has never run and z is retired.
    let _frozen = std::net::TcpListener::bind(&configs[4].api_listen).expect("a free port");
    let mut brokers = start_with_topic(&configs[..4]).await;
    wait_for_route(&configs[0], 6).await;
    wait_for_route(&configs[2], 6).await;
    let client = consumer(&configs[0]);
    expect_from(&configs[3], &client, "broker-a").await;
    brokers.remove(3).kill().await;
    let write_only = PutTopicRequest { name: TOPIC.into(), permission: Some(2), ..Default::default() };
    assert_eq!(admin(&configs[0]).put_topic(write_only).await.expect("a response").get_ref().code, OK);
    store(&configs[0], "not readable").await;
    let delete = DeleteTopicRequest { name: TOPIC.into(), ..Default::default() };
    assert_eq!(admin(&configs[2]).delete_topic(delete).await.expect("a response").get_ref().code, OK);
    for letter in "acdefz".chars() {
        expect_from(&configs[1], &client, &format!("broker-{letter}")).await;
    }

    for named in ["broker-a", "broker-c", "broker-z"] {
        let push = v2::ReceiveMessageRequest { auto_renew: true, ..naming(named, 300) };
        let (took, status, _) = timed(&client, push).await;
        assert!(status == 40_401 && took >= Duration::from_millis(300), "{named}: {status} after {took:?}");
    }
    assert!(brokers[2].groups().with_topic("", TOPIC).is_none(), "a receive must not recreate the topic");
    stop(brokers).await;
}

/// Passes requests to a broker as if that did not know `watch`.
struct IgnoresWatch(String);

#[tonic::async_trait]
impl Forwarding for IgnoresWatch {
    type ForwardStream = BoxStream<'static, Result<ForwardResponse, Status>>;

    async fn forward(
        &self,
        mut request: Request<ForwardRequest>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        if let Some(Operation::Pop(pop)) = &mut request.get_mut().operation {
            pop.watch = false;
        }
        Ok(Response::new(
            ForwardingClient::new(channel(&self.0)).forward(request).await?.into_inner().boxed(),
        ))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_that_cannot_watch_are_polled() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = separate_groups(dir.path(), 3);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let mut listed = configs.clone();
    // Like the first release, the client port has no `Forward` RPC.
    listed[1].broker.group[0].members[0].api = configs[1].client_listen.clone();
    listed[2].broker.group[0].members[0].api = listener.local_addr().expect("bound").to_string();
    let proxy = ForwardingServer::new(IgnoresWatch(configs[2].api_listen.clone()));
    let proxy = tonic::transport::Server::builder().add_service(proxy);
    let proxy = proxy.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener));
    mq_runtime::tasks::spawn("an old broker", async move { drop(proxy.await) });
    mock_name_server::serve(&mut listed, Default::default()).await;
    configs[0] = listed.remove(0);
    let brokers = start_with_topic(&configs).await;
    wait_for_route(&configs[0], 3).await;
    let (client, started) = (consumer(&configs[0]), Instant::now());
    for holder in &configs {
        expect_from(holder, &client, "broker-b").await;
    }
    assert_eq!(client.receive(naming("broker-a", 1_000)).await.0, 40_401);
    let scans = brokers[1].groups().only().expect("one group").open().expect("open").consumer.scans();
    assert!(u128::from(scans) < 30 + started.elapsed().as_millis() / 100, "{scans} polls");
    stop(brokers).await;
}

/// The entry node retries the watches of a finished receive after a failover.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_watch_revives_no_deleted_group_or_ended_subscription() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let configs = separate_groups(dir.path(), 1);
    let (config, brokers) = (&configs[0], start_with_topic(&configs).await);
    let query = async |poll_ms| {
        let resource = |name: &str| Resource { name: name.into(), ..Default::default() };
        let (group, topic, poll_ms) = (resource("g"), resource(TOPIC), Some(poll_ms));
        let filter = FilterExpression { expression: "*".into(), sql: false };
        let watch = PopRequest { group, topic, filter, poll_ms, watch: true, ..Default::default() };
        let request = consumer(config).request(ForwardRequest { operation: Some(Operation::Pop(watch)) });
        let response = ForwardingClient::new(channel(&config.api_listen)).forward(request).await;
        let response = response.expect("a stream").into_inner().message().await.expect("a response");
        let ForwardResponse { failure, flag, .. } = response.expect("a first message");
        assert_eq!(failure, None);
        flag
    };
    let subscriptions = async || {
        let mut client = SubscriptionAdminClient::new(channel(&config.api_listen));
        let listed = client.exchange_subscriptions(ExchangeSubscriptionsRequest::default()).await;
        let listed = listed.expect("a response").into_inner().subscriptions;
        listed.iter().filter(|found| found.state.is_some_and(|state| !state.ended)).count()
    };
    assert_eq!((query(0).await, subscriptions().await), (Some(false), 1), "a probe subscribes");
    assert_eq!(query(50).await, Some(false));

    let end =
        EndSubscriptionRequest { consumer_group: "g".into(), topic: TOPIC.into(), ..Default::default() };
    SubscriptionAdminClient::new(channel(&config.api_listen))
        .end_subscription(end)
        .await
        .expect("a response");
    assert_eq!(subscriptions().await, 0);
    assert_eq!((query(50).await, subscriptions().await), (Some(true), 0));

    let delete = DeleteSubscriptionGroupRequest { name: "g".into(), ..Default::default() };
    assert_eq!(
        admin(config).delete_subscription_group(delete).await.expect("a response").into_inner().code,
        OK
    );
    assert_eq!(query(50).await, Some(true));
    assert!(brokers[0].groups().only().expect("one group").subscription_group("", "g").is_none());
    stop(brokers).await;
}

/// The watches of a finished receive are still waiting when the message arrives.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_running_receive_skips_messages_for_its_filter() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = separate_groups(dir.path(), 2);
    mock_name_server::serve(&mut configs, Default::default()).await;
    let brokers = start_with_topic(&configs).await;
    wait_for_route(&configs[0], 2).await;
    let client = consumer(&configs[0]);
    assert_eq!(client.receive(tagged(1_200)).await.0, 40_401);
    store(&configs[1], "wanted by the next filter").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    expect(&client, naming("broker-a", LONG_POLL_MS), "wanted by the next filter").await;

    store(&configs[1], "skipped").await;
    assert_eq!(client.receive(tagged(2_000)).await.0, 40_401);
    assert_eq!(client.receive(naming("broker-b", 0)).await.0, 40_401);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn receive_gets_past_many_skipped_messages_in_another_broker_group() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = separate_groups(dir.path(), 2);
    mock_name_server::serve(&mut configs, Default::default()).await;
    let brokers = start_with_topic(&configs).await;
    wait_for_route(&configs[0], 2).await;
    let producer = Client::for_node(&configs[1]).with("x-mq-broker-group", "broker-b");
    for _ in 0..40 {
        let response = producer.send_all((0..250).map(|_| message(TOPIC, "skipped")).collect()).await;
        assert_eq!(code(&response.get_ref().status), OK);
    }
    let mut wanted = message(TOPIC, "wanted");
    wanted.system_properties.as_mut().expect("field is set").tag = Some("a".into());
    producer.store(wanted).await;
    let (status, messages) = consumer(&configs[0]).receive(tagged(LONG_POLL_MS)).await;
    assert_eq!((status, bodies(&messages)), (OK, vec!["wanted".to_owned()]));
    stop(brokers).await;
}
