//! HTTP endpoints for metrics and health probes.
//!
//! The number and lifetime of connections are limited, so a hung scraper cannot hold resources.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;

use crate::metrics::{CONTENT_TYPE, Metrics};
use crate::sockets::{Connection, Listener, Sockets};
use crate::tasks::{OnError, Tasks};

/// Maximum connections per listener. Further ones wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 64;
/// A connection is closed after this time even if it is active.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(120);

/// The result of a readiness check.
#[derive(Debug, Clone, PartialEq)]
pub struct Readiness {
    /// Whether the process can serve requests.
    pub ready: bool,
    /// Details, reported as `reason`.
    pub reason: serde_json::Value,
}

impl Readiness {
    /// Returns a positive result.
    #[must_use]
    pub fn ready() -> Self {
        Self { ready: true, reason: serde_json::Value::Null }
    }

    /// Returns a negative result with its reason.
    #[must_use]
    pub fn not_ready(reason: impl Into<serde_json::Value>) -> Self {
        Self { ready: false, reason: reason.into() }
    }
}

/// The check behind `/readyz`. It runs on every request and must not block.
pub type ReadinessCheck = Arc<dyn Fn() -> Readiness + Send + Sync>;

/// Returns the `/metrics` route.
pub fn metrics_routes(metrics: Metrics) -> Router {
    Router::new().route("/metrics", get(async move || metrics_response(&metrics)))
}

/// Returns the routes `/livez` (always 200) and `/readyz` (200 or 503, with `{"ready":…,"reason":…}`).
pub fn probe_routes(check: ReadinessCheck) -> Router {
    Router::new()
        .route("/livez", get(async || Json(serde_json::json!({ "live": true }))))
        .route("/readyz", get(async move || readiness_response(check())))
}

/// Returns the route `/restartz` (200 or 503, with `{"safe":…,"reason":…}`). `check` runs on every request and must
/// have a deadline.
pub fn restart_route<F>(check: impl Fn() -> F + Clone + Send + Sync + 'static) -> Router
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let respond = |reason: Option<String>| {
        let status = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let body = serde_json::json!({ "safe": reason.is_none(), "reason": reason });
        (status, [(header::CACHE_CONTROL, "no-store")], Json(body))
    };
    let handler = move || {
        let checked = check();
        async move { respond(checked.await.err()) }
    };
    Router::new().route("/restartz", get(handler))
}

