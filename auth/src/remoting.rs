//! Puts the guard in front of remoting handlers.

mod partial;
mod rules;

use std::net::SocketAddr;

use mq_protocol::signature::{ACCESS_KEY_FIELD, SECURITY_TOKEN_FIELD, SIGNATURE_FIELD};
use mq_remoting::{Frame, Rejection, request, response};
use serde_json::Value;

use crate::{Actions, AuditedChange, Caller, Class, Denial, DenialKind, Guard, Requirement};

/// A larger body is left out of the audit log.
const LOGGED_BODY_MAX: usize = 1 << 20;

/// A request that the guard has allowed.
#[derive(Debug)]
pub struct Admitted {
    /// The sender.
    pub caller: Caller,
    operation: &'static str,
    /// Set for a long poll.
    revocable: Option<Requirement>,
    change: Option<AuditedChange>,
    /// The first reason for which a part of the request was removed.
    denied_part: Option<String>,
}

/// Authenticates and authorizes a request.
pub fn admit(guard: &Guard, request: &Frame, address: SocketAddr) -> Result<Admitted, Denial> {
    let (caller, requirement) = identify(guard, request, address);
    authorize(guard, request, caller, requirement)
}

/// Like [`admit`], but removes the forbidden subscriptions of a heartbeat and the forbidden queues of a lock request, so
/// that they do not stop the permitted ones. Each is recorded as a denial. Fails if nothing is left.
#[doc(hidden)]
pub fn admit_in_part(guard: &Guard, request: &mut Frame, address: SocketAddr) -> Result<Admitted, Denial> {
    let (caller, requirement) = identify(guard, request, address);
    let is_list =
        matches!(request.code, request::HEART_BEAT | request::LOCK_BATCH_MQ | request::UNLOCK_BATCH_MQ);
    let check = |entry: &Requirement| guard.authorize(&caller, operation(request.code), entry);
    let lacks_permission = is_list
        && requirement.as_ref().is_some_and(|all| !guard.permits(&caller, all))
        && guard.permits(&caller, &Requirement::USER);
    match lacks_permission.then(|| partial::permitted(request, check)).flatten() {
        None => authorize(guard, request, caller, requirement),
        Some((None, denial)) => Err(denial),
        Some((Some(body), denial)) => {
            request.body = body.to_string().into();
            // What is left passes the same check as any other request.
            let admitted = authorize(guard, request, caller, rules::requirement(request))?;
            Ok(Admitted { denied_part: Some(denial.message), ..admitted })
        }
    }
}

/// Returns the sender, and what the request requires unless that is unknown.
fn identify(guard: &Guard, request: &Frame, address: SocketAddr) -> (Caller, Option<Requirement>) {
    let name = request.optional_text(ACCESS_KEY_FIELD).unwrap_or_default();
    let caller =
        guard.authenticate(name, Some(address), |key| key.verifies_fields(&request.fields, &request.body));
    // A body is parsed only for a caller who is known.
    let requirement = match caller.user() {
        Some(_) => rules::requirement(request),
        None => Some(rules::without_user(request)),
    };
    (caller, requirement)
}

fn authorize(
    guard: &Guard,
    request: &Frame,
    caller: Caller,
    requirement: Option<Requirement>,
) -> Result<Admitted, Denial> {
    let (class, operation) = (rules::class(request.code), operation(request.code));
    let requirement = requirement.unwrap_or(Requirement::SUPER);
    let is_route = matches!(request.code, request::GET_ROUTEINFO_BY_TOPIC | request::GET_BROKER_CLUSTER_INFO);
    if !(is_route && guard.public_routes) {
        guard.authorize(&caller, operation, &requirement)?;
    }
    let change =
        (class == Class::Change).then(|| AuditedChange::new(caller.clone(), operation, describe(request)));
    let revocable = (class == Class::Waiting).then_some(requirement);
    Ok(Admitted { caller, operation, revocable, change, denied_part: None })
}

impl Admitted {
    /// Completes when the request is a long poll whose permission has been revoked.
    pub async fn revoked(&self, guard: &Guard) -> Denial {
        match &self.revocable {
            Some(requirement) => guard.revoked(&self.caller, self.operation, requirement).await,
            None => std::future::pending().await,
        }
    }

    /// Adds to a response why [`admit_in_part`] has removed a part of the request, if it has.
    #[doc(hidden)]
    #[must_use]
    pub fn with_denial(&self, mut response: Frame) -> Frame {
        if let Some(reason) = &self.denied_part {
            let separator = if response.remark.is_empty() { "" } else { "; " };
            response.remark =
                format!("{}{separator}a part of the request was rejected: {reason}", response.remark);
        }
        response
    }

