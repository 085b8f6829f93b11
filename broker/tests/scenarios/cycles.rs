//! Topics, groups and clients that come and go, in a process of its own: what it holds levels off.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{DeleteSubscriptionGroupRequest, DeleteTopicRequest};

use crate::processes::Killed;
use crate::support::{Client, OK, channel, code, free_ports, message, receive, turn, until};

/// Names that come and go.
const NAMES: usize = 20;
/// Rounds unless MQ_CYCLES says more (`make long`).
const ROUNDS: usize = 60;
/// What is filled once: the log's ring, memtables and caches of the state.
const MEMORY_MIB: u64 = 32;

/// Figures of the process without labels.
fn figures(metrics: &str) -> BTreeMap<String, u64> {
    let mut stream = TcpStream::connect(metrics).expect("listens");
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("asks");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("text");
    let figure = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        Some((name.to_owned(), value.trim().parse().ok()?))
    };
    text.lines().filter_map(figure).collect()
}

/// Open files and sockets of a process. Without tables of the state: how many there are is up to compactions, 4 for each family
/// before one begins.
fn open_files(process: u32) -> u64 {
    let open = std::fs::read_dir(format!("/proc/{process}/fd")).expect("the process runs");
    let names = open.filter_map(|entry| std::fs::read_link(entry.expect("an entry").path()).ok());
    names.filter(|name| name.extension().is_none_or(|extension| extension != "sst")).count() as u64
}

fn resident_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a figure");
    line.trim().trim_end_matches(" kB").trim().parse::<u64>().expect("a number") >> 10
}

/// A topic and a group that did not exist a moment ago, used by a client that did not exist either, then deleted.
async fn cycle(client: &str, api: &str, number: usize) {
    let (topic, group) = (format!("t{}", number % NAMES), format!("g{}", number % NAMES));
    let mut own = Client::new(client);
    own.id = format!("cycle@{number}");
    for body in 0..4 {
        own.store(message(&topic, format!("{number}-{body}"))).await;
    }
    let (answer, messages) = own.receive(receive(&group, &topic, 1_000)).await;
    assert_eq!(answer, OK);
    for message in messages.iter().skip(1) {
        assert_eq!(code(&own.ack(&group, message).await.status), OK, "one stays in flight");
    }
    let mut admin = BrokerAdminClient::new(channel(api));
    let request = DeleteTopicRequest { name: topic, ..Default::default() };
    assert_eq!(admin.delete_topic(request).await.expect("answered").into_inner().code, OK);
    let request = DeleteSubscriptionGroupRequest { name: group, ..Default::default() };
    assert_eq!(admin.delete_subscription_group(request).await.expect("answered").into_inner().code, OK);
}

/// RB-136: open files, tasks and memory of a process level off while topics, groups and connections come and go.
#[tokio::test(flavor = "multi_thread")]
async fn a_process_whose_topics_groups_and_clients_come_and_go_levels_off() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let [client, api, raft, metrics, admin] = free_ports::<5>().map(|port| format!("127.0.0.1:{port}"));
    let mut command = Command::new(env!("CARGO_BIN_EXE_mqbroker"));
    command.args(["dev", "--data"]).arg(folder.path().join("data"));
    for (option, address) in [
        ("--client-listen", &client),
        ("--api-listen", &api),
        ("--raft-listen", &raft),
        ("--metrics-listen", &metrics),
        ("--admin-listen", &admin),
    ] {
        command.arg(option).arg(address);
    }
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let process = Killed(command.spawn().expect("runs"));
    until("it serves", async || TcpStream::connect(&client).is_ok() && TcpStream::connect(&metrics).is_ok())
        .await;
    let rounds = std::env::var("MQ_CYCLES").ok().and_then(|set| set.parse().ok()).unwrap_or(ROUNDS);
    let warm = rounds / 3;
    for number in 0..warm {
        cycle(&client, &api, number).await;
    }
    let queues = folder.path().join("data").join("broker-dev").join("consumequeue");
    let left = || std::fs::read_dir(&queues).expect("the queues of the process").count();
    let stays = Client::new(&client);
    let held = async || {
        // Files of deleted topics go, and are closed, when two checkpoints are above the deletions: before that their number
        // says how long ago the last checkpoint was.
        until("files of deleted topics are gone", async || {
            stays.store(message("stays", "x")).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
            left() == 1
        })
        .await;
        // Connections end, figures are refreshed every second.
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        let figures = figures(&metrics);
        [resident_mib(process.0.id()), open_files(process.0.id()), figures["raftmq_tasks"]]
    };
    let [memory, files, tasks] = held().await;
    for number in warm..rounds {
        cycle(&client, &api, number).await;
    }
    let after = held().await;
    println!(
        "{rounds} rounds: MiB, files, tasks after a third {:?}, at the end {after:?}",
        [memory, files, tasks]
    );
    assert!(after[0] <= memory + MEMORY_MIB, "memory: {memory} MiB, then {} MiB", after[0]);
    assert!(after[1] <= files + 8, "open files: {files}, then {}", after[1]);
    assert!(after[2] <= tasks + 8, "tasks: {tasks}, then {}", after[2]);
}
