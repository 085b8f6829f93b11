//! A pick that waits for its disk holds up nobody but those who want the same.

use std::sync::Arc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::group::consume::selector::PickKey;
use crate::state::keys::GroupRef;

use super::{Node, bodies, handle, poll};

#[tokio::test]
async fn a_pick_that_waits_for_files_does_not_hold_up_the_runtime() {
    let dir = tempfile::tempdir().expect("a folder");
    let node = Node::with_topic(dir.path(), 1).await;
    node.send([(0, "a", "1".to_owned()), (0, "a", "2".to_owned())]).await;
    let mut one = poll(1_000);
    one.batch = 1;
    let first = node.receive(one.clone()).await;
    assert_eq!(bodies(&first), ["1"]);

    let (topic, group) = (node.view.topic("", "t").expect("there"), node.view.group("", "g").expect("there"));
    let group = GroupRef { id: group.id, incarnation: group.incarnation };
    let key = PickKey { group, topic_id: topic.id, incarnation: topic.incarnation };
    let picker = Arc::clone(&node.consumer.picker);
    let ((held, is_held), (end, ends)) = (mpsc::channel(), mpsc::channel::<()>());
    let slow = std::thread::spawn(move || {
        picker.occupied(key, || {
            held.send(()).expect("the test waits");
            ends.recv_timeout(Duration::from_secs(20)).expect("the test goes on");
        });
    });
    is_held.recv().expect("the thread runs");

    // This runtime has one thread: if the second receive blocked it, nothing else would move.
    let began = Instant::now();
    let meanwhile = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(node.ack(&[handle(&first[0])]).await[0].is_ok());
        let passed = began.elapsed();
        end.send(()).expect("the thread waits");
        passed
    };
    let (second, passed) = tokio::join!(node.receive(one), meanwhile);
    assert!(passed < Duration::from_secs(5), "{passed:?}");
    assert_eq!(bodies(&second), ["2"]);
    slow.join().expect("it ends well");
    node.stop().await;
}

/// Receives that wait for the same files wait for each other, and leave threads that may wait to everybody else.
#[test]
fn many_receives_that_wait_for_files_take_one_thread() {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).max_blocking_threads(4).enable_all().build().expect("a runtime");
    let dir = tempfile::tempdir().expect("a folder");
    runtime.block_on(async {
        let node = Node::with_topic(dir.path(), 1).await;
        node.send((0..8).map(|number| (0, "a", number.to_string()))).await;
        let (topic, group) =
            (node.view.topic("", "t").expect("there"), node.view.group("", "g").expect("there"));
        let (key, picker) = (PickKey::of(&group, &topic), Arc::clone(&node.consumer.picker));
        let ((held, is_held), (end, ends)) = (mpsc::channel(), mpsc::channel::<()>());
        let slow = std::thread::spawn(move || {
            picker.occupied(key, || {
                held.send(()).expect("the test waits");
                ends.recv_timeout(Duration::from_secs(20)).expect("the test goes on");
            });
        });
        is_held.recv().expect("the thread runs");
        let mut one = poll(1_000);
        one.batch = 1;
        let receives = futures::future::join_all((0..8).map(|_| node.receive(one.clone())));
        let meanwhile = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let free = tokio::task::spawn_blocking(|| ());
            let free = tokio::time::timeout(Duration::from_secs(5), free).await;
            end.send(()).expect("the thread waits");
            assert!(free.is_ok(), "all threads that may wait do");
        };
        let (received, ()) = tokio::join!(receives, meanwhile);
        let mut got: Vec<String> = received.iter().flat_map(|one| bodies(one)).collect();
        got.sort();
        assert_eq!(got, (0..8).map(|number| number.to_string()).collect::<Vec<_>>());
        slow.join().expect("it ends well");
        node.stop().await;
    });
}
