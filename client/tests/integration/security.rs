//! Tests signatures, denials and TLS, and `mqadmin`'s commands for certificates, users and rules.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use mq_client::admin::AdminError;
use mq_client::{Client, Credentials, FilterExpression, Message, NotStored, ReceiveError, SendError, Tls};
use mq_protocol::cluster::acl_change::Change;
use mq_protocol::names::NODE_CERTIFICATE_NAME;
use mq_timing::{DEADLINE, NEVER};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::mock::messaging::ReceiveStep;
use crate::mock::{CONNECT_TIMEOUT, MockCluster, TOPIC};

const SECRET: &str = "s3cr3t-key";

fn secured() -> MockCluster {
    let mock = MockCluster::with_nodes(1);
    mock.state.lock().user = Some(("app", SECRET));
    mock
}

fn credentials(secret: &str) -> Credentials {
    Credentials::new("app", secret).expect("valid credentials")
}

/// Runs `mqadmin` in `dir` as the mock's user, checks its exit code, and returns its output and errors.
#[track_caller]
fn mqadmin(dir: &Path, arguments: &str, code: i32) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_mqadmin"))
        .current_dir(dir)
        .env_clear()
        .envs([("MQADMIN_ACCESS_KEY", "app"), ("MQADMIN_SECRET_KEY", SECRET)])
        .args(arguments.split(' '))
        .output()
        .expect("mqadmin is built");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert_eq!(output.status.code(), Some(code), "{arguments}: {text}");
    assert!(!text.contains(SECRET), "{text}");
    text
}

fn first_json(text: &str) -> Value {
    serde_json::from_str(text.lines().next().expect("a line")).expect("JSON")
}

