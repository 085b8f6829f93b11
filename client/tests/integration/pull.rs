//! Tests the pull consumer while a topic leaves a mock broker group.

use std::time::Duration;

use mq_client::{FilterExpression, PullConsumerBuilder};

use crate::mock::TOPIC;
use crate::mock::clock::simulate_time;
use crate::mock::layout::MockGroups;

const SECOND: Duration = Duration::from_secs(1);

fn builder(mock: &MockGroups) -> PullConsumerBuilder {
    mock.client().pull_consumer("readers").subscribe(TOPIC, FilterExpression::all())
}

#[tokio::test]
async fn deleted_copy_in_a_cached_route_fails_neither_start_nor_the_queue_list() {
    let mock = MockGroups::start();
    let builder = builder(&mock);
    assert_eq!(builder.queues().await.expect("listed").len(), 3);
    mock.layout.lock().copies[1].exists = false;
    builder.clone().start().await.expect("started");
    let queues = builder.queues().await.expect("listed");
    assert_eq!(queues.iter().map(|queue| &queue.broker_group).collect::<Vec<_>>(), ["broker-a", "broker-c"]);

    mock.layout.lock().copies.iter_mut().for_each(|copy| copy.exists = false);
    builder.queues().await.expect_err("no copy");
    builder.start().await.expect_err("no copy");
}

#[tokio::test]
async fn failure_of_a_broker_group_that_has_left_the_route_is_not_reported() {
    simulate_time();
    let mock = MockGroups::start();
    // The request to the retired group is still running when the route is refreshed.
    let builder = builder(&mock).timeout(8 * SECOND).session_timeout(20 * SECOND);
    let mut consumer = builder.start().await.expect("started");
    mock.layout.lock().copies[1].exists = false;
    mock.groups[1].state.lock().no_quorum = true;
    assert!(consumer.poll(1, 10 * SECOND).await.expect("no error").is_empty());
}
