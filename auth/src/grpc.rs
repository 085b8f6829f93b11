//! Puts the guard in front of gRPC services.

mod body;
mod local;
mod rules;

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::Full;
use mq_node::listener::{NodeIdentity, Peer};
use mq_protocol::{headers, signature, v2};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::service::Routes;

pub use self::rules::settings;
use self::rules::{Namespace, Needs, Rule};
use crate::caller::Identity;
use crate::{AuditedChange, Caller, Class, Denial, DenialKind, Guard, Requirement};

/// gRPC services that serve only what the guard allows. Handlers find the [`Caller`] in the request's extensions.
#[derive(Debug, Clone)]
pub struct GuardedRoutes {
    routes: Routes,
    guard: Arc<Guard>,
    request_bytes_max: usize,
    ignores_namespaces: bool,
}

impl GuardedRoutes {
    /// Guards `routes`, whose requests have at most `request_bytes_max` bytes.
    pub fn new(routes: Routes, guard: Arc<Guard>, request_bytes_max: usize) -> Self {
        Self { routes: routes.prepare(), guard, request_bytes_max, ignores_namespaces: false }
    }

    /// Sets whether the handlers ignore the namespaces of producers and consumers. The rules then apply to the bare names.
    #[doc(hidden)]
    #[must_use]
    pub fn ignore_namespaces(self, ignores_namespaces: bool) -> Self {
        Self { ignores_namespaces, ..self }
    }

    /// Serves a request.
    pub async fn call(mut self, request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let (mut head, body) = request.into_parts();
        let caller = self.identify(&mut head);
        let rule = rules::of(head.uri.path());
        let is_node = matches!(caller.identity, Identity::Node);
        // The node that forwarded a change has logged it.
        let is_audited = rule.class == Class::Change && !head.headers.contains_key(headers::FORWARDED);
        let encoding = Encoding::of(&head);
        let (requirement, details, body) = match &rule.needs {
            Needs::Fixed(requirement) => (requirement.clone(), String::new(), body),
            // A body is read only for a caller who may be served.
            Needs::Inspected(least, _) if !self.guard.permits(&caller, &least()) => {
                if let Err(denial) = self.guard.authorize(&caller, rule.name, &least()) {
                    return Ok(encoding.reject(denial));
                }
                (Requirement::SUPER, String::new(), body)
            }
            Needs::Inspected(_, inspect) if is_audited || caller.user().is_some() => {
                let namespace = match self.ignores_namespaces {
                    true => Namespace::Ignored,
                    false => Namespace::Header(header(&head.headers, headers::NAMESPACE)),
                };
                let inspected = body::only_message(body, self.request_bytes_max).await.and_then(|framed| {
                    let message = framed.slice(body::PREFIX..);
                    let found =
                        inspect(message, namespace).map_err(|error| Status::internal(error.to_string()))?;
                    Ok((found.0, found.1, Body::new(Full::new(framed))))
                });
                match inspected {
                    Ok(inspected) => inspected,
                    Err(status) => return Ok(status.into_http()),
                }
            }
            // Only users have rules, so the resources do not matter.
            Needs::Inspected(least, _) => (least(), String::new(), body),
        };
        if let Err(denial) = self.guard.authorize(&caller, rule.name, &requirement) {
            return Ok(encoding.reject(denial));
        }
        // A backup changes nothing, but exports all data.
        if rule.name == "CopyGroup" {
            AuditedChange::new(caller.clone(), rule.name, String::new()).finish(true, 0);
        }
        head.extensions.insert(caller.clone());
        let response = self.routes.call(Request::from_parts(head, body));
        match rule {
            Rule { name, .. } if is_audited => {
                let change = AuditedChange::new(caller, name, details);
                Ok(body::log_result(response.await?, change).await)
            }
            Rule { name, class: Class::Waiting, .. } if self.guard.is_enabled() && !is_node => {
                let guard = self.guard;
                let mut revoked = Box::pin(async move { guard.revoked(&caller, name, &requirement).await });
                tokio::select! {
                    biased;
                    denial = &mut revoked => Ok(encoding.reject(denial)),
                    response = response => Ok(response?.map(|body| body::until_revoked(body, revoked))),
                }
            }
            _ => response.await,
        }
    }

    /// Authenticates a request, and removes the header by which only a node may speak for a client.
    fn identify(&self, head: &mut http::request::Parts) -> Caller {
        let address = head.extensions.get::<Peer>().map(|peer| peer.address);
        if head.extensions.get::<NodeIdentity>().is_some() {
            return Caller { identity: Identity::Node, address };
        }
        if self.guard.requires_nodes() {
            head.headers.remove(headers::FORWARDED);
        }
        let authorization = header(&head.headers, headers::AUTHORIZATION);
        let (name, signature) = signature::parse_authorization(authorization).unwrap_or_default();
        let date = header(&head.headers, headers::DATE_TIME);
        self.guard.authenticate(name, address, |key| key.verifies_date(date, signature))
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Where a client looks for a denial.
#[derive(Clone, Copy)]
enum Encoding {
    /// In the status that is the first field of every RocketMQ 5 response.
    Message,
    /// In the gRPC status.
    Status,
}

impl Encoding {
    fn of(head: &http::request::Parts) -> Self {
        let path = head.uri.path();
        // Go's simple consumer ignores the status of an ack, and would take a denial for a success.
        let language = header(&head.headers, headers::LANGUAGE).as_bytes();
        let is_go = language.get(..2).is_some_and(|start| start.eq_ignore_ascii_case(b"go"));
        match path.strip_prefix("/apache.rocketmq.v2.MessagingService/") {
            Some("AckMessage") if is_go => Self::Status,
            // Clients adopt the receipt handle in a response before they check its status.
            Some("ChangeInvisibleDuration") | None => Self::Status,
            Some(_) => Self::Message,
        }
    }

    fn reject(self, denial: Denial) -> Response<Body> {
        match self {
            Self::Status => status(denial).into_http(),
            Self::Message => {
                let status = Some(v2::Status { code: denial.kind.code() as i32, message: denial.message });
                body::response(&v2::HeartbeatResponse { status })
            }
        }
    }
}

fn status(denial: Denial) -> Status {
    match denial.kind {
        DenialKind::Unauthenticated => Status::unauthenticated(denial.message),
        DenialKind::Forbidden => Status::permission_denied(denial.message),
        DenialKind::Unavailable => Status::unavailable(denial.message),
    }
}

/// Decodes a request. Returns its requirement and, for a change, its description.
type Inspect = fn(Bytes, Namespace<'_>) -> Result<(Requirement, String), prost::DecodeError>;
