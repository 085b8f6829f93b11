//! Telemetry: a stream per client that carries its settings, completed by the server. Nothing else in the broker
//! depends on it: a client whose stream is gone, or never came, is served all the same.

use std::sync::Arc;
use std::time::Duration;

use mq_protocol::v2::retry_policy::Strategy;
use mq_protocol::v2::telemetry_command::Command;
use mq_protocol::{v2, v2::settings::PubSub};
use mq_runtime::tasks::OnError;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Streaming};

use super::MessagingApi;
use super::context::{CallContext, Language, own_group, served_type};
use crate::api::status;
use crate::service::clients::{Client, Use};
use crate::model::InvalidRequest;
use crate::state::{DEFAULT_BACKOFF_MS, DEFAULT_MAX_ATTEMPTS, SubscriptionGroup};
use crate::streams::{Outgoing, StreamEntry};

/// The same settings are pushed again this long after the first answer: a client that fetches several routes at its
/// start can lose the first one.
const PUSH_AGAIN: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];
/// Bytes of settings; they are kept as long as the stream.
const SETTINGS_BYTES_MAX: usize = 64 << 10;
/// Commands that may wait in one stream.
const WAITING_MAX: usize = 16;
/// A client that does not read is given up after this long.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// Attempts of a send including the first.
const SEND_ATTEMPTS: i32 = 3;

