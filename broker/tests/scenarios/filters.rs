//! Members of one consumer group that subscribe with different filters.

use crate::support::{
    Client, OK, admin, dev_config, message, put_group, put_topic, receive_and_hold, start, wait_until,
};
use mq_protocol::cluster::{ContradictingFilters, ListSubscriptionGroupsRequest};
use mq_protocol::v2;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

/// The conflict is reported, with clients and filters, for as long as it lasts. Matching messages are still
/// delivered.
#[tokio::test(flavor = "multi_thread")]
async fn conflicting_filters_in_a_group_are_reported() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Normal).await;
    put_group(&config, "g").await;
    let client_with_id = |id: &str| Client { id: id.to_owned(), ..Client::for_node(&config) };
    let (one, two) = (client_with_id("one@client"), client_with_id("two@client"));
    let tag_request = |tags: &str| v2::ReceiveMessageRequest {
        filter_expression: Some(v2::FilterExpression {
            r#type: v2::FilterType::Tag as i32,
            expression: tags.to_owned(),
        }),
        ..receive_and_hold("g", "t", 300)
    };
    let conflicts = async || -> Vec<ContradictingFilters> {
        let list = admin(&config).list_subscription_groups(ListSubscriptionGroupsRequest::default()).await;
        let groups = list.expect("a response").into_inner().groups;
        groups.into_iter().find(|group| group.name == "g").expect("listed").contradicting_filters
    };
    let send = async |tag: &str, body: &str| {
        let mut message = message("t", body.to_owned());
        message.system_properties.get_or_insert_default().tag = Some(tag.to_owned());
        one.store(message).await;
    };
    let bodies = |messages: &[v2::Message]| -> Vec<Vec<u8>> {
        messages.iter().map(|message| message.body.to_vec()).collect()
    };
    for client in [&one, &two] {
        send("a", "first").await;
        let (status, messages) = client.receive(tag_request("a")).await;
        assert_eq!((status, bodies(&messages)), (OK, vec![b"first".to_vec()]));
    }
    assert_eq!(conflicts().await, [], "all members use the same filter");
    // Each message is matched against the filter of the first receive that reaches it.
    send("b", "second").await;
    let (status, messages) = two.receive(tag_request("b")).await;
    assert_eq!((status, bodies(&messages)), (OK, vec![b"second".to_vec()]), "matches this member's filter");
    let found = conflicts().await;
    assert_eq!((found.len(), found[0].topic.as_str()), (1, "t"));
    let mut clients: Vec<_> =
        found[0].clients.iter().map(|client| (client.client_id.clone(), client.filter.clone())).collect();
    clients.sort();
    let mut expected = [(one.id.clone(), "a".to_owned()), (two.id.clone(), "b".to_owned())];
    expected.sort();
    assert_eq!(clients, expected);
    let mut registry = Registry::default();
    brokers[0].register_metrics(&mut registry);
    wait_until("the metric reports the conflict", async || {
        let mut text = String::new();
        encode(&mut text, &registry).expect("text");
        let line = text.lines().find(|line| line.starts_with("raftmq_contradicting_filters{"));
        line.is_some_and(|line| line.contains("consumer_group=\"g\"") && line.ends_with(" 2"))
    })
    .await;
    two.receive(tag_request("a")).await;
    assert_eq!(conflicts().await, [], "the filters agree again");
    crate::support::stop(brokers).await;
}
