//! Rolling upgrade from an earlier release, under load. See `tests/README.md`.

use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use mq_client::Message;
use mq_tests::{
    Background, Cluster, ClusterBuilder, CommandExt, TIMEOUT, assert_exactly_once, bin_dir, bin_dir_from,
    block_on, command, read, wait_for, wait_until,
};
use serde_json::Value;

use crate::kept_files::under_pressure;
use crate::{array, raft_groups};

const BASE_LEVEL: u64 = mq_protocol::feature_level::BASE as u64;
const NEW_LEVEL: u64 = mq_protocol::feature_level::LATEST as u64;
const BROKER_GROUPS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
const INVISIBLE_SECONDS: u64 = 10;
/// On a slow machine, an ordered consumer would otherwise fall ever further behind its producer.
const BACKLOG_MAX: u64 = 50;

/// Up to ten messages per second on one topic. It runs `mqadmin`, so that the old client is tested too.
struct Traffic {
    topic: &'static str,
    producer: Background,
    consumer: Background,
    feeder: JoinHandle<()>,
    sent: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Traffic {
    fn start(
        cluster: &Cluster,
        topic: &'static str,
        (producer, window): (&Path, &str),
        consumer: &Path,
    ) -> Self {
        let (group, options) =
            if topic.starts_with("fifo") { ("ordered", "--message-group account") } else { ("workers", "") };
        let send = format!("send --topic {topic} {options} {window}");
        let receive =
            format!("receive --topic {topic} --group {group} --follow --invisible {INVISIBLE_SECONDS}s");
        let mut producer = cluster.spawn_admin(producer, &format!("producer-{topic}"), &send);
        let consumer = cluster.spawn_admin(consumer, &format!("consumer-{topic}"), &receive);
        let (sent, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (mut input, counter, stopped) = (producer.take_stdin(), Arc::clone(&sent), Arc::clone(&stop));
        let output = consumer.stdout_file();
        let feeder = std::thread::spawn(move || {
            while !stopped.load(SeqCst) {
                let has_room = counter.load(SeqCst) < read(&output).lines().count() as u64 + BACKLOG_MAX;
                if has_room && writeln!(input, "{}", counter.fetch_add(1, SeqCst) + 1).is_err() {
                    return;
                }
                sleep(Duration::from_millis(100));
            }
        });
        Self { topic, producer, consumer, feeder, sent, stop }
    }

    fn received(&self) -> Vec<u64> {
        self.consumer.stdout().lines().map(|line| line.parse().expect("the body is not a number")).collect()
    }

    fn assert_complete(&self, received: &[u64]) {
        println!("checking {}", self.topic);
        assert_exactly_once(received, self.sent.load(SeqCst));
        assert!(!self.topic.starts_with("fifo") || received.is_sorted(), "{} was reordered", self.topic);
    }
}

struct Upgrade {
    traffic: Vec<Traffic>,
    /// Created with the old binaries, so `cluster.admin` runs the old `mqadmin`.
    cluster: Cluster,
    old: PathBuf,
    new: PathBuf,
    /// The feature level at which the old release founded the cluster.
    old_level: u64,
    steps: u32,
}

impl Upgrade {
    fn start(builder: ClusterBuilder, old: &Path, new: &Path) -> Self {
        let cluster = builder.bin(old).timers("lan").broker_groups(&BROKER_GROUPS).prepare();
        for node in cluster.nodes() {
            cluster.edit_config(&node, |config| config.replace("127.0.0.1", "localhost"));
        }
        cluster.start_all();
        let old_level = wait_for("the feature level is known", TIMEOUT, || {
            cluster.admin_from(new, "feature-level show").try_json()?["groups"][0]["level"].as_u64()
        });
        assert!(old_level < NEW_LEVEL, "the old release already has level {old_level}");
        let upgrade =
            Self { traffic: Vec::new(), cluster, old: old.into(), new: new.into(), old_level, steps: 0 };
        upgrade.wait_in_sync();
        let cluster = &upgrade.cluster;
        for topic in ["normal-old", "normal-new"] {
            cluster.admin("topic create --queues 4 --topic").arg(topic).run();
        }
        for (topic, group) in ["fifo-a", "fifo-b", "fifo-c"].into_iter().zip(BROKER_GROUPS) {
            cluster
                .admin(&format!("topic create -t {topic} --type FIFO --queues 1 --broker-group {group}"))
                .run();
        }
        for group in ["workers", "ordered --ordered", "audit"] {
            cluster.admin(&format!("group create --group {group}")).run();
        }
        upgrade
    }

    fn start_traffic(&mut self) {
        let (cluster, old, new) = (&self.cluster, self.old.as_path(), self.new.as_path());
        // The first release polls its sends only while its window is full. Otherwise they time out while it waits for input.
        let window = if self.old_level == BASE_LEVEL { "--in-flight 1" } else { "" };
        self.traffic = vec![
            Traffic::start(cluster, "normal-old", (old, window), old),
            Traffic::start(cluster, "normal-new", (new, ""), new),
            Traffic::start(cluster, "fifo-a", (old, window), old),
            Traffic::start(cluster, "fifo-b", (old, window), new),
            Traffic::start(cluster, "fifo-c", (new, ""), old),
        ];
    }

    fn new_admin(&self, args: &str) -> assert_cmd::Command {
        self.cluster.admin_from(&self.new, args)
    }

    /// Returns whether the cluster is healthy and `condition` holds for all four Raft groups.
    fn all_groups(&self, condition: impl Fn(&Value) -> bool) -> bool {
        self.cluster.admin("status").try_json().is_some_and(|status| {
            let groups = raft_groups(&status);
            groups.len() == 4 && groups.into_iter().all(condition)
        })
    }

    fn wait_in_sync(&self) {
        let caught_up = |member: &Value| member["lag"].as_u64().is_some_and(|lag| lag <= 64);
        wait_until("all members have caught up", || {
            self.all_groups(|group| array(&group["members"]).iter().all(caught_up))
        });
    }

    /// Restarts the nodes one at a time from the binaries in `bin`.
    fn restart(&self, bin: &Path, nodes: &[&str]) {
        for node in nodes {
            self.cluster.stop(node);
            self.cluster.start_node(node, Some(bin));
            self.wait_in_sync();
        }
    }

    /// Makes the name server and the broker with this number the leaders of all groups.
    fn lead(&self, number: u32) {
        wait_until(&format!("n{number} and b{number} are the leaders"), || {
            // The first release rejects a transfer to the current leader, so only the resulting state counts.
            let _ = self.cluster.admin(&format!("transferLeader --nameServers --member n{number}")).output();
            for group in BROKER_GROUPS {
                let _ =
                    self.cluster.admin(&format!("transfer --broker-group {group} --to b{number}")).output();
            }
            self.all_groups(|group| {
                group["leader"].as_str().is_some_and(|l| l.ends_with(&number.to_string()))
            })
        });
    }

    /// Kills the nodes with this number while they are the leaders. The others must serve the load alone.
    fn kill_leaders(&self, number: u32) {
        self.lead(number);
        let (name_server, broker) = (format!("n{number}"), format!("b{number}"));
        self.cluster.kill(&[&name_server, &broker]);
        self.wait_for_progress();
        let put = format!("kv put --namespace failover --key node --value {number}");
        wait_until("the name servers accept writes", || self.cluster.admin(&put).ok().is_ok());
        self.cluster.start_node(&name_server, None);
        self.cluster.start_node(&broker, None);
    }

    /// Waits until every consumer has received the tenth message that is sent from now.
    fn wait_for_progress(&self) {
        let targets: Vec<_> = self.traffic.iter().map(|traffic| traffic.sent.load(SeqCst) + 10).collect();
        for (traffic, target) in self.traffic.iter().zip(targets) {
            wait_until(&format!("message {target} of {} arrives", traffic.topic), || {
                assert!(!traffic.feeder.is_finished(), "the producer of {} exited", traffic.topic);
                traffic.received().contains(&target)
            });
        }
    }

    /// Sends and consumes messages in `bulk` until all brokers have deleted the segments that `broker-a` has now.
    fn outlive_segments(&self) {
        let segments = |node: &str| {
            let files = std::fs::read_dir(self.cluster.path(node, "data/broker-a/commitlog")).expect("a log");
            Vec::from_iter(files.filter_map(|file| file.ok()?.file_name().to_str()?.parse::<u64>().ok()))
        };
        let last = segments("b1").into_iter().max();
        let lines = format!("{}\n", "x".repeat(1_000)).repeat(100);
        wait_until("the segments are deleted", || {
            self.new_admin("send --topic bulk").write_stdin(lines.clone()).run();
            self.new_admin("receive --topic bulk --group workers --max 100 --wait 20s").run();
            ["b1", "b2", "b3"].into_iter().all(|node| segments(node).into_iter().min() > last)
        });
    }

    fn verify(&self) {
        self.cluster.admin("verify").run();
        self.new_admin("verify").run();
    }

    /// Asserts that the cluster is healthy, accepts metadata changes, serves the load and has equal replicas.
    fn end_step(&mut self, description: &str) {
        self.wait_in_sync();
        self.steps += 1;
        let put = format!("kv put --namespace steps --key {0} --value {0}", self.steps);
        wait_until("a key is written", || self.cluster.admin(&put).ok().is_ok());
        let create = format!("topic create --topic step-{} --queues 1", self.steps);
        wait_until("a topic is created", || self.new_admin(&create).ok().is_ok());
        self.wait_for_progress();
        self.verify();
        wait_until("the new mqadmin reports a healthy cluster", || self.new_admin("status").ok().is_ok());
        println!("ok: {description}");
    }

    fn wait_for_level(&self, level: u64) {
        wait_until(&format!("all groups report feature level {level}"), || {
            self.new_admin("feature-level show").try_json().is_some_and(|levels| {
                let groups = array(&levels["groups"]);
                groups.len() == 4 && groups.iter().all(|group| group["level"] == level)
            })
        });
    }

    /// Asserts that raising the level fails with one of `blockers` in the error, and changes no group.
    fn assert_raise_rejected(&self, blockers: &[&str], reason: &str) {
        let error = self.new_admin("feature-level raise").exits(5, reason);
        assert!(blockers.iter().any(|node| error.contains(node)), "none of {blockers:?} is named: {error}");
        self.wait_for_level(self.old_level);
    }

    fn assert_old_version_rejects_data(&self) {
        self.cluster.stop("n1");
        self.cluster.stop("b1");
        for (node, program) in [("n1", "mqnamesrv"), ("b1", "mqbroker")] {
            let mut server = command(self.old.join(program), "--config");
            let output = server.arg(self.cluster.path(node, "config.toml")).output().expect("spawns");
            let rejections = match self.old_level {
                // It reads its newest checkpoint before the membership.
                BASE_LEVEL => {
                    vec![(1, "malformed role 1001".to_owned()), (71, "of another shape".to_owned())]
                }
                _ => vec![(2, format!("feature level {NEW_LEVEL}"))],
            };
            // After reporting the error, the first release can crash in RocksDB's exit handlers (SIGABRT or SIGSEGV).
            let crashed = self.old_level == BASE_LEVEL && matches!(output.status.signal(), Some(6 | 11));
            let is_given = |(code, error): &(i32, String)| {
                (output.status.code() == Some(*code) || crashed)
                    && String::from_utf8_lossy(&output.stderr).contains(error)
            };
            assert!(rejections.iter().any(is_given), "{output:?}");
            self.cluster.start_node(node, Some(&self.new));
        }
    }

    /// Every send and ack must have succeeded, so each message must have been received exactly once. With `is_audited`, the group `audit`
    /// must then receive all of them too.
    fn finish(&mut self, is_audited: bool) {
        self.traffic.iter().for_each(|traffic| traffic.stop.store(true, SeqCst));
        for traffic in &mut self.traffic {
            assert!(traffic.producer.wait().success(), "{}: a send failed", traffic.topic);
            wait_until("all messages arrive", || {
                traffic.received().len() as u64 >= traffic.sent.load(SeqCst)
            });
        }
        // A lost ack shows only after the invisible duration.
        sleep(Duration::from_secs(INVISIBLE_SECONDS + 3));
        for mut traffic in std::mem::take(&mut self.traffic) {
            assert!(traffic.consumer.is_running(), "the consumer of {} exited", traffic.topic);
            assert_eq!(traffic.consumer.stderr(), "", "{}: a receive or an ack failed", traffic.topic);
            traffic.assert_complete(&traffic.received());
            if !is_audited {
                continue;
            }
            let (topic, count) = (traffic.topic, traffic.sent.load(SeqCst));
            let stored =
                self.new_admin(&format!("receive -t {topic} --group audit --max {count} --wait 15s")).run();
            traffic
                .assert_complete(&stored.lines().map(|n| n.parse().expect("a number")).collect::<Vec<_>>());
        }
        for step in 1..=self.steps {
            let value = self.cluster.admin(&format!("kv get --namespace steps --key {step}")).run();
            assert_eq!(value.trim_end(), step.to_string());
            self.cluster.admin(&format!("topic route --topic step-{step}")).run();
        }
    }

    fn stop(self) {
        self.verify();
        self.cluster.nodes().iter().for_each(|node| self.cluster.stop(node));
        for (path, log) in self.cluster.logs() {
            assert!(!log.contains("panicked at"), "a panic is logged in {}", path.display());
        }
    }
}

#[test]
#[ignore = "long; needs an earlier release in MQ_OLD_BIN"]
fn rolling_upgrade_from_an_earlier_release() {
    let (old, new) = (bin_dir_from("MQ_OLD_BIN"), bin_dir());
    let mut upgrade = Upgrade::start(Cluster::builder(), &old, &new);
    upgrade.start_traffic();
    let old_level = format!("level {}", upgrade.old_level);
    upgrade.end_step("all nodes run the old release");

    upgrade.lead(3);
    upgrade.restart(&new, &["n1", "b1"]);
    upgrade.lead(3);
    upgrade.end_step("old leaders, one new follower");
    upgrade.kill_leaders(3);
    upgrade.end_step("old leaders killed");
    upgrade.lead(1);
    upgrade.end_step("new leaders, two old followers");
    upgrade.assert_raise_rejected(&["n2", "n3", "b2", "b3"], &old_level);
    upgrade.kill_leaders(1);
    upgrade.end_step("new leaders killed, two old followers");

    upgrade.lead(1);
    upgrade.restart(&old, &["n1", "b1"]);
    upgrade.lead(1);
    upgrade.end_step("n1 and b1 rolled back and leading");
    upgrade.restart(&new, &["n1", "b1", "n2", "b2"]);
    upgrade.lead(3);
    upgrade.end_step("old leaders, two new followers");
    upgrade.assert_raise_rejected(&["n3", "b3"], &old_level);
    upgrade.kill_leaders(2);
    upgrade.lead(2);
    upgrade.end_step("new leaders killed, one old follower");
    upgrade.restart(&new, &["n3"]);
    upgrade.assert_raise_rejected(&["b3"], &old_level);
    upgrade.cluster.stop("b3");
    upgrade.assert_raise_rejected(&["b3"], "");
    upgrade.cluster.start_node("b3", Some(&new));
    upgrade.end_step("all nodes upgraded");

    upgrade.wait_for_level(upgrade.old_level);
    upgrade.new_admin("feature-level raise").run();
    upgrade.wait_for_level(NEW_LEVEL);
    let topics = upgrade.new_admin("topic list").json();
    let placed = |topic: &&Value| topic["placement"][0] == topic["broker_group"];
    assert_eq!(array(&topics).iter().filter(placed).count(), BROKER_GROUPS.len());
    upgrade.kill_leaders(3);
    upgrade.end_step("feature level raised, leaders killed");
    upgrade.wait_for_level(NEW_LEVEL);
    upgrade.assert_old_version_rejects_data();
    upgrade.end_step("the old version rejects the new data and leaves it intact");
    upgrade.finish(true);
    upgrade.stop();
}

/// The old release relocates pending messages. After the upgrade they outlast their segments again, as does the backlog of `audit`.
#[test]
#[ignore = "long; needs an earlier release in MQ_OLD_BIN"]
fn relocated_timers_survive_a_rolling_upgrade_on_a_nearly_full_disk() {
    const TIMERS: u64 = 20;
    const DELAY: Duration = Duration::from_secs(300);
    let (old, new) = (bin_dir_from("MQ_OLD_BIN"), bin_dir());
    let mut upgrade = Upgrade::start(under_pressure(Cluster::builder()), &old, &new);
    for topic in ["timers --type DELAY", "bulk"] {
        upgrade.cluster.admin(&format!("topic create --queues 1 --broker-group broker-a -t {topic}")).run();
    }
    let due = Instant::now() + DELAY;
    block_on(async {
        let producer = upgrade
            .cluster
            .client()
            .build()
            .expect("valid")
            .producer()
            .timeout(TIMEOUT)
            .build()
            .expect("valid");
        for number in 1..=TIMERS {
            producer.send_after(Message::new("timers", number.to_string()), DELAY).await.expect("sent");
        }
    });
    upgrade.outlive_segments();
    for topic in ["normal-old", "normal-new", "fifo-a", "fifo-b", "fifo-c"] {
        upgrade.new_admin(&format!("receive --topic {topic} --group audit --wait 1s")).run();
    }
    upgrade.start_traffic();

    for (bin, description) in [(&new, "new leaders"), (&old, "the leaders rolled back")] {
        upgrade.restart(bin, &["n1", "b1"]);
        upgrade.lead(1);
        upgrade.end_step(description);
    }
    let retain = "topic create --topic bulk --broker-group broker-a --retention 1h";
    let assert_retention_rejected = |upgrade: &Upgrade| {
        let error = upgrade.new_admin(retain).unwrap_err().to_string();
        assert!(error.contains("needs feature level"), "{error}");
    };
    assert_retention_rejected(&upgrade);
    upgrade.restart(&new, &["n1", "b1", "n2", "b2", "n3", "b3"]);
    assert_retention_rejected(&upgrade);
    upgrade.new_admin("feature-level raise").run();
    upgrade.wait_for_level(NEW_LEVEL);
    upgrade.new_admin(retain).run();
    upgrade.outlive_segments();
    assert!(Instant::now() < due, "the timers expired before their records were in kept files");
    upgrade.restart(&new, &["b1", "b2", "b3"]);
    upgrade.end_step("the log is thinned, and all brokers have restarted");
    // Without a subscription, a group that has received nothing keeps no messages.
    upgrade.finish(upgrade.old_level >= u64::from(mq_protocol::feature_level::SUBSCRIPTIONS));
    sleep(due.saturating_duration_since(Instant::now()));
    assert_exactly_once(&upgrade.cluster.receive_all("--topic timers --group workers", TIMERS), TIMERS);
    upgrade.stop();
}
