//! A topic in two broker groups on the same nodes: every send is stored once, whoever leads which.

use mq_broker::config::GroupSection;
use mq_broker::{Broker, Config};
use mq_protocol::cluster::{PutTopicRequest, QueueOffsetsRequest, TransferLeadershipRequest};
use mq_protocol::v2;

use crate::support::{Client, OK, admin, cluster, code, join, message, resource, stop, turn, until};

const GROUPS: [&str; 2] = ["broker-a", "broker-b"];

async fn started(folder: &std::path::Path) -> (Vec<Config>, Vec<Broker>) {
    let mut configs = cluster(folder, 3);
    for config in &mut configs {
        config.broker.group.push(GroupSection { name: GROUPS[1].into(), ..config.broker.group[0].clone() });
    }
    let brokers = join(&configs).await;
    for group in GROUPS {
        let request = PutTopicRequest { group: group.into(), name: "t".into(), ..Default::default() };
        assert_eq!(admin(&configs[0]).put_topic(request).await.expect("answered").get_ref().code, OK);
    }
    let known = |broker: &Broker| broker.groups().iter().all(|group| group.topic("", "t").is_some());
    until("all know the topic", async || brokers.iter().all(known)).await;
    (configs, brokers)
}

/// The nodes at these places lead the two groups.
async fn lead(configs: &[Config], brokers: &[Broker], places: [usize; 2]) {
    for (group, place) in GROUPS.into_iter().zip(places) {
        let here = brokers[place].groups().named(group).expect("a member").clone();
        until("it leads", async || {
            if !here.leadership().borrow().me {
                let request = TransferLeadershipRequest { group: group.into(), target: place as u64 + 1 };
                admin(&configs[place]).transfer_leadership(request).await.expect("answered");
            }
            here.leads()
        })
        .await;
    }
}

async fn stored(config: &Config) -> Vec<u64> {
    let of = |group: &'static str| async move {
        let request = QueueOffsetsRequest { group: group.into(), topic: "t".into(), ..Default::default() };
        let answer = admin(config).queue_offsets(request).await.expect("answered").into_inner();
        answer.topic.expect("a topic").queue_info.iter().map(|queue| queue.max_offset).sum::<u64>()
    };
    futures::future::join_all(GROUPS.map(of)).await
}

/// P1, P14: sequences count per broker group; one that went to the other group would be taken for a repeat there.
#[tokio::test(flavor = "multi_thread")]
async fn native_sends_reach_their_broker_group_when_one_node_leads_both() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let (configs, brokers) = started(folder.path()).await;
    lead(&configs, &brokers, [0, 0]).await;
    let client = mq_client::Client::builder().brokers([configs[0].client_listen.clone()]).build();
    let producer = client.expect("an address").producer().build().expect("the defaults");
    for number in 0..10 {
        producer.send(mq_client::Message::new("t", format!("{number}"))).await.expect("confirmed");
    }
    assert_eq!(stored(&configs[0]).await, [5, 5]);
    let numbered = Client::of(&configs[0]).with("x-mq-producer", "7,0,1,1");
    assert_eq!(code(&numbered.send(message("t", "names no group")).await.status), 40_000);
    let lost = numbered.with("x-mq-broker-group", "broker-c");
    assert_eq!(code(&lost.send(message("t", "names another")).await.status), 40_400);
    let broker = Some(v2::Broker { name: "broker-c".into(), ..Default::default() });
    let message_queue = Some(v2::MessageQueue { topic: resource("t"), broker, ..Default::default() });
    let asked = lost.request(v2::QueryOffsetRequest { message_queue, ..Default::default() });
    let answer = lost.stub.clone().query_offset(asked).await.expect("answered").into_inner();
    assert_eq!(code(&answer.status), 40_400, "no position of another group's queue");
    stop(brokers).await;
}

/// P12, P15
#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_send_finds_the_first_ones_broker_group_at_any_node_whoever_leads() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let (configs, brokers) = started(folder.path()).await;
    let messages: Vec<_> = (0..40).map(|number| message("t", format!("{number}"))).collect();
    let mut receipts = Vec::new();
    for places in [[0, 1], [1, 1], [1, 2]] {
        lead(&configs, &brokers, places).await;
        for config in &configs {
            let client = Client { id: "one@client".into(), ..Client::of(config) };
            receipts
                .push(futures::future::join_all(messages.iter().map(|one| client.store(one.clone()))).await);
        }
    }
    let stored = stored(&configs[0]).await;
    assert!(stored[0] + stored[1] == 40 && !stored.contains(&0), "each once, in both groups: {stored:?}");
    assert!(receipts.iter().all(|offsets| *offsets == receipts[0]), "{receipts:?}");
    stop(brokers).await;
}
