//! The digests behind `mqadmin verify` are equal on all members at a mark, even under concurrent writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::support::{
    Client, OK, cluster, code, digests, message, put_group, put_topic, receive, start, test_permit,
    wait_for_leader, wait_until,
};
use mq_protocol::v2;
use mq_timing::DEADLINE;

/// Sends, receives and acks until `stop` is set, counting stored messages in `stored`.
async fn work(client: Client, stop: Arc<AtomicBool>, stored: Arc<AtomicU64>, number: u64) {
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let sent = client.send(message("t", format!("{number}-{round}"))).await;
        if code(&sent.status) == OK {
            stored.fetch_add(1, Ordering::Relaxed);
        }
        if round % 4 == number % 4 {
            let (_, messages) = client.receive(receive("g", "t", 100)).await;
            for message in messages.iter().step_by(2) {
                client.ack("g", message).await;
            }
        }
    }
}

/// The digests of the log, queues, deliveries and deduplication window all reflect the same log position,
/// however far each replica has advanced.
#[tokio::test(flavor = "multi_thread")]
async fn digests_match_at_every_mark_under_load() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 3);
    let brokers = start(&configs).await;
    let leader_index = wait_for_leader(&brokers).await;
    put_topic(&configs[leader_index], "t", v2::MessageType::Normal).await;
    put_group(&configs[leader_index], "g").await;
    let (stop, stored) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let workers: Vec<_> = (0..6)
        .map(|number| {
            let mut client = Client::for_node(&configs[number % 3]);
            client.id = format!("verify@{number}");
            client.timeout = DEADLINE;
            let work = work(client, Arc::clone(&stop), Arc::clone(&stored), number as u64);
            mq_runtime::tasks::spawn("a client of the test", work)
        })
        .collect();
    let (mut seen, mut digests_by_mark) = (0, Vec::new());
    for _ in 0..5 {
        let before = seen + 20;
        wait_until("more is stored", async || stored.load(Ordering::Relaxed) >= before).await;
        let found = digests(&configs).await;
        for (index, parts) in found.iter().enumerate() {
            assert_eq!(parts.keys().collect::<Vec<_>>(), found[0].keys().collect::<Vec<_>>());
            for (name, part) in parts {
                assert_eq!(part, &found[0][name], "{name} of member {} at a mark", index + 1);
            }
        }
        digests_by_mark.push(found[0].values().map(|part| part.digest.clone()).collect::<Vec<_>>());
        seen = stored.load(Ordering::Relaxed);
    }
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.await.expect("the worker exits");
    }
    digests_by_mark.dedup();
    assert_eq!(digests_by_mark.len(), 5, "each mark has different digests");
    crate::support::stop(brokers).await;
}
