//! State that needs feature level 8: subscriptions and skipped messages.

use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::subscription_admin_client::SubscriptionAdminClient;
use mq_protocol::cluster::{
    EndSubscriptionRequest, ExplainMessageRequest, GetConsumerProgressRequest, PutSubscriptionGroupRequest,
    ResetOffsetRequest, explain_message_request::By, reset_offset_request::To,
};
use mq_protocol::v2::MessageType;
use mq_remoting::{Client, Frame, request};

use super::archive::{assert_ok, connect};
use super::consumers::receive_all;
use super::phase::Phase;
use crate::remoting::support::ok;

const TOPIC: &str = "subscribed";

pub async fn write(phase: &Phase) {
    let topic = || phase.name(TOPIC);
    phase.create_topic(TOPIC, MessageType::Normal).await;
    for group in ["stopped", "ended", "skipping", "seeking"] {
        phase.put_group(group, PutSubscriptionGroupRequest::default()).await;
    }
    let polled = tokio::join!(receive_all(phase, "stopped", TOPIC), receive_all(phase, "ended", TOPIC));
    assert_eq!(polled, Default::default());
    for body in ["a", "b", "c"] {
        phase.send_text(TOPIC, body).await;
    }
    let end =
        EndSubscriptionRequest { consumer_group: phase.name("ended"), topic: topic(), ..Default::default() };
    let response = SubscriptionAdminClient::new(connect(&phase.api_address)).end_subscription(end).await;
    assert_ok(response.expect("EndSubscription").into_inner().result);
    let (subscription_group, to) = (phase.name("skipping"), Some(To::Offset(2)));
    let reset =
        ResetOffsetRequest { subscription_group, topic: topic(), queue: Some(0), to, ..Default::default() };
    assert_ok(phase.admin().reset_offset(reset).await.expect("ResetOffset").into_inner().result);
    let commit = Frame::request(request::UPDATE_CONSUMER_OFFSET).with("consumerGroup", phase.name("seeking"));
    let commit = commit.with("topic", topic()).with("queueId", 0).with("commitOffset", 1);
    ok(&mut Client::connect(&phase.api_address).await.expect("connects"), commit).await;
}

pub async fn check(phase: &Phase) {
    let mut admin = MessageAdminClient::new(connect(&phase.api_address));
    for (group, expected) in
        [("stopped", Some((3, 0))), ("ended", None), ("skipping", Some((1, 2))), ("seeking", Some((2, 1)))]
    {
        let request = GetConsumerProgressRequest { consumer_group: phase.name(group), ..Default::default() };
        let response = admin.get_consumer_progress(request).await.expect("GetConsumerProgress").into_inner();
        let topic = response.consumer_groups[0].topics.first();
        assert_eq!(
            topic.map(|topic| (topic.queues[0].lag, topic.skipped.unwrap_or_default().reset)),
            expected,
            "{group}"
        );
    }
    let (consumer_group, by) = (phase.name("skipping"), Some(By::MessageId("b".into())));
    let request =
        ExplainMessageRequest { consumer_group, topic: phase.name(TOPIC), by, ..Default::default() };
    assert_eq!(
        admin.explain_message(request).await.expect("ExplainMessage").into_inner().messages[0].skip_reason,
        "reset"
    );
}
