//! Tests receives, acks and changes of invisible duration, including failover and error classification.

use std::time::Duration;

use crate::mock::clock::simulate_time;
use crate::mock::messaging::ReceiveStep;
use crate::mock::{MockCluster, TOPIC};
use mq_client::admin::AdminError;
use mq_client::{AckError, ConfigError, FilterExpression, ReceiveError, SimpleConsumer};
use tokio::time::Instant;

const SHORT_WAIT: Duration = Duration::from_millis(200);
const INVISIBLE: Duration = Duration::from_secs(30);

fn consumer(mock: &MockCluster) -> SimpleConsumer {
    let consumer = mock.client().simple_consumer("readers").subscribe(TOPIC, FilterExpression::all());
    consumer.timeout(Duration::from_millis(800)).build().expect("valid settings")
}

fn script(mock: &MockCluster, steps: impl IntoIterator<Item = ReceiveStep>) {
    mock.state.lock().receive.extend(steps);
}

#[tokio::test]
async fn messages_are_received_at_the_leader_and_acknowledged() {
    simulate_time();
    let mock = MockCluster::start();
    let consumer = consumer(&mock);
    script(&mock, [ReceiveStep::Messages(vec!["a", "b"])]);
    let messages = consumer.receive(16, INVISIBLE, SHORT_WAIT).await.expect("receive");
    let bodies: Vec<_> = messages.iter().map(|message| message.body().clone()).collect();
    assert_eq!(bodies, ["a", "b"]);
    assert_eq!((messages[0].topic(), messages[0].delivery_attempt()), (TOPIC, 1));
    // The leader changes between receive and ack.
    mock.set_leader(2, 2);
    consumer.ack(&messages[0]).await.expect("acknowledged");
    assert!(consumer.ack_all(&messages).await.iter().all(Result::is_ok));
    assert_eq!(mock.state.lock().acked, ["handle of a", "handle of a", "handle of b"]);
    let changed = consumer.change_invisible(&messages[1], INVISIBLE).await.expect("changed");
    assert_eq!(changed.receipt_handle(), "changed handle of b");
    consumer.close().await;
}

#[tokio::test]
async fn empty_queue_returns_no_messages() {
    simulate_time();
    let mock = MockCluster::start();
    assert!(consumer(&mock).receive(1, INVISIBLE, SHORT_WAIT).await.expect("receive").is_empty());
}

#[tokio::test]
async fn rejection_is_distinguished_from_timeout() {
    simulate_time();
    let mock = MockCluster::start();
    script(&mock, [ReceiveStep::Status(40_403)]);
    let rejected = consumer(&mock).receive(1, INVISIBLE, SHORT_WAIT).await.expect_err("no such group");
    assert!(
        matches!(&rejected, ReceiveError::Refused(cause) if cause.code() == Some(40_403)),
        "{rejected:?}"
    );

    script(&mock, vec![ReceiveStep::Hang; 9]);
    let started = Instant::now();
    let timeout = consumer(&mock).receive(1, INVISIBLE, Duration::ZERO).await.expect_err("timeout");
    assert!(matches!(timeout, ReceiveError::Unavailable(_)), "{timeout:?}");
    assert!(started.elapsed() < Duration::from_millis(4_500), "{:?}", started.elapsed());

    let invalid = consumer(&mock).receive(33, INVISIBLE, SHORT_WAIT).await.expect_err("too many");
    assert!(matches!(invalid, ReceiveError::Invalid(_)), "{invalid:?}");
}

#[tokio::test]
async fn messages_received_before_a_stream_error_are_returned() {
    simulate_time();
    let mock = MockCluster::start();
    script(&mock, [ReceiveStep::DisconnectAfterOne("a")]);
    let messages = consumer(&mock).receive(16, INVISIBLE, SHORT_WAIT).await.expect("one message");
    assert_eq!(messages.len(), 1);
}

