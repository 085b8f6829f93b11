//! Failures as an operator sees them: readiness, the log, metrics and the cluster status.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use mq_broker::config::GroupSection;
use mq_broker::{Broker, Config};
use mq_client::admin::{Admin, AdminError, MemberGroup};
use mq_protocol::cluster::ReportResponse;
use mq_protocol::feature_level::LATEST;
use mq_protocol::v2;
use mq_timing::{DEADLINE, speed_bound};
use prometheus_client::registry::Registry;
use rustix::process::{Pid, Signal, kill_process};

use crate::child_process::{ChildGuard, mqbroker};
use crate::mock_name_server::{self, ReportReply};
use crate::support::{
    Client, OK, cluster, code, default_waits, free_ports, message, put_group, put_topic, receive,
    stable_leader, start, started_with, stop, test_permit, wait_until,
};

const GROUPS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];

/// A broker process with its log in a file.
struct Node {
    config: Config,
    process: ChildGuard,
}

impl Node {
    fn spawn(config: &Config) -> Self {
        let [metrics_listen, admin_listen] = free_ports::<2>().map(|port| format!("127.0.0.1:{port}"));
        let config = Config { metrics_listen, admin_listen, ..config.clone() };
        let create =
            |extension| std::fs::File::create_new(config.data.with_extension(extension)).expect("a file");
        create("toml").write_all(toml::to_string(&config).expect("settings").as_bytes()).expect("written");
        let child =
            mqbroker().arg("--config").arg(config.data.with_extension("toml")).stderr(create("log")).spawn();
        Self { config, process: ChildGuard(child.expect("spawns")) }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.0), signal).expect("our child");
    }

    fn logged(&self, text: &str) -> usize {
        std::fs::read_to_string(self.config.data.with_extension("log")).expect("a log").matches(text).count()
    }

    async fn until_logged(&self, text: &str, count: usize) {
        wait_until(text, async || self.logged(text) >= count).await;
    }

    fn readyz(&self) -> String {
        get(&self.config.admin_listen, "/readyz")
    }

    async fn until_metric(&self, name: &str, value: u64) {
        wait_until(name, async || {
            let text = get(&self.config.metrics_listen, "/metrics");
            GROUPS.iter().all(|group| text.contains(&format!("{name}{{group=\"{group}\"}} {value}\n")))
        })
        .await;
    }
}

