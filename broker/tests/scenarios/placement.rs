//! Where sends go when a topic is in several broker groups.

use mq_broker::config::GroupSection;
use mq_broker::{Broker, Config};
use mq_protocol::cluster::placement_admin_client::PlacementAdminClient;
use mq_protocol::cluster::{
    DeleteTopicRequest, ListTopicsRequest, PlaceTopicRequest, PutTopicRequest, TopicInfo,
};
use mq_protocol::placement::rank;
use mq_protocol::v2::{self, MessageType};
use mq_timing::DEADLINE;

use crate::manual_clock;
use crate::support::{
    Client, OK, admin, channel, cluster, code, join, message, put_group, receive, stop, test_permit,
    wait_until,
};

const GROUPS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
const RETRY: i32 = 50_002;

/// Starts one node with three broker groups.
async fn three_groups(dir: &std::path::Path) -> (Config, Vec<Broker>) {
    let mut config = cluster(dir, 1).remove(0);
    let first = config.broker.group[0].clone();
    config.broker.group = GROUPS.map(|name| GroupSection { name: name.into(), ..first.clone() }).into();
    config.auto_create_topics = true;
    let brokers = join(std::slice::from_ref(&config)).await;
    (config, brokers)
}

fn topic(group: &str) -> PutTopicRequest {
    PutTopicRequest { group: group.into(), name: "t".into(), ..Default::default() }
}

fn typed(group: &str, kind: MessageType) -> PutTopicRequest {
    PutTopicRequest { message_type: Some(kind as u32), ..topic(group) }
}

async fn place(config: &Config, topic: PutTopicRequest, placement: &[&str]) -> i32 {
    let placement = placement.iter().map(|name| (*name).to_owned()).collect();
    let request = PlaceTopicRequest { topic: Some(topic), placement, ..Default::default() };
    let mut client = PlacementAdminClient::new(channel(&config.api_listen));
    client.place_topic(request).await.expect("a response").into_inner().code
}

async fn put(config: &Config, topic: PutTopicRequest) -> i32 {
    admin(config).put_topic(topic).await.expect("a response").into_inner().code
}

async fn copy(config: &Config, group: &str) -> Option<TopicInfo> {
    let request = ListTopicsRequest { group: group.into(), with_queues: true, ..Default::default() };
    admin(config).list_topics(request).await.expect("a response").into_inner().topics.pop()
}

/// Returns the number of messages in each broker group.
async fn stored(config: &Config) -> Vec<u64> {
    let count = |group| async move {
        let queues = copy(config, group).await.unwrap_or_default().queue_info;
        queues.iter().map(|queue| queue.max_offset).sum::<u64>()
    };
    futures::future::join_all(GROUPS.map(count)).await
}

fn with(kind: MessageType, set: impl FnOnce(&mut v2::SystemProperties)) -> v2::Message {
    let mut message = message("t", "x");
    let system = message.system_properties.as_mut().expect("field is set");
    system.message_type = kind as i32;
    set(system);
    message
}

/// Returns a message whose message group belongs to `owner` when spread over all three groups.
fn owned_by(owner: &str) -> v2::Message {
    let belongs = |key: &String| GROUPS.into_iter().max_by_key(|group| rank(group, key)) == Some(owner);
    let key = (0..1_000).map(|number| format!("key-{number}")).find(belongs);
    with(MessageType::Fifo, |system| system.message_group = key)
}

