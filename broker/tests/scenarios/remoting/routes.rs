//! Remoting ports, and the routes of a broker without name servers.

use std::path::Path;
use std::sync::Arc;

use mq_broker::config::PortSection;
use mq_broker::tls::{TlsMode, TlsSection};
use mq_broker::{Broker, Config};
use mq_protocol::cluster::PutTopicRequest;
use mq_protocol::v2::MessageType;
use mq_remoting::{Client, Frame, codec, request, response};
use mq_runtime::shutdown::Shutdown;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::{connect, ok, send};
use crate::support::{
    self, OK, admin, deps, dev_config, free_ports, message, put_topic, start, started, stop, test_permit,
    two_groups, wait_for_leader, wait_until,
};

pub fn route_query(topic: &str) -> Frame {
    Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", topic)
}

async fn body(client: &mut Client, request: Frame) -> Value {
    ok(client, request).await.json().expect("standard JSON")
}

async fn code(client: &mut Client, request: Frame) -> i32 {
    client.call(request).await.expect("a response").code
}

async fn create(config: &Config, group: &str, namespace: &str, name: &str) {
    let (group, namespace, name) = (group.into(), namespace.into(), name.into());
    let request = PutTopicRequest { group, namespace, name, queues: Some(4), ..PutTopicRequest::default() };
    assert_eq!(admin(config).put_topic(request).await.expect("a response").into_inner().code, OK);
}

