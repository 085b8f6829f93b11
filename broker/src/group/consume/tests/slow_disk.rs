//! Tests that a selection blocked on disk delays only receives of the same group and topic.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mq_timing::{DEADLINE, speed_bound};

use super::{NEVER_MS, Node, SUBSCRIPTION, bodies, handle, poll};

/// Simulates a selection blocked on disk: holds the reservation lock until the returned sender is used.
fn block_selection(node: &Node) -> (mpsc::Sender<()>, JoinHandle<()>) {
    let key = node.consumer.resolve(SUBSCRIPTION).expect("topic and group exist").key();
    let shared = node.consumer.selector.reservations(key);
    let ((locked_tx, locked_rx), (unblock_tx, unblock_rx)) = (mpsc::channel(), mpsc::channel());
    let thread = std::thread::spawn(move || {
        let _locked = shared.reservations.lock();
        locked_tx.send(()).expect("the test is waiting");
        unblock_rx.recv_timeout(DEADLINE).expect("the test unblocks the thread");
    });
    locked_rx.recv().expect("the thread holds the lock");
    (unblock_tx, thread)
}

#[tokio::test]
async fn blocked_selection_does_not_block_the_runtime() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Node::with_topic(dir.path(), 1).await;
    node.send([(0, "a", "1".to_owned()), (0, "a", "2".to_owned())]).await;
    let mut one = poll(NEVER_MS);
    one.batch = 1;
    let first = node.receive(one.clone()).await;
    assert_eq!(bodies(&first), ["1"]);

    let (unblock, slow) = block_selection(&node);

    // The runtime has one thread: if the second receive blocked it, the ack could not complete.
    let began = Instant::now();
    let meanwhile = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(node.ack(&[handle(&first[0])]).await[0].is_ok());
        let elapsed = began.elapsed();
        unblock.send(()).expect("the thread is waiting");
        elapsed
    };
    let (second, elapsed) = tokio::join!(node.receive(one), meanwhile);
    assert!(elapsed < speed_bound(Duration::from_secs(5)), "{elapsed:?}");
    assert_eq!(bodies(&second), ["2"]);
    slow.join().expect("the thread does not panic");
    node.stop().await;
}

/// Receives that need the same files queue up instead of exhausting the blocking thread pool.
#[test]
fn receives_waiting_for_disk_share_one_blocking_thread() {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).max_blocking_threads(4).enable_all().build().expect("a runtime");
    let dir = tempfile::tempdir().expect("temp dir");
    runtime.block_on(async {
        let node = Node::with_topic(dir.path(), 1).await;
        node.send((0..8).map(|number| (0, "a", number.to_string()))).await;
        let (unblock, slow) = block_selection(&node);
        let mut one = poll(NEVER_MS);
        one.batch = 1;
        let receives = futures::future::join_all((0..8).map(|_| node.receive(one.clone())));
        let meanwhile = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let free = tokio::task::spawn_blocking(|| ());
            let free = tokio::time::timeout(DEADLINE / 2, free).await;
            unblock.send(()).expect("the thread is waiting");
            assert!(free.is_ok(), "the blocking pool is exhausted");
        };
        let (received, ()) = tokio::join!(receives, meanwhile);
        let mut got: Vec<String> = received.iter().flat_map(|one| bodies(one)).collect();
        got.sort();
        assert_eq!(got, (0..8).map(|number| number.to_string()).collect::<Vec<_>>());
        slow.join().expect("the thread does not panic");
        node.stop().await;
    });
}
