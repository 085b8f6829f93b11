//! Brokers on small volumes that fill up.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, DeleteTopicRequest, GetStatusRequest, GetStatusResponse, Setting,
    TransferLeadershipRequest, UpdateSettingsRequest,
};
use mq_protocol::v2;
use mq_timing::{DEADLINE, speed_bound};
use rustix::process::Signal;

use crate::child_process::{ChildGuard, run_on_a_volume, status, wait_until_formed};
use crate::delay::{delayed, id, now_ms};
use crate::disk_pressure::{HOUR_MS, Log, SEGMENTS};
use crate::support::{
    Client, OK, admin, admin_request, cluster, code, dev_config, digests, message, put_group, put_topic,
    receive_and_hold, retained, stable_leader, test_permit, wait_until,
};
use crate::thinning::{Shared, bytes_on_disk, skipped};

/// Fills the volume, but not the headroom. Free space is measured before each write, because the broker writes too.
fn fill(volume: &Path) {
    let mut filler =
        std::fs::File::options().create(true).append(true).open(volume.join("filler")).expect("a file");
    let bytes = vec![1; 1 << 20];
    loop {
        let stats = rustix::fs::statvfs(volume).expect("statvfs");
        let free = usize::try_from(stats.f_bavail * stats.f_frsize).expect("in range");
        let released = std::fs::metadata(volume.join("headroom")).expect("the headroom").len() == 0;
        if released || free == 0 || filler.write_all(&bytes[..free.min(bytes.len())]).is_err() {
            return;
        }
    }
}

async fn node_status(config: &Config) -> GetStatusResponse {
    admin(config).get_status(GetStatusRequest::default()).await.expect("the process is running").into_inner()
}

/// Waits until the broker has measured a nearly full volume, so that sends cannot outrun its disk monitor.
async fn wait_until_measured(config: &Config, volume: &Path) {
    wait_until("the disk usage is measured", async || {
        let stats = rustix::fs::statvfs(volume).expect("statvfs");
        let used_percent = (stats.f_blocks - stats.f_bfree) * 100 / stats.f_blocks;
        used_percent < config.disk.refuse_percent
            || node_status(config).await.disk_used_percent >= used_percent
    })
    .await;
}