fn metrics_response(metrics: &Metrics) -> Response {
    match metrics.encode() {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(fmt::Error) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

#[doc(hidden)]
pub fn readiness_response(readiness: Readiness) -> Response {
    let status = if readiness.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = serde_json::json!({ "ready": readiness.ready, "reason": readiness.reason });
    (status, Json(body)).into_response()
}

/// A listen address could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("setting `{setting}`: cannot listen on {address}: {source}")]
pub struct BindError {
    /// The setting that configures the address.
    pub setting: &'static str,
    /// The address.
    pub address: String,
    /// The underlying error, usually "address in use".
    pub source: io::Error,
}

/// Binds `address`. `setting` is the key that configured it, for the error message.
pub async fn bind(setting: &'static str, address: &str) -> Result<TcpListener, BindError> {
    TcpListener::bind(address).await.map_err(|source| BindError {
        setting,
        address: address.to_owned(),
        source,
    })
}

/// Serves `routes` until `tasks` is shut down.
pub fn serve(tasks: &Tasks, name: &'static str, listener: TcpListener, routes: Router) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let listener = Sockets::new().listener(listener);
    run(tasks, name, BoundedListener { listener, permits, lifetime: CONNECTION_LIFETIME }, routes);
}

fn run(tasks: &Tasks, name: &'static str, listener: BoundedListener, routes: Router) {
    let token = tasks.token();
    tasks.spawn(name, OnError::StopProcess, async move {
        // No graceful shutdown: these requests are not worth waiting for.
        let server = axum::serve(listener, routes).into_future();
        tokio::select! {
            result = server => result,
            () = token.cancelled() => Ok(()),
        }
    });
}

struct BoundedListener {
    listener: Listener,
    permits: Arc<Semaphore>,
    lifetime: Duration,
}

impl axum::serve::Listener for BoundedListener {
    type Io = BoundedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (BoundedStream, SocketAddr) {
        let Ok(permit) = self.permits.clone().acquire_owned().await else {
            // Unreachable: the semaphore is never closed.
            return std::future::pending().await;
        };
        let (stream, peer) = self.listener.accept().await;
        (
            BoundedStream { stream, deadline: Box::pin(tokio::time::sleep(self.lifetime)), _permit: permit },
            peer,
        )
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that holds a permit and fails after its deadline.
struct BoundedStream {
    stream: Connection,
    deadline: Pin<Box<Sleep>>,
    _permit: OwnedSemaphorePermit,
}

impl BoundedStream {
    fn check_deadline(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.deadline.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for BoundedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_deadline(context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for BoundedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_deadline(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;
    use crate::shutdown::Shutdown;

    async fn http_get(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.expect("listens");
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("writes");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("read response");
        response
    }

    async fn start(tasks: &Tasks, routes: Router) -> SocketAddr {
        let listener = bind("admin_listen", "127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        serve(tasks, "probes", listener, routes);
        address
    }

    #[tokio::test]
    async fn readiness_probe_reports_the_reason() {
        let tasks = Tasks::new(Shutdown::new());
        let leader = Arc::new(AtomicBool::new(false));
        let seen = leader.clone();
        let check: ReadinessCheck = Arc::new(move || match seen.load(Ordering::SeqCst) {
            true => Readiness::ready(),
            false => Readiness::not_ready(serde_json::json!({ "broker-a": "no leader" })),
        });
        let address = start(&tasks, probe_routes(check)).await;

        let alive = http_get(address, "/livez").await;
        assert!(alive.starts_with("HTTP/1.1 200 ") && alive.ends_with("{\"live\":true}"), "{alive}");
        let waiting = http_get(address, "/readyz").await;
        assert!(waiting.starts_with("HTTP/1.1 503 "), "{waiting}");
        assert!(waiting.ends_with("{\"ready\":false,\"reason\":{\"broker-a\":\"no leader\"}}"), "{waiting}");
        leader.store(true, Ordering::SeqCst);
        let ready = http_get(address, "/readyz").await;
        assert!(ready.starts_with("HTTP/1.1 200 ") && ready.contains("\"ready\":true"), "{ready}");
        assert!(
            http_get(address, "/metrics").await.starts_with("HTTP/1.1 404 "),
            "metrics have their own listener"
        );

        tasks.shutdown().stop();
        assert!(tasks.wait(mq_timing::DEADLINE).await);
        assert!(TcpStream::connect(address).await.is_err(), "the port is free again");
    }

    #[tokio::test]
    async fn metrics_are_openmetrics_text() {
        let tasks = Tasks::new(Shutdown::new());
        let address = start(&tasks, metrics_routes(Metrics::new("test", "1"))).await;
        let response = http_get(address, "/metrics").await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.contains(CONTENT_TYPE), "{response}");
        assert!(response.ends_with("# EOF\n"), "{response}");
        tasks.shutdown().stop();
    }

    #[tokio::test]
    async fn port_in_use_names_setting_and_address() {
        let first = bind("metrics_listen", "127.0.0.1:0").await.expect("a free port");
        let address = first.local_addr().expect("bound").to_string();
        let error = bind("metrics_listen", &address).await.expect_err("in use").to_string();
        assert!(
            error.starts_with(&format!("setting `metrics_listen`: cannot listen on {address}: ")),
            "{error}"
        );
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_others_forever() {
        let tasks = Tasks::new(Shutdown::new());
        let listener = bind("metrics_listen", "127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let lifetime = Duration::from_millis(200);
        let listener = Sockets::new().listener(listener);
        let mut bounded = BoundedListener { listener, permits: Arc::new(Semaphore::new(1)), lifetime };
        let started = std::time::Instant::now();
        let _idle = TcpStream::connect(address).await.expect("listens");
        let (mut first, _) = axum::serve::Listener::accept(&mut bounded).await;
        tasks.spawn("idle", OnError::Log, async move { drop(first.read_u8().await) });
        // Only the idle connection may expire.
        bounded.lifetime = mq_timing::NEVER;
        run(&tasks, "metrics", bounded, metrics_routes(Metrics::new("test", "1")));
        let response = http_get(address, "/metrics").await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        assert!(started.elapsed() >= lifetime, "the second connection waits for the first to expire");
        tasks.shutdown().stop();
    }
}