fn get(address: &str, path: &str) -> String {
    let mut stream = std::net::TcpStream::connect(address).expect("listens");
    stream.set_read_timeout(Some(DEADLINE)).expect("a socket");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n").expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

fn admin(config: &Config) -> Admin {
    mq_client::Client::builder().brokers([config.api_listen.clone()]).build().expect("a client").admin()
}

async fn complaints(admin: &Admin) -> String {
    admin.cluster_status().await.map_or_else(|error| error.to_string(), |status| status.problems().join("; "))
}

fn metrics(broker: &Broker) -> String {
    let (mut registry, mut text) = (Registry::default(), String::new());
    broker.register_metrics(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_peer_and_a_lost_quorum_are_reported_once_in_each_of_three_idle_groups() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    for config in &mut configs {
        default_waits(config);
        let members = config.broker.group[0].members.clone();
        config.broker.group =
            GROUPS.map(|name| GroupSection { name: name.into(), members: members.clone() }).into();
    }
    let nodes: Vec<_> = configs.iter().map(Node::spawn).collect();
    let (survivor, admin) = (&nodes[1], admin(&configs[1]));
    wait_until("all are healthy", async || complaints(&admin).await.is_empty()).await;
    survivor.until_metric("raftmq_feature_level", LATEST.into()).await;
    let too_high = admin.raise_feature_level(Some(LATEST + 1)).await.expect_err("unsupported").to_string();
    assert!(too_high.contains("broker-c: b3 supports only level"), "{too_high}");

    nodes[2].signal(Signal::KILL);
    survivor.until_metric("raftmq_unreachable_peers", 1).await;
    wait_until("the survivor is ready", async || survivor.readyz().starts_with("HTTP/1.1 200")).await;
    survivor.until_logged("peer is unreachable", GROUPS.len()).await;
    assert_eq!(survivor.logged("peer is unreachable"), GROUPS.len());

    nodes[0].signal(Signal::STOP);
    let frozen = Instant::now();
    wait_until("no group is ready", async || survivor.readyz().matches("no quorum").count() == GROUPS.len())
        .await;
    assert!(frozen.elapsed() < speed_bound(Duration::from_secs(5)), "{:?}", frozen.elapsed());
    let response = survivor.readyz();
    assert!(response.starts_with("HTTP/1.1 503") && !response.contains("\"b1\""), "{response}");
    survivor.until_metric("raftmq_has_quorum", 0).await;
    survivor.until_metric("raftmq_unreachable_peers", 2).await;
    let complaint = "broker-b: b2 is not ready: no quorum";
    wait_until(complaint, async || complaints(&admin).await.contains(complaint)).await;
    assert_eq!(admin.members(&MemberGroup::Broker("broker-a".into())).await.expect("listed").leader_id, 0);

    nodes[0].signal(Signal::CONT);
    survivor.until_metric("raftmq_has_quorum", 1).await;
    survivor.until_metric("raftmq_unreachable_peers", 1).await;
    wait_until("the survivor is ready", async || survivor.readyz().starts_with("HTTP/1.1 200")).await;
    let lines = ["peer is unreachable", "peer is reachable again", "no quorum", "quorum restored"];
    for line in lines {
        survivor.until_logged(line, GROUPS.len()).await;
    }
    assert_eq!(lines.map(|line| survivor.logged(line)), [6, 3, 3, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_server_address_with_the_wrong_port_is_reported_once() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = cluster(dir.path(), 1).remove(0);
    let raft_port = mq_raft::Transport::bind("127.0.0.1:0").await.expect("a port");
    config.name.members = vec![raft_port.local_addr().to_string()];
    let (node, admin) = (Node::spawn(&config), admin(&config));
    wait_until("the status reports the wrong port", async || {
        complaints(&admin).await.contains("not a name server's API port")
    })
    .await;
    let exported = || get(&node.config.metrics_listen, "/metrics");
    wait_until("the metric reports the wrong port", async || {
        exported().contains("\nraftmq_name_servers_unreachable 1\n")
    })
    .await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(node.logged("name servers are unreachable"), 1);
    assert!(node.readyz().starts_with("HTTP/1.1 200"), "brokers serve without name servers");
    assert!(matches!(admin.raise_feature_level(None).await, Err(AdminError::Invalid(_))));
    raft_port.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_servers_that_are_ahead_of_a_group_make_it_unhealthy() {
    let _permit = test_permit().await;
    let case = async |ahead: ReportResponse| {
        let dir = tempfile::tempdir().expect("a directory");
        let mut configs = cluster(dir.path(), 1);
        let reply = ReportReply::new(Some(ahead).into());
        mock_name_server::serve(&mut configs, reply.clone()).await;
        let (brokers, admin) = (start(&configs).await, admin(&configs[0]));
        wait_until("the status names the remedy", async || {
            complaints(&admin).await.contains("forgetBrokerGroup -b broker-a")
        })
        .await;
        let line = "raftmq_registration_rejected{group=\"broker-a\"} 1";
        wait_until(line, async || metrics(&brokers[0]).contains(line)).await;
        *reply.lock() = Some(ReportResponse::default());
        wait_until("it recovers", async || complaints(&admin).await.is_empty()).await;
        stop(brokers).await;
    };
    let by_term = ReportResponse { stale: true, ..ReportResponse::default() };
    let by_index = ReportResponse { stored_index: 1_000, ..ReportResponse::default() };
    tokio::join!(case(by_term), case(by_index));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_exports_consumer_lag_with_rocketmq_labels() {
    let (_env, configs, brokers) = started_with(3, stable_leader).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    for _ in 0..10 {
        client.store(message("t", "x")).await;
    }
    let (_, messages) =
        client.receive(v2::ReceiveMessageRequest { batch_size: 2, ..receive("g", "t", 1_000) }).await;
    assert_eq!(code(&client.ack("g", &messages[0]).await.status), OK);
    let common = r#"cluster="test",node_type="broker",node_id="broker-a""#;
    for line in [
        format!(
            r#"rocketmq_consumer_lag_messages{{{common},topic="t",consumer_group="g",is_system="false",is_retry="false"}} 9"#
        ),
        format!(
            r#"rocketmq_messages_in_total{{{common},topic="t",message_type="normal",is_system="false"}} 10"#
        ),
    ] {
        wait_until(&line, async || {
            brokers.iter().filter(|broker| metrics(broker).contains(&line)).count() == 1
        })
        .await;
    }
    let line = format!("rocketmq_topic_number{{{common}}} 1");
    wait_until(&line, async || metrics(&brokers[0]).contains(&line)).await;
    stop(brokers).await;
}
