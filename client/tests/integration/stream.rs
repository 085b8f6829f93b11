//! Tests prefetching, renewal and ack coalescing against mock brokers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use mq_client::{
    AckError, Client, ConfigError, Delivery, FilterExpression, Interceptor, MessageStream, MessageView,
    ReceiveError, StreamConsumerBuilder,
};
use tokio::time::{sleep, timeout};

use crate::mock::clock::simulate_time;
use crate::mock::layout::MockGroups;
use crate::mock::messaging::ReceiveStep;
use crate::mock::{MockCluster, TOPIC};

const LIMIT: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);

fn builder(client: &Client) -> StreamConsumerBuilder {
    client.stream_consumer("readers").subscribe(TOPIC, FilterExpression::all())
}

fn deliver(mock: &MockCluster, bodies: &[&'static str]) {
    mock.state.lock().receive.push_back(ReceiveStep::Messages(bodies.to_vec()));
}

async fn next(messages: &mut MessageStream) -> Delivery {
    timeout(LIMIT, messages.next()).await.expect("timed out").expect("the stream ended").expect("a message")
}

async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LIMIT, wait).await.expect("timed out");
}

#[tokio::test]
async fn every_broker_group_is_polled_even_with_the_smallest_prefetch() {
    simulate_time();
    let mock = MockGroups::start();
    let mut messages = builder(&mock.client()).prefetch(1).messages().expect("valid settings");
    until(|| mock.groups.iter().all(|group| group.state.lock().longest_poll > 5 * SECOND)).await;
    for (group, body) in mock.groups.iter().zip(["a", "b", "c"]).rev() {
        deliver(group, &[body]);
        next(&mut messages).await.ack().await.expect("acknowledged");
        assert_eq!(group.state.lock().acked, [format!("handle of {body}")]);
    }
}

#[tokio::test]
async fn prefetch_is_bounded_and_close_releases_it() {
    simulate_time();
    let mock = MockCluster::start();
    (0..10).for_each(|_| deliver(&mock, &["a", "b"]));
    let messages =
        builder(&mock.client()).prefetch(4).invisible_duration(SECOND).messages().expect("valid settings");
    // By the time of the first renewal, an unbounded prefetch would have taken everything.
    until(|| mock.state.lock().changed.len() >= 4).await;
    messages.close().await;
    let state = mock.state.lock();
    assert_eq!(state.receive.len(), 8);
    let released: Vec<_> = state.changed.iter().filter(|(_, invisible)| invisible.is_zero()).collect();
    assert_eq!(released.len(), 4, "{:?}", state.changed);
    assert!(released.iter().all(|(handle, _)| handle.starts_with("changed ")), "{released:?}");
}

#[tokio::test]
async fn source_with_a_backlog_gets_more_than_an_even_share() {
    simulate_time();
    let mock = MockGroups::start();
    (0..10).for_each(|_| deliver(&mock.groups[0], &["a"; 32]));
    let messages = builder(&mock.client()).prefetch(48).messages().expect("valid settings");
    until(|| mock.groups[0].state.lock().receive.len() <= 6).await;
    messages.drain();
    let buffered = timeout(LIMIT, messages.count()).await.expect("the stream ends");
    assert_eq!(buffered, 24 + 8, "half of the limit and a third of the rest");
}

#[tokio::test]
async fn drain_yields_the_buffer_and_releases_nothing() {
    simulate_time();
    let mock = MockCluster::start();
    deliver(&mock, &["a", "b", "c"]);
    let mut messages = builder(&mock.client()).messages().expect("valid settings");
    next(&mut messages).await.ack();
    messages.drain();
    let rest = messages.by_ref().for_each(|message| async { drop(message.expect("a message").ack()) });
    timeout(LIMIT, rest).await.expect("the stream ends");
    messages.close().await;
    let state = mock.state.lock();
    assert_eq!((state.acked.len(), state.changed.len()), (3, 0));
}

