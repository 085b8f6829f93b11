//! The remoting protocol on a port that it shares with gRPC.

use std::io::ErrorKind;

use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, Serialization, response};

use super::support::{connect, ok, send};
use crate::support::{put_topic, started, stop, stored};

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frame_closes_only_its_connection() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    let mut healthy = connect(&configs[0]).await;
    let malformed: [&[u8]; 5] = [
        &[0, 0, 0, 0],
        &[0, 0xFF, 0xFF, 0xFF],
        &[0, 0, 0, 6, 0, 0, 0, 2, b'{', b'}'],
        &[0, 0, 0, 6, 0, 0, 0, 9, b'{', b'}'],
        &[0, 0, 0, 6, 1, 0, 0, 2, 0, 0],
    ];
    for bytes in malformed {
        let mut client = connect(&configs[0]).await;
        client.send_bytes(bytes).await.expect("open");
        assert_eq!(
            client.response(1).await.map_err(|error| error.kind()),
            Err(ErrorKind::ConnectionReset),
            "{bytes:?}"
        );
        ok(&mut healthy, Frame { serialization: Serialization::Binary, ..send("t", 0, "x", &[]) }).await;
    }
    assert_eq!(stored(&configs[0], "t").await, 5, "gRPC works on the same port");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_code_gets_an_error_or_a_result_for_an_empty_request() {
    let (_env, configs, brokers) = started(1).await;
    let mut client = connect(&configs[0]).await;
    for code in (-1..=1_010).chain([3_001, 200_050, i32::MAX]) {
        client.call(Frame::request(code)).await.unwrap_or_else(|error| panic!("request {code}: {error}"));
    }
    let response = client.call(Frame::request(12_345)).await.expect("a response");
    assert!(
        response.code == response::REQUEST_CODE_NOT_SUPPORTED && response.remark.contains("12345"),
        "{response:?}"
    );
    stop(brokers).await;
}

/// Java 4 clients fail their pending requests at once only on a reset.
#[tokio::test(flavor = "multi_thread")]
async fn crash_resets_connections() {
    let (_env, configs, mut brokers) = started(1).await;
    let mut client = connect(&configs[0]).await;
    client.call(Frame::request(12_345)).await.expect("a response");
    brokers.remove(0).kill().await;
    assert_eq!(client.response(0).await.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}
