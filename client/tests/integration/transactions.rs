//! Transaction checks, and commits and recalls under faults.

use std::time::Duration;

use mq_client::{
    Interceptor, Message, MessageView, NotStored, RecallHandle, RequestError, Resolution, SendError,
};
use mq_protocol::token;
use mq_protocol::v2::{self, telemetry_command::Command};
use tokio::time::Instant;

use crate::mock::clock::simulate_time;
use crate::mock::{GROUP, MockCluster, State, TOPIC};

async fn wait_until(mock: &MockCluster, what: &str, condition: impl Fn(&State) -> bool) {
    let started = Instant::now();
    while !condition(&mock.state.lock()) {
        assert!(started.elapsed() < Duration::from_secs(25), "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Sends a check on the latest stream, and returns the transaction id.
fn check(mock: &MockCluster, index: u64, body: &'static str) -> String {
    let id = token::TransactionId { broker_group: GROUP.to_owned(), index, item: 0 }.encode();
    let topic = Some(v2::Resource { name: TOPIC.to_owned(), ..Default::default() });
    let message = Some(v2::Message { topic, body: body.into(), ..Default::default() });
    let check = v2::RecoverOrphanedTransactionCommand { message, transaction_id: id.clone() };
    let command = Some(Command::RecoverOrphanedTransactionCommand(check));
    let state = mock.state.lock();
    let stream = state.streams.last().expect("a stream");
    stream.commands.unbounded_send(v2::TelemetryCommand { status: None, command }).expect("open");
    id
}

async fn checker(message: MessageView) -> Resolution {
    match message.body().as_ref() {
        b"panic" => panic!("a bug in the checker"),
        b"hang" => std::future::pending().await,
        b"unknown" => Resolution::Unknown,
        _ => Resolution::Commit,
    }
}

#[tokio::test]
async fn checker_that_panics_or_hangs_decides_nothing_and_blocks_no_later_check() {
    simulate_time();
    let mock = MockCluster::start();
    let builder = mock.client().producer().transactional(checker).topic(TOPIC);
    let invalid = builder.clone().checker_timeout(Duration::ZERO).start().await;
    assert!(matches!(invalid, Err(RequestError::Invalid(_))), "{invalid:?}");
    let producer = builder.checker_timeout(Duration::from_millis(50)).start().await.expect("started");
    wait_until(&mock, "the stream is open", |state| !state.streams.is_empty()).await;
    // More of each kind than can run at once.
    for (index, body) in (1..).zip(["panic", "hang", "unknown"].repeat(40)) {
        check(&mock, index, body);
    }
    let id = check(&mock, 1_000, "commit");
    wait_until(&mock, "the last check has a response", |state| !state.settled.is_empty()).await;
    assert_eq!(mock.state.lock().settled, [id]);
    drop(producer);
    let closed = |state: &State| state.streams.iter().all(|stream| stream.commands.is_closed());
    wait_until(&mock, "the stream is closed", closed).await;
}

#[tokio::test]
async fn silent_check_stream_is_probed_and_then_reopened() {
    simulate_time();
    let mock = MockCluster::start();
    let builder = mock.client().producer().transactional(checker).topic(TOPIC);
    let _producer = builder.start().await.expect("started");
    wait_until(&mock, "the stream is open", |state| !state.streams.is_empty()).await;
    let first = check(&mock, 1, "commit");
    wait_until(&mock, "the stream is reopened", |state| state.streams.len() == 2).await;
    assert_eq!(mock.state.lock().streams[0].received, 2, "the settings, and their repetition");
    let second = check(&mock, 2, "commit");
    wait_until(&mock, "both checks have responses", |state| state.settled.len() == 2).await;
    assert_eq!(mock.state.lock().settled, [first, second]);
}

#[tokio::test]
async fn commit_or_recall_that_may_have_taken_effect_is_not_reported_as_failed() {
    simulate_time();
    let mock = MockCluster::start();
    let builder = mock.client().producer().timeout(Duration::from_secs(2));
    let producer = builder.clone().build().expect("valid settings");
    let transactional = builder.transactional(checker).topic(TOPIC).start().await.expect("started");
    let transaction = transactional.prepare(Message::new(TOPIC, "1")).await.expect("prepared");
    let token = token::RecallHandle { broker_group: GROUP.to_owned(), index: 1, item: 0 }.encode();
    let handle: RecallHandle = format!(":{TOPIC}:{token}").parse().expect("a handle");
    for (recall, final_code) in [(false, 40_008), (true, 40_400)] {
        for (script, expected) in [
            (vec![None, Some(50_400), Some(42_900)], "ok"),
            (vec![Some(42_900), Some(40_300)], "refused"),
            (vec![None, Some(final_code)], "refused"),
            (vec![None, Some(40_300)], "unknown"),
            (vec![Some(50_400), Some(40_300)], "unknown"),
            ([vec![None], vec![Some(42_900); 100]].concat(), "unknown"),
        ] {
            mock.state.lock().settlements = script.clone().into();
            let result = if recall { producer.recall(&handle).await } else { transaction.commit().await };
            let actual = match result {
                Ok(()) => "ok",
                Err(RequestError::Refused(_)) => "refused",
                Err(RequestError::Unknown(_)) => "unknown",
                Err(_) => "other",
            };
            assert_eq!(actual, expected, "{script:?} gave {result:?}");
        }
    }
}

#[tokio::test]
async fn prepare_checks_the_topic_that_the_interceptors_chose() {
    struct Tenant;
    impl Interceptor for Tenant {
        fn before_send(&self, message: Message) -> Message {
            message.namespace("tenant")
        }
    }
    let mock = MockCluster::start();
    let client = mock.builder().interceptor(Tenant).build().expect("valid settings");
    let prepare = async |namespace| {
        let builder = client.producer().transactional(checker).namespace(namespace).topic(TOPIC);
        builder.start().await.expect("started").prepare(Message::new(TOPIC, "1")).await
    };
    let unchecked = prepare("").await;
    assert!(
        matches!(unchecked, Err(SendError::NotStored { why: NotStored::Refused(_), .. })),
        "{unchecked:?}"
    );
    let _open = prepare("tenant").await.expect("prepared");
    assert_eq!(mock.log(), ["1"]);
}
