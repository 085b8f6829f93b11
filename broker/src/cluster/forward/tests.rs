//! What a caller is told when one try of its call may have been done and the next one says something else.

use std::sync::atomic::{AtomicUsize, Ordering};

use mq_raft::Leadership;
use tonic::Request;

use super::*;
use crate::api::grpc::context::Peer;

/// An ack's reply, which is as good as any.
type Reply = v2::AckMessageResponse;

fn call(idempotent: bool) -> CallContext {
    let mut request = Request::new(());
    request.metadata_mut().insert(headers::CLIENT_ID, "c".parse().expect("ASCII"));
    request.extensions_mut().insert(Peer {
        address: "127.0.0.1:1".parse().expect("an address"),
        port: crate::api::grpc::context::Port::Client,
    });
    CallContext { idempotent, ..CallContext::of(&request).expect("valid headers") }
}

fn unknown() -> Result<Reply, Error> {
    Err(BrokerError::Unknown { reason: "leadership was lost before the entry was applied" }.into())
}

fn busy() -> Result<Reply, Error> {
    Err(BrokerError::Busy { what: "bytes", value: 2, limit: 1 }.into())
}

fn answered(code: v2::Code) -> Reply {
    Reply::refused(v2::Status { code: code.into(), message: String::new() })
}

/// The code of a call of which each try at the leader, which is this node, has the next outcome; the last one stays.
async fn told(idempotent: bool, outcomes: &[&dyn Fn() -> Result<Reply, Error>]) -> i32 {
    let forward = Forward::new("b1".to_owned(), Duration::from_millis(400));
    let leading = Leadership { me: true, ready: true, ..Leadership::default() };
    let (_changes, leadership) = watch::channel(leading);
    let tries = AtomicUsize::new(0);
    let local = |_| {
        let place = tries.fetch_add(1, Ordering::Relaxed).min(outcomes.len() - 1);
        std::future::ready(outcomes[place]())
    };
    let remote = |_: Channel, _: MetadataMap| std::future::pending();
    forward.at_leader(&call(idempotent), leadership, local, remote).await.get_ref().code()
}

/// P6, D19: the first try may have stored the message, so that no refusal of the second one is told as "not stored".
#[tokio::test]
async fn after_an_unknown_try_nothing_is_said_to_be_certainly_not_done() {
    let not_writable = || Err(BrokerError::NotWritable { topic: "t".to_owned() }.into());
    let no_topic = || Err(BrokerError::UnknownTopic { topic: "t".to_owned() }.into());
    let too_large = || Err(BrokerError::TooLarge { value: 2, limit: 1 }.into());
    let not_leader = || Err(BrokerError::NotLeader { leader: None }.into());
    for refusal in [&busy as &dyn Fn() -> _, &not_writable, &no_topic, &too_large, &not_leader] {
        assert_eq!(told(true, &[&unknown, refusal]).await, v2::Code::ProxyTimeout as i32);
        assert_ne!(told(true, &[refusal]).await, v2::Code::ProxyTimeout as i32, "alone it is certain");
    }
    // Batches are refused inside of their answer.
    let refused = || Ok(answered(v2::Code::TopicNotFound));
    assert_eq!(told(true, &[&unknown, &refused]).await, v2::Code::ProxyTimeout as i32);
    assert_eq!(told(true, &[&refused]).await, v2::Code::TopicNotFound as i32);
}

#[tokio::test]
async fn after_an_unknown_try_a_busy_leader_is_asked_again() {
    let done = || Ok(answered(v2::Code::Ok));
    assert_eq!(told(true, &[&unknown, &busy, &busy, &done]).await, v2::Code::Ok as i32);
}

#[tokio::test]
async fn what_the_log_says_of_a_handle_holds_for_every_try() {
    let over = || Err(BrokerError::InvalidHandle { reason: "it was replaced" }.into());
    assert_eq!(told(true, &[&unknown, &over]).await, v2::Code::InvalidReceiptHandle as i32);
}

#[tokio::test]
async fn a_call_that_is_not_idempotent_is_tried_once() {
    let done = || Ok(answered(v2::Code::Ok));
    assert_eq!(told(false, &[&unknown, &done]).await, v2::Code::ProxyTimeout as i32);
}

/// The same when another node leads.
#[test]
fn a_refusal_of_another_node_is_not_told_after_an_unknown_try() {
    let leader = LeaderInfo::default();
    let code = |unknown, code| {
        let sent = Sent::Answered(tonic::Response::new(answered(code)));
        match tried_there(&call(true), unknown, sent, &leader) {
            Tried::Done(response) => response.get_ref().code(),
            Tried::Again(error) => status::code(&error.into()) as i32,
        }
    };
    let before = Some("the connection to the leader failed");
    for refusal in [v2::Code::TooManyRequests, v2::Code::Forbidden, v2::Code::TopicNotFound] {
        assert_eq!(code(before, refusal), v2::Code::ProxyTimeout as i32);
        assert_eq!(code(None, refusal), refusal as i32);
    }
    assert_eq!(code(before, v2::Code::Ok), v2::Code::Ok as i32);
}
