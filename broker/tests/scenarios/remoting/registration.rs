//! The servers' part in a migration from RocketMQ. `tests/migration` has the cases with a real RocketMQ.

use std::io::ErrorKind;
use std::time::Duration;

use mq_protocol::cluster::{GetStatusRequest, PutTopicRequest};
use mq_protocol::plan::{READ, WRITE};
use mq_remoting::migration::{CLUSTER_ALIASES, Move, SOURCE_KEY, STATE, Source, Stage, topic_key};
use mq_remoting::{Client, Frame, request, response};
use mq_timing::DEADLINE;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::{Cluster, OK, admin, admin_request, wait_until};

async fn put(cluster: &Cluster, namespace: &str, key: &str, value: Value) {
    let request = Frame::request(request::PUT_KV_CONFIG)
        .with("namespace", namespace)
        .with("key", key)
        .with("value", value);
    assert_eq!(cluster.ask(request).await.code, response::SUCCESS);
}

/// Makes a new listener the only name server of RocketMQ, and returns the broker's connection to it.
async fn change_source(cluster: &Cluster) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let name_servers = vec![listener.local_addr().expect("bound").to_string()];
    // A broker waits for RocketMQ's brokers in an empty name server, unless the migration has finished.
    let source = Source { name_servers, finished: true, ..Source::default() };
    put(cluster, STATE, SOURCE_KEY, json!(source)).await;
    let accepted = timeout(DEADLINE, listener.accept()).await.expect("the broker connects");
    let mut connection = Client::over(accepted.expect("accepts").0);
    connection.timeout = DEADLINE;
    connection
}

async fn respond(connection: &mut Client, request: &Frame) {
    let response = Frame { opaque: request.opaque, ..Frame::ok().with_json(&json!({})) };
    connection.send(response).await.expect("writes");
}

/// Waits for the connection to close without another registration.
async fn expect_close(connection: &mut Client) {
    let next = connection.server_request(request::REGISTER_BROKER).await;
    assert_eq!(next.expect_err("no registration").kind(), ErrorKind::UnexpectedEof);
}

/// A name server that sees the close before it executes the registration keeps the address for 120 s.
#[tokio::test(flavor = "multi_thread")]
async fn withdrawal_closes_the_connection_only_after_the_response_to_a_registration() {
    let mut cluster = Cluster::plan(1, 1).await;
    cluster.start("orders").await;
    let mut old = change_source(&cluster).await;
    let query = old.server_request(request::GET_BROKER_CLUSTER_INFO).await.expect("a query");
    respond(&mut old, &query).await;
    let registration = old.server_request(request::REGISTER_BROKER).await.expect("a registration");

    let mut new = change_source(&cluster).await;
    let early = timeout(Duration::from_millis(200), expect_close(&mut old)).await;
    assert!(early.is_err(), "the connection closed before the response");

    respond(&mut old, &registration).await;
    expect_close(&mut old).await;

    // No registration follows a query that was pending at the change.
    let query = new.server_request(request::GET_BROKER_CLUSTER_INFO).await.expect("a query");
    let _newest = change_source(&cluster).await;
    respond(&mut new, &query).await;
    expect_close(&mut new).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_topic_fails_a_health_check_and_becomes_readable_only_after_its_release() {
    let mut cluster = Cluster::plan(1, 1).await;
    cluster.start("ledger").await;
    let permit = async |permission| {
        let request =
            PutTopicRequest { name: "ledger".into(), permission: Some(permission), ..Default::default() };
        admin(&cluster.configs[0]).put_topic(admin_request(request)).await.expect("a response").into_inner()
    };
    let failures = async || {
        let status = admin(&cluster.configs[0]).get_status(GetStatusRequest::default()).await;
        status.expect("a response").into_inner().failures.concat()
    };
    let held = Move { stage: Stage::Switched, ordered: true, held: true, ..Move::default() };
    put(&cluster, STATE, SOURCE_KEY, json!(Source { route_refresh_ms: 1, ..Source::default() })).await;
    put(&cluster, STATE, &topic_key("ledger"), json!(held)).await;
    assert_eq!(permit(WRITE).await.code, OK);

    let rejection = permit(READ | WRITE).await;
    assert!(
        rejection.code != OK && rejection.message.contains("migrate move --topic ledger"),
        "{rejection:?}"
    );
    wait_until("the hold fails a check", async || failures().await.contains("topic ledger")).await;

    put(&cluster, STATE, &topic_key("ledger"), json!(Move { held: false, ..held })).await;
    assert_eq!(permit(READ | WRITE).await.code, OK, "the release counts at once");
    wait_until("the check passes", async || !failures().await.contains("ledger")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_find_the_brokers_under_an_inherited_cluster_name() {
    let mut cluster = Cluster::plan(1, 1).await;
    cluster.start("orders").await;
    put(&cluster, CLUSTER_ALIASES, "Former", json!("")).await;
    let query =
        async |request| serde_json::from_slice::<Value>(&cluster.ask(request).await.body).unwrap_or_default();
    let topics = |name| query(Frame::request(request::GET_TOPICS_BY_CLUSTER).with("cluster", name));
    wait_until("the alias has the topic", async || topics("Former").await["topicList"] == json!(["orders"]))
        .await;
    assert_eq!(topics("Other").await["topicList"], json!([]));
    let route = Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", "Former");
    wait_until("the alias has a route", async || cluster.ask(route.clone()).await.code == response::SUCCESS)
        .await;
    let info = cluster.ask(Frame::request(request::GET_BROKER_CLUSTER_INFO)).await.body;
    let info: Value = mq_remoting::fastjson::parse(&String::from_utf8_lossy(&info)).expect("JSON");
    let clusters = &info["clusterAddrTable"];
    assert!(
        clusters["Former"].is_array() && clusters["Former"] == clusters[&cluster.configs[0].cluster],
        "{info}"
    );
    cluster.stop().await;
}