/// Transfers leadership through `config` until it reports `target` as the leader.
async fn transfer_to(config: &Config, target: u64) {
    wait_until("the target leads", async || {
        if status(config).await.leader_id == target {
            return true;
        }
        let request = TransferLeadershipRequest { group: String::new(), target };
        admin(config).transfer_leadership(admin_request(request)).await.expect("a response");
        false
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn a_broker_survives_another_program_taking_its_headroom() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    (config.log.segment_size, config.disk.headroom_bytes) = (16 << 20, 8 << 20);
    let (mut broker, volume) = run_on_a_volume(&config, 128);
    let client = Client::for_node(&config);
    wait_until_formed(std::slice::from_ref(&config)).await;
    wait_until("the broker is serving", async || code(&client.send(message("t", "0")).await.status) == OK)
        .await;
    let filler =
        std::fs::File::options().create(true).append(true).open(volume.join("filler")).expect("a file");
    wait_until("the headroom is used up", async || {
        let stats = rustix::fs::statvfs(&volume).expect("statvfs");
        let excess = (stats.f_bavail * stats.f_frsize).saturating_sub(900 << 10);
        (&filler).write_all(&vec![1; excess.div_ceil(2) as usize]).expect("fits");
        excess == 0 && node_status(&config).await.disk_closed
    })
    .await;
    // A checkpoint that has begun needs the rest.
    tokio::time::sleep(Duration::from_secs(2)).await;
    while (&filler).write_all(&[1; 4_096]).is_ok() {}
    // Longer than the interval between checkpoints.
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert!(broker.0.try_wait().expect("process status").is_none(), "the broker is still running");
    filler.set_len(0).expect("frees the space");
    wait_until("sends resume", async || code(&client.send(message("t", "1")).await.status) == OK).await;
}

/// The volume fills completely under load. Sends are rejected with a retryable code, acknowledged messages
/// can still be received and acked using the headroom, and sends resume once space is freed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn full_volume_can_be_drained_and_recovers() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    (config.log.segment_size, config.disk.headroom_bytes) = (16 << 20, 8 << 20);
    // The headroom is less than a tenth of the volume, so usage stays above the watermark once it is released.
    let (mut broker, volume) = run_on_a_volume(&config, 128);
    let client = Client::for_node(&config);
    wait_until_formed(&[config]).await;
    wait_until("the broker is serving", async || code(&client.send(message("t", "0")).await.status) == OK)
        .await;
    wait_until("the headroom is reserved", async || {
        std::fs::metadata(volume.join("headroom")).is_ok_and(|found| found.len() == 8 << 20)
    })
    .await;

    let filling = {
        let volume = volume.clone();
        tokio::task::spawn_blocking(move || fill(&volume))
    };
    let start_time = Instant::now();
    let (mut acknowledged, mut rejected) = (1, 0);
    while rejected < 20 {
        assert!(start_time.elapsed() < DEADLINE, "sends were never rejected");
        match client.send(message("t", vec![b'x'; 512])).await.status.expect("a status").code {
            OK => acknowledged += 1,
            42_900 => {
                rejected += 1;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            other => panic!("neither acknowledged nor rejected: {other}"),
        }
    }
    filling.await.expect("fills");
    assert!(broker.0.try_wait().expect("process status").is_none(), "the broker is still running");

    let mut drained = 0;
    while drained < acknowledged {
        let (receive_code, messages) = client.receive(receive_and_hold("g", "t", 2_000)).await;
        assert_eq!(receive_code, OK, "{drained} of {acknowledged} received");
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            drained += 1;
        }
    }
    assert_eq!(drained, acknowledged, "exactly the acknowledged messages");
    assert_eq!(code(&client.send(message("t", "still full")).await.status), 42_900);

    std::fs::remove_file(volume.join("filler")).expect("removes the filler");
    let freed_at = Instant::now();
    wait_until("sends resume", async || code(&client.send(message("t", "again")).await.status) == OK).await;
    assert!(freed_at.elapsed() < speed_bound(Duration::from_secs(30)));
    wait_until("the headroom is reserved again", async || {
        std::fs::metadata(volume.join("headroom")).is_ok_and(|found| found.len() == 8 << 20)
    })
    .await;
    let (_, messages) = client.receive(receive_and_hold("g", "t", 2_000)).await;
    assert_eq!(messages.iter().map(|message| message.body.clone()).collect::<Vec<_>>(), ["again"]);
}

/// The log fills the smallest volume. That member transfers leadership and sends continue. Once the messages
/// are consumed, it purges their segments like the others, although it cannot append, and catches up.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn member_with_a_full_volume_transfers_leadership_purges_and_catches_up() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    for config in &mut configs {
        (config.log.segment_size, config.log.frame_limit) = (4 << 20, 1 << 20);
        config.limits.body_bytes_max = 256 << 10;
        config.disk.headroom_bytes = 16 << 20;
        config.retention.clean_interval_ms = 200;
        stable_leader(config);
    }
    let running: Vec<_> =
        configs.iter().zip([56, 256, 256]).map(|(one, mib)| run_on_a_volume(one, mib)).collect();
    let (small, large) = (&configs[0], &configs[1]);
    wait_until_formed(&configs).await;
    put_topic(large, "t", v2::MessageType::Normal).await;
    put_group(large, "g").await;
    transfer_to(small, 1).await;
    let (client, mut acknowledged) = (Client::for_node(large), 0);
    let disk = async || node_status(small).await;
    let start_time = Instant::now();
    while status(large).await.log_end < status(small).await.log_end + (1 << 20) || !disk().await.disk_closed {
        assert!(start_time.elapsed() < DEADLINE, "{acknowledged} sends, {:?}", disk().await);
        let status_code = code(&client.send(message("t", vec![1; 256 << 10])).await.status);
        assert!([OK, 42_900].contains(&status_code), "{status_code}");
        acknowledged += u32::from(status_code == OK);
        tokio::time::sleep(Duration::from_millis(15)).await;
        wait_until_measured(small, &running[0].1).await;
    }
    let mut leader_id = 0;
    wait_until("a leader is known", async || {
        leader_id = status(large).await.leader_id;
        leader_id != 0
    })
    .await;
    assert_ne!(leader_id, 1);
    // Move to a leader that has never had an entry acknowledged by the full member.
    transfer_to(large, 5 - leader_id).await;

    while acknowledged > 0 {
        let (status_code, messages) = client.receive(receive_and_hold("g", "t", 2_000)).await;
        assert_eq!(status_code, OK, "{acknowledged} are missing");
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            acknowledged -= 1;
        }
    }
    wait_until("the full member has caught up", async || {
        status(small).await.log_end == status(large).await.log_end
    })
    .await;
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
}