impl MessagingApi {
    pub(super) async fn telemetry_call(
        &self,
        request: Request<Streaming<v2::TelemetryCommand>>,
    ) -> Result<Response<ReceiverStream<Outgoing>>, tonic::Status> {
        let call = CallContext::of(&request)
            .map_err(|refusal| tonic::Status::invalid_argument(refusal.to_string()))?;
        let (out, stream) = mpsc::channel(WAITING_MAX);
        if let Err(refusal) = call.admit() {
            let command = v2::TelemetryCommand { status: Some(status::of(&refusal.into())), command: None };
            let _ = out.try_send(Ok(command));
            return Ok(Response::new(ReceiverStream::new(stream)));
        }
        let Ok(permit) = Arc::clone(&self.streams).try_acquire_owned() else {
            return Err(tonic::Status::resource_exhausted("too many streams: limits.clients_max is reached"));
        };
        let entry = StreamEntry::new(&self.producers);
        let session = Session { api: self.clone(), call, out, entry, last: None };
        let incoming = request.into_inner();
        self.tasks.spawn("telemetry stream", OnError::Log, async move {
            session.run(incoming).await;
            drop(permit);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

struct Session {
    api: MessagingApi,
    call: CallContext,
    out: mpsc::Sender<Outgoing>,
    entry: StreamEntry,
    /// The client's last settings; the answer to them is made anew each time, for its group may have changed.
    last: Option<v2::Settings>,
}

impl Session {
    async fn run(mut self, mut incoming: Streaming<v2::TelemetryCommand>) {
        let mut again = PUSH_AGAIN.iter();
        let mut began = None;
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
                    if !self.received(command).await {
                        return;
                    }
                    if began.is_none() {
                        let now = tokio::time::Instant::now();
                        began = Some(now);
                        next = again.next().map(|pause| now + *pause);
                    }
                }
                () = push => {
                    if !self.answer_settings().await {
                        return;
                    }
                    next = began.zip(again.next()).map(|(began, pause)| began + *pause);
                }
                () = self.api.stopping.cancelled() => {
                    self.end(tonic::Status::unavailable("the broker is stopping")).await;
                    return;
                }
            }
        }
    }

    /// Handles one command of the client; false ends the stream.
    async fn received(&mut self, command: v2::TelemetryCommand) -> bool {
        match command.command {
            Some(Command::Settings(settings)) if settings.pub_sub.is_some() => {
                let group = match own_group_of(&settings) {
                    Ok(group) => group,
                    Err(refusal) => {
                        let status = Some(status::of(&refusal.into()));
                        self.write(Ok(v2::TelemetryCommand { status, command: None })).await;
                        return false;
                    }
                };
                self.note(&settings, &group);
                let topics = match &settings.pub_sub {
                    Some(PubSub::Publishing(publishing)) => Some(publishing.topics.clone()),
                    _ => None,
                };
                self.last = Some(settings);
                let answered = self.answer_settings().await;
                // Commands come behind the first answer.
                if let Some(topics) = topics.filter(|_| answered) {
                    self.entry.announce(&self.out, &topics);
                }
                answered
            }
            Some(Command::Settings(_)) => {
                self.end(tonic::Status::invalid_argument(
                    "settings have neither publishing nor subscription",
                ))
                .await;
                false
            }
            _ if self.last.is_none() => {
                self.end(tonic::Status::invalid_argument("the first command must be settings")).await;
                false
            }
            // Answers to commands: none is waited for.
            _ => true,
        }
    }

    fn note(&self, settings: &v2::Settings, group: &str) {
        let client = Client::of(&self.call, settings.client_type.unwrap_or_default(), group.to_owned());
        let uses: Vec<Use> = match &settings.pub_sub {
            Some(PubSub::Subscription(subscription)) => {
                let entries = subscription.subscriptions.iter();
                entries.map(|entry| Use::of(entry.topic.as_ref(), entry.expression.as_ref())).collect()
            }
            Some(PubSub::Publishing(publishing)) => {
                publishing.topics.iter().map(|topic| Use::of(Some(topic), None)).collect()
            }
            None => Vec::new(),
        };
        self.api.clients.announced(&self.call.client_id, client, uses);
    }

    async fn answer_settings(&self) -> bool {
        let Some(settings) = &self.last else { return true };
        // The client keeps what it was told before, or waits for the next push.
        let Some(settings) = self.api.complete(&self.call, settings.clone()).await else { return true };
        let command = Some(Command::Settings(settings));
        self.write(Ok(v2::TelemetryCommand { status: Some(status::ok()), command })).await
    }

    async fn end(&self, status: tonic::Status) {
        self.write(Err(status)).await;
    }

    async fn write(&self, item: Outgoing) -> bool {
        matches!(tokio::time::timeout(WRITE_MAX, self.out.send(item)).await, Ok(Ok(())))
    }
}

impl MessagingApi {
    /// The client's settings with everything filled that any official client reads; the rest as sent. `None` while its
    /// group cannot be looked up.
    async fn complete(&self, call: &CallContext, mut settings: v2::Settings) -> Option<v2::Settings> {
        settings.request_timeout.get_or_insert(seconds(3));
        let endpoints = settings.access_point.clone().filter(|point| !point.addresses.is_empty());
        settings.metric =
            Some(v2::Metric { on: false, endpoints: endpoints.or_else(|| self.own_endpoints()) });
        match &mut settings.pub_sub {
            Some(PubSub::Subscription(subscription)) => {
                let group = match &subscription.group {
                    Some(name) => self.subscription_group(name).await.ok()?,
                    None => None,
                };
                subscription.fifo = Some(group.as_ref().is_some_and(|group| group.ordered));
                subscription.receive_batch_size =
                    Some(i32::try_from(self.limits.receive_batch_max).unwrap_or(32));
                let poll = i64::try_from(self.limits.poll_ms_max / 1_000).unwrap_or(20).max(5);
                subscription.long_polling_timeout = Some(seconds(poll));
                subscription.lite_subscription_quota = Some(0);
                subscription.max_lite_topic_size = Some(64);
                settings.backoff_policy = Some(consumer_policy(call.language, group.as_deref()));
            }
            Some(PubSub::Publishing(publishing)) => {
                publishing.max_body_size = i32::try_from(self.limits.body_bytes_max).unwrap_or(i32::MAX);
                publishing.validate_message_type = true;
                settings.backoff_policy = Some(v2::RetryPolicy {
                    max_attempts: SEND_ATTEMPTS,
                    strategy: Some(exponential(milliseconds(10), seconds(1), 2.0)),
                });
            }
            None => {}
        }
        Some(settings)
    }

