//! Long-poll timing.

use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_protocol::v2;
use mq_timing::{speed_bound, speed_bounds};
use tokio_stream::StreamExt as _;

use crate::pop::bodies;
use crate::receiving::timed;
use crate::support::{
    Client, OK, dev_config, message, receive_and_hold, stable_leader, start, started_with, wait_for_leader,
};

/// Returns whether `took` is in the range, whose end is a speed bound.
fn lasted_ms(took: Duration, from: u64, to: u64) -> bool {
    (Duration::from_millis(from)..speed_bound(Duration::from_millis(to))).contains(&took)
}

async fn check_available_message_is_returned_at_once(client: &Client) {
    client.store(message("waiting", "there")).await;
    let mut quickest = Duration::MAX;
    for group in ["g1", "g2", "g3", "g4", "g5"] {
        let (took, status, messages) = timed(client, receive_and_hold(group, "waiting", 5_000)).await;
        assert_eq!((status, messages.len()), (OK, 1), "an available message is returned");
        quickest = quickest.min(took);
    }
    assert!(quickest < speed_bound(Duration::from_millis(100)), "{quickest:?}");
}

/// Scaled down to a maximum poll time of 6 s instead of 20 s.
#[tokio::test(flavor = "multi_thread")]
async fn long_poll_returns_on_a_message_or_before_the_client_deadline() {
    assert_eq!(Config::default().limits.poll_ms_max, 20_000);
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.limits.poll_ms_max = 6_000;
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    check_available_message_is_returned_at_once(&client).await;

    let with_deadline = |seconds| Client { timeout: Duration::from_secs(seconds), ..client.clone() };
    let empty = async {
        let poller = with_deadline(40);
        let (took, status, messages) = timed(&poller, receive_and_hold("g", "empty", 5_000)).await;
        assert_eq!((status, messages.len()), (40_401, 0));
        assert!(lasted_ms(took, 4_500, 5_500), "a poll of 5 s took {took:?}");
    };
    // The official Rust client sets the poll time equal to the deadline.
    let as_rust = async {
        let poller = with_deadline(40);
        let (took, status, _) = timed(&poller, receive_and_hold("g", "rust", 40_000)).await;
        assert!(status == 40_401 && lasted_ms(took, 5_500, 6_500), "{status} after {took:?}");
        assert!(took < Duration::from_secs(30), "the maximum poll time was ignored: {took:?}");
    };
    // The broker responds only 300 ms before this deadline.
    let short = async {
        if !speed_bounds() {
            return;
        }
        let poller = with_deadline(3);
        let (took, status, _) = timed(&poller, receive_and_hold("g", "short", 3_000)).await;
        assert!(status == 40_401 && lasted_ms(took, 2_000, 2_950), "{status} after {took:?}");
    };
    // The Go simple consumer sets no poll time.
    let as_go = async {
        for seconds in if speed_bounds() { vec![3, 8] } else { vec![40] } {
            let poller = with_deadline(seconds);
            let request =
                v2::ReceiveMessageRequest { long_polling_timeout: None, ..receive_and_hold("g", "go", 0) };
            let (took, status, _) = timed(&poller, request).await;
            assert!(
                status == 40_401 && lasted_ms(took, 1_000, seconds * 1_000 - 50),
                "{status} after {took:?}"
            );
        }
    };
    let woken = async {
        let poller = with_deadline(40);
        poller.receive(receive_and_hold("g", "woken", 100)).await;
        let mut quickest = Duration::MAX;
        for number in 0..5 {
            let waiting = poller.receive(receive_and_hold("g", "woken", 5_000));
            let storing = async {
                tokio::time::sleep(Duration::from_millis(300)).await;
                poller.store(message("woken", number.to_string())).await;
                Instant::now()
            };
            let ((status, messages), stored) = tokio::join!(waiting, storing);
            assert_eq!((status, bodies(&messages)), (OK, vec![number.to_string()]));
            quickest = quickest.min(stored.elapsed());
        }
        assert!(
            quickest < speed_bound(Duration::from_millis(200)),
            "woken {quickest:?} after the send was acknowledged"
        );
    };
    tokio::join!(empty, as_rust, short, as_go, woken);
    crate::support::stop(brokers).await;
}

/// Java 5.0.3 sends no polling timeout. Only the node that holds its telemetry stream knows its request timeout.
#[tokio::test(flavor = "multi_thread")]
async fn poll_without_a_timeout_leaves_half_the_request_timeout_of_the_client() {
    let (_env, configs, brokers) = started_with(3, stable_leader).await;
    crate::support::put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let follower = (wait_for_leader(&brokers).await + 1) % 3;
    let client = Client { timeout: Duration::from_secs(36), ..Client::for_node(&configs[follower]) };
    let subscription = v2::Subscription { group: crate::support::resource("g"), ..Default::default() };
    let settings = v2::Settings {
        request_timeout: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        pub_sub: Some(v2::settings::PubSub::Subscription(subscription)),
        ..Default::default()
    };
    let commands = tokio_stream::iter([crate::telemetry::command(settings)]).chain(tokio_stream::pending());
    let mut stream =
        client.stub.clone().telemetry(client.request(commands)).await.expect("open").into_inner();
    stream.message().await.expect("a stream").expect("the settings");
    let request = v2::ReceiveMessageRequest { long_polling_timeout: None, ..receive_and_hold("g", "t", 0) };
    let (took, status, _) = timed(&client, request).await;
    assert!(status == 40_401 && lasted_ms(took, 5_500, 8_500), "{status} after {took:?}");
    assert!(took < Duration::from_secs(20), "the poll ran to its maximum");
    drop(stream);
    crate::support::stop(brokers).await;
}
