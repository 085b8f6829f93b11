//! State that needs feature level 9: consume modes, and limits changed at run time.

use mq_protocol::cluster::settings_admin_client::SettingsAdminClient;
use mq_protocol::cluster::{PutSubscriptionGroupRequest, Setting, UpdateSettingsRequest};
use mq_protocol::v2::MessageType;
use mq_remoting::Client;

use super::archive::{assert_ok, connect};
use super::phase::Phase;
use crate::remoting::popping::{ack, assignment, handles, join, pop, set_mode};
use crate::remoting::support::ok;
use crate::support::{OK, code};

const TOPIC: &str = "popped";
const PROPERTIES_MAX: usize = 100;

pub async fn write(phase: &Phase) {
    let (client, topic) =
        (&mut Client::connect(&phase.api_address).await.expect("connects"), phase.name(TOPIC));
    phase.create_topic(TOPIC, MessageType::Normal).await;
    for (group, modes) in [("popping", &["POP"][..]), ("returned", &["POP", "PULL"])] {
        phase.put_group(group, PutSubscriptionGroupRequest::default()).await;
        for mode in modes {
            ok(client, set_mode(&phase.name(group), &topic, mode, 2)).await;
        }
    }
    phase.send_text(TOPIC, "a").await;
    phase.save_token("pop-handle", handles(&ok(client, pop(&phase.name("popping"), &topic)).await).remove(0));
    let setting =
        Setting { key: "limits.properties_count_max".into(), value: Some(PROPERTIES_MAX.to_string()) };
    let request = UpdateSettingsRequest { settings: vec![setting], ..Default::default() };
    let response = SettingsAdminClient::new(connect(&phase.api_address)).update_settings(request).await;
    assert_ok(response.expect("UpdateSettings").into_inner().result);
}

pub async fn check(phase: &Phase) {
    let (client, topic) =
        (&mut Client::connect(&phase.api_address).await.expect("connects"), phase.name(TOPIC));
    let request = ack(&phase.token("pop-handle")).with("consumerGroup", phase.name("popping"));
    ok(client, request.with("topic", &topic)).await;
    for (group, expected) in [("popping", "POP [-1]"), ("returned", "PULL [0]")] {
        join(client, "member", &phase.name(group), &topic).await;
        assert_eq!(assignment(client, "member", &phase.name(group), &topic).await, expected);
    }
    for count in [PROPERTIES_MAX, PROPERTIES_MAX + 1] {
        let mut message = phase.message(TOPIC, &format!("properties-{count}"), |_| {});
        message.user_properties = (0..count).map(|key| (format!("key{key}"), "value".to_owned())).collect();
        assert_eq!(code(&phase.client.send(message).await.status) == OK, count <= PROPERTIES_MAX, "{count}");
    }
}
