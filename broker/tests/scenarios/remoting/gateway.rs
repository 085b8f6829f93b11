//! Failover for remoting clients: published addresses, the gateway, recovery and planned stops.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mq_broker::config::PortSection;
use mq_broker::{Broker, Config, Deps};
use mq_protocol::cluster::TransferLeadershipRequest;
use mq_remoting::{Client, Frame, request, response};
use mq_runtime::shutdown::Shutdown;
use mq_store::fs::{File, HeldLock, OpenMode};
use mq_store::{FileSystem, OsFileSystem};
use mq_timing::{DEADLINE, speed_bound, speed_bounds};
use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};

use super::routes::{code_over_tls, route_query};
use super::support::{bodies, connect, ok, pull, send};
use crate::support::{
    self, Cluster, OK, admin, cluster, code, deps, leader, make_leader, message, stored, wait_for_leader,
    wait_until,
};

impl Cluster {
    /// Starts one name server and a broker group with the topic `orders`, led by the first broker.
    async fn with_name_server(count: usize) -> Self {
        let mut cluster = Self::plan(count, 1).await;
        cluster.configs.iter_mut().for_each(|config| config.remoting.stop_grace_ms = 600_000);
        cluster.start("orders").await;
        cluster.await_route(&Vec::from_iter(0..count)).await;
        cluster
    }

    /// Waits until the route lists exactly these brokers, the first as id 0.
    async fn await_route(&self, indexes: &[usize]) {
        let id = |index: usize| if index == indexes[0] { 0 } else { index + 1 };
        let expected =
            indexes.iter().map(|&index| (id(index).to_string(), json!(self.configs[index].api_listen)));
        let expected = Value::Object(expected.collect());
        wait_until(&format!("the route has {expected}"), async || {
            let route = self.ask(route_query("orders")).await.json::<Value>();
            route.is_ok_and(|route| route["brokerDatas"][0]["brokerAddrs"] == expected)
        })
        .await;
    }

    fn gateway_config(&self, group: &str) -> Config {
        let mut config = cluster(&self.env.dir.path().join("gateway"), 1).remove(0);
        (config.node, config.name) = ("g1".into(), self.configs[0].name.clone());
        config.broker.group.clear();
        let listen = config.api_listen.clone();
        config.remoting.port = vec![PortSection { group: group.into(), listen, advertise: None }];
        config
    }

    /// Starts a gateway that serves the broker group on its API port, and waits until the brokers can know it.
    async fn gateway(&self) -> (Config, Broker) {
        let config = self.gateway_config("broker-a");
        let gateway = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("starts");
        wait_until("the gateway is ready", async || {
            gateway.readiness()().ready && self.lists_gateway().await
        })
        .await;
        (config, gateway)
    }

    async fn lists_gateway(&self) -> bool {
        self.ask(entry(request::GET_KV_CONFIG, "REMOTING_GATEWAY", "g1")).await.code == response::SUCCESS
    }
}

