//! The pull consumer and the brokers' `QueueSharing` service.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use mq_client::{
    FilterExpression, Message, MessageQueue, MessageView, PullConsumer, PullConsumerBuilder, PullError,
    RequestError, SeekTo,
};
use mq_protocol::cluster::queue_sharing_client::QueueSharingClient;
use mq_protocol::cluster::{
    DeleteTopicRequest, PutTopicRequest, QueueMember, QueuePosition, SyncQueuesRequest, SyncQueuesResponse,
};
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::{headers, v2};
use mq_tests::{CommandExt, TIMEOUT, assert_exactly_once};
use tonic::transport::{Channel, Endpoint};

use super::{HALF, Run, TOTAL, number, until};

const WAIT: Duration = Duration::from_millis(50);

fn builder(run: &Run, group: &str) -> PullConsumerBuilder {
    run.client().0.pull_consumer(group).subscribe("events", FilterExpression::all()).timeout(TIMEOUT)
}

async fn poll(consumer: &mut PullConsumer, max: usize) -> Vec<MessageView> {
    consumer.poll(max, WAIT).await.expect("failed to poll")
}

async fn read_until(consumer: &mut PullConsumer, read: &mut Vec<MessageView>, count: u64) {
    while (read.len() as u64) < count {
        read.extend(poll(consumer, count as usize - read.len()).await);
    }
}

#[track_caller]
fn assert_complete_and_in_order(read: &[MessageView]) {
    assert_exactly_once(&read.iter().map(number).collect::<Vec<_>>(), TOTAL);
    let mut next = BTreeMap::<_, u64>::new();
    for message in read {
        let next = next.entry(message.message_queue()).or_default();
        assert_eq!(message.queue_offset(), *next, "in {}", message.message_queue());
        *next += 1;
    }
}

async fn committed_sum(consumer: &PullConsumer, queues: &[MessageQueue]) -> u64 {
    let offsets = futures::future::try_join_all(queues.iter().map(|queue| consumer.committed(queue))).await;
    offsets.expect("failed to read offsets").into_iter().flatten().sum()
}

/// One member commits automatically and the other explicitly. Queues change hands before and after the kill.
pub async fn rebalancing(run: &Run) {
    let member = || builder(run, "shared").session_timeout(TIMEOUT);
    let (mut first, mut read) = (member().start().await.expect("failed to start"), Vec::new());
    read_until(&mut first, &mut read, HALF / 4).await;
    let mut second = member().auto_commit(false).start().await.expect("failed to start");
    let mut step = async |first: &mut PullConsumer, second: &mut PullConsumer| {
        read.extend(poll(first, 1).await);
        read.extend(poll(second, 1).await);
        second.commit().await.expect("failed to commit");
        tokio::time::sleep(WAIT).await;
    };
    while second.assignment().len() < 3 {
        step(&mut first, &mut second).await;
    }
    let split = (first.assignment(), second.assignment());
    assert!(split.0.len() == 3 && split.0.iter().all(|queue| !split.1.contains(queue)), "{split:?}");
    run.kill().await;
    for _ in 0..10 {
        step(&mut first, &mut second).await;
    }
    assert_eq!((first.assignment(), second.assignment()), split, "a failover moves no queue");
    first.close().await.expect("failed to close");
    read_until(&mut second, &mut read, TOTAL).await;
    second.commit().await.expect("failed to commit");
    assert_complete_and_in_order(&read);
    assert_eq!(committed_sum(&second, &[split.0, split.1].concat()).await, TOTAL);
}

