//! Loading and reloading certificates, keys and CA files.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use mq_node::tls::{NodeTlsMode, NodeTlsSection, Security, Tls, TlsMode, TlsSection};
use mq_runtime::metrics::Metrics;
use mq_store::OsFileSystem;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use tokio_util::sync::CancellationToken;

use crate::support::{Ca, Files, Log, NODE, connect, dial, dial_as_client, is_node, serve};

/// Polls often enough for a change to take effect.
fn settle(tls: &Tls) {
    (0..3).for_each(|_| tls.reload());
}

fn metrics(tls: &Tls) -> String {
    let metrics = Metrics::new("test", "1");
    metrics.register(|registry| tls.register_metrics(registry));
    metrics.encode().expect("encodes")
}

#[test]
fn startup_names_the_setting_and_the_problem() {
    let ca = Ca::new("ca");
    let only = |usage| ca.issue_with(NODE, |params| params.extended_key_usages = vec![usage]);
    let error = |files: &Files| {
        files.try_load(TlsMode::Off, NodeTlsMode::Required).expect_err("rejected").to_string()
    };
    for (pair, problem) in [
        (ca.issue("app.example"), "does not have the DNS name node.raftmq.internal"),
        (Ca::new("other").issue(NODE), "does not chain to an authority in node_tls.ca"),
        (ca.issue_expired(), "expired on Jan  1 00:00:00 2001"),
        (only(ServerAuth), "client authentication"),
        (only(ClientAuth), "server authentication"),
    ] {
        let error = error(&Files::new(&ca, &pair));
        assert!(error.starts_with("node_tls.certificate: ") && error.contains(problem), "{error}");
    }
    let pair = ca.issue(NODE);
    for (file, content, setting, problem) in [
        ("node.key", ca.issue(NODE).key, "node_tls.certificate", "does not match the key"),
        (
            "node.key",
            pair.key.replace('\n', " ") + "x",
            "node_tls.key",
            "found no complete, unencrypted private key",
        ),
        ("ca.pem", String::new(), "node_tls.ca", "found no certificate"),
        ("ca.pem", ca.pem() + &ca.pem()[..99], "node_tls.ca", "cut off"),
        ("ca.pem", "\n".repeat(2 << 20), "node_tls.ca", "limit of 1048576 bytes"),
    ] {
        let files = Files::new(&ca, &pair);
        files.write(file, content);
        let error = error(&files);
        assert!(error.starts_with(setting) && error.contains(problem), "{error}");
    }
    let rejected = |section: NodeTlsSection| section.validate().expect_err("rejected").0;
    let off = NodeTlsSection::default;
    assert_eq!(rejected(NodeTlsSection { mode: NodeTlsMode::Permissive, ..off() }), "node_tls.certificate");
    assert_eq!(rejected(NodeTlsSection { ca: Some("ca.pem".into()), ..off() }), "node_tls.ca");
    for name in ["", "*.example", "10.0.0.1", "a b", "node.example."] {
        assert_eq!(rejected(NodeTlsSection { name: name.to_owned(), ..off() }), "node_tls.name", "{name}");
    }
}

#[test]
fn files_load_as_editors_save_them_and_keys_stay_private() {
    let (log, _guard) = Log::capture();
    let ca = Ca::new("ca");
    let pair = ca.issue(NODE);
    let files = Files::new(&ca, &pair);
    let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    files.write("ca.pem", windows(&Ca::new("other").pem()) + &windows(&ca.pem()));
    files.write(
        "node.pem",
        windows(&pair.certificate).encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    );
    files.write("node.key", windows(&pair.key));
    for (mode, warnings) in [(0o600, 0), (0o640, 2)] {
        std::fs::set_permissions(files.path("node.key"), Permissions::from_mode(mode)).expect("chmod");
        files.load();
        log.assert_count("so other users can read the key", warnings);
    }
    let generated = files.path("tls/private/generated.pem");
    for _new_then_existing in 0..2 {
        Security::new(&TlsSection::default(), &OsFileSystem, files.0.path(), &[]).expect("loads");
        assert_eq!(std::fs::metadata(&generated).expect("exists").permissions().mode() & 0o777, 0o600);
        std::fs::set_permissions(&generated, Permissions::from_mode(0o644)).expect("chmod");
    }
}