#[tokio::test]
async fn receive_fails_over_from_a_hung_leader() {
    simulate_time();
    let mock = MockCluster::start();
    let consumer = consumer(&mock);
    script(&mock, [ReceiveStep::Hang, ReceiveStep::Messages(vec!["a"])]);
    let elect = async {
        tokio::time::sleep(SHORT_WAIT).await;
        mock.set_leader(1, 2);
    };
    let (messages, ()) = tokio::join!(consumer.receive(1, INVISIBLE, Duration::from_secs(5)), elect);
    assert_eq!(messages.expect("receive").len(), 1);
}

#[tokio::test]
async fn ack_distinguishes_expired_from_unknown() {
    simulate_time();
    let mock = MockCluster::start();
    let consumer = consumer(&mock);
    script(&mock, [ReceiveStep::Messages(vec!["a", "b", "c"])]);
    let messages = consumer.receive(16, INVISIBLE, SHORT_WAIT).await.expect("receive");
    mock.state.lock().acks.extend([20_000, 40_013, 40_300]);
    let outcomes = consumer.ack_all(&messages).await;
    assert!(outcomes[0].is_ok());
    assert!(matches!(outcomes[1], Err(AckError::Expired(_))), "{outcomes:?}");
    assert!(matches!(outcomes[2], Err(AckError::Refused(_))), "{outcomes:?}");
    // The ack is retried after two retryable errors.
    mock.state.lock().acks.extend([50_400, 42_900]);
    consumer.ack(&messages[2]).await.expect("acknowledged");
    mock.state.lock().acks.extend(vec![50_400; 100]);
    let started = Instant::now();
    let unknown = consumer.ack(&messages[2]).await.expect_err("every attempt has an unknown outcome");
    assert!(matches!(unknown, AckError::Unknown(_)), "{unknown:?}");
    assert!(started.elapsed() < Duration::from_millis(2_500));
}

#[tokio::test]
async fn possibly_replaced_handle_is_not_reported_as_expired() {
    simulate_time();
    let mock = MockCluster::start();
    let consumer = consumer(&mock);
    script(&mock, [ReceiveStep::Messages(vec!["a"])]);
    let messages = consumer.receive(1, INVISIBLE, SHORT_WAIT).await.expect("receive");
    for codes in [[50_400, 40_013], [40_800, 40_013], [50_400, 40_000]] {
        mock.state.lock().changes.extend(codes);
        let error = consumer.change_invisible(&messages[0], INVISIBLE).await.expect_err("no new handle");
        assert!(matches!(error, AckError::Unknown(_)), "{codes:?}: {error:?}");
    }
    mock.state.lock().changes.extend([42_900, 40_013]);
    let error = consumer.change_invisible(&messages[0], INVISIBLE).await.expect_err("handle expired");
    assert!(matches!(error, AckError::Expired(_)), "the first attempt was not applied: {error:?}");
}

#[tokio::test]
async fn out_of_range_durations_are_rejected_locally() {
    simulate_time();
    let mock = MockCluster::start();
    let consumer = consumer(&mock);
    for (invisible, wait) in
        [(Duration::MAX, SHORT_WAIT), (Duration::ZERO, SHORT_WAIT), (INVISIBLE, Duration::MAX)]
    {
        let error = consumer.receive(1, invisible, wait).await.expect_err("out of range");
        assert!(matches!(error, ReceiveError::Invalid(ConfigError::Range { .. })), "{error:?}");
    }
    assert_eq!(mock.state.lock().route_queries, 0);
    script(&mock, [ReceiveStep::Messages(vec!["a"])]);
    let messages = consumer.receive(1, INVISIBLE, SHORT_WAIT).await.expect("receive");
    let error = consumer.change_invisible(&messages[0], Duration::MAX).await.expect_err("out of range");
    assert!(matches!(error, AckError::Invalid(ConfigError::Range { value: u64::MAX, .. })), "{error:?}");
    consumer.change_invisible(&messages[0], Duration::ZERO).await.expect("visible at once");
    for timeout in [Duration::MAX, Duration::ZERO] {
        let error = mock
            .client()
            .admin()
            .timeout(timeout)
            .transfer_leadership("", 1)
            .await
            .expect_err("out of range");
        assert!(matches!(error, AdminError::Invalid(_)), "{error:?}");
    }
}