#[tokio::test(flavor = "multi_thread")]
async fn message_group_waits_for_its_broker_group() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (config, brokers) = three_groups(dir.path()).await;
    let client = Client::for_node(&config);
    let send = async |owner| code(&client.send(owned_by(owner)).await.status);

    assert_eq!(place(&config, typed("broker-a", MessageType::Fifo), &GROUPS).await, OK);
    assert_eq!((send("broker-a").await, send("broker-b").await), (OK, RETRY), "only one copy exists yet");
    assert_eq!(copy(&config, "broker-b").await, None, "the send must not create the missing copy");
    for group in &GROUPS[1..] {
        assert_eq!(place(&config, typed(group, MessageType::Fifo), &GROUPS).await, OK);
    }
    let batch = ["broker-b", "broker-c", "broker-b"].map(owned_by).to_vec();
    let named = client.clone().with("x-mq-broker-group", "broker-b");
    assert_eq!(code(&named.send_all(batch.clone()).await.into_inner().status), RETRY);
    assert_eq!(stored(&config).await, [1, 0, 0], "one foreign message group rejects the batch");
    let entries = client.send_all(batch).await.into_inner().entries;
    let results: Vec<_> = entries.iter().map(|entry| (code(&entry.status), entry.offset)).collect();
    assert_eq!(results, [(OK, 0), (OK, 0), (OK, 1)], "a batch that names no broker group is split");

    assert_eq!(put(&config, PutTopicRequest { permission: Some(4), ..topic("broker-c") }).await, OK);
    assert_eq!((send("broker-c").await, stored(&config).await), (RETRY, vec![1, 2, 1]));

    let remaining = &GROUPS[..2];
    assert_eq!(place(&config, topic("broker-a"), remaining).await, 40_000, "needs allow_reorder");
    for group in GROUPS {
        assert_eq!(
            place(&config, PutTopicRequest { allow_reorder: true, ..topic(group) }, remaining).await,
            OK
        );
    }
    assert_eq!(send("broker-c").await, OK);
    assert_eq!(stored(&config).await[2], 1, "a copy outside the placement stores nothing");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_copy_keeps_the_placement_of_the_others() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (config, brokers) = three_groups(dir.path()).await;
    assert_eq!(put(&config, typed("broker-a", MessageType::Fifo)).await, OK);
    let several =
        PutTopicRequest { allow_several_broker_groups: true, ..typed("broker-b", MessageType::Fifo) };
    assert_eq!(put(&config, several).await, OK);
    assert_eq!(copy(&config, "broker-b").await.expect("a copy").placement, ["broker-a"]);
    for placement in [&GROUPS[..], &["a,b"], &[""]] {
        assert_eq!(place(&config, typed("broker-c", MessageType::Fifo), placement).await, 40_000);
    }
    let client = Client::for_node(&config);
    client.store(owned_by("broker-b")).await;
    assert_eq!(stored(&config).await, [1, 0, 0]);
    for queue in client.route("t").await.message_queues {
        let writable = queue.permission() == v2::Permission::ReadWrite;
        assert_eq!(writable, queue.broker.expect("a broker").name == "broker-a");
    }
    stop(brokers).await;
}

