//! Telemetry: one stream per client, which carries its settings and the broker's commands. Other requests do not depend on it.

use std::sync::Arc;
use std::time::Duration;

use mq_auth::{Actions, Caller, Requirement};
use mq_protocol::v2::retry_policy::Strategy;
use mq_protocol::v2::telemetry_command::Command;
use mq_protocol::{v2, v2::settings::PubSub};
use mq_runtime::tasks::OnError;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};

use super::call::Call;
use super::language::Language;
use super::{GrpcFrontend, address, decode};
use crate::frontend::context;
use crate::model::{
    ClientCommand, Error, FilterExpression, HeartbeatRequest, InvalidRequest, Resource, Result,
};
use crate::service::BrokerService;
use crate::service::clients::TopicUse;
use crate::service::clients::producers::{CommandSink, Registration};
use crate::service::data::{DEFAULT_BACKOFF_MS, DEFAULT_MAX_ATTEMPTS, SubscriptionGroup};
use crate::service::wire::convert::{decode_resource, encode_check, encode_duration, signed};

/// The settings are sent again after these delays: a client that fetches several routes at startup can lose the first copy.
const RESEND_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];
/// Maximum size of a client's settings, which are kept as long as the stream.
const SETTINGS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of commands queued per stream.
const QUEUE_MAX: usize = 16;
/// The stream of a client that does not read is closed after this time.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The attempts per send, including the first, of a producer that has not chosen a number.
const SEND_ATTEMPTS: i32 = 3;

const RPC: &str = "Telemetry";

type Item = tonic::Result<v2::TelemetryCommand>;
pub(super) type Outgoing = ReceiverStream<Item>;

impl GrpcFrontend {
    pub(super) fn open_session(
        &self,
        request: Request<Streaming<v2::TelemetryCommand>>,
    ) -> tonic::Result<Outgoing> {
        context::parse(&request).map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
        let caller = request.extensions().get().cloned().unwrap_or_else(|| Caller::anonymous(None));
        let (mut call, incoming) = self.call(request);
        let (out, stream) = mpsc::channel(QUEUE_MAX);
        if let error @ Err(_) = call.check_headers() {
            let status = Some(call.status(&error));
            let _ = out.try_send(Ok(v2::TelemetryCommand { status, command: None }));
            return Ok(stream.into());
        }
        let Ok(permit) = Arc::clone(&self.sessions).try_acquire_owned() else {
            mq_node::health::Limit::Clients.reached("rejected the telemetry stream of a gRPC client");
            return Err(tonic::Status::resource_exhausted("too many streams: limits.clients_max is reached"));
        };
        let session = Session {
            service: Arc::clone(&self.service),
            call,
            caller,
            requirement: Requirement::USER,
            out,
            registration: None,
            settings: None,
        };
        self.service.tasks.spawn("telemetry stream", OnError::Log, async move {
            session.run(incoming).await;
            drop(permit);
        });
        Ok(stream.into())
    }
}

struct Session {
    service: Arc<BrokerService>,
    call: Call,
    caller: Caller,
    /// What the latest settings need. The stream ends if it is revoked.
    requirement: Requirement,
    out: mpsc::Sender<Item>,
    registration: Option<Registration>,
    /// The client's latest settings. They are completed for every push, because its group may have changed.
    settings: Option<v2::Settings>,
}

