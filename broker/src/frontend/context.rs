//! Reads the request context from gRPC metadata, and writes the metadata of errors.

use mq_node::listener::{Peer, Port};
use mq_protocol::headers::{self, parse_timeout};
use mq_store::Term;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::model::{ClientInfo, Error, Forwarding, InvalidRequest, Principal, RequestContext, TermFence};
use crate::service::wire::TERM_HEADER;

/// Header values that are stored or echoed are truncated to this many bytes.
const TEXT_MAX: usize = 64;

/// Returns a header's value, unless it is missing, empty or not ASCII.
pub(super) fn header<'a>(metadata: &'a MetadataMap, name: &str) -> Option<&'a str> {
    metadata.get(name)?.to_str().ok().filter(|value| !value.is_empty())
}

pub(super) fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_MAX)].to_owned()
}

/// Builds the context. The original address and principal are trusted only in a forwarded request on the API port.
/// With `node_tls.mode = "required"`, the guard lets only nodes mark a request as forwarded.
pub(super) fn parse<T>(request: &tonic::Request<T>) -> Result<RequestContext, InvalidRequest> {
    let (metadata, peer) = (request.metadata(), request.extensions().get::<Peer>());
    let text = |name| header(metadata, name);
    let invalid = || InvalidRequest::BadRequest("grpc-timeout must be 1 to 8 digits and a unit".into());
    let timeout = metadata
        .get(headers::TIMEOUT)
        .map(|value| value.to_str().ok().and_then(parse_timeout).ok_or_else(invalid));
    let client = ClientInfo {
        id: text(headers::CLIENT_ID).unwrap_or("").to_owned(),
        language: truncated(text(headers::LANGUAGE).unwrap_or("")),
        version: truncated(text(headers::CLIENT_VERSION).unwrap_or("")),
        address: peer.map(|peer| peer.address),
        connection: request.extensions().get().cloned().unwrap_or_default(),
    };
    let mut cx = RequestContext::new(client, timeout.transpose()?);
    cx.principal = request.extensions().get::<mq_auth::Caller>().map(Principal::from).unwrap_or_default();
    if let Some(node) = text(headers::FORWARDED).filter(|_| peer.is_some_and(|peer| peer.port == Port::Api)) {
        cx.forwarding = Forwarding::AlreadyForwarded(node.to_owned());
        if let Some(term) = text(TERM_HEADER).and_then(|term| term.parse().ok()) {
            cx.fence = TermFence::Forwarded(Term(term));
        }
        cx.client.address =
            text(headers::CLIENT_ADDRESS).and_then(|address| address.parse().ok()).or(cx.client.address);
        let user = metadata
            .get_bin(headers::PRINCIPAL)
            .and_then(|user| String::from_utf8(user.to_bytes().ok()?.into()).ok());
        cx.principal = user.map_or(Principal::Anonymous, Principal::User);
    } else if text(headers::NO_FORWARD) == Some("1") {
        cx.forwarding = Forwarding::Disabled;
    }
    Ok(cx)
}

pub(super) fn set_error_headers(metadata: &mut MetadataMap, error: &Error) {
    if let Some(Ok(leader)) = error.leader.as_ref().map(|leader| leader.to_string().parse()) {
        metadata.insert(headers::LEADER, leader);
    }
    if let Some(reason) = error.reason {
        metadata.insert(headers::REASON, MetadataValue::from_static(reason));
    }
}

#[cfg(test)]
mod tests;