/// Puts a TLS-only port with the certificate `b1` in front of the mock, and returns its address.
async fn serve_tls(mock: &MockCluster, dir: &Path) -> String {
    let certificate = CertificateDer::from_pem_file(dir.join("b1.pem")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(dir.join("b1.key")).expect("a key");
    let config =
        rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate], key);
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.expect("a matching pair")));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let (address, backend) = (listener.local_addr().expect("bound").to_string(), mock.address(0));
    mock.state.lock().advertised = vec![address.clone()];
    mq_runtime::tasks::spawn("tls-accept", async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (accept, backend) = (acceptor.accept(stream), backend.clone());
            mq_runtime::tasks::spawn("tls-proxy", async move {
                let (Ok(mut client), Ok(mut server)) = (accept.await, TcpStream::connect(backend).await)
                else {
                    return;
                };
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn denials_are_final_and_consumers_recover() {
    let mock = secured();
    for builder in [mock.builder(), mock.builder().credentials(credentials("wrong"))] {
        let client = builder.build().expect("valid");
        let producer = client.producer().timeout(NEVER).build().expect("valid");
        let sent = timeout(DEADLINE, producer.send(Message::new(TOPIC, "x"))).await.expect("no retries");
        assert!(
            matches!(&sent, Err(SendError::NotStored { why: NotStored::Refused(cause), .. }) if cause.is_unauthenticated()),
            "{sent:?}"
        );
        let listed =
            timeout(DEADLINE, client.admin().timeout(NEVER).topics("", false)).await.expect("no retries");
        assert!(
            matches!(&listed, Err(AdminError::Refused(cause)) if cause.is_unauthenticated()),
            "{listed:?}"
        );
    }

    mock.state.lock().denials = 0;
    let client = mock.builder().credentials(credentials(SECRET)).build().expect("valid");
    assert!(!format!("{client:?}").contains(SECRET));
    let producer = client.producer().timeout(NEVER).build().expect("valid");
    producer.send(Message::new(TOPIC, "allowed")).await.expect("stored");
    assert_eq!(std::mem::replace(&mut mock.state.lock().denials, 0), 0, "every request is signed");

    mock.state.lock().forbidden = true;
    let sent = timeout(DEADLINE, producer.send(Message::new(TOPIC, "x"))).await.expect("no retries");
    assert!(
        matches!(&sent, Err(SendError::NotStored { why: NotStored::Refused(cause), .. }) if cause.is_forbidden()),
        "{sent:?}"
    );
    let mut messages = client
        .stream_consumer("readers")
        .subscribe(TOPIC, FilterExpression::all())
        .messages()
        .expect("valid");
    for _ in 0..2 {
        let next = timeout(DEADLINE, messages.next()).await.expect("an error");
        assert!(matches!(&next, Some(Err(ReceiveError::Refused(cause))) if cause.is_forbidden()), "{next:?}");
    }
    assert!(mock.state.lock().denials < 100, "the consumer backs off");
    mock.state.lock().forbidden = false;
    mock.state.lock().receive.push_back(ReceiveStep::Messages(vec!["again"]));
    timeout(DEADLINE, async { while messages.next().await.expect("an open stream").is_err() {} })
        .await
        .expect("recovery");
    assert_eq!(mock.log(), ["allowed"]);
}

#[tokio::test]
async fn tls_verifies_the_server_and_explains_failures() {
    let (mock, dir) = (secured(), tempfile::tempdir().expect("a directory"));
    let dir = dir.path();
    for command in
        ["createCa --dir .", "createCa --dir other", "createCertificate --dir . --node b1 --host 127.0.0.1"]
    {
        mqadmin(dir, command, 0);
    }
    let address = serve_tls(&mock, dir).await;
    let by_name = address.replace("127.0.0.1", "localhost");
    let trust = |file: &str| Tls::ca_file(dir.join(file)).expect("a CA");
    let node =
        |name| trust("ca.pem").node_certificate_files(dir.join("b1.pem"), dir.join("b1.key"), name).ok();
    let client = |address: &str, tls: Option<Tls>| {
        let builder = Client::builder()
            .brokers([address])
            .credentials(credentials(SECRET))
            .connect_timeout(CONNECT_TIMEOUT);
        tls.into_iter().fold(builder, |builder, tls| builder.tls(tls)).build().expect("valid")
    };

    let producer = client(&address, Some(trust("ca.pem"))).producer().build().expect("valid");
    producer.send(Message::new(TOPIC, "encrypted")).await.expect("stored");
    let admin = client(&by_name, node(NODE_CERTIFICATE_NAME)).admin();
    admin.broker_groups().await.expect("the node name replaces the host");
    for (address, tls, advice) in [
        (&address, Some(trust("other/ca.pem")), "trust the CA"),
        (&by_name, Some(trust("ca.pem")), "reissue the certificate"),
        (&address, node("other.internal"), "the same node name"),
        (&mock.address(0), Some(trust("ca.pem")), "the port may be plaintext"),
        (&address, None, "if the port requires TLS"),
    ] {
        let error = client(address, tls).admin().broker_groups().await.expect_err(advice).to_string();
        assert!(error.contains(advice), "{error}");
    }
    let untrusting = Client::builder()
        .name_servers([&address])
        .connect_timeout(CONNECT_TIMEOUT)
        .tls(trust("other/ca.pem"))
        .build()
        .expect("valid");
    let error = untrusting.admin().timeout(Duration::from_secs(2)).users().await.expect_err("untrusted");
    assert!(error.to_string().contains("trust the CA"), "retries keep the advice: {error}");
    assert!(
        Tls::ca_file(dir.join("ca.key")).is_err_and(|error| error.to_string().contains("no CA certificate"))
    );
    assert!(trust("ca.pem").node_certificate_files(dir.join("b1.pem"), dir.join("ca.key"), "a.b").is_err());
}

#[cfg(unix)]
#[test]
fn renewal_replaces_only_the_certificate() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().expect("a directory");
    let (dir, create) = (dir.path(), "createCertificate --dir . --node b1 --host b1.example");
    let files =
        || ["ca.pem", "ca.key", "b1.key", "b1.pem"].map(|name| std::fs::read(dir.join(name)).expect(name));
    mqadmin(dir, create, 3);
    let ca = first_json(&mqadmin(dir, "createCa --dir . --days 10 --json", 0));
    assert_eq!(first_json(&mqadmin(dir, &format!("{create} --json"), 0))["expires"], ca["expires"]);
    let before = files();
    mqadmin(dir, "createCa --dir .", 1);
    mqadmin(dir, create, 1);
    for invalid in ["--node CA --host h", "--node ../b --host h", "--node b --host h:1"] {
        mqadmin(dir, &format!("createCertificate --dir . --force {invalid}"), 2);
    }
    mqadmin(dir, &format!("{create} --force --no-node-identity --host *.raftmq.internal"), 2);
    assert_eq!(files(), before);
    mqadmin(dir, &format!("{create} --force --no-node-identity"), 0);
    assert!(files()[..3] == before[..3] && files()[3] != before[3]);
    let has_node_name = |pem: &[u8]| {
        String::from_utf8_lossy(&CertificateDer::from_pem_slice(pem).expect("PEM"))
            .contains(NODE_CERTIFICATE_NAME)
    };
    assert!(has_node_name(&before[3]) && !has_node_name(&files()[3]));
    for key in ["ca.key", "b1.key"] {
        assert_eq!(dir.join(key).metadata().expect(key).permissions().mode() & 0o777, 0o600);
    }
}

/// Returns the secrets of the users that the latest request created.
fn created_secrets(mock: &MockCluster) -> Vec<String> {
    let changes = mock.state.lock().acl_requests.last().expect("a request").changes.clone();
    let secret =
        |change| if let Change::CreateUser(create) = change { Some(create.secret?.value) } else { None };
    changes.into_iter().filter_map(|change| secret(change.change?)).collect()
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a test's input, not a file of the store")]
fn passwords_are_generated_or_read_and_never_echoed() {
    let (mock, dir) = (secured(), tempfile::tempdir().expect("a directory"));
    let run =
        |arguments: &str, code| mqadmin(dir.path(), &format!("-n {} {arguments}", mock.address(0)), code);
    mock.state.lock().admin.push_back(50_400);
    let created = first_json(&run("createUser -u a --json", 0));
    assert_eq!(created_secrets(&mock), [created["password"].as_str().expect("a password")]);
    let requests = mock.state.lock().acl_requests.clone();
    assert!(requests.len() == 2 && requests[0] == requests[1], "a retry is the same request");
    std::fs::write(dir.path().join("password"), format!("\u{FEFF}{SECRET}\r\n\r\n")).expect("writable");
    run("createUser -u a --password-file password --secret-key-file password", 0);
    assert_eq!(created_secrets(&mock), [SECRET]);
    run("--access-key other listUser", 5);
    run(&format!("updateUser -u a -p {}", SECRET.repeat(30)), 2);
    run("deleteAcl -s User:a -r=", 2);
    run("createUser --help", 0);
    assert_eq!(mock.state.lock().acl_requests.len(), 3);
}

const PLAIN_ACL: &str = "\
globalWhiteRemoteAddresses:
  - 10.10.103.*
accounts:
  - accessKey: shop
    secretKey: 007
    whiteRemoteAddress:
    defaultTopicPerm: SUB
    defaultGroupPerm: SUB
    topicPerms: [orders=PUB, audit=ANY, pay*=PUB, both=DENY, both=SUB|PUB]
    groupPerms: [billing=PUB]
  - accessKey: root
    secretKey: 12345678
    whiteRemoteAddress: 192.168.1.*
    admin: true
  - {accessKey: ops, secretKey: 1e3, admin: true, topicPerms: ['%RETRY%g=SUB']}
";

#[test]
#[expect(clippy::disallowed_methods, reason = "a test's input, not a file of the store")]
fn import_reads_all_files_of_a_conf_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::create_dir_all(dir.path().join("conf/acl/team")).expect("writable");
    for (name, text) in [
        ("plain_acl.yml", PLAIN_ACL),
        ("tools.yml", "accessKey: root"),
        ("acl/empty.yml", ""),
        ("acl/team/more.yaml", "accounts: [{accessKey: shop, secretKey: other, admin: true}]"),
    ] {
        std::fs::write(dir.path().join("conf").join(name), text).expect("writable");
    }
    let import = |path: &str| mqadmin(dir.path(), &format!("importAcl {path} --dry-run"), 0);
    let text = import("conf");
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains("shop Super") && words.contains("ops Normal"), "{text}");
    assert!(text.contains("conf: plain_acl.yml: shop is not imported"), "{text}");
    assert!(!import("conf/acl").contains("ops"));
    assert!(import("conf/plain_acl.yml").contains("conf/acl/team/more.yaml is not imported"));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a test's input, not a file of the store")]
fn import_keeps_the_decisions_of_rocketmq_4() {
    let (mock, dir) = (secured(), tempfile::tempdir().expect("a directory"));
    let import = |text: &str, option: &str, code| {
        std::fs::write(dir.path().join("acl.yml"), text).expect("writable");
        mqadmin(dir.path(), &format!("-n {} importAcl acl.yml {option}", mock.address(0)), code)
    };
    let text = import(PLAIN_ACL, "--dry-run", 0);
    let rows: Vec<_> = text.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(rows[1..4], ["shop Normal enable 8", "root Super enable 0", "ops Normal enable 5"]);
    assert_eq!(
        rows.iter().filter_map(|row| row.strip_prefix("User:")).collect::<Vec<_>>(),
        [
            "shop Custom Topic:RMQ_SYS_TRACE_TOPIC Pub,Sub any Allow",
            "shop Custom Topic:audit Pub,Sub any Deny",
            "shop Custom Topic:both Pub,Sub any Allow",
            "shop Custom Topic:orders Pub any Allow",
            "shop Default Topic:orders Sub any Deny",
            "shop Default Topic:* Sub any Allow",
            "shop Custom Group:billing Sub any Deny",
            "shop Default Group:* Sub any Allow",
            "ops Custom Topic:RMQ_SYS_TRACE_TOPIC Pub any Allow",
            "ops Default Topic:* Sub any Deny",
            "ops Custom Group:g Sub any Allow",
            "ops Default Group:* Sub any Deny",
            "ops Default * Create,Update,Delete,Get,List any Allow",
        ]
    );
    for warning in ["2: globalWhite", "9: ANY", "9: the entry is not", "13: whiteRemote", "15: this admin"] {
        assert!(text.contains(&format!("acl.yml: line {warning}")), "{text}");
    }
    for (valid, invalid, line) in [
        ("secretKey: 007", format!("secretKey: \"{SECRET}\\q\""), 5),
        ("whiteRemoteAddress:", format!("{SECRET}:"), 6),
        ("TopicPerm: SUB", "TopicPerm: sub".to_owned(), 7),
        ("accessKey: root", format!("accessKey: root\n      secretKey:{SECRET}"), 11),
        ("accessKey: root", "accessKey: shop".to_owned(), 11),
        ("admin: true", format!("admin: {SECRET}"), 14),
    ] {
        let error = import(&PLAIN_ACL.replacen(valid, &invalid, 1), "--json", 2);
        assert!(error.contains(&format!("acl.yml: line {line}: ")), "{invalid}: {error}");
    }
    import(PLAIN_ACL, "--json", 0);
    assert_eq!(mock.state.lock().acl_requests.len(), 1);
    assert_eq!(created_secrets(&mock), ["007", "12345678", "1e3"]);
}