pub async fn manual_assignment_seek_and_reset(run: &Run) {
    let builder = builder(run, "manual").auto_commit(false);
    let queues = builder.queues().await.expect("failed to list queues");
    let (queue, missing) = (&queues[0], MessageQueue { id: 2, ..queues[0].clone() });
    assert_eq!((queues.len(), queue.broker_group.as_str()), (6, "broker-a"));
    let rejected = builder.clone().assign([missing]).start().await;
    assert!(matches!(rejected, Err(PullError::Request(RequestError::Refused(_)))), "{rejected:?}");
    let mut consumer = builder.assign([queue.clone()]).start().await.expect("failed to start");
    assert_eq!(consumer.committed(queue).await, Ok(None));
    let mut read = Vec::new();
    read_until(&mut consumer, &mut read, 5).await;
    assert!(read.iter().all(|message| message.message_queue() == *queue));
    consumer.commit().await.expect("failed to commit");
    run.kill().await;

    assert_eq!(consumer.committed(queue).await, Ok(Some(5)));
    let stored_at = read[4].store_time().expect("a store time");
    let same_time =
        read.iter().position(|message| message.store_time() == Some(stored_at)).expect("at least one");
    for (to, offset) in [(SeekTo::Time(stored_at), same_time), (SeekTo::Offset(3), 3), (SeekTo::Beginning, 0)]
    {
        assert_eq!(consumer.seek(queue, to).await, Ok(offset as u64), "{to:?}");
        let mut again = Vec::new();
        read_until(&mut consumer, &mut again, 1).await;
        assert_eq!(
            (number(&again[0]), consumer.position(queue)),
            (number(&read[offset]), Some(offset as u64 + 1))
        );
    }
    consumer.commit().await.expect("failed to commit");
    assert_eq!(consumer.committed(queue).await, Ok(Some(1)), "a commit follows a seek back");
    let beyond = consumer.seek(queue, SeekTo::Offset(TOTAL + 1)).await;
    assert!(matches!(beyond, Err(PullError::OffsetOutOfRange { first: 0, .. })), "{beyond:?}");
    assert_eq!(consumer.seek(&queues[1], SeekTo::End).await, Err(PullError::NotAssigned(queues[1].clone())));
    let future =
        consumer.seek(queue, SeekTo::Time(UNIX_EPOCH + Duration::from_secs(1 << 35))).await.expect("the end");
    assert!(future > 5 && consumer.seek(queue, SeekTo::End).await.expect("the end") >= future);

    run.cluster.admin("resetOffsetByTime -g manual -t events -s 0").run();
    // Whether or not the consumer has noticed the reset, this must not undo it.
    let _ = consumer.commit().await;
    assert_eq!(consumer.committed(queue).await, Ok(Some(0)));
    while poll(&mut consumer, 1).await.first().is_none_or(|message| message.queue_offset() > 0) {}
    consumer.commit().await.expect("failed to commit after the reset");
    assert_eq!(consumer.committed(queue).await, Ok(Some(1)));

    consumer.close().await.expect("failed to close");
    let mut automatic =
        self::builder(run, "manual").assign([queue.clone()]).start().await.expect("failed to start");
    assert_eq!(automatic.seek(queue, SeekTo::Beginning).await, Ok(0));
    assert_eq!(automatic.committed(queue).await, Ok(Some(0)), "auto-commit follows a seek back");
}

/// The topic is in a namespace, and leaves the route while it is not readable.
pub async fn broadcast_resumes_in_a_copy_that_returns(run: &Run) {
    let client = run.client().0;
    let producer = client.producer().timeout(TIMEOUT).build().expect("valid settings");
    producer.send(Message::new("notices", "1").namespace("tenant")).await.expect("failed to send");
    let builder = client.pull_consumer("caches").namespace("tenant").timeout(TIMEOUT);
    let builder = builder.subscribe("notices", FilterExpression::all()).broadcasting(SeekTo::Beginning);
    let mut consumer = builder.start().await.expect("failed to start");
    read_until(&mut consumer, &mut Vec::new(), 1).await;
    let set_permission = async |permission| {
        let topic = PutTopicRequest {
            group: "broker-c".to_owned(),
            namespace: "tenant".to_owned(),
            name: "notices".to_owned(),
            permission: Some(permission),
            ..Default::default()
        };
        while client.admin().put_topic(topic.clone()).await.is_err() {
            tokio::time::sleep(WAIT).await;
        }
    };
    set_permission(2).await;
    producer.send(Message::new("notices", "2").namespace("tenant")).await.expect("failed to send");
    run.kill().await;
    until(|| consumer.assignment().is_empty()).await;
    set_permission(6).await;
    let next = loop {
        // Polls fail while the topic is not readable.
        if let Some(message) = consumer.poll(1, WAIT).await.unwrap_or_default().pop() {
            break message;
        }
    };
    assert_eq!(number(&next), 2);
}

pub async fn broadcasting(run: &Run) {
    let (client, ledger) = run.client();
    let member = |filter, start| {
        client.pull_consumer("all").subscribe("events", filter).timeout(TIMEOUT).broadcasting(start)
    };
    let mut everything =
        member(FilterExpression::all(), SeekTo::Beginning).start().await.expect("failed to start");
    let mut new_odd =
        member(FilterExpression::tag("odd"), SeekTo::End).start().await.expect("failed to start");
    let (mut read, mut odd) = (Vec::new(), Vec::new());
    read_until(&mut everything, &mut read, HALF / 2).await;
    run.kill().await;
    read_until(&mut everything, &mut read, TOTAL).await;
    read_until(&mut new_odd, &mut odd, HALF / 2).await;
    assert_complete_and_in_order(&read);
    let mut odd: Vec<_> = odd.iter().map(number).collect();
    odd.sort_unstable();
    assert_eq!(odd, (HALF + 1..=TOTAL).step_by(2).collect::<Vec<_>>());
    assert_eq!(ledger.entries().received.len() as u64, TOTAL + HALF / 2, "intercepted messages");
    assert_eq!(everything.commit().await, Err(PullError::Broadcasting));
    assert_eq!(everything.committed(&read[0].message_queue()).await, Ok(None));
}