/// Returns the response code of a request over TLS, trusting only the certificate that the server generated.
pub async fn code_over_tls(address: &str, data: &Path, request: Frame) -> i32 {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(data.join("tls/certificate.pem")).expect("a file"))
        .expect("valid");
    let config =
        rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().expect("versions");
    let config = Arc::new(config.with_root_certificates(roots).with_no_client_auth());
    let stream = TcpStream::connect(address).await.expect("connects");
    let name = ServerName::try_from("localhost").expect("a name");
    let mut stream =
        tokio_rustls::TlsConnector::from(config).connect(name, stream).await.expect("a handshake");
    stream.write_all(&codec::encode(&request).expect("encodes")).await.expect("written");
    stream.flush().await.expect("flushed");
    let len = stream.read_u32().await.expect("a response");
    let mut frame = [&len.to_be_bytes()[..], &vec![0; len as usize]].concat();
    stream.read_exact(&mut frame[4..]).await.expect("a whole frame");
    codec::decode(frame.into()).expect("a valid frame").code
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_without_name_servers_answers_their_queries() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    create(&config, "", "", "orders").await;
    create(&config, "", "tenant", "hidden").await;
    let client = &mut connect(&config).await;

    let broker =
        json!({"brokerAddrs": {"0": config.api_listen}, "brokerName": "broker-a", "cluster": "test"});
    let queues = json!({"brokerName": "broker-a", "readQueueNums": 4, "writeQueueNums": 4, "perm": 6, "topicSysFlag": 0});
    let expected = json!({"brokerDatas": [broker], "queueDatas": [queues], "filterServerTable": {}});
    assert_eq!(body(client, route_query("orders")).await, expected);
    let expected =
        json!({"brokerAddrTable": {"broker-a": broker}, "clusterAddrTable": {"test": ["broker-a"]}});
    assert_eq!(body(client, Frame::request(request::GET_BROKER_CLUSTER_INFO)).await, expected);
    for computed in ["TBW102", "test_REPLY_TOPIC", "%RETRY%readers"] {
        assert_eq!(body(client, route_query(computed)).await["brokerDatas"], json!([broker]), "{computed}");
    }
    for missing in ["hidden", "tenant%hidden", "no such topic"] {
        assert_eq!(code(client, route_query(missing)).await, response::TOPIC_NOT_EXIST, "{missing}");
    }
    let list = Frame::request(request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER);
    assert_eq!(body(client, list).await, json!({"topicList": ["orders"]}), "a query must create nothing");

    let delete = |topic| Frame::request(request::DELETE_TOPIC_IN_NAMESRV).with("topic", topic);
    assert_eq!(code(client, delete("orders")).await, response::SYSTEM_ERROR);
    assert_eq!(code(client, delete("gone")).await, response::SUCCESS);
    let entry = |code| Frame::request(code).with("namespace", "n").with("key", "k").with("value", "v");
    assert_eq!(code(client, entry(request::PUT_KV_CONFIG)).await, response::REQUEST_CODE_NOT_SUPPORTED);
    assert_eq!(code(client, entry(request::GET_KV_CONFIG)).await, response::QUERY_NOT_FOUND);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_quorum_keeps_routes_and_denies_no_topic() {
    let (_env, configs, mut brokers) = started(3).await;
    let follower = (wait_for_leader(&brokers).await + 1) % 3;
    put_topic(&configs[follower], "orders", MessageType::Normal).await;
    let client = &mut connect(&configs[follower]).await;
    let route = body(client, route_query("orders")).await;
    assert_eq!(route["brokerDatas"][0]["brokerAddrs"], json!({"0": configs[follower].api_listen}));
    assert_eq!(code(client, route_query("TBW102")).await, response::TOPIC_NOT_EXIST);

    let survivor = brokers.remove(follower);
    for broker in brokers {
        broker.kill().await;
    }
    assert_eq!(body(client, route_query("orders")).await, route);
    assert_eq!(code(client, route_query("missing")).await, response::SYSTEM_ERROR);
    survivor.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_broker_group_needs_a_port_of_its_own() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = two_groups(dir.path());
    assert!(config.warnings("").iter().any(|warning| warning.contains("cannot use broker-a, broker-b")));
    let brokers = start(std::slice::from_ref(&config)).await;
    create(&config, "broker-a", "", "only-a").await;
    create(&config, "broker-b", "", "only-b").await;
    let mut client = connect(&config).await;
    for request in [route_query("only-a"), send("only-a", 0, "x", &[])] {
        let response = client.call(request).await.expect("a response");
        assert!(
            response.code != response::SUCCESS && response.remark.contains("[[remoting.port]]"),
            "{response:?}"
        );
    }
    stop(brokers).await;

    let [listen, mapped] = free_ports().map(|port| format!("127.0.0.1:{port}"));
    let port =
        PortSection { group: "broker-a".into(), listen: listen.clone(), advertise: Some(mapped.clone()) };
    config.remoting.port.push(port);
    assert_eq!(config.warnings(""), [""; 0]);
    let brokers = start(std::slice::from_ref(&config)).await;
    for (address, advertised, own, other) in
        [(&listen, &mapped, "only-a", "only-b"), (&config.api_listen, &config.api_listen, "only-b", "only-a")]
    {
        let client = &mut Client::connect(address).await.expect("connects");
        assert_eq!(body(client, route_query(own)).await["brokerDatas"][0]["brokerAddrs"]["0"], **advertised);
        ok(client, send(own, 0, "x", &[])).await;
        assert_eq!(code(client, send(other, 0, "x", &[])).await, response::TOPIC_NOT_EXIST);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn vip_port_is_opened_only_on_request() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = dev_config(dir.path());
    let port =
        std::iter::repeat_with(free_ports).find_map(|[low, _, high]| (low + 2 == high).then_some(high));
    let [listen, vip] = [0, 2].map(|offset| format!("127.0.0.1:{}", port.expect("endless") - offset));
    config.remoting.port = vec![PortSection { group: "broker-a".into(), listen, advertise: None }];
    for enabled in [false, true] {
        config.remoting.vip_channel = enabled;
        let brokers = start(std::slice::from_ref(&config)).await;
        let client = Client::connect(&vip).await;
        assert_eq!(client.is_ok(), enabled);
        if let Ok(mut client) = client {
            ok(&mut client, send("orders", 0, "x", &[])).await;
        }
        stop(brokers).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn remoting_connections_count_against_the_limit_of_clients() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = dev_config(dir.path());
    config.limits.connections_max = 2;
    let brokers = start(std::slice::from_ref(&config)).await;
    let grpc = support::Client::for_node(&config);
    grpc.store(message("orders", "x")).await;
    let mut first = connect(&config).await;
    ok(&mut first, route_query("orders")).await;
    // More than the API port's own limit.
    for _ in 0..20 {
        connect(&config).await.call(route_query("orders")).await.expect_err("over the limit");
    }
    assert_eq!(support::stored(&config, "orders").await, 1, "the API port still serves administrators");
    drop(first);
    wait_until("the permit is free", async || {
        connect(&config).await.call(route_query("orders")).await.is_ok()
    })
    .await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn required_tls_covers_remoting_but_not_grpc_on_the_api_port() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = dev_config(dir.path());
    Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("starts").stop().await;
    let generated = Some(config.data.join("tls/private/generated.pem"));
    config.tls = TlsSection { mode: TlsMode::Required, certificate: generated.clone(), key: generated };
    let brokers = start(std::slice::from_ref(&config)).await;
    create(&config, "", "", "orders").await;
    assert_eq!(
        code_over_tls(&config.api_listen, &config.data, route_query("orders")).await,
        response::SUCCESS
    );
    connect(&config).await.call(route_query("orders")).await.expect_err("plaintext is closed");
    stop(brokers).await;
}