#[tokio::test]
async fn expired_message_and_its_successors_are_not_yielded() {
    simulate_time();
    let mock = MockCluster::start();
    mock.state.lock().changes.extend([40_013, 40_013]);
    deliver(&mock, &["a", "b"]);
    let mut messages = builder(&mock.client()).invisible_duration(SECOND).messages().expect("valid settings");
    until(|| mock.state.lock().changed.len() >= 2).await;
    // The leases end after a second even if the rejections have not arrived by then.
    sleep(SECOND).await;
    deliver(&mock, &["c"]);
    assert_eq!(next(&mut messages).await.body().as_ref(), b"c");
}

#[tokio::test]
async fn ack_waits_for_a_renewal_with_an_unknown_outcome() {
    simulate_time();
    let mock = MockCluster::start();
    mock.state.lock().changes.extend([50_400; 4]);
    deliver(&mock, &["a"]);
    let mut messages =
        builder(&mock.client()).invisible_duration(3 * SECOND).messages().expect("valid settings");
    let message = next(&mut messages).await;
    until(|| !mock.state.lock().changed.is_empty()).await;
    message.ack().await.expect("acknowledged");
    assert_eq!(mock.state.lock().acked, ["changed handle of a"]);
}

#[tokio::test]
async fn rejection_is_yielded_and_does_not_end_the_stream() {
    simulate_time();
    let mock = MockCluster::start();
    mock.state.lock().receive.push_back(ReceiveStep::Status(40_403));
    deliver(&mock, &["a"]);
    let mut messages = builder(&mock.client()).messages().expect("valid settings");
    let first = timeout(LIMIT, messages.next()).await.expect("timed out");
    assert!(
        matches!(&first, Some(Err(ReceiveError::Refused(cause))) if cause.code() == Some(40_403)),
        "{first:?}"
    );
    let nacked = next(&mut messages).await.nack(Duration::MAX).await;
    assert!(matches!(nacked, Err(AckError::Invalid(_))), "{nacked:?}");
}

#[tokio::test]
async fn forbidden_is_yielded_at_once_only_if_every_broker_group_rejects() {
    simulate_time();
    for rejecting in [2, 3] {
        let mock = MockGroups::start();
        for group in &mock.groups[..rejecting] {
            group.state.lock().receive.extend(vec![ReceiveStep::Status(40_300); 2]);
            deliver(group, &["a"]);
        }
        let mut messages = builder(&mock.client()).messages().expect("valid settings");
        let first = timeout(LIMIT, messages.next()).await.expect("timed out").expect("the stream ended");
        assert_eq!(matches!(first, Err(ReceiveError::Refused(_))), rejecting == 3, "{first:?}");
    }
}

/// Abandoning the response would hide its messages for their invisible duration.
#[tokio::test]
async fn late_response_of_an_overloaded_leader_is_awaited() {
    simulate_time();
    let mock = MockCluster::start();
    deliver(&mock, &["a"]);
    mock.state.lock().receive.push_back(ReceiveStep::Late(5 * SECOND, "b"));
    let mut messages = builder(&mock.client()).messages().expect("valid settings");
    assert_eq!(next(&mut messages).await.body().to_vec(), b"a");
    assert_eq!(next(&mut messages).await.body().to_vec(), b"b");
}

#[tokio::test]
async fn stream_leaves_a_hung_leader_before_its_poll_times_out() {
    simulate_time();
    let mock = MockCluster::start();
    mock.state.lock().receive.push_back(ReceiveStep::Hang);
    let mut messages =
        builder(&mock.client()).invisible_duration(60 * SECOND).messages().expect("valid settings");
    until(|| mock.state.lock().receive.is_empty()).await;
    mock.set_leader(2, 2);
    deliver(&mock, &["a"]);
    timeout(10 * SECOND, next(&mut messages)).await.expect("the poll lasts 15 s");
}

