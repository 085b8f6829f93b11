//! Disk use follows what is needed: kept files, their repair, absent members and the retention of single topics.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_broker::{Broker, Config};
use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::{
    ExplainMessageRequest, FindMessagesRequest, FoundMessage, GetConsumerProgressRequest, ListTopicsRequest,
    PutTopicRequest, ReadQueueRequest, Setting, TopicUsage, explain_message_request,
    find_messages_request::By, topic_usage::Holder,
};
use mq_protocol::v2::MessageType;
use mq_runtime::clock::{Clock as _, ManualClock};
use mq_store::{FileSystem as _, OsFileSystem};

use crate::child_process::status;
use crate::delay::id;
use crate::disk_pressure::{Log, dead_letter, warnings};
use crate::manual_clock;
use crate::remoting::support as remoting;
use crate::support::{
    OK, admin, admin_request, channel, cluster, code, digests, message, put_group, put_topic,
    receive_and_hold, retained, stable_leader, stop, test_permit, wait_until,
};

/// A log with the topic `side`, which has one queue and whose consumer group `stopped` has stopped.
pub struct Shared {
    pub log: Log,
    /// The ids of the messages in `side`, in order.
    pub side: Vec<String>,
    /// The ids of the dead letters of `g`, which are also their keys.
    pub letters: BTreeSet<String>,
    /// The bytes of the bodies of both.
    pub needed: u64,
}

async fn put(config: &Config, request: PutTopicRequest) {
    let result = admin(config).put_topic(admin_request(request)).await.expect("a response").into_inner();
    assert_eq!(result.code, OK, "{result:?}");
}

async fn find(config: &Config, topic: &str, by: By) -> Vec<FoundMessage> {
    let request =
        admin_request(FindMessagesRequest { topic: topic.into(), by: Some(by), ..Default::default() });
    let response = admin(config).find_messages(request).await.expect("a response").into_inner();
    assert_eq!(response.result.as_ref().map(|result| result.code), Some(OK), "{:?}", response.result);
    response.messages
}

async fn usage(config: &Config, topic: &str) -> TopicUsage {
    let request =
        admin_request(ListTopicsRequest { name: topic.into(), with_usage: true, ..Default::default() });
    let mut topics = admin(config).list_topics(request).await.expect("a response").into_inner().topics;
    topics.remove(0).usage.expect("it was asked for")
}

/// Returns the messages that retention has made a consumer group skip.
pub async fn skipped(config: &Config, group: &str) -> u64 {
    let request =
        admin_request(GetConsumerProgressRequest { consumer_group: group.into(), ..Default::default() });
    let progress = MessageAdminClient::new(channel(&config.api_listen)).get_consumer_progress(request).await;
    let groups = progress.expect("a response").into_inner().consumer_groups;
    groups[0].topics.iter().map(|topic| topic.skipped.unwrap_or_default().retention).sum()
}

/// Returns the bytes of a member's log and kept files, as its file system has them.
pub fn bytes_on_disk(data: &Path) -> u64 {
    let files =
        ["commitlog", "kept"].into_iter().flat_map(|name| files_in(&data.join("broker-a").join(name)));
    files.filter_map(|path| Some(path.metadata().ok()?.len())).sum()
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files =
        Vec::from_iter(std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()));
    files.sort();
    files
}

impl Shared {
    pub async fn new(config: &Config) -> Self {
        let log = Log::new(config).await;
        put(config, PutTopicRequest { name: "side".into(), queues: Some(1), ..Default::default() }).await;
        put_topic(config, "poison", MessageType::Normal).await;
        put_group(config, "stopped").await;
        for (group, topic) in [("stopped", "side"), ("g", "bulk")] {
            assert_eq!(log.client.receive(receive_and_hold(group, topic, 0)).await.1, []);
        }
        Self { log, side: Vec::new(), letters: BTreeSet::new(), needed: 0 }
    }

    /// Returns the status code.
    pub async fn send_side(&mut self, bytes: usize) -> i32 {
        let message = message("side", vec![7; bytes]);
        let (id, status) = (id(&message), code(&self.log.client.send(message).await.status));
        if status == OK {
            self.side.push(id);
            self.needed += bytes as u64;
        }
        status
    }

    pub async fn add_letter(&mut self) {
        let mut letter = message("poison", vec![7; 200]);
        let key = id(&letter);
        letter.system_properties.as_mut().expect("properties").keys = vec![key.clone()];
        self.log.client.store(letter).await;
        let (_, messages) = self.log.client.receive(receive_and_hold("g", "poison", 10_000)).await;
        dead_letter(&self.log.client, "poison", &messages[0]).await;
        self.letters.insert(key);
        self.needed += 200;
    }

