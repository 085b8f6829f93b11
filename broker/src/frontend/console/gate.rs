//! Decides whether an HTTP request may reach the console at all, and protects the response.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use mq_auth::Caller;
use mq_node::monitoring::{Origin, Rejection};
use mq_node::tls::TlsMode;

use crate::config::BrokerConfig;
use crate::service::BrokerService;

const FORM_BYTES_MAX: usize = 256 << 10;
const FORM_TIMEOUT: Duration = Duration::from_secs(10);
const QUERY_BYTES_MAX: usize = 16 << 10;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(super) enum Admission {
    Granted(Caller, SocketAddr),
    /// A redirect, because asking for the password would make the browser send it in plaintext.
    UseHttps(Response),
}

pub(super) fn reject(status: StatusCode, message: impl Into<String>) -> Rejection {
    Rejection { status, message: message.into() }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

pub(super) fn admit(broker: &BrokerService, head: &Parts) -> Result<Admission, Rejection> {
    let forbidden = |message: &str| Err(reject(StatusCode::FORBIDDEN, message));
    let host = text(&head.headers, "host").and_then(|host| host.parse::<Authority>().ok());
    let host = host.filter(|host| !host.as_str().contains('@'));
    let (Some(origin), Some(host)) = (head.extensions.get::<Origin>(), host) else {
        return Err(reject(StatusCode::BAD_REQUEST, "the request has no valid Host header"));
    };
    if ![Method::GET, Method::HEAD, Method::POST].contains(&head.method) {
        return Err(reject(StatusCode::METHOD_NOT_ALLOWED, "the console takes only GET, HEAD and POST"));
    }
    if let Some(bytes) = head.uri.query().map(str::len).filter(|bytes| *bytes > QUERY_BYTES_MAX) {
        let message = format!("the query has {bytes} bytes, the limit is {QUERY_BYTES_MAX}");
        return Err(reject(StatusCode::URI_TOO_LONG, message));
    }
    if is_cross_site(&head.method, &head.headers, host.as_str()) {
        return forbidden("the request comes from another site");
    }
    if !broker.guard.is_enabled() {
        if !is_own_host(&broker.config, host.host()) {
            return forbidden(&format!("host {:?} is not in the setting `console.hosts`", host.host()));
        }
    } else if !origin.encrypted && broker.config.tls.mode != TlsMode::Off {
        if head.method == Method::POST {
            return forbidden("use HTTPS: the console needs a password");
        }
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let location = [(header::LOCATION, format!("https://{host}{path}"))];
        return Ok(Admission::UseHttps((StatusCode::TEMPORARY_REDIRECT, location).into_response()));
    } else if !origin.encrypted && !origin.address.ip().to_canonical().is_loopback() {
        return forbidden("the console needs a password, and tls.mode is `off`: connect through loopback");
    }
    let caller = broker.guard.log_in(text(&head.headers, "authorization"), origin.address)?;
    Ok(Admission::Granted(caller, origin.address))
}

/// Returns whether a page of another origin made the request, other than by a link.
fn is_cross_site(method: &Method, headers: &HeaderMap, host: &str) -> bool {
    match (text(headers, "sec-fetch-site"), text(headers, "origin")) {
        (Some("same-origin" | "none"), _) => false,
        (Some(_), _) => method != Method::GET || text(headers, "sec-fetch-dest") != Some("document"),
        // Browsers send fetch metadata only over HTTPS and to loopback, but `Origin` with every POST.
        (None, Some(origin)) => {
            !origin.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host))
        }
        (None, None) => false,
    }
}

/// Returns whether `host` cannot be the name of another site that has been made to resolve to this node.
fn is_own_host(config: &BrokerConfig, host: &str) -> bool {
    let members = config.broker.group.iter().flat_map(|group| &group.members);
    let addresses =
        members.filter(|member| member.node == config.node).flat_map(|own| [&own.api, &own.client]);
    let own = addresses.chain([&config.admin_listen]).filter_map(|address| Some(address.rsplit_once(':')?.0));
    let listed = config.console.hosts.iter().chain(&config.advertise).map(String::as_str);
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || own.chain(listed).chain(["localhost"]).any(|name| name.eq_ignore_ascii_case(host))
}

pub(super) async fn read_form(head: &Parts, body: Body) -> Result<Bytes, Rejection> {
    const FORM: &str = "application/x-www-form-urlencoded";
    if !text(&head.headers, "content-type").is_some_and(|kind| kind.starts_with(FORM)) {
        return Err(reject(StatusCode::UNSUPPORTED_MEDIA_TYPE, format!("the content type must be {FORM}")));
    }
    let read = tokio::time::timeout(FORM_TIMEOUT, axum::body::to_bytes(body, FORM_BYTES_MAX)).await;
    let too_large = format!("the form exceeds the limit of {FORM_BYTES_MAX} bytes");
    read.map_err(|_| reject(StatusCode::REQUEST_TIMEOUT, "the form did not arrive in time"))?
        .map_err(|_| reject(StatusCode::PAYLOAD_TOO_LARGE, too_large))
}

/// Adds the headers that every response has.
pub(super) fn protect(mut response: Response) -> Response {
    for (name, value) in [
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("x-content-type-options", "nosniff"),
        ("x-frame-options", "DENY"),
        ("cross-origin-resource-policy", "same-origin"),
        // With `no-referrer`, browsers would send `Origin: null`.
        ("referrer-policy", "same-origin"),
        ("cache-control", "no-store"),
        // The port has few connections, and idle browsers must not take those of the probes.
        ("connection", "close"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}
