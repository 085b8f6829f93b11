//! Any node serves any call (D19): a call that the leader has to decide is served here while this node leads, else
//! forwarded once to the leader's API address.
//!
//! What always holds: a node sends a call a second time only when the first one certainly had no effect: the
//! connection failed, or the answer says "refused before proposing". Everything else after the bytes left is
//! *unknown* and goes back to the caller as such. Calls that mean the same however often they are done (an ack) are the
//! exception: of these an unknown outcome is tried again while the caller waits (`docs/adr/0047`). A forwarded call is
//! never forwarded again.

use std::future::Future;
use std::time::{Duration, Instant};

use mq_node::{ChannelPool, request_not_sent};
use mq_protocol::{headers, v2};
use mq_raft::{LeaderInfo, Leadership};
use mq_store::Term;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use crate::api::grpc::context::{CallContext, Language};
use crate::api::status;
use crate::error::BrokerError;
use crate::refusal::CallError;

/// Pause before a call is tried again when no change of leadership wakes it.
const PAUSE: Duration = Duration::from_millis(30);
/// How long an answer of a leader that was replaced is still waited for.
const REPLACED_GRACE: Duration = Duration::from_millis(200);
/// Largest request: what fits into one frame of the log, with what a request has around it.
pub const REQUEST_BYTES_MAX: usize = 9 << 20;
/// Largest answer between nodes: bodies of 4 MiB with everything around them, several in a batch.
pub const MESSAGE_BYTES_MAX: usize = 130 << 20;

/// A reply that carries a status of the protocol.
pub trait Answer: Sized {
    /// The reply of a call that was not done.
    fn refused(status: v2::Status) -> Self;
    /// Code of its status; 0 when it has none.
    fn code(&self) -> i32;
    /// Replaces codes inside that the caller cannot know.
    fn map_codes(&mut self, map: fn(i32) -> i32);
}

/// Connections to other nodes and the rule by which calls go there.
#[derive(Debug)]
pub struct Forward {
    node: String,
    leader_wait: Duration,
    channels: ChannelPool,
}

/// What became of a call that was sent to another node.
enum Sent<A> {
    Answered(tonic::Response<A>),
    /// It never left this node.
    NeverLeft,
    /// It may have been done.
    Unknown(&'static str),
}

impl Forward {
    /// `node` is this node's name; `leader_wait` bounds the wait for a leader within one call.
    pub fn new(node: String, leader_wait: Duration) -> Self {
        Self { node, leader_wait, channels: ChannelPool::default() }
    }

    /// This node's name.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// A connection to an API address; it connects when it is first used.
    pub fn channel(&self, address: &str) -> Result<Channel, BrokerError> {
        let invalid = || BrokerError::Internal { detail: format!("{address} is not an address") };
        self.channels.get(address).ok_or_else(invalid)
    }