/// Returns channels to the client ports of the brokers that are alive.
fn channels(run: &Run) -> Vec<Channel> {
    let nodes =
        ["b1", "b2", "b3"].into_iter().filter(|node| run.victim.get().is_none_or(|victim| victim != node));
    let endpoint = |node| Endpoint::from_shared(format!("http://{}", run.cluster.address(node, "client")));
    nodes.map(|node| endpoint(node).expect("invalid address").connect_lazy()).collect()
}

fn request<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(headers::CLIENT_ID, tonic::metadata::MetadataValue::from_static("raw"));
    request
}

/// Sends the request to every broker, so that followers forward it, and returns the last response.
async fn sync(
    run: &Run,
    commits: &[QueuePosition],
    member: Option<QueueMember>,
) -> (i32, SyncQueuesResponse) {
    let body = SyncQueuesRequest {
        broker_group: "broker-a".to_owned(),
        consumer_group: "takeover".to_owned(),
        topic: "events".to_owned(),
        commits: commits.to_vec(),
        member,
        ..Default::default()
    };
    let mut last = (0, SyncQueuesResponse::default());
    for channel in channels(run) {
        loop {
            let response = QueueSharingClient::new(channel.clone()).sync_queues(request(body.clone())).await;
            let response = response.expect("no response").into_inner();
            last = (response.result.as_ref().expect("no result").code, response);
            if ![50_002, 50_400].contains(&last.0) {
                break;
            }
            tokio::time::sleep(WAIT).await;
        }
    }
    last
}

pub async fn dead_member_cannot_lower_an_offset(run: &Run) {
    let member = |session_ms| {
        Some(QueueMember { id: "dead".to_owned(), session_ms, lock: vec![0, 9], ..Default::default() })
    };
    assert_eq!(sync(run, &[], member(u64::MAX)).await.0, 40_000);
    let (_, joined) = sync(run, &[], member(3_000)).await;
    assert_eq!(joined.locked, [0]);
    let commit = |offset| [QueuePosition { offset, ..joined.positions[0] }];
    assert_eq!(sync(run, &commit(2), None).await.1.positions[0].offset, 2);
    let mut successor =
        builder(run, "takeover").session_timeout(TIMEOUT).start().await.expect("failed to start");
    run.kill().await;
    let mut read = Vec::new();
    read_until(&mut successor, &mut read, TOTAL - 2).await;
    successor.commit().await.expect("failed to commit");
    let queues = successor.assignment();
    assert_eq!(
        read.iter().find(|message| message.message_queue() == queues[0]).map(MessageView::queue_offset),
        Some(2)
    );

    let (code, late) = sync(run, &commit(2), member(3_000)).await;
    assert_eq!((code, late.locked), (20_000, vec![]));
    assert_eq!(sync(run, &commit(TOTAL + 1), None).await.1.rejected_commits, [0]);
    assert_eq!(committed_sum(&successor, &queues).await, TOTAL);
}

/// A pull consumer's route can be seconds old.
pub async fn pull_does_not_revive_a_deleted_copy(run: &Run) {
    let copy =
        DeleteTopicRequest { group: "broker-c".to_owned(), name: "retired".to_owned(), ..Default::default() };
    run.client().0.admin().timeout(TIMEOUT).delete_topic(copy).await.expect("failed to delete the copy");
    let resource =
        |name: &str| Some(v2::Resource { resource_namespace: String::new(), name: name.to_owned() });
    let broker = Some(v2::Broker { name: "broker-c".to_owned(), ..Default::default() });
    let pull = v2::PullMessageRequest {
        group: resource("late"),
        message_queue: Some(v2::MessageQueue { topic: resource("retired"), broker, ..Default::default() }),
        long_polling_timeout: Some(Default::default()),
        ..Default::default()
    };
    let response = MessagingServiceClient::new(channels(run).remove(0)).pull_message(request(pull)).await;
    let first = response.expect("no response").into_inner().message().await.expect("no status");
    let Some(v2::pull_message_response::Content::Status(status)) = first.and_then(|part| part.content) else {
        panic!("no status");
    };
    assert_eq!(status.code(), v2::Code::TopicNotFound, "{status:?}");
    run.kill().await;
}