    fn own_endpoints(&self) -> Option<v2::Endpoints> {
        Some(super::route::endpoints(&self.client_address))
    }
}

/// The group that settings name, if they are such as can be kept.
fn own_group_of(settings: &v2::Settings) -> Result<String, InvalidRequest> {
    let bytes = settings.encoded_len();
    if bytes > SETTINGS_BYTES_MAX {
        let text = format!("settings of {bytes} bytes, allowed are {SETTINGS_BYTES_MAX}");
        return Err(InvalidRequest::BadRequest(text));
    }
    served_type(settings.client_type.unwrap_or_default())?;
    match &settings.pub_sub {
        Some(PubSub::Subscription(subscription)) => own_group(subscription.group.as_ref()),
        _ => Ok(String::new()),
    }
}

/// The group's policy in the shape that the client understands: Python a list only, Node growing pauses only, the others
/// both. What a client asks for too early is put off by the policy itself.
fn consumer_policy(language: Language, group: Option<&SubscriptionGroup>) -> v2::RetryPolicy {
    let own_list = group.map(|group| &group.retry_pauses_ms).filter(|pauses| !pauses.is_empty());
    let list = own_list.map_or(&DEFAULT_BACKOFF_MS[..], |pauses| pauses);
    let growing = group.and_then(|group| group.exponential);
    let of_list = |pauses: Vec<u64>| {
        let next = pauses.into_iter().map(milliseconds).collect();
        Strategy::CustomizedBackoff(v2::CustomizedBackoff { next })
    };
    let strategy = match (language, growing) {
        (Language::Python, Some(_)) => {
            let pauses = (1..=DEFAULT_BACKOFF_MS.len()).map(|attempt| attempt as u32);
            of_list(group.map(|group| pauses.map(|at| group.backoff_ms(at)).collect()).unwrap_or_default())
        }
        (_, Some(growing)) => exponential(
            milliseconds(growing.initial_ms),
            milliseconds(growing.max_ms),
            growing.multiplier_percent as f32 / 100.0,
        ),
        (Language::Node, None) => {
            let (first, last) = (list.first().copied().unwrap_or(1), list.last().copied().unwrap_or(1));
            exponential(milliseconds(first), milliseconds(first.max(last)), 2.0)
        }
        (_, None) => of_list(list.to_vec()),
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
    let nanos = i32::try_from(ms % 1_000 * 1_000_000).unwrap_or(0);
    prost_types::Duration { seconds: i64::try_from(ms / 1_000).unwrap_or(i64::MAX), nanos }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_be_kept_are_refused() {
        let of = |group: &str, agent: usize| {
            let group = Some(v2::Resource { resource_namespace: String::new(), name: group.into() });
            let subscription = v2::Subscription { group, ..Default::default() };
            own_group_of(&v2::Settings {
                user_agent: Some(v2::Ua { hostname: "h".repeat(agent), ..Default::default() }),
                pub_sub: Some(PubSub::Subscription(subscription)),
                ..Default::default()
            })
        };
        assert_eq!(of("g", 10), Ok("g".to_owned()));
        assert!(matches!(of("a b", 10), Err(InvalidRequest::Invalid(_))));
        assert!(matches!(of("g", 64 << 10), Err(InvalidRequest::BadRequest(_))));
        let lite = v2::ClientType::LitePushConsumer as i32;
        let lite = v2::Settings { client_type: Some(lite), ..Default::default() };
        assert!(matches!(own_group_of(&lite), Err(InvalidRequest::NotOffered(_))));
    }

    /// RB-66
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
                list.next.iter().map(|pause| pause.seconds).collect::<Vec<_>>()
            }
            other => panic!("a list expected, got {other:?}"),
        };
        let grows = |policy: v2::RetryPolicy| match policy.strategy {
            Some(Strategy::ExponentialBackoff(pauses)) => {
                (pauses.initial.unwrap_or_default().seconds, pauses.max.unwrap_or_default().seconds)
            }
            other => panic!("growing pauses expected, got {other:?}"),
        };
        let unknown = consumer_policy(Language::Python, None);
        assert_eq!(unknown.max_attempts, 17);
        assert_eq!((list(unknown).len(), grows(consumer_policy(Language::Node, None))), (18, (1, 7_200)));
        for language in [Language::Python, Language::Other] {
            let policy = consumer_policy(language, Some(&group));
            assert_eq!((policy.max_attempts, list(policy)), (4, vec![1, 5, 10]));
        }
        assert_eq!(grows(consumer_policy(Language::Node, Some(&group))), (1, 10));
        group.retry_pauses_ms.clear();
        group.exponential =
            Some(crate::state::Exponential { initial_ms: 3_000, max_ms: 20_000, multiplier_percent: 300 });
        assert_eq!(grows(consumer_policy(Language::Other, Some(&group))), (3, 20));
        assert_eq!(list(consumer_policy(Language::Python, Some(&group)))[..4], [3, 9, 20, 20]);
    }
}
