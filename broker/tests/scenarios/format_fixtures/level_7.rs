//! State that needs feature level 7: redriven dead letters and settings changed at run time.

use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::settings_admin_client::SettingsAdminClient;
use mq_protocol::cluster::{
    ListDeadLettersRequest, PutSubscriptionGroupRequest, RedriveDeadLettersRequest, Setting,
    UpdateSettingsRequest,
};
use mq_protocol::v2::{self, MessageType};
use tonic::transport::Channel;

use super::archive::{assert_ok, connect};
use super::consumers::{receive_all, request};
use super::phase::Phase;
use crate::support::{OK, code, handle, resource};

const BODIES: [&str; 4] = ["a", "b", "c", "d"];

pub async fn write(phase: &Phase) {
    phase.create_topic("redriven", MessageType::Normal).await;
    for group in ["owner", "caught-up", "behind"] {
        phase.put_group(group, PutSubscriptionGroupRequest::default()).await;
    }
    for body in BODIES {
        phase.send_text("redriven", body).await;
    }
    assert_eq!(receive_all(phase, "caught-up", "redriven").await, "a#1 b#1 c#1 d#1");
    let (_, messages) = phase.client.receive(request(phase, "owner", "redriven")).await;
    for message in &messages {
        let forward = phase.client.request(v2::ForwardMessageToDeadLetterQueueRequest {
            group: resource(&phase.name("owner")),
            topic: resource(&phase.name("redriven")),
            receipt_handle: handle(message),
            ..Default::default()
        });
        let response = phase.client.stub.clone().forward_message_to_dead_letter_queue(forward).await;
        assert_eq!(code(&response.expect("ForwardMessageToDeadLetterQueue").into_inner().status), OK);
    }
    redrive(phase, &["a", "b", "d"]).await;
    for value in [Some("2h"), None, Some("1h")] {
        let setting = Setting { key: "retention.wait_for_member_s".into(), value: value.map(Into::into) };
        let request = UpdateSettingsRequest { settings: vec![setting], ..Default::default() };
        let response = SettingsAdminClient::new(connect(&phase.api_address)).update_settings(request).await;
        assert_ok(response.expect("UpdateSettings").into_inner().result);
    }
}

pub async fn check(phase: &Phase) {
    let list = ListDeadLettersRequest { consumer_group: phase.name("owner"), ..Default::default() };
    let letters = admin(phase).list_dead_letters(list).await.expect("ListDeadLetters").into_inner().letters;
    assert_eq!(letters.iter().map(|letter| letter.message_id.as_str()).collect::<Vec<_>>(), ["c"]);
    redrive(phase, &BODIES).await;
    assert_eq!(receive_all(phase, "owner", "redriven").await, "a#1 b#1 d#1 c#1");
    assert_eq!(receive_all(phase, "behind", "redriven").await, "a#1 b#1 c#1 d#1");
}

fn admin(phase: &Phase) -> MessageAdminClient<Channel> {
    MessageAdminClient::new(connect(&phase.api_address))
}

async fn redrive(phase: &Phase, ids: &[&str]) {
    let message_ids = ids.iter().map(|id| (*id).to_owned()).collect();
    let request =
        RedriveDeadLettersRequest { consumer_group: phase.name("owner"), message_ids, ..Default::default() };
    assert_ok(
        admin(phase).redrive_dead_letters(request).await.expect("RedriveDeadLetters").into_inner().result,
    );
}
