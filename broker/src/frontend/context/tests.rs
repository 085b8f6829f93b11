use std::time::Duration;

use super::*;
use crate::cluster::forward::Forwarder;

/// Returns the context of a request that node b2, at 10.0.0.2, forwards for a client at 10.0.0.9.
fn forwarded(port: Port, language: String) -> RequestContext {
    let client = ClientInfo { address: "10.0.0.9:9".parse().ok(), language, ..ClientInfo::default() };
    let cx =
        RequestContext { principal: Principal::User("用户".into()), ..RequestContext::new(client, None) };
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
