//! Brokers on small volumes of their own that fill up.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use mq_protocol::cluster::{GetStatusRequest, TransferLeadershipRequest};
use mq_protocol::v2;

use crate::processes::{formed, run_on_a_volume, status};
use crate::support::{
    Client, OK, admin, cluster, code, dev, digests, message, put_group, put_topic, receive, turn, until,
};

/// Takes all that is left of the volume.
fn fill(volume: &Path) {
    let mut filler =
        std::fs::File::options().create(true).append(true).open(volume.join("filler")).expect("a file");
    let bytes = vec![1; 1 << 20];
    while filler.write_all(&bytes).is_ok() {}
}

/// RB-33, RB-34: the volume is filled to its last byte under load. Sends are refused in a way that clients repeat; what was
/// confirmed is received and acknowledged in the headroom; when the filler goes, sends go on by themselves.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_volume_is_drained_and_heals_itself() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = dev(folder.path());
    (config.log.segment_size, config.disk.headroom_bytes) = (16 << 20, 8 << 20);
    let (mut broker, volume) = run_on_a_volume(&config, 64);
    let client = Client::of(&config);
    formed(&[config]).await;
    until("it serves", async || code(&client.send(message("t", "0")).await.status) == OK).await;
    until("headroom is kept", async || {
        std::fs::metadata(volume.join("headroom")).is_ok_and(|found| found.len() == 8 << 20)
    })
    .await;

    let filling = {
        let volume = volume.clone();
        tokio::task::spawn_blocking(move || fill(&volume))
    };
    let began = Instant::now();
    let (mut confirmed, mut refused) = (1, 0);
    while refused < 20 {
        assert!(began.elapsed() < Duration::from_secs(20), "sends are never refused");
        match client.send(message("t", vec![b'x'; 512])).await.status.expect("a status").code {
            OK => confirmed += 1,
            42_900 => {
                refused += 1;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            other => panic!("neither confirmed nor refused: {other}"),
        }
    }
    filling.await.expect("fills");
    assert!(broker.0.try_wait().expect("asked").is_none(), "it goes on");

    let mut drained = 0;
    while drained < confirmed {
        let (code_, messages) = client.receive(receive("g", "t", 2_000)).await;
        assert_eq!(code_, OK, "{drained} of {confirmed} received");
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            drained += 1;
        }
    }
    assert_eq!(drained, confirmed, "all that was confirmed, and nothing else");
    assert_eq!(code(&client.send(message("t", "still full")).await.status), 42_900);

    std::fs::remove_file(volume.join("filler")).expect("removes the filler");
    let healed = Instant::now();
    until("sends go on", async || code(&client.send(message("t", "again")).await.status) == OK).await;
    assert!(healed.elapsed() < Duration::from_secs(30));
    until("headroom is kept again", async || {
        std::fs::metadata(volume.join("headroom")).is_ok_and(|found| found.len() == 8 << 20)
    })
    .await;
    let (_, messages) = client.receive(receive("g", "t", 2_000)).await;
    assert_eq!(messages.iter().map(|message| message.body.clone()).collect::<Vec<_>>(), ["again"]);
}

/// RB-34, RB-37: the smallest volume fills with the log itself. Leadership leaves it and sends go on; when the messages are
/// consumed it gives their files up like the others, although it takes no entries, and catches up.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_full_of_its_own_log_hands_over_follows_retention_and_catches_up() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        (config.log.segment_size, config.log.frame_limit) = (4 << 20, 1 << 20);
        config.limits.body_bytes_max = 256 << 10;
        config.disk.headroom_bytes = 16 << 20;
        config.retention.clean_interval_ms = 200;
    }
    let _running: Vec<_> =
        configs.iter().zip([56, 256, 256]).map(|(one, mib)| run_on_a_volume(one, mib)).collect();
    let (small, large) = (&configs[0], &configs[1]);
    formed(&configs).await;
    put_topic(large, "t", v2::MessageType::Normal).await;
    put_group(large, "g").await;
    until("the small one leads", async || {
        let request = TransferLeadershipRequest { group: String::new(), target: 1 };
        status(small).await.leader_id == 1 || admin(large).transfer_leadership(request).await.is_err()
    })
    .await;
    let (client, mut confirmed) = (Client::of(large), 0);
    let disk =
        async || admin(small).get_status(GetStatusRequest::default()).await.expect("it runs").into_inner();
    let began = Instant::now();
    while status(large).await.log_end < status(small).await.log_end + (1 << 20) || !disk().await.disk_closed {
        assert!(began.elapsed() < Duration::from_secs(60), "{confirmed} sends, {:?}", disk().await);
        let answer = code(&client.send(message("t", vec![1; 256 << 10])).await.status);
        assert!([OK, 42_900].contains(&answer), "{answer}");
        confirmed += u32::from(answer == OK);
        tokio::time::sleep(Duration::from_millis(15)).await;
    }
    let leads = status(large).await.leader_id;
    assert_ne!(leads, 1);
    // The next leader has never had an entry confirmed by the full one.
    let request = TransferLeadershipRequest { group: String::new(), target: 5 - leads };
    admin(large).transfer_leadership(request).await.expect("answered");
    until("the other one leads", async || status(large).await.leader_id == 5 - leads).await;

    while confirmed > 0 {
        let (answer, messages) = client.receive(receive("g", "t", 2_000)).await;
        assert_eq!(answer, OK, "{confirmed} are missing");
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            confirmed -= 1;
        }
    }
    until("it has caught up", async || status(small).await.log_end == status(large).await.log_end).await;
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
}