    /// Serves a call at the leader: `local` while this node leads in that term, else `remote` with a connection to
    /// the leader and the headers of a forwarded call. Waits for a leader while the caller's time allows.
    pub async fn at_leader<A, LF, RF>(
        &self,
        call: &CallContext,
        mut leadership: watch::Receiver<Leadership>,
        local: impl Fn(Term) -> LF,
        remote: impl Fn(Channel, MetadataMap) -> RF,
    ) -> tonic::Response<A>
    where
        A: Answer,
        LF: Future<Output = Result<A, CallError>>,
        RF: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        let give_up = call.answer_by().min(Instant::now() + self.leader_wait);
        // Set once an idempotent call may have been done: no refusal afterwards says that it was not.
        let mut unknown = None;
        loop {
            let now_leads = leadership.borrow_and_update().clone();
            let tried = if now_leads.me && now_leads.ready {
                tried_here(call, unknown, local(now_leads.term).await)
            } else if !now_leads.me && call.stays_here() {
                let error = BrokerError::NotLeader { leader: now_leads.leader.clone() };
                let error = unknown.map_or(error, |reason| BrokerError::Unknown { reason });
                return respond(call, Some(&now_leads), Err(error.into()));
            } else if let Some(leader) = now_leads.leader.as_ref().filter(|_| !now_leads.me) {
                tried_there(call, unknown, self.send(call, leader, &leadership, &remote).await, leader)
            } else {
                Tried::Again(BrokerError::NotLeader { leader: None })
            };
            let failure = match tried {
                Tried::Done(response) => return response,
                Tried::Again(failure) => failure,
            };
            if let BrokerError::Unknown { reason } = failure {
                unknown = Some(reason);
            }
            if Instant::now() + PAUSE >= give_up {
                let error = unknown.map_or(failure, |reason| BrokerError::Unknown { reason });
                return respond(call, None, Err(error.into()));
            }
            // A changed leadership ends the pause early; an ended one (the group stops) must not make a busy loop.
            if !matches!(tokio::time::timeout(PAUSE, leadership.changed()).await, Ok(Ok(()))) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    async fn send<A, RF>(
        &self,
        call: &CallContext,
        leader: &LeaderInfo,
        leadership: &watch::Receiver<Leadership>,
        remote: &impl Fn(Channel, MetadataMap) -> RF,
    ) -> Sent<A>
    where
        RF: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        let Ok(channel) = self.channel(&leader.api_address) else { return Sent::NeverLeft };
        let answer = remote(channel, self.headers(call));
        tokio::pin!(answer);
        let outcome = tokio::select! {
            biased;
            outcome = &mut answer => outcome,
            () = replaced(leadership.clone(), leader.id) => {
                match tokio::time::timeout(REPLACED_GRACE, answer).await {
                    Ok(outcome) => outcome,
                    Err(_) => return Sent::Unknown("the leader was replaced before it answered"),
                }
            }
            () = tokio::time::sleep_until(call.answer_by().into()) => {
                return Sent::Unknown("the leader did not answer in time");
            }
        };
        match outcome {
            Ok(response) => Sent::Answered(response),
            Err(status) if request_not_sent(&status) => Sent::NeverLeft,
            Err(status) => {
                tracing::debug!(leader = leader.node, %status, "forwarded call failed");
                Sent::Unknown("the connection to the leader failed")
            }
        }
    }

