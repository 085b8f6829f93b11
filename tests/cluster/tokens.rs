//! A token from before a restore, forced recovery or accepted data loss names its own message or none.

mod issued;

use std::path::{Path, PathBuf};

use mq_remoting::{Client, request, response};
use mq_tests::{Cluster, ClusterBuilder, CommandExt, bin_dir, bin_dir_from, block_on, wait_until};

use self::issued::{Broker, DELAYED, HALF, Tokens, commit, send, send_back};
use crate::array;
use crate::backup::registered;
use crate::recovery::{corrupt_log, discard_log, rejoin, server};

const BROKERS: [&str; 3] = ["b1", "b2", "b3"];

fn start(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.set("limits.transaction_check_after_ms", "3600000").start();
    for topic in ["plain", "work", "late --type DELAY", "halves --type TRANSACTION"] {
        cluster.admin(&format!("topic create --queues 1 --topic {topic}")).run();
    }
    cluster.admin("group create --group readers").run();
    cluster
}

fn back_up(cluster: &Cluster, name: &str) -> PathBuf {
    let dir = cluster.scratch(name);
    cluster.admin("backup --to").arg(&dir).run();
    dir
}

/// Starts `b1` as the only member.
fn start_alone(cluster: &Cluster) {
    cluster.start_node("b1", Some(&bin_dir()));
    wait_until("the group is registered and serves", || {
        registered(cluster).is_some_and(|groups| groups.concat().len() == 1)
            && cluster.admin("topic list").try_json().is_some()
    });
}

/// Replaces the running brokers by a restored `b1`.
fn restore(cluster: &Cluster, running: &[&str], backup: &Path) {
    cluster.kill(running);
    cluster.wipe("b1");
    server(cluster, "b1", "restore").arg("--from").arg(backup).run();
    wait_until("the group is forgotten", || cluster.admin("forgetBrokerGroup -b broker-a").ok().is_ok());
    start_alone(cluster);
}

fn lead(cluster: &Cluster, node: &str) {
    wait_until("the leadership is transferred", || {
        cluster.admin(&format!("transfer --broker-group broker-a --to {node}")).ok().is_ok()
    });
}

/// Restores a backup and checks the tokens from before it, after it and after the restore.
fn check_restore(cluster: &Cluster) {
    let broker = Broker::new(cluster, "b1");
    let kept = Tokens::issue(&broker, 3);
    let backup = back_up(cluster, "backup");
    let lost = Tokens::issue(&broker, 30);
    restore(cluster, &BROKERS, &backup);
    let new = Tokens::issue(&broker, 30);
    lost.assert_not_found(&broker);
    kept.assert_valid(&broker);
    new.assert_valid(&broker);
}

#[test]
fn a_restore_keeps_the_tokens_of_the_backup_and_reuses_no_others() {
    let cluster = start(Cluster::builder());
    check_restore(&cluster);
    assert_eq!(array(&cluster.admin("group list").json()).len(), 1, "only `readers` is listed");

    let broker = Broker::new(&cluster, "b1");
    let check = block_on(async {
        let mut producer = Client::connect(&cluster.address("b1", "api")).await.expect("connects");
        let half = send("halves", &format!("{HALF}CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}1\u{2}"));
        assert_eq!(producer.call(half).await.expect("a response").code, response::SUCCESS);
        producer.server_request(request::CHECK_TRANSACTION_STATE).await.expect("a check")
    });
    let [table, physical] =
        ["tranStateTableOffset", "commitLogOffset"].map(|name| check.number(name).expect("a long"));
    assert!(commit(&broker, table, physical), "a check names its half message");
}

#[test]
fn pending_messages_are_explained_after_a_restore() {
    let cluster = start(Cluster::builder());
    let broker = Broker::new(&cluster, "b1");
    let cases = [("halves", HALF, "transaction_open"), ("late", DELAYED, "not_due")];
    for (topic, properties, _) in cases {
        broker.store(topic, &format!("{properties}KEYS\u{1}order\u{2}"));
    }
    restore(&cluster, &BROKERS, &back_up(&cluster, "backup"));
    for (topic, _, state) in cases {
        let report = cluster.admin(&format!("explain -t {topic} -g readers -k order")).json();
        assert_eq!(report["messages"][0]["state"], state, "{report}");
    }
}

#[test]
fn two_restores_of_one_backup_share_no_new_token() {
    let cluster = start(Cluster::builder());
    let (broker, backup) = (Broker::new(&cluster, "b1"), back_up(&cluster, "first"));
    restore(&cluster, &BROKERS, &backup);
    let first = Tokens::issue(&broker, 5);
    let backup_of_first = back_up(&cluster, "second");
    restore(&cluster, &["b1"], &backup);
    let second = Tokens::issue(&broker, 5);
    first.assert_not_found(&broker);
    second.assert_valid(&broker);

    restore(&cluster, &["b1"], &backup_of_first);
    let third = Tokens::issue(&broker, 5);
    second.assert_not_found(&broker);
    first.assert_valid(&broker);
    third.assert_valid(&broker);
    let tail = cluster.admin("tail --topic plain --last 8 --no-follow").run();
    assert_eq!(tail.lines().count(), 8, "reading crosses the restore in both directions: {tail}");
}