    /// Writes segments of consumed messages, each with a dead letter and with 1 % of its bytes for the stopped consumer.
    pub async fn write(&mut self, segments: u64) {
        for _ in 0..segments {
            self.add_letter().await;
            assert_eq!(self.send_side(self.log.config.log.segment_size as usize / 100).await, OK);
            self.log.consume("g", "bulk", self.log.fill_bulk(1).await).await;
        }
    }

    /// Returns whether the files in `data` have at most twice the needed bytes plus three segments.
    pub fn is_within_rule(&self, data: &Path) -> bool {
        bytes_on_disk(data) <= 2 * self.needed + 3 * self.log.config.log.segment_size
    }

    pub async fn assert_side_arrives_in_order(&self) {
        let (client, mut expected) = (&self.log.client, self.side.iter());
        while expected.len() > 0 {
            let (status, messages) = client.receive(receive_and_hold("stopped", "side", 10_000)).await;
            assert_eq!(status, OK, "{} messages are missing", expected.len());
            for message in messages {
                assert_eq!(Some(&id(&message)), expected.next());
                assert!(message.body.iter().all(|byte| *byte == 7));
                assert_eq!(code(&client.ack("stopped", &message).await.status), OK);
            }
        }
        assert_eq!(skipped(&self.log.config, "stopped").await, 0);
    }

    /// Finds each letter by its key and its offset, explains it and redrives it.
    pub async fn assert_letters_are_usable(&self) {
        let config = &self.log.config;
        for key in &self.letters {
            let found = find(config, "%DLQ%g", By::Key(key.clone())).await;
            let record = found[0].record.as_ref().expect("a record");
            assert_eq!((found.len(), &record.message_id), (1, key));
            assert_eq!(find(config, "", By::LogOffset(record.log_offset)).await, found);
            let by = Some(explain_message_request::By::MessageId(key.clone()));
            let request = ExplainMessageRequest {
                topic: "poison".into(),
                consumer_group: "g".into(),
                by,
                ..Default::default()
            };
            let response = MessageAdminClient::new(channel(&config.api_listen))
                .explain_message(admin_request(request))
                .await;
            let explained = format!("{:?}", response.expect("a response").into_inner().messages);
            assert!(explained.contains("%DLQ%g"), "{explained}");
        }
        for ids in Vec::from_iter(self.letters.iter().cloned()).chunks(100) {
            self.log.start_redrive(&ids.iter().cloned().collect()).await;
        }
        self.log.consume("g", "poison", self.letters.clone()).await;
    }
}

/// Returns members with segments of 64 KiB, whose disks always count as nearly full.
fn under_pressure(dir: &Path, members: usize) -> Vec<Config> {
    let mut configs = cluster(dir, members);
    for config in &mut configs {
        (config.log.segment_size, config.log.frame_limit, config.limits.body_bytes_max) =
            (64 << 10, 32 << 10, 16 << 10);
        (config.disk.clean_forcibly_percent, config.disk.refuse_percent) = (1, 99);
        config.retention.clean_interval_ms = 100;
        stable_leader(config);
    }
    configs
}

/// Returns whether the message at an offset of `side` can be read. Otherwise the response must be an error.
async fn can_read(config: &Config, offset: u64) -> bool {
    let request = ReadQueueRequest { topic: "side".into(), from: offset, max: 1, ..Default::default() };
    let response = admin(config).read_queue(admin_request(request)).await.expect("a response").into_inner();
    assert_eq!(response.result.is_some_and(|result| result.code == OK), !response.records.is_empty());
    !response.records.is_empty()
}

/// Restarts the members, so that no message is still cached.
async fn restart(brokers: Vec<Broker>, configs: &[Config], clock: &Arc<ManualClock>) -> Vec<Broker> {
    stop(brokers).await;
    manual_clock::join(configs, clock).await
}

