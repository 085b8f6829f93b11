//! One name server and one broker, which restart and restore quickly.

use std::path::{Path, PathBuf};

use mq_remoting::{Client, Frame, request, response};
use mq_tests::{Cluster, CommandExt, TIMEOUT, block_on, read, wait_for, wait_until, write};

use super::QueueId;
use crate::backup::registered;
use crate::recovery::server;

/// The backup fixture has this topic too.
pub const TOPIC: &str = "plain";
pub const SEGMENT_BYTES: usize = 64 << 10;
const BODY_BYTES: usize = 12 << 10;
const NODES: [&str; 2] = ["n1", "b1"];

pub struct Node {
    pub cluster: Cluster,
    groups: &'static [&'static str],
}

impl Node {
    /// Configures a broker whose disk counts as nearly full, and which purges only on request.
    pub fn prepare(groups: &'static [&'static str]) -> Self {
        // A single voter cannot lose an election, so it needs no wide timers.
        let cluster = (Cluster::builder().broker_groups(groups).timers("test"))
            .set("log.segment_size", &SEGMENT_BYTES.to_string())
            .set("log.frame_limit", "32768")
            .set("limits.body_bytes_max", "16384")
            .set("disk.clean_percent", "1")
            .set("disk.clean_forcibly_percent", "1")
            .set("retention.clean_interval_ms", "600000")
            .prepare();
        let name_servers = cluster.name_servers();
        let others = format!(", {:?}, {:?}", name_servers[1], name_servers[2]);
        for node in NODES {
            let stays = |line: &&str| !line.contains("{ node = ") || line.contains(&format!("{node:?}"));
            cluster.edit_config(node, |text| {
                Vec::from_iter(text.lines().filter(stays)).join("\n").replace(&others, "")
            });
        }
        let variables = cluster.dir().join("cluster.env");
        write(&variables, &read(&variables).replace(r"\ n2\ n3", "").replace(r"\ b2\ b3", ""));
        assert_eq!(cluster.nodes(), NODES);
        let node = Self { cluster, groups };
        for group in groups {
            let table = format!("[[remoting.port]]\ngroup = {group:?}\nlisten = {:?}\n", node.address(group));
            node.cluster.edit_config("b1", |text| format!("{text}\n{table}"));
        }
        node
    }

    /// Returns the remoting address of a broker group.
    pub fn address(&self, group: &str) -> String {
        let found = (0..).zip(self.groups).find(|(_, name)| **name == group);
        self.cluster.spare_address(found.expect("a broker group").0)
    }

    pub fn admin(&self, args: &str) -> assert_cmd::Command {
        self.cluster.admin(args)
    }

    /// Starts the servers that are not running, and waits until all broker groups serve.
    pub fn start(&self) {
        self.cluster.start_node("all", None);
        wait_until("the broker groups serve", || {
            registered(&self.cluster).is_some_and(|groups| groups.len() == self.groups.len())
                && self.admin("topic list").try_json().is_some()
        });
    }

    pub fn back_up(&self, name: &str) -> PathBuf {
        let dir = self.cluster.scratch(name);
        self.admin("backup --to").arg(&dir).run();
        dir
    }

    /// Starts both servers from a backup, and returns the standard error of the broker's `restore`.
    pub fn start_from(&self, backup: &Path) -> String {
        let [_, broker] = NODES
            .map(|node| server(&self.cluster, node, "restore").arg("--from").arg(backup).assert().success());
        self.start();
        String::from_utf8_lossy(&broker.get_output().stderr).into_owned()
    }

    /// Like [`Self::start_from`], for running servers.
    pub fn restore(&self, backup: &Path) -> String {
        self.cluster.kill(&NODES);
        NODES.into_iter().for_each(|node| self.cluster.wipe(node));
        self.start_from(backup)
    }

    /// Sends a message whose key and body are its number, and returns its queue offset.
    pub fn send(&self, (group, queue): QueueId, number: u64) -> usize {
        let properties = format!("KEYS\u{1}{number}\u{2}UNIQ_KEY\u{1}{number:032X}\u{2}");
        let header = Frame::request(request::SEND_MESSAGE_V2).with("a", "producers").with("b", TOPIC);
        let header = header.with("e", queue).with("f", 0).with("g", 0).with("h", 0).with("i", properties);
        let send = header.with_body(number.to_string() + &" ".repeat(BODY_BYTES));
        let receipt = wait_for("the broker admits the send", TIMEOUT, || {
            let receipt =
                block_on(async { Client::connect(&self.address(group)).await?.call(send.clone()).await });
            Some(receipt.expect("a response")).filter(|receipt| receipt.code != response::SYSTEM_BUSY)
        });
        assert_eq!((receipt.code, receipt.number("queueId")), (response::SUCCESS, Ok(queue)), "{receipt:?}");
        receipt.number("queueOffset").expect("an offset")
    }

    /// Deletes the topic in one broker group.
    pub fn delete_copy(&self, group: &str) {
        let delete = Frame::request(request::DELETE_TOPIC_IN_BROKER).with("topic", TOPIC);
        let reply = block_on(async { Client::connect(&self.address(group)).await?.call(delete).await })
            .expect("a response");
        assert_eq!(reply.code, response::SUCCESS, "{reply:?}");
    }
}

/// Returns the number in a message's body.
pub fn number(body: &[u8]) -> u64 {
    let digits = String::from_utf8_lossy(body);
    digits.split(' ').next().and_then(|digits| digits.parse().ok()).expect("a number")
}
