//! Compile-time checks of the public API.

use std::time::Duration;

use mq_client::admin::{MemberGroup, Replacement};
use mq_client::{Client, Message};

fn assert_send(_: impl Future + Send) {}

/// The futures are never polled, so nothing is sent.
#[test]
fn futures_can_be_spawned() {
    let client = Client::builder().brokers(["127.0.0.1:1"]).build().expect("valid address");
    let (admin, group) = (client.admin(), MemberGroup::Name);
    let replacement =
        Replacement { old: 1, node: String::new(), raft_address: String::new(), within: Duration::ZERO };
    assert_send(client.producer().build().expect("valid settings").send(Message::new("t", "body")));
    assert_send(admin.cluster_status());
    assert_send(admin.put_topic(Default::default()));
    assert_send(admin.list_given_up(Default::default()));
    assert_send(admin.digest("", 0, None));
    assert_send(admin.name_digest());
    assert_send(admin.get_kv("", ""));
    assert_send(admin.put_kv("", "", "", None));
    assert_send(admin.forget_broker_group(""));
    assert_send(admin.raise_feature_level(None));
    assert_send(admin.replace_member(&group, &replacement, drop));
}