async fn assert_equal_replicas(configs: &[Config]) {
    let all = digests(configs).await;
    assert!(
        all[0].keys().any(|name| name.starts_with("kept/")) && all.iter().all(|digest| *digest == all[0])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_and_a_stopped_consumer_keep_only_their_own_messages() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let configs = under_pressure(dir.path(), 3);
    let (clock, brokers) = manual_clock::start(&configs).await;
    let mut shared = Shared::new(&configs[0]).await;
    shared.write(25).await;
    for config in &configs {
        wait_until("the segments are deleted", async || status(config).await.log_start >= 25 * (64 << 10))
            .await;
    }
    let TopicUsage { bytes, needed_messages, holder, consumer_group } = usage(&configs[0], "side").await;
    assert_eq!(
        (needed_messages, holder, consumer_group.as_str()),
        (25, Holder::ConsumerGroup as i32, "stopped")
    );
    assert!((25 * 655..25 * 1_000).contains(&bytes), "{bytes}");
    assert_eq!(usage(&configs[0], "%DLQ%g").await.holder(), Holder::DeadLetters);
    shared.log.wait_until_named(&configs, &["\"stopped\"", "\"side\""]).await;

    for (config, is_deleted) in [(&configs[0], false), (&configs[0], true), (&configs[1], true)] {
        let path = files_in(&config.data.join("broker-a/kept")).remove(usize::from(is_deleted));
        let intact = std::fs::read(&path).expect("a kept file");
        match is_deleted {
            true => std::fs::remove_file(&path).expect("deleted"),
            false => {
                let file = std::fs::File::options().write(true).open(&path).expect("opens");
                std::os::unix::fs::FileExt::write_all_at(&file, &[!intact[100]], 100).expect("written");
            }
        }
        assert_equal_replicas(&configs).await;
        assert!(std::fs::read(&path).expect("repaired") == intact);
    }
    let brokers = restart(brokers, &configs, &clock).await;
    let leader = &configs[crate::support::wait_for_leader(&brokers).await];
    std::fs::remove_file(&files_in(&leader.data.join("broker-a/kept"))[20]).expect("deleted");
    wait_until("a read has had the file repaired", async || can_read(leader, 20).await).await;
    shared.assert_side_arrives_in_order().await;
    shared.assert_letters_are_usable().await;
    shared.log.wait_until_nothing_is_kept().await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_file_that_nobody_has_stops_its_consumer_and_is_reported() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let configs = under_pressure(dir.path(), 1);
    let (clock, brokers) = manual_clock::start(&configs).await;
    let mut shared = Shared::new(&configs[0]).await;
    shared.write(2).await;
    shared.log.wait_until_purged(2).await;
    let brokers = restart(brokers, &configs, &clock).await;
    let (path, saved) =
        (files_in(&configs[0].data.join("broker-a/kept")).remove(0), dir.path().join("saved"));
    OsFileSystem.rename(&path, &saved).expect("moved");
    assert!(!can_read(&configs[0], 0).await);
    wait_until("the status names the file", async || {
        let status = admin(&configs[0]).get_status(mq_protocol::cluster::GetStatusRequest::default()).await;
        status.expect("a response").into_inner().failures.concat().contains("repair a kept file")
    })
    .await;
    put_group(&configs[0], "puller").await;
    let pull = remoting::pull("puller", "side", 0, 0, 0);
    let response = remoting::connect(&configs[0]).await.call(pull).await.expect("a response");
    assert!(response.body.is_empty() && response.remark.contains("kept"), "{response:?}");
    // A delivery would use up an attempt, and hide the message beyond the end of this test.
    let (status, messages) = shared.log.client.receive(receive_and_hold("stopped", "side", 0)).await;
    assert!(status != OK && messages.is_empty(), "{status}");
    OsFileSystem.rename(&saved, &path).expect("moved back");
    shared.assert_side_arrives_in_order().await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_absent_member_holds_back_a_full_disk_only_if_the_wait_is_set() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let configs = under_pressure(dir.path(), 3);
    let (clock, mut brokers) = manual_clock::start(&configs).await;
    let mut shared = Shared::new(&configs[0]).await;
    let operator = mq_client::Client::builder()
        .brokers([configs[0].api_listen.clone()])
        .build()
        .expect("a client")
        .admin();
    let set_wait = async |value: Option<&str>| {
        let settings =
            vec![Setting { key: "retention.wait_for_member_s".into(), value: value.map(Into::into) }];
        let request = mq_protocol::cluster::UpdateSettingsRequest { settings, ..Default::default() };
        operator.update_settings(&configs[0].api_listen, request).await.expect("stored");
    };
    set_wait(Some("24h")).await;
    let absent = 1 + usize::from(crate::support::leader(&brokers) == Some(1));
    brokers.remove(absent).kill().await;
    let killed_at = Instant::now();
    shared.write(5).await;
    tokio::time::sleep(Duration::from_secs(11).saturating_sub(killed_at.elapsed())).await;
    let running =
        Vec::from_iter(configs.iter().filter(|config| config.node != configs[absent].node).cloned());
    shared.log.wait_until_named(&running, &["a lagging member"]).await;
    assert_eq!(shared.log.segments().await.1, 0);

    set_wait(None).await;
    shared.log.wait_until_purged(5).await;
    assert!(!warnings(&running).await.concat().contains("lagging"));
    brokers.insert(absent, manual_clock::join(&configs[absent..=absent], &clock).await.remove(0));
    wait_until("it has a snapshot", async || status(&configs[absent]).await.kept_bytes > 0).await;
    crate::support::make_leader(&configs, &brokers, absent).await;
    assert_equal_replicas(&configs).await;
    shared.assert_side_arrives_in_order().await;
    shared.assert_letters_are_usable().await;
    stop(brokers).await;
}

/// Without disk pressure: the broker keeps messages for 60 s, a topic with most of the bytes for 10 s, and dead letters for 10 minutes.
#[tokio::test(flavor = "multi_thread")]
async fn each_topic_expires_by_its_own_retention() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = under_pressure(dir.path(), 3);
    for config in &mut configs {
        (config.disk.clean_percent, config.disk.clean_forcibly_percent) = (99, 99);
        (config.retention.file_reserved_s, config.retention.delete_when) = (60, Vec::new());
    }
    let (clock, brokers) = manual_clock::start(&configs).await;
    let (config, mut shared) = (&configs[0], Shared::new(&configs[0]).await);
    put(config, PutTopicRequest { name: "bulk".into(), retention_s: Some(10), ..Default::default() }).await;
    let settings = vec![Setting { key: "dead_letter_reserved_s".into(), value: Some("10m".into()) }];
    let request = mq_protocol::cluster::UpdateSettingsRequest { settings, ..Default::default() };
    let operator =
        mq_client::Client::builder().brokers([config.api_listen.clone()]).build().expect("a client").admin();
    operator.update_settings(&config.api_listen, request).await.expect("stored");
    let mut bulk = BTreeSet::new();
    for _ in 0..20 {
        shared.add_letter().await;
        assert_eq!(shared.send_side(5 << 10).await, OK);
        bulk.extend(shared.log.fill_bulk(1).await);
    }
    let started = clock.wall_ms();
    let counts_at = async |seconds: u64, expected: [u64; 3]| {
        clock.set_wall(started + 1_000 * seconds);
        wait_until(&format!("{expected:?} are stored after {seconds} s"), async || {
            shared.log.clean().await;
            [retained(config, "bulk").await, retained(config, "side").await, retained(config, "%DLQ%g").await]
                == expected
        })
        .await;
    };
    counts_at(9, [bulk.len() as u64, 20, 20]).await;
    // The last one has opened a segment.
    counts_at(11, [1, 20, 20]).await;
    assert_eq!(skipped(config, "g").await, bulk.len() as u64 - 1);
    shared.log.wait_until_purged(20).await;
    let mut found = 0;
    for id in bulk {
        found += find(config, "bulk", By::MessageId(id)).await.len();
    }
    assert_eq!((found, status(config).await.kept_bytes <= 2 * shared.needed), (1, true));
    counts_at(59, [1, 20, 20]).await;
    counts_at(61, [1, 0, 20]).await;
    counts_at(599, [1, 0, 20]).await;
    assert_eq!(
        find(config, "%DLQ%g", By::Key(shared.letters.first().expect("a letter").clone())).await.len(),
        1
    );
    counts_at(601, [1, 0, 0]).await;
    wait_until("the kept files are deleted", async || status(config).await.kept_bytes == 0).await;
    assert_eq!(skipped(config, "stopped").await, 20);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_without_topics_frees_its_log() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let configs = under_pressure(dir.path(), 1);
    let (_clock, brokers) = manual_clock::start(&configs).await;
    let log = Log::new(&configs[0]).await;
    log.fill_bulk(3).await;
    for name in ["delays", "bulk"] {
        let request = mq_protocol::cluster::DeleteTopicRequest { name: name.into(), ..Default::default() };
        admin(&configs[0]).delete_topic(admin_request(request)).await.expect("a response");
    }
    log.wait_until_purged(3).await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 40 minutes, and needs root or user namespaces"]
async fn one_gib_passes_through_volumes_of_256_mib() {
    crate::volume::send_beside_needed_messages(1_024, Duration::from_secs(2)).await;
}
