//! Compile-time checks of the public API.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use mq_client::admin::{MemberGroup, Replacement};
use mq_client::{Client, ClientBuilder, Message, MessageView, Resolution, SendReceipt};

fn assert_send(_: impl Future + Send) {}

const fn assert_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
const _: () = assert_auto_traits::<(ClientBuilder, Message, MessageView, SendReceipt)>();

/// The futures are never polled, so nothing is sent.
#[test]
fn futures_can_be_spawned() {
    let client = Client::builder().brokers(["127.0.0.1:1"]).build().expect("valid address");
    let (admin, group) = (client.admin(), MemberGroup::Name);
    let replacement =
        Replacement { old: 1, node: String::new(), raft_address: String::new(), within: Duration::ZERO };
    assert_send(client.producer().build().expect("valid settings").send(Message::new("t", "body")));
    let producer = client.producer().build().expect("valid settings");
    assert_send(producer.send_batch([Message::new("t", "body")]));
    assert_send(async {
        producer
            .recall(&producer.send_after(Message::new("t", "body"), Duration::ZERO).await.ok()?.recall_handle)
            .await
            .ok()
    });
    assert_send(async {
        let producer =
            client.producer().transactional(|_| async { Resolution::Unknown }).start().await.ok()?;
        producer.prepare(Message::new("t", "body")).await.ok()?.commit().await.ok()
    });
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