/// Only the brokers write to the volumes, and nothing can be freed before the topic is deleted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn volumes_smaller_than_a_segment_recover_when_the_topic_is_deleted() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    for config in &mut configs {
        (config.log.segment_size, config.disk.headroom_bytes) = (1 << 30, 4 << 20);
        (config.disk.clean_forcibly_percent, config.disk.refuse_percent) = (30, 50);
        config.retention.clean_interval_ms = 200;
        stable_leader(config);
    }
    let running: Vec<_> = configs.iter().map(|config| run_on_a_volume(config, 64)).collect();
    let (first, client) = (&configs[0], Client::for_node(&configs[0]));
    wait_until_formed(&configs).await;
    for topic in ["bulk", "t"] {
        put_topic(first, topic, v2::MessageType::Normal).await;
    }
    wait_until("the volume is full", async || {
        client.send(message("bulk", vec![1; 512 << 10])).await;
        wait_until_measured(first, &running[0].1).await;
        !node_status(first).await.failures.is_empty()
    })
    .await;
    wait_until("the unconsumed messages are the reason", async || {
        let request = admin_request(DeleteExpiredCommitLogRequest::default());
        let response =
            admin(first).delete_expired_commit_log(request).await.expect("a response").into_inner();
        assert_eq!(response.offset, 0);
        response.reason.contains("\"bulk\"")
    })
    .await;

    wait_until("the topic is deleted", async || {
        let request = admin_request(DeleteTopicRequest { name: "bulk".into(), ..Default::default() });
        let result = admin(first).delete_topic(request).await.expect("a response").into_inner();
        [OK, v2::Code::TopicNotFound as i32].contains(&result.code)
    })
    .await;
    for config in &configs {
        wait_until("the space is freed", async || node_status(config).await.disk_used_percent < 30).await;
        assert_eq!(status(config).await.log_start, 1 << 30);
    }
    wait_until("sends resume", async || code(&client.send(message("t", "again")).await.status) == OK).await;
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
}

