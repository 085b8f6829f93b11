//! Registration in RocketMQ's name servers during a migration. `tests/migration` has the cases with a real RocketMQ.

use std::io::ErrorKind;
use std::time::Duration;

use mq_remoting::migration::{SOURCE_KEY, STATE, Source};
use mq_remoting::{Client, Frame, request, response};
use mq_timing::DEADLINE;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::Cluster;

/// Makes a new listener the only name server of RocketMQ, and returns the broker's connection to it.
async fn change_source(cluster: &Cluster) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let name_servers = vec![listener.local_addr().expect("bound").to_string()];
    // A broker waits for RocketMQ's brokers in an empty name server, unless the migration has finished.
    let source = Source { name_servers, finished: true, ..Source::default() };
    let put = Frame::request(request::PUT_KV_CONFIG)
        .with("namespace", STATE)
        .with("key", SOURCE_KEY)
        .with("value", json!(source));
    assert_eq!(cluster.ask(put).await.code, response::SUCCESS);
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
