//! One of three broker groups loses its quorum while the name servers are down too.

use std::time::{Duration, Instant};

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::placement_admin_client::PlacementAdminClient;
use mq_protocol::cluster::{PlaceTopicRequest, PutTopicRequest, QueueOffsetsRequest};
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::{headers, placement, v2};
use mq_tests::{Cluster, CommandExt, block_on, wait_until};
use mq_timing::speed_bound;
use tonic::transport::{Channel, Endpoint};

/// The members of each group. `broker-c` is remote to `b1`, local to `b2`, and has no quorum without `b3`.
const LAYOUT: [(&str, &[&str]); 3] =
    [("broker-a", &["b1"]), ("broker-b", &["b2"]), ("broker-c", &["b2", "b3"])];
const OK: i32 = 20_000;
const RETRY: i32 = 50_002;

fn start() -> Cluster {
    let cluster = Cluster::builder().prepare();
    for node in ["b1", "b2", "b3"] {
        let mut sections = String::new();
        for (group, members) in LAYOUT.into_iter().filter(|(_, members)| members.contains(&node)) {
            sections += &format!("[[broker.group]]\nname = {group:?}\nmembers = [\n");
            for member in members {
                let [raft, api, client] = ["raft", "api", "client"].map(|kind| cluster.address(member, kind));
                sections += &format!(
                    "{{ node = {member:?}, raft = {raft:?}, api = {api:?}, client = {client:?} }},\n"
                );
            }
            sections += "]\n";
        }
        cluster.edit_config(node, |text| {
            let start = text.find("[[broker.group]]").expect("no broker group");
            [&text[..start], &sections, &text[text.find("[timers]").expect("no timers")..]].concat()
        });
    }
    cluster.start_all();
    cluster
}

fn channel(cluster: &Cluster, node: &str) -> Channel {
    let address = format!("http://{}", cluster.address(node, "api"));
    Endpoint::from_shared(address).expect("invalid address").connect_lazy()
}

fn request<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(headers::CLIENT_ID, tonic::metadata::MetadataValue::from_static("outage"));
    request.set_timeout(timeout);
    request
}

fn resource(name: &str) -> Option<v2::Resource> {
    Some(v2::Resource { resource_namespace: String::new(), name: name.to_owned() })
}

/// Creates a topic in every broker group.
fn create(cluster: &Cluster, name: &str, kind: v2::MessageType, placement: &[&str]) {
    for (group, members) in LAYOUT {
        let topic = Some(PutTopicRequest {
            group: group.into(),
            name: name.into(),
            message_type: Some(kind as u32),
            allow_several_broker_groups: true,
            ..Default::default()
        });
        let placement = placement.iter().map(|name| (*name).to_owned()).collect();
        let request = PlaceTopicRequest { topic, placement, ..Default::default() };
        wait_until("the topic is created", || {
            let client = || PlacementAdminClient::new(channel(cluster, members[0]));
            let response = block_on(async { client().place_topic(request.clone()).await });
            response.is_ok_and(|response| response.get_ref().code == OK)
        });
    }
}

/// Sends once, as an official client does, a message whose first choice is `group`. Returns the response code.
fn send(cluster: &Cluster, node: &str, topic: &str, group: &str) -> i32 {
    send_within(cluster, node, topic, group, Duration::from_secs(3))
}

fn send_within(cluster: &Cluster, node: &str, topic: &str, group: &str, timeout: Duration) -> i32 {
    let best =
        |key: &str| LAYOUT.map(|(name, _)| name).into_iter().max_by_key(|name| placement::rank(name, key));
    let mut keys = std::iter::repeat_with(|| format!("01{:032X}", mq_runtime::random::u64()));
    let key = keys.find(|key| best(key) == Some(group)).expect("the keys never end");
    let message_group = (topic != "normal").then(|| key.clone());
    let system = v2::SystemProperties { message_id: key, message_group, ..Default::default() };
    let message = v2::Message {
        topic: resource(topic),
        system_properties: Some(system),
        body: "1".into(),
        ..Default::default()
    };
    let send = request(v2::SendMessageRequest { messages: vec![message] }, timeout);
    let response =
        block_on(async { MessagingServiceClient::new(channel(cluster, node)).send_message(send).await });
    response.ok().and_then(|response| response.into_inner().status).map_or(0, |status| status.code)
}