/// Three members with 1 MiB segments, each on a volume of its own.
struct Volumes {
    configs: Vec<Config>,
    running: Vec<(ChildGuard, PathBuf)>,
    _held: (tempfile::TempDir, tokio::sync::SemaphorePermit<'static>),
}

impl Volumes {
    async fn start(sizes_mib: [u64; 3], clean_forcibly_percent: u64) -> Self {
        let (permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
        let mut configs = cluster(dir.path(), 3);
        for config in &mut configs {
            (config.log.segment_size, config.log.frame_limit) = (1 << 20, 512 << 10);
            config.limits.body_bytes_max = 256 << 10;
            (config.disk.headroom_bytes, config.disk.clean_forcibly_percent) =
                (8 << 20, clean_forcibly_percent);
            config.retention.clean_interval_ms = 500;
            stable_leader(config);
        }
        let running =
            configs.iter().zip(sizes_mib).map(|(config, mib)| run_on_a_volume(config, mib)).collect();
        wait_until_formed(&configs).await;
        Self { configs, running, _held: (dir, permit) }
    }

    /// Sends until the volumes are full. `needed` says which messages go to the stopped consumer. Returns the others.
    async fn fill(&self, shared: &mut Shared, needed: impl Fn(u64) -> bool) -> BTreeSet<String> {
        let mut bulk = BTreeSet::new();
        for number in 0.. {
            wait_until_measured(&self.configs[0], &self.running[0].1).await;
            let message = message("bulk", vec![7; BODY]);
            let (id, is_needed) = (id(&message), needed(number));
            let status = if is_needed {
                shared.send_side(BODY).await
            } else {
                code(&shared.log.client.send(message).await.status)
            };
            match status {
                OK => bulk.extend((!is_needed).then_some(id)),
                42_900 => break,
                status => panic!("{status}"),
            }
        }
        bulk
    }

    async fn assert_equal_replicas(&self) {
        let all = digests(&self.configs).await;
        assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
    }
}

const BODY: usize = 100 << 10;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn no_send_is_rejected_beside_dead_letters_and_a_stopped_consumer() {
    send_beside_needed_messages(64, Duration::ZERO).await;
}

/// Sends and consumes segments of 1 MiB, one every `pace`.
pub async fn send_beside_needed_messages(segments: u32, pace: Duration) {
    let volumes = Volumes::start([256; 3], 2).await;
    let (mut shared, started) = (Shared::new(&volumes.configs[0]).await, Instant::now());
    for count in 1..=segments {
        shared.write(1).await;
        tokio::time::sleep((pace * count).saturating_sub(started.elapsed())).await;
    }
    for (_, volume) in &volumes.running {
        wait_until_cleaned(&shared, volume).await;
    }
    volumes.assert_equal_replicas().await;
    shared.assert_side_arrives_in_order().await;
    shared.assert_letters_are_usable().await;
}

/// Waits until the files are within the rule, for as long as the log's start advances.
async fn wait_until_cleaned(shared: &Shared, volume: &Path) {
    while !shared.is_within_rule(volume) {
        let start = status(&shared.log.config).await.log_start;
        wait_until("cleaning goes on", async || {
            shared.is_within_rule(volume) || status(&shared.log.config).await.log_start > start
        })
        .await;
    }
    println!("{} KiB on disk for {} KiB of needed bodies", bytes_on_disk(volume) >> 10, shared.needed >> 10);
}

/// Fills the volumes, of which 40 % stay needed, and consumes the rest.
async fn sends_resume_on_a_full_volume(needed: impl Fn(u64) -> bool, limit: Duration) {
    let volumes = Volumes::start([256; 3], 2).await;
    let (config, mut shared) = (&volumes.configs[0], Shared::new(&volumes.configs[0]).await);
    // This group needs all of `bulk` until it is deleted.
    put_group(config, "slow").await;
    shared.log.client.receive(receive_and_hold("slow", "bulk", 0)).await;
    let bulk = volumes.fill(&mut shared, needed).await;
    shared.log.consume("g", "bulk", bulk).await;
    shared.log.wait_until_named(&volumes.configs, &["\"slow\"", "\"bulk\""]).await;
    let full = status(config).await;
    assert_eq!(
        (full.log_start, shared.send_side(1).await),
        (0, 42_900),
        "with everything needed, nothing goes"
    );

    shared.log.delete_group("slow").await;
    let (released_at, mut written) = (Instant::now(), std::collections::BTreeMap::new());
    while shared.send_side(1).await != OK {
        let before = status(config).await.log_start;
        wait_until("cleaning goes on", async || {
            written.extend(kept_files(&volumes.running[0].1));
            status(config).await.log_start > before || node_status(config).await.disk_used_percent < 90
        })
        .await;
    }
    let resumed = released_at.elapsed();
    for (_, volume) in &volumes.running {
        wait_until_cleaned(&shared, volume).await;
    }
    written.extend(kept_files(&volumes.running[0].1));
    let (written, replicated) = (written.values().sum::<u64>(), status(config).await.log_end - full.log_end);
    println!("sends resumed after {resumed:?}; {written} bytes of kept files, {replicated} of log");
    assert!(resumed < speed_bound(limit) && written < 2 * shared.needed && replicated < full.log_end / 100);
    volumes.assert_equal_replicas().await;
    shared.assert_side_arrives_in_order().await;
}

fn kept_files(volume: &Path) -> Vec<(PathBuf, u64)> {
    let files = std::fs::read_dir(volume.join("broker-a/kept")).into_iter().flatten().flatten();
    files
        .filter(|file| file.path().extension().is_none())
        .filter_map(|file| Some((file.path(), file.metadata().ok()?.len())))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn sends_resume_if_the_needed_messages_are_interleaved() {
    sends_resume_on_a_full_volume(|number| number % 5 < 2, Duration::from_secs(120)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn sends_resume_if_the_needed_messages_are_a_prefix() {
    sends_resume_on_a_full_volume(|number| number < 850, Duration::from_secs(1_800)).await;
}

/// As in a pair, only one other member has the kept files. Together they exceed the free space.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn a_member_replays_many_thinnings_on_a_full_volume() {
    let volumes = Volumes::start([96; 3], 2).await;
    let (config, mut shared) = (&volumes.configs[0], Shared::new(&volumes.configs[0]).await);
    let [(_, leader), (other, _), (absent, volume)] = &volumes.running[..] else { panic!("three members") };
    transfer_to(config, 1).await;
    put_group(config, "slow").await;
    shared.log.client.receive(receive_and_hold("slow", "bulk", 0)).await;
    let bulk = volumes.fill(&mut shared, |number| number % 5 < 2).await;
    shared.log.consume("g", "bulk", bulk).await;
    volumes.assert_equal_replicas().await;
    absent.signal(Signal::STOP);
    shared.log.delete_group("slow").await;
    let end = status(config).await.log_end;
    while status(config).await.log_start + (2 << 20) < end {
        let start = status(config).await.log_start;
        wait_until("cleaning goes on", async || status(config).await.log_start > start).await;
    }
    other.signal(Signal::STOP);
    absent.signal(Signal::CONT);
    wait_until("it has written every file", async || {
        let files = |volume| {
            Vec::from_iter(
                kept_files(volume).into_iter().map(|(path, _)| path.file_name().map(ToOwned::to_owned)),
            )
        };
        BTreeSet::from_iter(files(volume)) == BTreeSet::from_iter(files(leader))
    })
    .await;
    other.signal(Signal::CONT);
    volumes.assert_equal_replicas().await;
    shared.assert_side_arrives_in_order().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn a_backup_from_a_full_follower_does_not_cost_the_backlog() {
    let volumes = Volumes::start([256, 256, 64], 85).await;
    let (large, small) = (&volumes.configs[0], &volumes.configs[2]);
    let mut shared = Shared::new(large).await;
    transfer_to(large, 1).await;
    let operator =
        mq_client::Client::builder().brokers([large.api_listen.clone()]).build().expect("a client").admin();
    let settings = vec![Setting { key: "retention.when_full".into(), value: Some("delete".into()) }];
    let request = UpdateSettingsRequest { settings, ..Default::default() };
    operator.update_settings(&large.api_listen, request).await.expect("stored");
    let mut fill_to = async |percent| {
        while node_status(small).await.disk_used_percent < percent {
            assert_eq!(shared.send_side(BODY).await, OK);
            wait_until_measured(small, &volumes.running[2].1).await;
        }
    };
    fill_to(83).await;
    let mut backup = operator.copy_group(&small.api_listen, Some("broker-a")).await.expect("a stream");
    while backup.next_response().await.expect("a response").bytes_expected == 0 {}
    fill_to(86).await;
    wait_until("the leader has deleted segments", async || status(large).await.log_start > 0).await;
    // Several passes.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(status(small).await.log_start, 0, "the backup keeps its segments");
    drop(backup);
    wait_until("the follower has deleted them", async || status(small).await.log_start > 0).await;
    let dropped = skipped(large, "stopped").await;
    assert!(
        (1..=(10 << 20) / BODY as u64).contains(&dropped),
        "{dropped} messages are more than ten segments"
    );
}

/// The small member deletes its segments before it has thinned them, and must fetch the kept files.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn a_member_with_an_exhausted_volume_fetches_the_kept_files() {
    let volumes = Volumes::start([256, 256, 40], 85).await;
    let (large, small) = (&volumes.configs[0], &volumes.configs[2]);
    let mut shared = Shared::new(large).await;
    transfer_to(large, 1).await;
    put_group(large, "slow").await;
    shared.log.client.receive(receive_and_hold("slow", "bulk", 0)).await;
    while !node_status(small).await.disk_closed
        || status(large).await.log_end < status(small).await.log_end + (1 << 20)
    {
        shared.add_letter().await;
        let bulk = message("bulk", vec![7; 2 * BODY]);
        let ids = [id(&bulk)].into();
        shared.log.client.store(bulk).await;
        shared.log.consume("g", "bulk", ids).await;
        wait_until_measured(small, &volumes.running[2].1).await;
    }
    shared.log.delete_group("slow").await;
    wait_until("the member has caught up", async || {
        status(small).await.log_end == status(large).await.log_end
    })
    .await;
    volumes.assert_equal_replicas().await;
    wait_until("it has free space", async || node_status(small).await.disk_used_percent < 90).await;
    transfer_to(small, 3).await;
    assert_eq!(retained(small, "%DLQ%g").await, shared.letters.len() as u64);
    shared.assert_letters_are_usable().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn consumed_segments_are_freed_behind_delays_traces_and_redriven_letters() {
    let volumes = Volumes::start([256; 3], 2).await;
    let configs = volumes.configs.clone();
    let log = Log::new(&configs[0]).await;
    log.send(delayed("delays", now_ms() + HOUR_MS.cast_signed())).await;
    log.trace().await;
    log.redrive(log.dead_letter().await).await;
    let (mut bulk, mut delays) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..SEGMENTS {
        delays.extend(log.send(delayed("delays", now_ms() + 5_000)).await);
        bulk.extend(log.fill_bulk(1).await);
    }
    log.consume("g", "bulk", bulk).await;
    log.consume("g", "delays", delays).await;
    let consumed_at = Instant::now();
    for config in &configs {
        wait_until("65 segments are deleted", async || status(config).await.log_start >= 65 << 20).await;
    }
    assert!(consumed_at.elapsed() < speed_bound(Duration::from_secs(60)));

    // Together they are larger than the delayed message.
    for _ in 0..4 {
        log.dead_letter().await;
    }
    log.consume("g", "bulk", log.fill_bulk(2).await).await;
    log.wait_until_named(&configs, &["\"%DLQ%g\"", "consumer group \"g\""]).await;
    volumes.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn a_start_on_a_full_volume_reports_the_disk_and_no_corruption() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    (config.log.segment_size, config.disk.headroom_bytes) = (16 << 20, 8 << 20);
    let (mut broker, _) = run_on_a_volume(&config, 64);
    // Keeps the volume mounted after the broker has stopped.
    let enter = |pid: u32| {
        let mut command = Command::new("nsenter");
        command.args(["--user", "--mount", "--preserve-credentials", "--target", &pid.to_string()]);
        command
    };
    let client = Client::for_node(&config);
    wait_until("the broker is serving", async || {
        let request = client.request(v2::SendMessageRequest { messages: vec![message("t", "kept")] });
        client
            .stub
            .clone()
            .send_message(request)
            .await
            .is_ok_and(|sent| code(&sent.into_inner().status) == OK)
    })
    .await;
    let holder = ChildGuard(enter(broker.0.id()).args(["sleep", "3600"]).spawn().expect("spawns"));
    let volume = PathBuf::from(format!("/proc/{}/root{}", holder.0.id(), config.data.display()));
    wait_until("the volume is held", async || volume.join("headroom").exists()).await;
    assert_eq!(broker.terminate(Duration::from_secs(10)).await, Some(0));
    let start = || {
        let mut command = enter(holder.0.id());
        command.arg(env!("CARGO_BIN_EXE_mqbroker")).arg("--config").arg(config.data.with_extension("toml"));
        ChildGuard(command.stderr(Stdio::piped()).spawn().expect("spawns"))
    };

    std::fs::remove_file(volume.join("headroom")).expect("the reserve is used");
    let filler =
        std::fs::File::options().create(true).append(true).open(volume.join("filler")).expect("a file");
    while (&filler).write_all(&[1; 4_096]).is_ok() {}
    let full = filler.metadata().expect("exists").len();
    for free_kib in [0, 16, 64, 128] {
        filler.set_len(full - (free_kib << 10)).expect("frees space");
        let mut broker = start();
        wait_until("the broker exits", async || broker.0.try_wait().expect("our child").is_some()).await;
        let log = std::io::read_to_string(broker.0.stderr.take().expect("piped")).expect("text");
        assert_eq!(broker.0.wait().expect("our child").code(), Some(70), "{free_kib} KiB: {log}");
        let names_disk =
            log.contains("No space left on device") && log.contains(&*config.data.to_string_lossy());
        assert!(names_disk && !log.contains("corrupt") && !log.contains("replace"), "{free_kib} KiB: {log}");
    }
    filler.set_len(0).expect("frees the space");
    let _broker = start();
    wait_until_formed(std::slice::from_ref(&config)).await;
    let (_, messages) = Client::for_node(&config).receive(receive_and_hold("g", "t", 5_000)).await;
    assert_eq!(messages[0].body, "kept");
}
