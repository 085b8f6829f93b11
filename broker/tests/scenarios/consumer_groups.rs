//! Consumer groups across broker groups.

use std::time::Instant;

use mq_broker::{Broker, Config};
use mq_protocol::cluster::subscription_group_command::Action;
use mq_protocol::cluster::{
    DeleteSubscriptionGroupRequest, DeleteTopicRequest, PutSubscriptionGroupRequest, PutTopicRequest,
    SubscriptionGroupCommand,
};
use mq_protocol::{command, v2};
use mq_store::EncodedItem;
use mq_timing::DEADLINE;
use prometheus_client::registry::Registry;
use prost::Message as _;
use tempfile::TempDir;
use tokio::sync::SemaphorePermit;

use crate::pop::put;
use crate::support::{
    Client, OK, admin, cluster, default_waits, join, message, put_group, put_topic, receive, start, started,
    stop, test_permit, two_groups, wait_until,
};

type Env = (SemaphorePermit<'static>, TempDir);

async fn env() -> Env {
    (test_permit().await, tempfile::tempdir().expect("a directory"))
}

/// Starts one broker group of `count` nodes that rejects unknown consumer groups.
pub async fn started_without_auto_creation(count: usize) -> (Env, Vec<Config>, Vec<Broker>) {
    let env = env().await;
    let mut configs = cluster(env.1.path(), count);
    configs.iter_mut().for_each(|config| config.auto_create_groups = false);
    let brokers = start(&configs).await;
    (env, configs, brokers)
}

async fn put_topic_in(config: &Config, group: &str, name: &str, kind: Option<v2::MessageType>) -> i32 {
    let message_type = kind.map(|kind| kind as u32);
    let request =
        PutTopicRequest { group: group.into(), name: name.into(), message_type, ..Default::default() };
    admin(config).put_topic(request).await.expect("a response").get_ref().code
}

fn in_b(name: &str) -> PutSubscriptionGroupRequest {
    PutSubscriptionGroupRequest { group: "broker-b".into(), name: name.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_copy_takes_the_attributes_of_the_others_and_misses_nothing() {
    let env = env().await;
    let config = Config { auto_create_groups: false, ..two_groups(env.1.path()) };
    let brokers = start(std::slice::from_ref(&config)).await;
    let (client, a) = (Client::for_node(&config), brokers[0].groups().named("broker-a").expect("a member"));
    assert_eq!(put_topic_in(&config, "broker-a", "t", None).await, OK);
    let (ordered, max_attempts, from_latest) = (Some(true), Some(3), Some(true));
    for name in ["used", "updated"] {
        let retry_pauses_ms = vec![7];
        put(
            &config,
            PutSubscriptionGroupRequest { ordered, max_attempts, from_latest, retry_pauses_ms, ..in_b(name) },
        )
        .await;
    }
    client.store(message("t", "before the first use")).await;
    let (status, messages) = client.receive(receive("used", "t", 1_000)).await;
    assert_eq!((status, messages.len()), (OK, 1));
    let update =
        PutSubscriptionGroupRequest { group: "broker-a".into(), max_attempts: Some(5), ..in_b("updated") };
    put(&config, update).await;
    for (name, max_attempts) in [("used", 3), ("updated", 5)] {
        let copy = a.subscription_group("", name).expect("a copy");
        assert_eq!(
            (copy.ordered, copy.max_attempts, &copy.retry_pauses_ms[..]),
            (true, max_attempts, &[7][..])
        );
    }

    put(&config, PutSubscriptionGroupRequest { consume_enabled: Some(false), ..in_b("disabled") }).await;
    for (name, expected) in [("disabled", 40_300), ("unknown", 40_403)] {
        assert_eq!(client.receive(receive(name, "t", 0)).await.0, expected);
        assert!(a.subscription_group("", name).is_none());
    }

    for (name, kind, expected) in
        [("delay", v2::MessageType::Delay, OK), ("fifo", v2::MessageType::Fifo, 40_000)]
    {
        assert_eq!(put_topic_in(&config, "broker-b", name, Some(kind)).await, OK);
        assert_eq!(put_topic_in(&config, "broker-a", name, None).await, expected);
        assert_eq!(a.topic("", name).map(|copy| copy.message_type), (expected == OK).then_some(kind as u32));
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_blocks_first_use_only_where_order_is_at_stake() {
    let env = env().await;
    let mut configs = cluster(env.1.path(), 2);
    configs.iter_mut().for_each(|config| config.broker.group[0].name = "broker-b".into());
    configs.iter_mut().for_each(default_waits);
    let mut alone = configs[0].broker.group[0].clone();
    alone.name = "broker-a".into();
    alone.members.truncate(1);
    configs[0].broker.group.push(alone);
    let mut brokers = join(&configs).await;
    let [a, b] =
        ["broker-a", "broker-b"].map(|name| brokers[0].groups().named(name).expect("a member").clone());
    for (name, kind) in [("normal", v2::MessageType::Normal), ("fifo", v2::MessageType::Fifo)] {
        assert_eq!(put_topic_in(&configs[0], "broker-a", name, Some(kind)).await, OK);
    }
    put(&configs[0], PutSubscriptionGroupRequest { ordered: Some(true), ..in_b("ordered") }).await;
    wait_until("the surviving member has the group", async || b.subscription_group("", "ordered").is_some())
        .await;

    brokers.remove(1).kill().await;
    let client = Client::for_node(&configs[0]);
    let first_use = async |group: &str, topic: &str| {
        let (status, _) = client.receive(receive(group, topic, 0)).await;
        (status, a.subscription_group("", group).map(|copy| copy.ordered))
    };
    let (unordered, ordered, blocked) =
        tokio::join!(first_use("new", "normal"), first_use("ordered", "fifo"), first_use("unseen", "fifo"));
    assert_eq!((unordered, ordered), ((40_401, Some(false)), (40_401, Some(true))));
    assert_eq!(blocked, (50_002, None));

    brokers.extend(join(&configs[1..]).await);
    wait_until("the group is created", async || first_use("unseen", "fifo").await.1.is_some()).await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_create_at_most_100_000_groups() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let group = brokers[0].groups().only().expect("one group");
    let term = group.leadership().borrow().term;
    let create = |number: &u32| {
        let (action, name) = (Action::Create as i32, format!("g{number}"));
        let body = SubscriptionGroupCommand { action, name, ..Default::default() }.encode_to_vec();
        EncodedItem::new(command::SUBSCRIPTION_GROUP, 0, command::VERSION, &[&body])
    };
    for numbers in Vec::from_iter(0..99_999).chunks(5_000) {
        let deadline = Instant::now() + DEADLINE;
        group.raft.propose(term, numbers.iter().map(create).collect(), deadline).await.expect("committed");
    }
    let client = Client::for_node(&configs[0]);
    assert_eq!(client.receive(receive("last", "t", 0)).await.0, 40_401);
    assert_eq!(client.receive(receive("further", "t", 0)).await.0, 40_403);
    put_group(&configs[0], "further").await;
    assert_eq!(client.receive(receive("further", "t", 0)).await.0, 40_401);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_removes_deliveries_half_messages_and_metric_series() {
    let env = env().await;
    let mut config = cluster(env.1.path(), 1).remove(0);
    config.limits.transaction_check_after_ms = 1_000;
    let brokers = start(std::slice::from_ref(&config)).await;
    let metrics = || {
        let (mut registry, mut text) = (Registry::default(), String::new());
        brokers[0].register_metrics(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");
        text
    };
    put_topic(&config, "orders", v2::MessageType::Normal).await;
    put_topic(&config, "payments", v2::MessageType::Transaction).await;
    let (client, mut half) = (Client::for_node(&config), message("payments", "half"));
    half.system_properties.get_or_insert_default().message_type = v2::MessageType::Transaction as i32;
    client.store(half).await;
    client.store(message("orders", "in flight")).await;
    assert_eq!(client.receive(receive("billing", "orders", 1_000)).await.1.len(), 1);
    assert!(metrics().contains("\"billing\"") && metrics().contains("\"payments\""));

    let group = DeleteSubscriptionGroupRequest { name: "billing".into(), ..Default::default() };
    assert_eq!(admin(&config).delete_subscription_group(group).await.expect("a response").get_ref().code, OK);
    let topic = DeleteTopicRequest { name: "payments".into(), ..Default::default() };
    assert_eq!(admin(&config).delete_topic(topic).await.expect("a response").get_ref().code, OK);
    let view = &brokers[0].groups().only().expect("one group").open().expect("open").view;
    wait_until("nothing is left", async || {
        let text = metrics();
        (view.in_flight(), view.pending_counts()) == (0, [0; 3])
            && !text.contains("\"billing\"")
            && !text.contains("\"payments\"")
    })
    .await;
    stop(brokers).await;
}
