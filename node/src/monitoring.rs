//! The HTTP ports for metrics and probes. They accept TLS and plaintext, told apart by the first byte.
//!
//! The number and lifetime of connections are limited, so a hung scraper cannot hold resources.

mod slots;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use mq_runtime::admin_http;
use mq_runtime::metrics::Metrics;
use mq_runtime::sockets::{self, Sockets};
use mq_runtime::tasks::{OnError, Tasks};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt as _;

use self::slots::{Slot, Slots};
use crate::listener::{HANDSHAKE_TIMEOUT, Io, starts_with_tls};
use crate::tls::Security;

/// A connection is closed after this time even if it is active.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(120);

/// The connection of a request. [`serve`] puts it into the extensions of every request.
#[derive(Debug, Clone, Copy)]
pub struct Origin {
    /// The peer's address.
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
}

/// The response to a request for `/metrics` that is not admitted.
#[derive(Debug)]
pub struct Rejection {
    /// The HTTP status. 401 comes with a challenge for Basic credentials.
    pub status: StatusCode,
    /// The body.
    pub message: String,
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let challenge = [(header::WWW_AUTHENTICATE, r#"Basic realm="RaftMQ", charset="UTF-8""#)];
        let challenge = (self.status == StatusCode::UNAUTHORIZED).then_some(challenge);
        (self.status, challenge, self.message + "\n").into_response()
    }
}

/// Returns the `/metrics` route for [`serve`]. `admit` gets the `Authorization` header and the peer's address.
pub fn metrics_routes(
    metrics: Metrics,
    allow_plaintext: bool,
    admit: impl Fn(Option<&str>, SocketAddr) -> Result<(), Rejection> + Clone + Send + Sync + 'static,
) -> Router {
    let check = move |request: &Request| match request.extensions().get::<Origin>() {
        Some(origin) if origin.encrypted || allow_plaintext => {
            let authorization = request.headers().get(header::AUTHORIZATION);
            admit(authorization.and_then(|value| value.to_str().ok()), origin.address)
        }
        // Not 401, which would ask for the password in plaintext.
        _ => Err(Rejection {
            status: StatusCode::FORBIDDEN,
            message: "use HTTPS: tls.mode and auth.mode are `required`".to_owned(),
        }),
    };
    admin_http::metrics_routes(metrics).route_layer(middleware::from_fn(
        move |request: Request, next: Next| {
            let admitted = check(&request);
            async move {
                match admitted {
                    Ok(()) => next.run(request).await,
                    Err(rejection) => rejection.into_response(),
                }
            }
        },
    ))
}

/// Serves `routes` until `tasks` is shut down. TLS is accepted once `security` is set, so that probes can be served
/// before the certificate is loaded.
pub fn serve(tasks: &Tasks, listener: TcpListener, routes: Router, security: Arc<OnceLock<Security>>) {
    let (listener, mut slots) = (Sockets::new().listener(listener), Slots::default());
    let connections = tasks.clone();
    let accept = async move {
        loop {
            let (stream, address) = listener.accept().await;
            let close = connections.token().child_token();
            let slot = slots.take(close.clone()).await;
            let serving = serve_connection(stream, address, routes.clone(), Arc::clone(&security), slot);
            connections.spawn("HTTP connection", OnError::Log, async move {
                drop(tokio::time::timeout(CONNECTION_LIFETIME, close.run_until_cancelled(serving)).await);
            });
        }
    };
    // No graceful shutdown: these requests are not worth waiting for.
    let accept = tasks.token().run_until_cancelled_owned(accept);
    tasks.spawn("accept HTTP connections", OnError::StopProcess, async move { accept.await.unwrap_or(()) });
}

async fn serve_connection(
    stream: sockets::Connection,
    address: SocketAddr,
    routes: Router,
    security: Arc<OnceLock<Security>>,
    slot: Arc<Slot>,
) {
    let Ok(Some((stream, encrypted))) =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(stream, &security)).await
    else {
        return;
    };
    let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(Origin { address, encrypted });
        Arc::clone(&slot).busy_with(routes.clone().oneshot(request))
    });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%address, %error, "HTTP connection failed");
    }
}

/// Returns the stream and whether it is encrypted.
async fn handshake(
    stream: sockets::Connection,
    security: &OnceLock<Security>,
) -> Option<(Box<dyn Io>, bool)> {
    if !starts_with_tls(&stream).await? {
        return Some((Box::new(stream), false));
    }
    let accepted = TlsAcceptor::from(security.get()?.http1_config()?).accept(stream).await;
    let stream = accepted.inspect_err(|error| tracing::debug!(%error, "TLS handshake failed")).ok()?;
    Some((Box::new(stream), true))
}