    /// Writes the audit line, if the request was an administrative change.
    pub fn finish(self, response: &Frame) {
        if let Some(change) = self.change {
            change.finish(response.code == response::SUCCESS, response.code);
        }
    }
}

/// Admits a request that does not wait for messages, and serves it with `handler`.
pub async fn serve(
    guard: &Guard,
    request: &Frame,
    address: SocketAddr,
    handler: impl Future<Output = Frame>,
) -> Frame {
    match admit(guard, request, address) {
        Ok(admitted) => {
            let response = handler.await;
            admitted.finish(&response);
            response
        }
        Err(denial) => Rejection::from(denial).into(),
    }
}

impl From<Denial> for Rejection {
    fn from(denial: Denial) -> Self {
        let code = match denial.kind {
            DenialKind::Unauthenticated | DenialKind::Forbidden => response::NO_PERMISSION,
            DenialKind::Unavailable => response::SERVICE_NOT_AVAILABLE,
        };
        Self::new(code, denial.message)
    }
}

/// Returns what a connection's user needs in order to receive a request from the broker. Such a request is addressed to a
/// client id, which any client can claim.
pub fn recipient(request: &Frame) -> Requirement {
    let field = |name| request.optional_text(name);
    match field("consumerGroup").or(field("group")) {
        Some(group) => Requirement::USER.group("", group, Actions::SUB),
        None => Requirement::USER.topic("", field("topic").unwrap_or_default(), Actions::PUB | Actions::SUB),
    }
}

/// Returns the name of a request code.
pub fn operation(code: i32) -> &'static str {
    request::ALL.iter().find(|(known, _)| *known == code).map_or("unknown request code", |(_, name)| name)
}

/// Returns the fields and the JSON body of a change, without credentials and the values of the key-value store.
fn describe(request: &Frame) -> String {
    let is_secret = |name: &str| {
        [ACCESS_KEY_FIELD, SIGNATURE_FIELD, SECURITY_TOKEN_FIELD, "password", "value"]
            .iter()
            .any(|secret| secret.eq_ignore_ascii_case(name))
    };
    let body = Some(request).filter(|request| request.body.len() <= LOGGED_BODY_MAX);
    let mut all: serde_json::Map<_, _> = body.and_then(|request| request.json().ok()).unwrap_or_default();
    if matches!(request.code, request::UPDATE_BROKER_CONFIG | request::UPDATE_NAMESRV_CONFIG) {
        all = body.map(|request| describe_properties(&request.body)).unwrap_or_default();
    }
    for (name, value) in &request.fields {
        all.insert(format!("header.{name}"), Value::from(value.as_str()));
    }
    all.retain(|name, _| !is_secret(name.trim_start_matches("header.")));
    Value::Object(all).to_string()
}

/// Returns the lines of a change of settings. Some of RocketMQ's hold credentials, and those values are left out.
fn describe_properties(body: &[u8]) -> serde_json::Map<String, Value> {
    let entry = |line: &str| {
        let (key, value) = line.split_once('=').unwrap_or((line, ""));
        let words = ["authentication", "secret", "key", "password", "header", "proxy"];
        let is_secret = words.iter().any(|word| key.to_lowercase().contains(word));
        (key.to_owned(), Value::from(if is_secret { "***" } else { value }))
    };
    String::from_utf8_lossy(body).lines().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recipient_needs_a_rule_for_what_it_is_sent() {
        let reply = Frame::request(request::PUSH_REPLY_MESSAGE_TO_CLIENT).with("topic", "replies");
        assert_eq!(recipient(&reply), Requirement::USER.topic("", "replies", Actions::PUB | Actions::SUB));
        let message = Frame::request(request::CONSUME_MESSAGE_DIRECTLY).with("consumerGroup", "g");
        assert_eq!(recipient(&message), Requirement::USER.group("", "g", Actions::SUB));
    }

    #[test]
    fn description_of_a_change_has_no_secret() {
        let request =
            Frame::request(request::AUTH_CREATE_USER).with("username", "a").with(SIGNATURE_FIELD, "s");
        let request = request.with_body(r#"{"userType":"Super","Password":"hunter2"}"#);
        assert_eq!(describe(&request), r#"{"header.username":"a","userType":"Super"}"#);
        assert_eq!(describe(&request.with_body("password=hunter2")), r#"{"header.username":"a"}"#);
        let settings = Frame::request(request::UPDATE_BROKER_CONFIG)
            .with_body("deleteWhen=04\ninitAuthenticationUser=x");
        assert_eq!(describe(&settings), r#"{"deleteWhen":"04","initAuthenticationUser":"***"}"#);
    }
}