    /// The headers of a forwarded call: who the client is, who forwards, and the time that is left.
    pub fn headers(&self, call: &CallContext) -> MetadataMap {
        let mut map = MetadataMap::new();
        let left = call.deadline.saturating_duration_since(Instant::now());
        let producer = call.producer.map(|numbers| numbers.to_string());
        let key = call.key.map(|key| key.to_string());
        for (name, value) in [
            (headers::CLIENT_ID, call.client_id.as_str()),
            (headers::LANGUAGE, &call.language_text),
            (headers::CLIENT_VERSION, &call.version),
            (headers::FORWARDED, &self.node),
            (headers::PRODUCER, producer.as_deref().unwrap_or("")),
            (headers::BROKER_GROUP, call.broker_group.as_deref().unwrap_or("")),
            (headers::CALL_KEY, key.as_deref().unwrap_or("")),
            ("grpc-timeout", &format!("{}m", left.as_millis().clamp(1, 99_999_999))),
        ] {
            if let (false, Ok(value)) = (value.is_empty(), value.parse()) {
                map.insert(name, value);
            }
        }
        map
    }
}

/// How one try of a call ended.
enum Tried<A> {
    /// With the caller's answer.
    Done(tonic::Response<A>),
    /// Without one: the call may be tried again.
    Again(BrokerError),
}

/// What a try at this node, which leads, comes to; `unknown`: an earlier try may have been done.
fn tried_here<A: Answer>(
    call: &CallContext,
    unknown: Option<&'static str>,
    result: Result<A, CallError>,
) -> Tried<A> {
    match result {
        Err(CallError::Failed(error)) if may_pass_later(&error) => Tried::Again(error),
        Err(CallError::Failed(error @ BrokerError::Unknown { .. })) if call.idempotent => Tried::Again(error),
        Err(error) => match after_unknown(call, unknown, status::code(&error) as i32) {
            Some(tried) => tried,
            None => Tried::Done(respond(call, None, Err(error))),
        },
        Ok(mut answer) => after_unknown(call, unknown, answer.code()).unwrap_or_else(|| {
            open_entries(unknown, &mut answer);
            Tried::Done(respond(call, None, Ok(answer)))
        }),
    }
}

/// Entries of an answer say nothing certain of the earlier tries, either.
fn open_entries<A: Answer>(unknown: Option<&'static str>, answer: &mut A) {
    let open = |code| if status::certainly_not_done(code) { v2::Code::ProxyTimeout as i32 } else { code };
    if unknown.is_some() {
        answer.map_codes(open);
    }
}

/// The same of a try at another node.
fn tried_there<A: Answer>(
    call: &CallContext,
    unknown: Option<&'static str>,
    sent: Sent<A>,
    leader: &LeaderInfo,
) -> Tried<A> {
    match sent {
        Sent::Answered(mut response) => {
            let code = response.get_ref().code();
            // What has a reason stays so, whoever is asked.
            let open = status::unknown(code) && !response.metadata().contains_key(headers::REASON);
            if call.idempotent && open {
                let reason = "the leader could not say what became of it";
                return Tried::Again(BrokerError::Unknown { reason });
            }
            if status::not_proposed(code) {
                return Tried::Again(BrokerError::NotLeader { leader: None });
            }
            after_unknown(call, unknown, code).unwrap_or_else(|| {
                open_entries(unknown, response.get_mut());
                Tried::Done(response)
            })
        }
        Sent::NeverLeft => Tried::Again(BrokerError::NotLeader { leader: Some(leader.clone()) }),
        Sent::Unknown(reason) if call.idempotent => Tried::Again(BrokerError::Unknown { reason }),
        Sent::Unknown(reason) => {
            Tried::Done(respond(call, None, Err(BrokerError::Unknown { reason }.into())))
        }
    }
}

/// What becomes of a call of which an earlier try may have been done, now that one ended with `code`; `None`: the caller is
/// told this code. "Certainly not done" would be said of the last try only.
fn after_unknown<A: Answer>(
    call: &CallContext,
    unknown: Option<&'static str>,
    code: i32,
) -> Option<Tried<A>> {
    let reason = unknown.filter(|_| status::certainly_not_done(code))?;
    let error = BrokerError::Unknown { reason };
    Some(match status::busy(code) {
        true => Tried::Again(error),
        false => Tried::Done(respond(call, None, Err(error.into()))),
    })
}

/// Refusals after which the same node may try the call again: nothing was proposed.
fn may_pass_later(error: &BrokerError) -> bool {
    matches!(error, BrokerError::NotLeader { .. } | BrokerError::NoQuorum)
}

/// Ends when somebody else than `leader` leads.
async fn replaced(mut leadership: watch::Receiver<Leadership>, leader: u64) {
    let other = |seen: &Leadership| seen.leader.as_ref().is_some_and(|now| now.id != leader);
    if leadership.wait_for(other).await.is_err() {
        // The group stops here; the answer may still come.
        std::future::pending::<()>().await;
    }
}

/// The reply of a call that was served here, with the headers that go with its outcome.
pub fn respond<A: Answer>(
    call: &CallContext,
    leadership: Option<&Leadership>,
    result: Result<A, CallError>,
) -> tonic::Response<A> {
    let mut response = reply_in(call.language, result);
    if let Some(leader) = leadership.and_then(|seen| seen.leader.as_ref().map(|leader| (seen.term, leader))) {
        let (term, leader) = leader;
        if let Ok(value) = format!("{},{},{}", leader.id, term, leader.client_address).parse() {
            response.metadata_mut().insert(headers::LEADER, value);
        }
    }
    response
}

/// The reply of an outcome, in the codes that a client of this language knows.
pub fn reply_in<A: Answer>(language: Language, result: Result<A, CallError>) -> tonic::Response<A> {
    let mut reason = None;
    let body = result.unwrap_or_else(|error| {
        reason = status::reason(&error);
        A::refused(status::of(&error))
    });
    let mut response = tonic::Response::new(body);
    if let Some(reason) = reason {
        response.metadata_mut().insert(headers::REASON, tonic::metadata::MetadataValue::from_static(reason));
    }
    if language == Language::Rust500 {
        response.get_mut().map_codes(status::for_rust_5_0_0);
    }
    response
}

#[cfg(test)]
mod tests;