/// Returns the number of messages of a topic in the broker group at `index` of the layout.
fn stored(cluster: &Cluster, topic: &str, index: usize) -> u64 {
    let (group, members) = LAYOUT[index];
    let request = QueueOffsetsRequest { group: group.into(), topic: topic.into(), ..Default::default() };
    let client = || BrokerAdminClient::new(channel(cluster, members[0]));
    let response = block_on(async { client().queue_offsets(request).await }).expect("the request failed");
    let topic = response.into_inner().topic.expect("no topic in the response");
    topic.queue_info.iter().map(|queue| queue.max_offset).sum()
}

/// Returns the number of queues in a topic's route, and its placement header.
fn route(cluster: &Cluster, node: &str, topic: &str) -> (usize, Option<String>) {
    let query = request(
        v2::QueryRouteRequest { topic: resource(topic), endpoints: None },
        speed_bound(Duration::from_secs(3)),
    );
    let response =
        block_on(async { MessagingServiceClient::new(channel(cluster, node)).query_route(query).await });
    let response = response.expect("the request failed");
    let header = response.metadata().get(headers::PLACEMENT).and_then(|value| value.to_str().ok());
    (response.get_ref().message_queues.len(), header.map(str::to_owned))
}

#[test]
fn only_message_groups_wait_for_a_group_without_a_quorum() {
    let (cluster, all) = (start(), LAYOUT.map(|(name, _)| name));
    create(&cluster, "placed", v2::MessageType::Fifo, &all);
    create(&cluster, "unplaced", v2::MessageType::Fifo, &[]);
    create(&cluster, "normal", v2::MessageType::Normal, &[]);
    for topic in ["normal", "placed", "unplaced"] {
        wait_until("all routes are known", || {
            ["b1", "b2", "n1"].map(|n| route(&cluster, n, topic).0) == [24; 3]
        });
        wait_until("a send succeeds", || send(&cluster, "b1", topic, "broker-c") == OK);
        assert_eq!([0, 1].map(|index| stored(&cluster, topic, index)), [0, 0], "{topic}");
    }
    assert_eq!(route(&cluster, "n1", "placed").1, Some(all.join(",")));

    cluster.kill(&["n1", "n2", "n3"]);
    cluster.script("kill b3 --signal STOP").run();
    let paused = Instant::now();
    for node in ["b1", "b2"] {
        wait_until("sends go elsewhere", || send(&cluster, node, "normal", "broker-c") == OK);
    }
    // The target is 5 s. An attempt that starts just before then may wait for its timeout.
    assert!(
        paused.elapsed() < speed_bound(Duration::from_secs(15)),
        "sends moved after {:?}",
        paused.elapsed()
    );
    for (node, topic) in [("b1", "placed"), ("b2", "unplaced")] {
        assert_eq!(route(&cluster, node, topic).0, 24, "{topic}");
        assert_ne!(send(&cluster, node, topic, "broker-c"), OK, "{topic}");
        assert_eq!(
            send_within(&cluster, node, topic, "broker-a", speed_bound(Duration::from_secs(3))),
            OK,
            "{topic}"
        );
    }

    cluster.script("kill b3 --signal CONT").run();
    wait_until("the group has recovered", || send(&cluster, "b1", "placed", "broker-c") == OK);
    let before = stored(&cluster, "normal", 2);
    wait_until("sends return", || {
        send(&cluster, "b1", "normal", "broker-c") == OK && stored(&cluster, "normal", 2) > before
    });

    // A broker that starts without name servers knows only its own group.
    cluster.stop("b1");
    cluster.start_node("b1", None);
    wait_until("its own message groups are accepted", || send(&cluster, "b1", "placed", "broker-a") == OK);
    for topic in ["placed", "unplaced", "elsewhere"] {
        assert_eq!(send(&cluster, "b1", topic, "broker-c"), RETRY, "{topic}");
    }
    assert_eq!([0, 1].map(|index| stored(&cluster, "unplaced", index)), [1, 0]);
}
