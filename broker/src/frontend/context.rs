//! Reads the request context from gRPC metadata, and writes the metadata of errors.

use mq_node::listener::{Peer, Port};
use mq_protocol::headers::{self, parse_timeout};
use mq_store::Term;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::cluster::forward::TERM_HEADER;
use crate::model::{ClientInfo, Error, Forwarding, InvalidRequest, Principal, RequestContext, TermFence};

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
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cluster::forward::Forwarder;

    /// Returns the context of a request that node b2, at 10.0.0.2, forwards for a client at 10.0.0.9.
    fn forwarded(port: Port, language: String) -> RequestContext {
        let client = ClientInfo { address: "10.0.0.9:9".parse().ok(), language, ..ClientInfo::default() };
        let cx = RequestContext {
            principal: Principal::User("用户".into()),
            ..RequestContext::new(client, None)
        };
        let mut request = tonic::Request::new(());
        *request.metadata_mut() = Forwarder::new("b2".into(), Duration::ZERO).metadata(&cx);
        request.metadata_mut().insert(TERM_HEADER, 7.into());
        request.extensions_mut().insert(Peer { address: "10.0.0.2:2".parse().expect("address"), port });
        parse(&request).expect("valid headers")
    }

    #[test]
    fn forwarding_carries_the_address_and_the_principal() {
        let cx = forwarded(Port::Api, String::new());
        assert_eq!(cx.forwarded_by(), Some("b2"));
        assert_eq!(cx.fence, TermFence::Forwarded(Term(7)));
        assert_eq!(
            (cx.client.address, cx.principal),
            ("10.0.0.9:9".parse().ok(), Principal::User("用户".into()))
        );
    }

    #[test]
    fn client_cannot_impersonate_a_node() {
        let cx = forwarded(Port::Client, String::new());
        assert_eq!((cx.forwarding, cx.fence), (Forwarding::Allowed, TermFence::Off));
        assert_eq!((cx.client.address, cx.principal), ("10.0.0.2:2".parse().ok(), Principal::Anonymous));
    }

    #[test]
    fn stored_header_values_are_truncated() {
        assert_eq!(forwarded(Port::Client, "J".repeat(60_000)).client.language.len(), TEXT_MAX);
    }
}
