//! The telemetry stream: the broker completes a client's settings and pushes them again.

use std::time::Duration;

use crate::support::{Client, OK, code, put_group, put_ordered_group, resource};
use mq_protocol::v2;
use mq_protocol::v2::settings::PubSub;
use mq_protocol::v2::telemetry_command::Command;
use mq_timing::speed_bound;
use tokio_stream::wrappers::ReceiverStream;

pub fn command(settings: v2::Settings) -> v2::TelemetryCommand {
    v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) }
}

pub fn settings_of(command: v2::TelemetryCommand) -> v2::Settings {
    assert_eq!(code(&command.status), OK);
    match command.command {
        Some(Command::Settings(settings)) => settings,
        other => panic!("settings expected, got {other:?}"),
    }
}

async fn check_producer_without_topics(client: &Client) {
    let producer = v2::Settings {
        pub_sub: Some(PubSub::Publishing(v2::Publishing::default())),
        backoff_policy: Some(v2::RetryPolicy { max_attempts: 7, strategy: None }),
        ..v2::Settings::default()
    };
    let stream = tokio_stream::iter([command(producer)]);
    let mut responses =
        client.stub.clone().telemetry(client.request(stream)).await.expect("open").into_inner();
    let got = settings_of(responses.message().await.expect("a stream").expect("a response"));
    let Some(PubSub::Publishing(publishing)) = got.pub_sub else { panic!("publishing") };
    assert!(publishing.max_body_size == 4 << 20 && publishing.validate_message_type);
    let policy = got.backoff_policy.expect("a policy");
    assert_eq!(policy.max_attempts, 7, "the producer's own number");
    assert!(matches!(policy.strategy, Some(v2::retry_policy::Strategy::ExponentialBackoff(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_completed_echoed_and_pushed_again() {
    let (_env, configs, brokers) = crate::support::started(1).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]).with("x-mq-language", "PYTHON");

    let (sender, stream) = tokio::sync::mpsc::channel(8);
    let mut request = client.request(ReceiverStream::new(stream));
    request.metadata_mut().remove("grpc-timeout");
    let mut responses =
        client.stub.clone().telemetry(request).await.expect("headers come at once").into_inner();

    let sent = v2::Settings {
        client_type: Some(v2::ClientType::SimpleConsumer as i32),
        user_agent: Some(v2::Ua { language: 6, version: "5.1.2".into(), ..Default::default() }),
        pub_sub: Some(PubSub::Subscription(v2::Subscription { group: resource("g"), ..Default::default() })),
        ..v2::Settings::default()
    };
    let start_time = tokio::time::Instant::now();
    sender.send(command(sent.clone())).await.expect("open");
    let mut got = settings_of(responses.message().await.expect("a stream").expect("a response"));
    assert_eq!((&got.client_type, &got.user_agent), (&sent.client_type, &sent.user_agent));
    assert!(got.request_timeout.is_some() && got.metric.as_ref().is_some_and(|metric| !metric.on));
    let endpoints = got.metric.as_ref().and_then(|metric| metric.endpoints.as_ref()).expect("endpoints");
    assert!(endpoints.scheme != 0 && endpoints.addresses.len() == 1);
    let policy = got.backoff_policy.as_ref().expect("a policy");
    assert_eq!(policy.max_attempts, 17);
    assert!(matches!(policy.strategy, Some(v2::retry_policy::Strategy::CustomizedBackoff(_))));
    let Some(PubSub::Subscription(subscription)) = &got.pub_sub else { panic!("a subscription") };
    assert_eq!(subscription.group, resource("g"));
    assert_eq!((subscription.fifo, subscription.receive_batch_size), (Some(false), Some(32)));
    assert_eq!(subscription.long_polling_timeout, Some(prost_types::Duration { seconds: 20, nanos: 0 }));

    // The settings are pushed again after 1 s and 5 s and reflect the group's current configuration.
    for (at, within) in [(1, 1_800), (5, 5_800)] {
        let pushed =
            tokio::time::timeout(speed_bound(Duration::from_millis(within)), responses.message()).await;
        assert_eq!(settings_of(pushed.expect("pushed").expect("a stream").expect("settings")), got);
        assert!(start_time.elapsed() > Duration::from_millis(at * 1_000 - 300));
        put_ordered_group(&configs[0], "g").await;
        if let Some(PubSub::Subscription(subscription)) = &mut got.pub_sub {
            subscription.fifo = Some(true);
        }
    }
    for _ in 0..10 {
        sender.send(command(sent.clone())).await.expect("open");
        settings_of(responses.message().await.expect("a stream").expect("a response"));
    }
    drop(sender);
    assert!(responses.message().await.expect("the stream ends cleanly").is_none());

    check_producer_without_topics(&client).await;

    // Invalid settings end the stream, and the server keeps running.
    let stream = tokio_stream::iter([command(v2::Settings::default())]);
    let mut responses =
        client.stub.clone().telemetry(client.request(stream)).await.expect("open").into_inner();
    let error = responses.message().await.expect_err("rejected");
    assert_eq!(error.code(), tonic::Code::InvalidArgument);
    let mut anonymous = client.clone();
    anonymous.id = String::new();
    let stream = tokio_stream::iter([command(v2::Settings::default())]);
    let mut responses =
        anonymous.stub.clone().telemetry(anonymous.request(stream)).await.expect("open").into_inner();
    assert_eq!(code(&responses.message().await.expect("a stream").expect("a status").status), 40_017);
    crate::support::stop(brokers).await;
}