#[tokio::test]
async fn concurrent_acks_share_requests_and_keep_their_own_results() {
    let mock = MockCluster::start();
    deliver(&mock, &["a"; 32]);
    let consumer = mock.client().simple_consumer("readers").subscribe(TOPIC, FilterExpression::all());
    let consumer = consumer.build().expect("valid settings");
    let messages = consumer.receive(32, 30 * SECOND, SECOND).await.expect("messages");
    // A retryable code for the first entry repeats its whole request, which shows the size of the batch.
    let first_request = std::iter::once(42_900).chain([20_000; 7]);
    mock.state.lock().acks.extend(first_request.chain([20_000, 40_013]));
    let results = join_all(messages[..8].iter().map(|message| consumer.ack(message))).await;
    let expired: Vec<_> =
        (0..8).filter(|index| matches!(results[*index], Err(AckError::Expired(_)))).collect();
    assert_eq!((expired, mock.state.lock().acked.len()), (vec![1], 14), "{results:?}");
}

#[tokio::test]
async fn panicking_interceptor_affects_no_delivery() {
    struct Panicking(Arc<AtomicUsize>);
    impl Interceptor for Panicking {
        fn on_receive(&self, _: &str, _: &MessageView) {
            self.0.fetch_add(1, Ordering::Relaxed);
            panic!("expected panic");
        }
        fn after_ack(&self, _: &str, _: &MessageView, _: Result<(), &AckError>) {
            self.0.fetch_add(10, Ordering::Relaxed);
            panic!("expected panic");
        }
    }
    let (mock, calls) = (MockCluster::start(), Arc::new(AtomicUsize::new(0)));
    let client = Client::builder().brokers([mock.address(0)]).interceptor(Panicking(Arc::clone(&calls)));
    let client = client.build().expect("valid settings");
    deliver(&mock, &["a"]);
    let simple =
        client.simple_consumer("readers").subscribe(TOPIC, FilterExpression::all()).build().expect("valid");
    let received = simple.receive(1, 30 * SECOND, SECOND).await.expect("messages");
    simple.ack(&received[0]).await.expect("acknowledged");
    deliver(&mock, &["b"]);
    next(&mut builder(&client).messages().expect("valid settings")).await.ack().await.expect("acknowledged");
    assert_eq!(calls.load(Ordering::Relaxed), 22);
}

#[tokio::test]
async fn invalid_settings_are_rejected() {
    let client = MockCluster::start().client();
    let invalid = [
        builder(&client).prefetch(0),
        builder(&client).invisible_duration(Duration::MAX),
        builder(&client).subscribe(TOPIC, FilterExpression::tag("a")),
    ];
    for builder in invalid {
        assert!(matches!(builder.messages(), Err(ConfigError::Range { .. })));
    }
    let push = client.push_consumer("readers").subscribe(TOPIC, FilterExpression::all()).concurrency(0);
    let started = push.start(|_| async { Ok::<_, String>(()) }).await;
    assert!(matches!(started, Err(ReceiveError::Invalid(_))), "{started:?}");
}

/// Compiles only if the consumers can be used from spawned tasks.
#[test]
fn consumers_can_be_spawned() {
    fn is_send(_: impl Future + Send) {}
    let client = Client::builder().brokers(["127.0.0.1:1"]).build().expect("valid settings");
    is_send(async move {
        let mut messages = builder(&client).messages()?;
        next(&mut messages).await.ack().await?;
        messages.close().await;
        client.push_consumer("g").start(|_| async { Ok::<_, String>(()) }).await?.shutdown().await?;
        let queues = client.pull_consumer("g").queues().await?;
        let mut pull = client.pull_consumer("g").start().await?;
        pull.poll(1, SECOND).await?;
        pull.seek(&queues[0], mq_client::SeekTo::End).await?;
        pull.committed(&queues[0]).await?;
        pull.commit().await?;
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(pull.close().await?)
    });
}
