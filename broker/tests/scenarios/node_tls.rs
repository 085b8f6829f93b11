//! Mutual TLS between the brokers of a group.

use std::path::Path;

use mq_broker::Broker;
use mq_broker::tls::{NodeTlsMode, NodeTlsSection};
use mq_protocol::names::NODE_CERTIFICATE_NAME;
use mq_protocol::v2;
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure as _;
use mq_runtime::shutdown::Shutdown;
use mq_timing::DEADLINE;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{
    Client, OK, code, deps, join, leader, make_leader, message, put_topic, started, stop, stored, wait_until,
};

/// Writes a new CA and a certificate for `name`.
#[expect(clippy::disallowed_methods, reason = "tests write fixture files directly")]
pub fn certificates(dir: &Path, name: &str) -> NodeTlsSection {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "CA");
    let ca = CertifiedIssuer::self_signed(authority, KeyPair::generate().expect("a key")).expect("a CA");
    let key = KeyPair::generate().expect("a key");
    let signed =
        CertificateParams::new([name.to_owned()]).expect("a name").signed_by(&key, &ca).expect("signed");
    let [ca, certificate, key] =
        [("ca", ca.pem()), ("pem", signed.pem()), ("key", key.serialize_pem())].map(|(suffix, text)| {
            let path = dir.join(format!("{name}.{suffix}"));
            std::fs::write(&path, text).expect("written");
            Some(path)
        });
    NodeTlsSection { mode: NodeTlsMode::Required, ca, certificate, key, ..NodeTlsSection::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_with_mixed_modes_replicates_forwards_and_fails_over() {
    let (env, mut configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    stop(brokers).await;
    configs[0].node_tls = certificates(env.dir.path(), "app.example");
    let error = Broker::start(configs[0].clone(), deps(), Shutdown::new()).await.expect_err("not a node");
    assert!(error.exit() == Exit::Config && error.to_string().contains(NODE_CERTIFICATE_NAME), "{error}");

    let required = certificates(env.dir.path(), NODE_CERTIFICATE_NAME);
    configs.iter_mut().for_each(|config| config.node_tls = required.clone());
    configs[1].node_tls.mode = NodeTlsMode::Preferred;
    let mut brokers = join(&configs).await;
    for (config, accepts_plaintext) in configs.iter().zip([false, true]) {
        let mut stream = TcpStream::connect(&config.raft_listen).await.expect("listens");
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("writes");
        assert_eq!(stream.read_u8().await.is_ok(), accepts_plaintext);
    }
    make_leader(&configs, &brokers, 0).await;
    let follower = Client { timeout: DEADLINE, ..Client::for_node(&configs[1]) };
    let store = async |size: usize| {
        let sent = async || code(&follower.send(message("t", vec![7; size])).await.status) == OK;
        wait_until("a forwarded send succeeds", sent).await;
    };
    store(3 << 20).await;
    brokers.remove(0).kill().await;
    wait_until("the other two have a leader", async || leader(&brokers).is_some()).await;
    store(1).await;
    assert!(stored(&configs[2], "t").await >= 2);
    stop(brokers).await;
}
