//! The HTTP ports and the startup warnings.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::StatusCode;
use mq_node::exposure::Exposure;
use mq_node::listener::Io;
use mq_node::monitoring::{self, Rejection};
use mq_node::tls::{NodeTlsMode, TlsMode};
use mq_runtime::admin_http::{self, Readiness};
use mq_runtime::metrics::Metrics;
use mq_runtime::shutdown::Shutdown;
use mq_runtime::tasks::Tasks;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{Ca, Files, NODE, connect};

async fn get(mut stream: impl Io, path: &str, header: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{header}connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("writes");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("reads");
    response
}

#[tokio::test]
async fn metrics_are_guarded_and_probes_stay_open() {
    let ca = Ca::new("ca");
    let tls = Files::new(&ca, &ca.issue(NODE)).load();
    for allow_plaintext in [false, true] {
        let admit = |authorization: Option<&str>, _| match authorization {
            Some("Basic right") => Ok(()),
            _ => Err(Rejection { status: StatusCode::UNAUTHORIZED, message: "wrong".to_owned() }),
        };
        let routes = monitoring::metrics_routes(Metrics::new("test", "1"), allow_plaintext, admit)
            .merge(admin_http::probe_routes(Arc::new(Readiness::ready)));
        let listener = admin_http::bind("metrics_listen", "127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (tasks, security) = (Tasks::new(Shutdown::new()), Arc::new(OnceLock::new()));
        monitoring::serve(&tasks, listener, routes, Arc::clone(&security));
        let plain = async || TcpStream::connect(address).await.expect("listens");
        let secure = async || connect(address, "localhost", ca.client(None, &["h2", "http/1.1"])).await;
        let _idle = plain().await;
        // Past its handshake, a connection outlives the wait below unless the stop closes it.
        let mut unfinished = plain().await;
        unfinished.write_all(b"GET /livez HTTP/1.1\r\n").await.expect("writes");

        assert!(get(plain().await, "/readyz", "").await.starts_with("HTTP/1.1 200 "));
        secure().await.expect_err("no certificate yet");
        security.set(tls.clients().clone()).expect("unset");
        assert!(get(plain().await, "/livez", "").await.starts_with("HTTP/1.1 200 "));
        assert!(get(secure().await.expect("TLS"), "/livez", "").await.starts_with("HTTP/1.1 200 "));

        let credentials = "authorization: Basic right\r\n";
        let response = get(secure().await.expect("TLS"), "/metrics", credentials).await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("# EOF\n"), "{response}");
        let response = get(secure().await.expect("TLS"), "/metrics", "").await;
        assert!(
            response.starts_with("HTTP/1.1 401 ") && response.contains("www-authenticate: Basic "),
            "{response}"
        );
        let response = get(plain().await, "/metrics", credentials).await;
        let expected = if allow_plaintext { "HTTP/1.1 200 " } else { "HTTP/1.1 403 " };
        assert!(response.starts_with(expected) && !response.contains("www-authenticate"), "{response}");

        tasks.shutdown().stop();
        assert!(
            tasks.wait(mq_timing::speed_bound(Duration::from_secs(3))).await,
            "an idle connection must not delay the stop"
        );
    }
}

#[test]
fn startup_warnings_name_the_exposed_listeners() {
    let warnings = |raft_listen, auth_required, tls, node_tls| {
        let listeners = vec![("api_listen", "0.0.0.0:1"), ("local", "127.0.0.2:2"), ("local6", "[::1]:3")];
        Exposure { listeners, raft_listen, auth_required, tls, node_tls }.warnings().join("\n")
    };
    let open = warnings("[::]:4", false, TlsMode::Required, NodeTlsMode::Preferred);
    assert!(
        open.ends_with(": api_listen = 0.0.0.0:1, raft_listen = [::]:4; see docs/operations/security.md"),
        "{open}"
    );
    for (raft, node_tls) in [("[::]:4", NodeTlsMode::Required), ("127.0.0.1:4", NodeTlsMode::Off)] {
        assert!(warnings(raft, false, TlsMode::Off, node_tls).contains(": api_listen = 0.0.0.0:1; see"));
    }
    let replay = warnings("[::]:4", true, TlsMode::Permissive, NodeTlsMode::Required);
    assert!(replay.contains("replay") && !replay.contains("loopback"), "{replay}");
    assert_eq!(warnings("[::]:4", true, TlsMode::Required, NodeTlsMode::Required), "");
}