#[test]
fn a_forced_recovery_reuses_no_token_on_any_member() {
    let cluster = start(Cluster::builder());
    let [b1, b2] = ["b1", "b2"].map(|node| Broker::new(&cluster, node));
    lead(&cluster, "b2");
    let kept = Tokens::issue(&b2, 3);
    cluster.verify_replicas();
    cluster.kill(&["b1"]);
    let lost = Tokens::issue(&b2, 10);
    cluster.kill(&["b2", "b3"]);
    server(&cluster, "b1", "force-recover --yes").run();
    start_alone(&cluster);
    let new = Tokens::issue(&b1, 10);
    rejoin(&cluster, "b2");
    lead(&cluster, "b2");
    lost.assert_not_found(&b1);
    kept.assert_valid(&b1);
    new.assert_valid(&b1);
    cluster.verify_replicas();

    // Go drops its copy after any response, and keeps it after a timeout.
    block_on(async {
        let mut consumer = Client::connect(&cluster.address("b2", "api")).await.expect("connects");
        consumer.timeout = std::time::Duration::from_secs(1);
        let request = mq_remoting::Frame { language: "GO", ..send_back(lost.first_offset()) };
        assert_eq!(
            consumer.call(request).await.expect_err("no response").kind(),
            std::io::ErrorKind::TimedOut
        );
    });
}

/// Loses the entries that only `b1` and `b2` had. `accept` ends the log of `b2` before a message body and starts it.
/// `b3` has the longer log, so it becomes the leader and knows of the loss only from a vote.
fn check_accepted_loss(accept: impl FnOnce(&Cluster, &str)) {
    let cluster = start(Cluster::builder().set("log.segment_size", "16777216"));
    let broker = Broker::new(&cluster, "b2");
    lead(&cluster, "b2");
    let body = "the first entry that b2 loses";
    cluster.admin("send --topic plain").write_stdin(body).run();
    let kept = Tokens::issue(&broker, 3);
    cluster.verify_replicas();
    cluster.kill(&["b3"]);
    let lost = Tokens::issue(&broker, 10);
    cluster.kill(&["b1", "b2"]);
    accept(&cluster, body);
    cluster.start_node("b3", None);
    wait_until("the group serves", || cluster.admin("topic list").try_json().is_some());
    let new = Tokens::issue(&Broker::new(&cluster, "b3"), 10);
    lead(&cluster, "b2");
    lost.assert_not_found(&broker);
    kept.assert_valid(&broker);
    new.assert_valid(&broker);
    let epochs = [new, Tokens::issue(&broker, 1)].map(|tokens| tokens.first_offset() >> 52);
    assert_eq!(epochs[0], epochs[1], "a later leader starts no further epoch");
}

#[test]
fn a_discarded_log_reuses_no_token() {
    check_accepted_loss(|cluster, body| {
        discard_log(cluster, "b2", body);
        cluster.start_node("b2", None);
    });
}

#[test]
fn an_accepted_lost_tail_reuses_no_token() {
    check_accepted_loss(|cluster, body| {
        corrupt_log(cluster, "b2", body, |tail| tail.fill(0));
        cluster.start_node("b2", None);
        wait_until("the loss is accepted", || {
            cluster.admin("acceptDataLoss --brokerName broker-a --member b2").ok().is_ok()
        });
    });
}

#[test]
fn tokens_outlast_the_log_segment_of_the_restore() {
    let builder = Cluster::builder().set("log.segment_size", "1048576").set("log.frame_limit", "262144");
    let cluster =
        start(builder.set("retention.log_bytes_max", "3145728").set("retention.clean_interval_ms", "100"));
    let broker = Broker::new(&cluster, "b1");
    let kept = Tokens::pending(&broker, 3);
    let backup = back_up(&cluster, "backup");
    let lost = Tokens::pending(&broker, 10);
    restore(&cluster, &BROKERS, &backup);
    let new = Tokens::pending(&broker, 10);
    let first_segment = cluster.path("b1", &format!("data/broker-a/commitlog/{:020}", 0));
    wait_until("the pending messages are kept and the log is purged", || {
        cluster.admin("send --topic plain").write_stdin(("x".repeat(50_000) + "\n").repeat(4)).run();
        !first_segment.exists()
    });
    // This member knows of the restore only from a snapshot.
    rejoin(&cluster, "b2");
    lead(&cluster, "b2");
    lost.assert_not_found(&broker);
    kept.assert_valid(&broker);
    new.assert_valid(&broker);
}

#[test]
#[ignore = "needs an earlier release that has backups in MQ_OLD_BIN"]
fn released_tokens_and_members_work_after_a_restore() {
    let cluster = start(Cluster::builder().bin(&bin_dir_from("MQ_OLD_BIN")));
    check_restore(&cluster);
    let broker = Broker::new(&cluster, "b1");
    // `b2` still runs the old release.
    rejoin(&cluster, "b2");
    for leader in ["b2", "b1"] {
        lead(&cluster, leader);
        Tokens::issue(&broker, 3).assert_valid(&broker);
    }
    cluster.verify_replicas();
}
