//! A topic in two broker groups on the same nodes: every send is stored once, whichever nodes lead.

use mq_broker::config::GroupSection;
use mq_broker::{Broker, Config};
use mq_protocol::cluster::{PutTopicRequest, QueueOffsetsRequest, TransferLeadershipRequest};
use mq_protocol::v2;
use mq_timing::DEADLINE;

use crate::support::{
    Client, OK, admin, cluster, code, join, message, resource, stop, test_permit, wait_until,
};

const GROUPS: [&str; 2] = ["broker-a", "broker-b"];

async fn started(dir: &std::path::Path) -> (Vec<Config>, Vec<Broker>) {
    let mut configs = cluster(dir, 3);
    for config in &mut configs {
        config.broker.group.push(GroupSection { name: GROUPS[1].into(), ..config.broker.group[0].clone() });
    }
    let brokers = join(&configs).await;
    for group in GROUPS {
        let request = PutTopicRequest { group: group.into(), name: "t".into(), ..Default::default() };
        assert_eq!(admin(&configs[0]).put_topic(request).await.expect("a response").get_ref().code, OK);
    }
    let known = |broker: &Broker| broker.groups().iter().all(|group| group.topic("", "t").is_some());
    wait_until("all know the topic", async || brokers.iter().all(known)).await;
    (configs, brokers)
}

/// Makes the nodes at the given indexes the leaders of the two groups.
pub async fn make_leader(configs: &[Config], brokers: &[Broker], leaders: [usize; 2]) {
    for (group, index) in GROUPS.into_iter().zip(leaders) {
        let member = brokers[index].groups().named(group).expect("a member").clone();
        wait_until("the node is the leader", async || {
            if !member.leadership().borrow().me {
                let request = TransferLeadershipRequest { group: group.into(), target: index as u64 + 1 };
                admin(&configs[index]).transfer_leadership(request).await.expect("a response");
            }
            member.leads()
        })
        .await;
    }
}

async fn stored(config: &Config) -> Vec<u64> {
    let count_in = |group: &'static str| async move {
        let request = QueueOffsetsRequest { group: group.into(), topic: "t".into(), ..Default::default() };
        let response = admin(config).queue_offsets(request).await.expect("a response").into_inner();
        response.topic.expect("a topic").queue_info.iter().map(|queue| queue.max_offset).sum::<u64>()
    };
    futures::future::join_all(GROUPS.map(count_in)).await
}

/// Producer sequences are per broker group, so a send routed to the wrong group would be treated as a
/// duplicate.
#[tokio::test(flavor = "multi_thread")]
async fn native_sends_reach_their_broker_group_when_one_node_leads_both() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (configs, brokers) = started(dir.path()).await;
    make_leader(&configs, &brokers, [0, 0]).await;
    let client = mq_client::Client::builder().brokers([configs[0].client_listen.clone()]).build();
    let producer = client.expect("an address").producer().timeout(DEADLINE).build().expect("the defaults");
    for number in 0..10 {
        producer.send(mq_client::Message::new("t", format!("{number}"))).await.expect("acknowledged");
    }
    assert_eq!(stored(&configs[0]).await, [5, 5]);
    let idempotent = Client::for_node(&configs[0]).with("x-mq-producer", "7,0,1,1");
    assert_eq!(code(&idempotent.send(message("t", "names no group")).await.status), 40_000);
    let misrouted = idempotent.with("x-mq-broker-group", "broker-c");
    assert_eq!(code(&misrouted.send(message("t", "names another")).await.status), 40_400);
    let broker = Some(v2::Broker { name: "broker-c".into(), ..Default::default() });
    let message_queue = Some(v2::MessageQueue { topic: resource("t"), broker, ..Default::default() });
    let request = misrouted.request(v2::QueryOffsetRequest { message_queue, ..Default::default() });
    let response = misrouted.stub.clone().query_offset(request).await.expect("a response").into_inner();
    assert_eq!(code(&response.status), 40_400, "must not return an offset from another broker group");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_send_reaches_the_original_broker_group_through_any_node() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (configs, brokers) = started(dir.path()).await;
    let messages: Vec<_> = (0..40).map(|number| message("t", format!("{number}"))).collect();
    let mut receipts = Vec::new();
    for leaders in [[0, 1], [1, 1], [1, 2]] {
        make_leader(&configs, &brokers, leaders).await;
        for config in &configs {
            let client = Client { id: "one@client".into(), ..Client::for_node(config) };
            receipts
                .push(futures::future::join_all(messages.iter().map(|one| client.store(one.clone()))).await);
        }
    }
    let stored = stored(&configs[0]).await;
    assert!(stored[0] + stored[1] == 40 && !stored.contains(&0), "each once, in both groups: {stored:?}");
    assert!(receipts.iter().all(|offsets| *offsets == receipts[0]), "{receipts:?}");
    stop(brokers).await;
}