#[tokio::test]
async fn a_ca_is_rotated_without_closing_connections() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let files = Files::new(&old, &old.issue(NODE));
    let (tls, stale) = (files.load(), files.load());
    let (_listener, address) = serve(&tls).await;
    let open = dial(&stale, address);
    assert!(is_node(open.clone()).await.expect("served"));
    // Trusts the new CA, presents a certificate of the old one, and would resume a session if it could.
    let resuming = new.client(Some(&old.issue(NODE)), &["h2"]);

    files.write("ca.pem", old.pem() + &new.pem());
    settle(&tls);
    let pair = new.issue(NODE);
    files.write("node.pem", &pair.certificate);
    tls.reload();
    files.write("node.key", &pair.key);
    tls.reload();
    assert_eq!(tls.warnings(), [""; 0], "a pair that is replaced in two steps is no failure");
    tls.reload();
    connect(address, "localhost", new.client(None, &[])).await.expect("clients get the new certificate");
    for _ in 0..2 {
        let stream = connect(address, NODE, resuming.clone()).await.expect("a handshake");
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
        assert!(is_node(dial_as_client(address, NODE, &resuming)).await.expect("both CAs are trusted"));
    }

    files.write("ca.pem", new.pem());
    settle(&tls);
    is_node(dial_as_client(address, NODE, &resuming)).await.expect_err("its CA was removed");
    assert!(is_node(dial(&tls, address)).await.expect("outgoing connections use the new files"));
    assert!(is_node(open).await.expect("an open connection goes on"));
}

#[tokio::test]
async fn a_broken_replacement_is_reported_once_and_changes_nothing() {
    let (log, _guard) = Log::capture();
    let ca = Ca::new("ca");
    let pair = ca.issue_with(NODE, |params| params.not_after = rcgen::date_time_ymd(2200, 1, 1));
    let files = Files::new(&ca, &pair);
    let tls = files.load();
    let (_listener, address) = serve(&tls).await;
    let breaks: [(&dyn Fn(), &str); 4] = [
        (&|| files.write("node.pem", "garbage"), "found no certificate"),
        (&|| files.write("node.key", ca.issue(NODE).key), "does not match"),
        (&|| files.write_pair(&ca.issue_expired()), "expired on"),
        (&|| std::fs::remove_file(files.path("node.key")).expect("removed"), "failed to access"),
    ];
    for (break_files, problem) in breaks {
        break_files();
        settle(&tls);
        settle(&tls);
        log.assert_count(problem, 2);
        let (warnings, text) = (tls.warnings(), metrics(&tls));
        assert!(warnings.len() == 2 && warnings.iter().all(|each| each.contains(problem)), "{warnings:?}");
        assert!(text.contains("raftmq_tls_reload_failed{section=\"node_tls\"} 1\n"), "{text}");
        assert!(text.contains("expiry_timestamp_seconds{section=\"tls\"} 7258118400\n"), "{text}");
        assert!(is_node(dial(&tls, address)).await.expect("served"));
        connect(address, "localhost", ca.client(None, &[])).await.expect("served");
        files.write_pair(&pair);
        settle(&tls);
        assert!(tls.warnings().is_empty() && metrics(&tls).contains("reload_failed{section=\"tls\"} 0\n"));
    }
}

/// Kubernetes links each file through one link to a directory, and replaces that link.
#[tokio::test]
async fn a_swapped_symlink_is_noticed_and_replaces_an_expired_certificate() {
    let ca = Ca::new("ca");
    let (expired, renewed) = (Files::new(&ca, &ca.issue_expired()), Files::new(&ca, &ca.issue(NODE)));
    let mounted = Files(tempfile::tempdir().expect("a directory"));
    symlink(expired.0.path(), mounted.path("..data")).expect("a link");
    for name in ["node.pem", "node.key"] {
        symlink(format!("..data/{name}"), mounted.path(name)).expect("a link");
    }
    let tls =
        mounted.try_load(TlsMode::Required, NodeTlsMode::Off).expect("an expired [tls] certificate loads");
    assert!(tls.warnings()[0].starts_with("the certificate of [tls] expired on"), "{:?}", tls.warnings());
    let (_listener, address) = serve(&tls).await;
    tokio::spawn(tls.clone().keep_reloading(CancellationToken::new()));
    symlink(renewed.0.path(), mounted.path("..next")).expect("a link");
    std::fs::rename(mounted.path("..next"), mounted.path("..data")).expect("renamed");
    let reloaded = async {
        while !tls.warnings().is_empty() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(mq_timing::DEADLINE, reloaded).await.expect("reloaded");
    connect(address, "localhost", ca.client(None, &[])).await.expect("the new certificate");
}
