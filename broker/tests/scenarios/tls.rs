//! The client port with and without TLS.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use mq_broker::tls::{TlsMode, TlsSection};
use mq_broker::{Broker, Config};
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_runtime::process::StartFailure;
use mq_runtime::shutdown::Shutdown;
use mq_timing::{DEADLINE, speed_bound};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::Endpoint;

use crate::support::{Client, OK, attempt, code, deps, dev_config, message, receive, start};

/// Returns a connector that trusts only the certificates in the given file.
fn connector(trusted: &Path) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(trusted).expect("a file") {
        roots.add(certificate.expect("a certificate")).expect("a certificate");
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("versions");
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    TlsConnector::from(Arc::new(config))
}

async fn handshake(address: &str, trusted: &Path, name: &str) -> std::io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await.expect("connected");
    let name = ServerName::try_from(name.to_owned()).expect("a name");
    connector(trusted).connect(name, stream).await
}

async fn client_over_tls(config: &Config, trusted: &Path) -> Client {
    let stream = handshake(&config.client_listen, trusted, "localhost").await.expect("a handshake");
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(b"h2".as_slice()));
    let mut stream = Some(TokioIo::new(stream));
    let connect = tower::service_fn(move |_: http::Uri| {
        std::future::ready(stream.take().ok_or_else(|| std::io::Error::other("one connection only")))
    });
    let channel = Endpoint::from_static("http://localhost").connect_with_connector(connect).await;
    let stub = MessagingServiceClient::new(channel.expect("connected"));
    Client { stub, ..Client::for_node(config) }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_port_serves_tls_and_plaintext() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let generated = config.data.join("tls/certificate.pem");
    let (plain, secure) = (Client::for_node(&config), client_over_tls(&config, &generated).await);
    let sent = message("t", vec![7; 300_000]);
    secure.store(sent.clone()).await;
    plain.store(message("t", "x")).await;
    // A message sent over TLS is received over plaintext and acked over TLS.
    let (got, messages) = plain.receive(receive("g", "t", 1_000)).await;
    assert_eq!(got, OK);
    let large = messages.iter().find(|got| got.body == sent.body).expect("the large one");
    assert_eq!((attempt(large), code(&secure.ack("g", large).await.status)), (1, OK));
    let error = handshake(&config.client_listen, &generated, "other.example").await.expect_err("rejected");
    assert!(error.to_string().contains("certificate"), "{error}");
    crate::support::stop(brokers).await;
}

/// A connection that is closed within this time was rejected and did not time out.
fn rejection_bound() -> Duration {
    speed_bound(Duration::from_secs(2))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_handshake_is_closed() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let start_time = Instant::now();
    let mut invalid = TcpStream::connect(&config.client_listen).await.expect("connected");
    invalid.write_all(&[22, 3, 1, 0, 5, 1, 2, 3, 4, 5]).await.expect("sent");
    let mut rest = Vec::new();
    tokio::time::timeout(DEADLINE, invalid.read_to_end(&mut rest)).await.expect("closed").ok();
    assert!(
        start_time.elapsed() < rejection_bound(),
        "an invalid handshake is closed immediately: {:?}",
        start_time.elapsed()
    );
    crate::support::stop(brokers).await;
}

/// With TLS required, plaintext is rejected and a missing key prevents startup.
#[tokio::test(flavor = "multi_thread")]
async fn tls_required_has_no_fallback() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    let missing = dir.path().join("missing.key");
    // Any certificate and key will do, so use the pair that another broker generated.
    let donor = dev_config(&dir.path().join("donor"));
    let donors = start(std::slice::from_ref(&donor)).await;
    for broker in donors {
        broker.stop().await;
    }
    let pem = donor.data.join("tls/private/generated.pem");
    let required = |key: &Path| TlsSection {
        mode: TlsMode::Required,
        certificate: Some(pem.clone()),
        key: Some(key.to_owned()),
    };
    config.tls = required(&missing);
    let error = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect_err("rejected");
    assert!(error.to_string().contains("missing.key"), "{error}");
    assert_eq!(error.exit(), mq_runtime::exit::Exit::Config);

    config.tls = required(&pem);
    let brokers = start(std::slice::from_ref(&config)).await;
    let secure = client_over_tls(&config, &pem).await;
    secure.store(message("t", "x")).await;
    let start_time = Instant::now();
    let mut plain = TcpStream::connect(&config.client_listen).await.expect("connected");
    plain.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("sent");
    let mut rest = Vec::new();
    tokio::time::timeout(DEADLINE, plain.read_to_end(&mut rest)).await.expect("closed").ok();
    assert!(start_time.elapsed() < rejection_bound(), "closed only after {:?}", start_time.elapsed());
    assert!(rest.is_empty(), "expected no response bytes: {rest:?}");
    crate::support::stop(brokers).await;
}