impl Session {
    async fn run(mut self, mut incoming: Streaming<v2::TelemetryCommand>) {
        let mut resend = RESEND_AFTER.iter();
        let stopping = self.service.tasks.token();
        let mut first_command = None;
        let mut next = None;
        loop {
            let push = async {
                match next {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                command = incoming.message() => {
                    let Ok(Some(command)) = command else { return };
                    if !self.handle(command).await {
                        return;
                    }
                    if first_command.is_none() {
                        let now = tokio::time::Instant::now();
                        first_command = Some(now);
                        next = resend.next().map(|delay| now + *delay);
                    }
                }
                () = push => {
                    if !self.push_settings().await {
                        return;
                    }
                    next = first_command.zip(resend.next()).map(|(first_command, delay)| first_command + *delay);
                }
                denial = self.service.guard.revoked(&self.caller, RPC, &self.requirement) => {
                    return self.fail(denial.into()).await;
                }
                () = stopping.cancelled() => {
                    self.end(tonic::Status::unavailable("the broker is stopping")).await;
                    return;
                }
            }
        }
    }

    /// Handles a command from the client. Returns false to close the stream.
    async fn handle(&mut self, command: v2::TelemetryCommand) -> bool {
        let problem = match command.command {
            Some(Command::Settings(settings)) if settings.pub_sub.is_some() => {
                return self.update(settings).await;
            }
            Some(Command::Settings(_)) => "settings have neither publishing nor subscription",
            _ if self.settings.is_none() => "the first command must be settings",
            // A reply to a command, which nothing waits for.
            _ => return true,
        };
        self.end(tonic::Status::invalid_argument(problem)).await;
        false
    }

    async fn update(&mut self, mut settings: v2::Settings) -> bool {
        self.call.namespaces.apply(&mut settings.pub_sub);
        self.requirement = mq_auth::grpc::settings(&settings);
        let published = match self.announce(&settings) {
            Ok(published) => published,
            Err(error) => {
                self.fail(error).await;
                return false;
            }
        };
        self.settings = Some(settings);
        let open = self.push_settings().await;
        // Registered last, so that commands follow the settings.
        if let Some(topics) = published.filter(|_| open) {
            let (out, guard, caller) =
                (self.out.clone(), Arc::clone(&self.service.guard), self.caller.clone());
            let sink: CommandSink = Arc::new(move |ClientCommand::CheckTransaction(check)| {
                // A check is addressed to a client id, which any client can claim.
                let publish =
                    Requirement::USER.topic(&check.topic.namespace, &check.topic.name, Actions::PUB);
                guard.permits(&caller, &publish)
                    && out.try_reserve().is_ok_and(|slot| {
                        encode_check(check.clone()).map(|command| slot.send(Ok(command))).is_ok()
                    })
            });
            self.registration = Some(self.service.producers.register(&self.call.cx.client.id, topics, sink));
        }
        open
    }

    /// Reports the client to the service. Returns its topics if it is a producer.
    fn announce(&self, settings: &v2::Settings) -> Result<Option<Vec<Resource>>> {
        check_size(settings)?;
        self.service.guard.authorize(&self.caller, RPC, &self.requirement)?;
        let client_type = settings.client_type.unwrap_or_default();
        let mut client = HeartbeatRequest { client_type, ..Default::default() };
        let (mut uses, mut published) = (Vec::new(), None);
        match settings.pub_sub.clone() {
            Some(PubSub::Subscription(v2::Subscription { group, subscriptions, .. })) => {
                client.group = decode_resource(group);
                for entry in subscriptions {
                    uses.push(TopicUse::new(
                        &decode_resource(entry.topic),
                        decode::filter(entry.expression)?,
                    ));
                }
            }
            Some(PubSub::Publishing(publishing)) => {
                let topics: Vec<_> = publishing.topics.into_iter().map(Some).map(decode_resource).collect();
                uses.extend(topics.iter().map(|topic| TopicUse::new(topic, FilterExpression::default())));
                published = Some(topics);
            }
            None => {}
        }
        self.service.announce(&self.call.cx, &client, uses)?;
        let timeout = settings.request_timeout.and_then(|timeout| timeout.try_into().ok());
        self.service.clients.set_request_timeout(&self.call.cx.client.id, timeout);
        Ok(published)
    }

    /// Sends the completed settings. Returns false to close the stream.
    async fn push_settings(&mut self) -> bool {
        let Some(settings) = self.settings.clone() else { return true };
        // The client keeps its previous settings, or waits for the next push.
        let Some(settings) = self.complete(settings).await else { return true };
        let status = Some(self.call.status(&Ok(())));
        self.write(Ok(v2::TelemetryCommand { status, command: Some(Command::Settings(settings)) })).await
    }

    /// Sends an error as a command, where clients look for it.
    async fn fail(&mut self, error: Error) {
        let status = Some(self.call.status::<()>(&Err(error)));
        self.write(Ok(v2::TelemetryCommand { status, command: None })).await;
    }

    async fn end(&self, status: tonic::Status) {
        self.write(Err(status)).await;
    }

    async fn write(&self, item: Item) -> bool {
        matches!(tokio::time::timeout(WRITE_TIMEOUT, self.out.send(item)).await, Ok(Ok(())))
    }

    /// Fills in every field that an official client reads. Returns `None` if the consumer group cannot be looked up.
    async fn complete(&self, mut settings: v2::Settings) -> Option<v2::Settings> {
        let limits = self.service.settings().limits.clone();
        settings.request_timeout.get_or_insert(seconds(3));
        let endpoints = settings.access_point.clone().filter(|point| !point.addresses.is_empty());
        settings.metric = Some(v2::Metric {
            on: false,
            endpoints: endpoints.or_else(|| Some(address::endpoints(&self.service.client_address))),
        });
        match &mut settings.pub_sub {
            Some(PubSub::Subscription(subscription)) => {
                let group = match &subscription.group {
                    Some(name) => {
                        self.service.consumer_group(&decode_resource(Some(name.clone()))).await.ok()?
                    }
                    None => None,
                };
                subscription.fifo = Some(group.as_ref().is_some_and(|group| group.ordered));
                subscription.receive_batch_size = Some(limits.default_receive_batch().cast_signed());
                let poll = i64::try_from(limits.poll_ms_max / 1_000).unwrap_or(20).max(5);
                subscription.long_polling_timeout = Some(seconds(poll));
                subscription.lite_subscription_quota = Some(0);
                subscription.max_lite_topic_size = Some(64);
                settings.backoff_policy = Some(consumer_policy(self.call.language, group.as_deref()));
            }
            Some(PubSub::Publishing(publishing)) => {
                publishing.max_body_size = i32::try_from(limits.body_bytes_max).unwrap_or(i32::MAX);
                publishing.validate_message_type = true;
                // The Go client replaces its own number with the one in the response.
                let attempts = settings.backoff_policy.as_ref().map(|policy| policy.max_attempts);
                settings.backoff_policy = Some(v2::RetryPolicy {
                    max_attempts: attempts.filter(|attempts| *attempts > 0).unwrap_or(SEND_ATTEMPTS),
                    strategy: Some(exponential(milliseconds(10), seconds(1), 2.0)),
                });
            }
            None => {}
        }
        Some(settings)
    }
}

fn check_size(settings: &v2::Settings) -> Result<(), InvalidRequest> {
    match settings.encoded_len() {
        ..=SETTINGS_BYTES_MAX => Ok(()),
        bytes => Err(InvalidRequest::BadRequest(format!(
            "settings have {bytes} bytes, the limit is {SETTINGS_BYTES_MAX}"
        ))),
    }
}

/// Encodes the group's retry policy in a form that the client supports. The broker enforces the real policy if a client
/// retries too early.
fn consumer_policy(language: Language, group: Option<&SubscriptionGroup>) -> v2::RetryPolicy {
    let own_list = group.map(|group| &group.retry_pauses_ms).filter(|delays| !delays.is_empty());
    let list = own_list.map_or(&DEFAULT_BACKOFF_MS[..], |delays| delays);
    let backoff = group.and_then(|group| group.exponential);
    let customized = |delays: Vec<u64>| {
        let next = delays.into_iter().map(milliseconds).collect();
        Strategy::CustomizedBackoff(v2::CustomizedBackoff { next })
    };
    let strategy = match (language, backoff) {
        (Language::Python, Some(_)) => {
            let delays = (1..=DEFAULT_BACKOFF_MS.len()).map(|attempt| attempt as u32);
            customized(group.map(|group| delays.map(|at| group.backoff_ms(at)).collect()).unwrap_or_default())
        }
        (_, Some(backoff)) => exponential(
            milliseconds(backoff.initial_ms),
            milliseconds(backoff.max_ms),
            backoff.multiplier_percent as f32 / 100.0,
        ),
        (Language::Node, None) => {
            let (first, last) = (list.first().copied().unwrap_or(1), list.last().copied().unwrap_or(1));
            exponential(milliseconds(first), milliseconds(first.max(last)), 2.0)
        }
        (_, None) => customized(list.to_vec()),
    };
    let max_attempts = group.map_or(DEFAULT_MAX_ATTEMPTS, |group| group.max_attempts);
    v2::RetryPolicy {
        max_attempts: i32::try_from(max_attempts).unwrap_or(i32::MAX),
        strategy: Some(strategy),
    }
}

fn exponential(initial: prost_types::Duration, max: prost_types::Duration, multiplier: f32) -> Strategy {
    let backoff = v2::ExponentialBackoff { initial: Some(initial), max: Some(max), multiplier };
    Strategy::ExponentialBackoff(backoff)
}

fn seconds(seconds: i64) -> prost_types::Duration {
    prost_types::Duration { seconds, nanos: 0 }
}

fn milliseconds(ms: u64) -> prost_types::Duration {
    encode_duration(signed(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_settings_are_rejected() {
        let check = |bytes: usize| {
            let user_agent = Some(v2::Ua { hostname: "h".repeat(bytes), ..Default::default() });
            check_size(&v2::Settings { user_agent, ..Default::default() })
        };
        assert_eq!(check(10), Ok(()));
        assert!(matches!(check(64 << 10), Err(InvalidRequest::BadRequest(_))));
    }

    #[test]
    fn consumers_get_the_policy_that_their_client_understands() {
        let mut group = SubscriptionGroup {
            namespace: String::new(),
            name: "g".into(),
            id: 1,
            incarnation: 1,
            ordered: false,
            max_attempts: 4,
            retry_pauses_ms: vec![1_000, 5_000, 10_000],
            exponential: None,
            consume_enabled: true,
            broadcast_enabled: true,
            from_latest: false,
            created_at: mq_store::LogOffset::default(),
        };
        let list = |policy: v2::RetryPolicy| match policy.strategy {
            Some(Strategy::CustomizedBackoff(list)) => {
                list.next.iter().map(|delay| delay.seconds).collect::<Vec<_>>()
            }
            other => panic!("a list expected, got {other:?}"),
        };
        let bounds = |policy: v2::RetryPolicy| match policy.strategy {
            Some(Strategy::ExponentialBackoff(delays)) => {
                (delays.initial.unwrap_or_default().seconds, delays.max.unwrap_or_default().seconds)
            }
            other => panic!("exponential backoff expected, got {other:?}"),
        };
        let unknown = consumer_policy(Language::Python, None);
        assert_eq!(unknown.max_attempts, 17);
        assert_eq!((list(unknown).len(), bounds(consumer_policy(Language::Node, None))), (18, (1, 7_200)));
        for language in [Language::Python, Language::Other] {
            let policy = consumer_policy(language, Some(&group));
            assert_eq!((policy.max_attempts, list(policy)), (4, vec![1, 5, 10]));
        }
        assert_eq!(bounds(consumer_policy(Language::Node, Some(&group))), (1, 10));
        group.retry_pauses_ms.clear();
        group.exponential = Some(crate::service::data::Exponential {
            initial_ms: 3_000,
            max_ms: 20_000,
            multiplier_percent: 300,
        });
        assert_eq!(bounds(consumer_policy(Language::Other, Some(&group))), (3, 20));
        assert_eq!(list(consumer_policy(Language::Python, Some(&group)))[..4], [3, 9, 20, 20]);
    }
}