/// The node has no name servers, so each leader asks all others.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_creations_agree_on_one_placement() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (config, brokers) = three_groups(dir.path()).await;
    for trial in 0..100 {
        let config = &config;
        let create = |group| async move {
            let topic = PutTopicRequest { allow_reorder: trial % 2 == 0, ..typed(group, MessageType::Fifo) };
            let mut code = RETRY;
            wait_until("the request is decided", async || {
                code = place(config, topic.clone(), &[group]).await;
                code < 42_900
            })
            .await;
            code
        };
        let mut codes = futures::future::join_all(GROUPS.map(create)).await;
        let winner = GROUPS[codes.iter().position(|code| *code == OK).expect("a winner")];
        codes.sort_unstable();
        assert_eq!(codes, [OK, 40_000, 40_000], "trial {trial}");
        for group in GROUPS {
            let placement = copy(config, group).await.map(|copy| copy.placement);
            assert_eq!(placement, (group == winner).then(|| vec![winner.to_owned()]), "trial {trial}");
        }
        let delete = DeleteTopicRequest { group: winner.into(), name: "t".into(), ..Default::default() };
        assert_eq!(admin(config).delete_topic(delete).await.expect("a response").into_inner().code, OK);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_without_a_placement_is_spread_over_all_its_copies() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (config, brokers) = three_groups(dir.path()).await;
    for group in GROUPS {
        let request =
            PutTopicRequest { allow_several_broker_groups: true, ..typed(group, MessageType::Fifo) };
        assert_eq!(put(&config, request).await, OK);
    }
    assert_eq!(put(&config, PutTopicRequest { permission: Some(4), ..topic("broker-c") }).await, OK);
    let client = Client::for_node(&config);
    client.store(owned_by("broker-b")).await;
    for client in [client.clone().with("x-mq-broker-group", "broker-a"), client] {
        assert_eq!(code(&client.send(owned_by("broker-c")).await.status), RETRY);
    }
    assert_eq!(stored(&config).await, [0, 1, 0]);
    assert_eq!(place(&config, topic("broker-a"), &GROUPS[..2]).await, 40_000);
    assert_eq!(place(&config, topic("broker-a"), &GROUPS).await, OK, "storing it moves nothing");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fewer_queues_keep_stored_and_delayed_messages() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 1);
    let (clock, brokers) = manual_clock::start(&configs).await;
    let (config, client) = (&configs[0], Client::for_node(&configs[0]));
    let mixed = Some(mq_protocol::topic_type::MIXED);
    let resize = |queues| PutTopicRequest { queues: Some(queues), message_type: mixed, ..topic("") };
    assert_eq!(put(config, resize(4)).await, OK);
    put_group(config, "g").await;
    let now = crate::support::deps().clock.wall_ms();
    let due = prost_types::Timestamp { seconds: (now / 1_000 + 2).cast_signed(), nanos: 0 };
    for _ in 0..4 {
        client.store(with(MessageType::Delay, |system| system.delivery_timestamp = Some(due))).await;
    }
    assert_eq!(put(config, resize(1)).await, 40_000, "message groups would move");
    assert_eq!(put(config, PutTopicRequest { allow_reorder: true, ..resize(1) }).await, OK);
    for _ in 0..4 {
        client.store(message("t", "later")).await;
    }
    let queues = client.route("t").await.message_queues;
    let writable: Vec<_> =
        queues.iter().map(|queue| queue.permission() == v2::Permission::ReadWrite).collect();
    assert_eq!(writable, [true, false, false, false]);
    clock.set_wall(now + 3_000);
    let mut received = 0;
    wait_until("all messages arrive", async || {
        for message in client.receive(receive("g", "t", 500)).await.1 {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            received += 1;
        }
        received == 8
    })
    .await;
    let info = copy(config, "").await.expect("a copy");
    assert_eq!(info.queue_info.iter().map(|queue| queue.max_offset).collect::<Vec<_>>(), [5, 1, 1, 1]);
    stop(brokers).await;
}

/// The entry node has no member of the drained group, and its only name server lists that group forever.
#[tokio::test(flavor = "multi_thread")]
async fn send_rejected_by_a_drained_copy_goes_to_another() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = crate::mock_name_server::two_nodes_apart(dir.path()).await;
    let brokers = join(&configs).await;
    let (drained, entry) = (&configs[0], &configs[1]);
    assert_eq!(put(drained, topic("")).await, OK);
    let client = Client { timeout: DEADLINE, ..Client::for_node(entry) };
    // Caches the route to broker-a.
    client.store(message("t", "first")).await;
    assert_eq!(put(entry, topic("")).await, OK);
    assert_eq!(put(drained, PutTopicRequest { permission: Some(4), ..topic("") }).await, OK);
    for _ in 0..20 {
        client.store(message("t", "read-only")).await;
    }
    let delete = DeleteTopicRequest { name: "t".into(), ..Default::default() };
    assert_eq!(admin(drained).delete_topic(delete).await.expect("a response").into_inner().code, OK);
    for _ in 0..20 {
        client.store(message("t", "deleted")).await;
    }
    assert_eq!(crate::support::stored(entry, "t").await, 40);
    stop(brokers).await;
}