fn entry(code: i32, namespace: &str, key: &str) -> Frame {
    Frame::request(code).with("namespace", namespace).with("key", key)
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_follow_the_members() {
    let mut cluster = Cluster::with_name_server(3).await;
    let (names, data) =
        (cluster.name_servers[0].api_address().to_string(), cluster.env.dir.path().join("n1"));
    assert_eq!(code_over_tls(&names, &data, route_query("orders")).await, response::SUCCESS);
    let response = connect(&cluster.configs[0]).await.call(route_query("orders")).await.expect("a response");
    assert!(response.code != response::SUCCESS && response.remark.contains(&names), "{response:?}");

    make_leader(&cluster.configs, &cluster.brokers, 1).await;
    cluster.await_route(&[1, 0, 2]).await;
    cluster.brokers.remove(2).kill().await;
    cluster.await_route(&[1, 0]).await;
    let deleted = cluster.ask(entry(request::DELETE_KV_CONFIG, "REMOTING_PORT", "broker-a/b1")).await;
    assert_eq!(deleted.code, response::SUCCESS);
    cluster.brokers.push(cluster.start_broker(2).await);
    cluster.await_route(&[1, 0, 2]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_keeps_connections_through_a_leader_kill_without_name_servers() {
    let mut cluster = Cluster::with_name_server(3).await;
    let (config, gateway) = cluster.gateway().await;
    let Cluster { name_servers, configs, brokers, .. } = &mut cluster;
    let (mut producer, mut consumer) = (connect(&config).await, connect(&config).await);
    ok(&mut producer, send("orders", 0, "before", &[])).await;
    assert_eq!(bodies(&ok(&mut consumer, pull("readers", "orders", 0, 0, 0)).await), ["before"]);
    let waiting = consumer.send(pull("readers", "orders", 0, 1, 20_000)).await.expect("sent");

    name_servers.remove(0).kill().await;
    brokers.remove(0).kill().await;
    // On a slow machine, the election can outlast the fixed deadline of a send.
    if !speed_bounds() {
        wait_for_leader(brokers).await;
    }
    ok(&mut producer, send("orders", 0, "after", &[])).await;
    let mut pulled = consumer.response(waiting).await.expect("a response");
    if pulled.code == response::PULL_NOT_FOUND {
        pulled = ok(&mut consumer, pull("readers", "orders", 0, 1, 20_000)).await;
    }
    assert_eq!(bodies(&pulled), ["after"], "{}", pulled.remark);
    assert_eq!(stored(&configs[1], "orders").await, 2);
    assert!(gateway.readiness()().ready);
    gateway.stop().await;
    cluster.stop().await;
}

/// The node has neither a member nor a port of the only broker group, and its sends must name the current term.
#[tokio::test(flavor = "multi_thread")]
async fn sends_follow_a_new_term_of_the_same_leader_without_name_servers() {
    let mut cluster = Cluster::with_name_server(3).await;
    let config = cluster.gateway_config("another");
    let gateway = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("starts");
    // A refresh can drop the topic's route, which the node could not look up again.
    let client = support::Client::for_node(&config).with("x-mq-broker-group", "broker-a");
    let sends = async || code(&client.send(message("orders", "x")).await.status) == OK;
    wait_until("the node has the route", sends).await;

    cluster.name_servers.remove(0).kill().await;
    for index in [1, 0] {
        make_leader(&cluster.configs, &cluster.brokers, index).await;
    }
    wait_until("the node has the new term", sends).await;
    gateway.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_reach_the_clients_of_a_gateway_until_it_stops() {
    let mut cluster = Cluster::with_name_server(1).await;
    let (config, gateway) = cluster.gateway().await;
    let mut producer = connect(&config).await;
    let heartbeat = json!({"clientID": "behind@gateway", "producerDataSet": [{"groupName": "producers"}]});
    ok(&mut producer, Frame::request(request::HEART_BEAT).with_json(&heartbeat)).await;
    let list = Frame::request(request::GET_PRODUCER_CONNECTION_LIST).with("producerGroup", "producers");
    wait_until("the broker sees the gateway's client", async || {
        let response = connect(&cluster.configs[0]).await.call(list.clone()).await.expect("a response");
        String::from_utf8_lossy(&response.body).contains("behind@gateway")
    })
    .await;
    gateway.stop().await;
    assert!(!cluster.lists_gateway().await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_leader_forwards_and_never_leads_again() {
    let mut cluster = Cluster::with_name_server(3).await;
    let mut client = connect(&cluster.configs[0]).await;
    ok(&mut client, send("orders", 0, "before", &[])).await;
    let leaving = cluster.brokers.remove(0);
    let meanwhile = async {
        let next = wait_for_leader(&cluster.brokers).await;
        cluster.await_route(&[next + 1, 2 - next]).await;
        assert!(!leaving.readiness()().ready);
        for path in ["/readyz?any", "/readyz?group=broker-a"] {
            let request = axum::http::Request::get(path).body(String::new()).expect("a request");
            let response = tower::ServiceExt::oneshot(leaving.probe_routes(), request).await;
            assert_eq!(response.expect("a response").status(), 503, "{path}");
        }
        ok(&mut client, send("orders", 0, "forwarded", &[])).await;
        let back = TransferLeadershipRequest { group: String::new(), target: 1 };
        let result = admin(&cluster.configs[next + 1]).transfer_leadership(back).await.expect("a response");
        assert_ne!(result.into_inner().code, OK);
        cluster.brokers.remove(next).kill().await;
        wait_until("the last member leads", async || leader(&cluster.brokers).is_some()).await;
        ok(&mut client, send("orders", 0, "after an election", &[])).await;
    };
    let mut preparing = Box::pin(leaving.prepare_stop());
    tokio::select! {
        () = &mut preparing => panic!("stopped serving a connected client"),
        () = meanwhile => {}
    }
    drop(client);
    tokio::time::timeout(speed_bound(Duration::from_secs(10)), preparing)
        .await
        .expect("no client is left to wait for");
    leaving.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_member_stops_without_a_grace_time() {
    let mut cluster = Cluster::with_name_server(1).await;
    let mut client = connect(&cluster.configs[0]).await;
    ok(&mut client, send("orders", 0, "x", &[])).await;
    assert_eq!(futures::FutureExt::now_or_never(cluster.brokers[0].prepare_stop()), Some(()));
    cluster.stop().await;
}

/// A file system that opens no file under `dir` until it is released.
#[derive(Debug)]
struct SlowRecovery {
    dir: PathBuf,
    released: Mutex<bool>,
    changed: Condvar,
}

macro_rules! delegate {
    ($($name:ident($($path:ident),+) -> $result:ty;)+) => {$(
        fn $name(&self, $($path: &Path),+) -> mq_store::Result<$result> {
            OsFileSystem.$name($($path),+)
        }
    )+};
}

impl FileSystem for SlowRecovery {
    fn open(&self, path: &Path, mode: OpenMode) -> mq_store::Result<Arc<dyn File>> {
        if path.starts_with(&self.dir) {
            self.changed.wait_while_for(&mut self.released.lock(), |released| !*released, DEADLINE);
        }
        OsFileSystem.open(path, mode)
    }

    delegate! {
        create_dir_all(path) -> ();
        read_dir(path) -> Vec<String>;
        rename(from, to) -> ();
        remove_file(path) -> ();
        remove_dir_all(path) -> ();
        hard_link(from, to) -> ();
        copy(from, to) -> ();
        sync_dir(path) -> ();
        exists(path) -> bool;
        len(path) -> u64;
        lock(path) -> Box<dyn HeldLock>;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_broker_forwards_while_it_recovers() {
    let mut cluster = Cluster::with_name_server(3).await;
    let config = cluster.configs[0].clone();
    cluster.brokers.remove(0).kill().await;
    let fs = Arc::new(SlowRecovery {
        dir: config.data.join("broker-a"),
        released: false.into(),
        changed: Condvar::new(),
    });
    let mut starting =
        Box::pin(Broker::start(config.clone(), Deps { fs: fs.clone(), ..deps() }, Shutdown::new()));
    let forwarded = wait_until("a send is forwarded", async || {
        let Ok(mut client) = Client::connect(&config.api_listen).await else { return false };
        client
            .call(send("orders", 0, "x", &[]))
            .await
            .is_ok_and(|response| response.code == response::SUCCESS)
    });
    tokio::select! {
        started = &mut starting => panic!("recovery was not held up: {started:?}"),
        () = forwarded => {}
    }
    *fs.released.lock() = true;
    fs.changed.notify_all();
    cluster.brokers.push(starting.await.expect("starts"));
    cluster.stop().await;
}
