//! Who counts as a node, and which modes can reach each other.

use std::time::Duration;

use mq_node::request_not_sent;
use mq_node::tls::NodeTlsMode::{Off, Permissive, Preferred, Required};
use mq_node::tls::TlsMode;
use tokio::net::TcpListener;

use crate::support::{Ca, Files, Log, NODE, dial, dial_as_client, is_node, serve};

#[tokio::test]
async fn only_a_current_certificate_of_the_ca_with_the_exact_name_makes_a_node() {
    let (log, _guard) = Log::capture();
    let ca = Ca::new("ca");
    let (_listener, address) = serve(&Files::new(&ca, &ca.issue(NODE)).load()).await;
    let node = ca.client(Some(&ca.issue(NODE)), &["h2"]);
    assert!(is_node(dial_as_client(address, NODE, &node)).await.expect("served"));
    assert!(!is_node(dial_as_client(address, "localhost", &node)).await.expect("served as a client"));
    for (identity, reason) in [
        (Some(ca.issue("app.example")), "does not have the DNS name node.raftmq.internal"),
        (Some(ca.issue("*.raftmq.internal")), "does not have the DNS name node.raftmq.internal"),
        (Some(Ca::new("other").issue(NODE)), "does not chain to an authority"),
        (Some(Ca::new("ca").issue(NODE)), "does not chain to an authority"),
        (Some(ca.issue_expired()), "certificate expired"),
        (None, "sent no certificate"),
    ] {
        let client = ca.client(identity.as_ref(), &["h2"]);
        is_node(dial_as_client(address, NODE, &client)).await.expect_err(reason);
        log.assert_count(reason, 1);
    }
}

#[tokio::test]
async fn modes_connect_as_configured_and_never_fall_back() {
    let ca = Ca::new("ca");
    let files = Files::new(&ca, &ca.issue(NODE));
    let (plaintext, node, closed) = (Some(false), Some(true), None);
    for (tls, mode, from_plaintext, from_tls) in [
        (TlsMode::Required, Off, plaintext, closed),
        (TlsMode::Off, Off, plaintext, closed),
        (TlsMode::Required, Permissive, plaintext, node),
        (TlsMode::Required, Preferred, plaintext, node),
        (TlsMode::Permissive, Required, plaintext, node),
        (TlsMode::Off, Required, plaintext, node),
        (TlsMode::Required, Required, closed, node),
    ] {
        let (_listener, address) = serve(&files.try_load(tls, mode).expect("loads")).await;
        for (from, expected) in
            [(Off, from_plaintext), (Permissive, from_plaintext), (Preferred, from_tls), (Required, from_tls)]
        {
            let result = is_node(dial(&files.try_load(tls, from).expect("loads"), address)).await;
            assert_eq!(result.as_ref().ok().copied(), expected, "{from:?} to {tls:?}, {mode:?}: {result:?}");
            assert!(from < Preferred || result.err().is_none_or(|status| request_not_sent(&status)));
        }
        let client = is_node(dial_as_client(address, "localhost", &ca.client(None, &["h2"]))).await;
        assert_eq!(client.ok(), (tls != TlsMode::Off).then_some(false), "{tls:?}, {mode:?}");
    }
}

#[tokio::test]
async fn a_failed_handshake_says_why_and_sends_no_request() {
    let (log, _guard) = Log::capture();
    let (ca, other) = (Ca::new("ca"), Ca::new("other"));
    let files = Files::new(&other, &other.issue(NODE));
    let distrusting = files.load();
    files.write("ca.pem", other.pem() + &ca.pem());
    let (_listener, address) = serve(&Files::new(&ca, &ca.issue(NODE)).load()).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    for (from, to, reason) in [
        (distrusting, address, "the peer's certificate does not chain"),
        (files.load(), address, "the peer rejected this node's certificate or TLS parameters (UnknownCA)"),
        (files.load(), silent.local_addr().expect("bound"), "no response within 3s"),
    ] {
        for _ in 0..if to == address { 3 } else { 1 } {
            let status = is_node(dial(&from, to)).await.expect_err(reason);
            assert!(request_not_sent(&status) && status.message().contains(reason), "{status}");
        }
    }
    log.assert_count("TLS handshake with a node failed", 3);
}

#[tokio::test]
async fn a_connection_attempt_outlives_the_request_that_started_it() {
    let ca = Ca::new("ca");
    let tls = Files::new(&ca, &ca.issue(NODE)).load();
    let (_listener, address) = serve(&tls).await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let channel = dial(&tls, proxy.local_addr().expect("bound"));
    let (mut inbound, _) = tokio::select! {
        accepted = proxy.accept() => accepted.expect("accepts"),
        result = is_node(channel.clone()) => panic!("no server yet: {result:?}"),
    };
    let mut outbound = tokio::net::TcpStream::connect(address).await.expect("listens");
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await });
    // The proxy accepts no second connection, so the request succeeds only on the first.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(is_node(channel).await.expect("served"));
}
