//! How remoting clients find their brokers: ports, the gateway and planned stops.

use std::process::Command;
use std::time::{Duration, Instant};

use mq_remoting::{Client, Frame, request, response};
use mq_tests::{
    Background, Cluster, CommandExt, TIMEOUT, bin_dir, block_on, command, read, wait_for, wait_until,
};
use mq_timing::speed_bounds;
use serde_json::Value;

use crate::array;

/// Returns each broker group's address with id 0 in the route of `topic`.
fn leaders(name_server: &str, topic: &str) -> Option<Vec<String>> {
    let query = Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", topic);
    let route: Value =
        block_on(async { Client::connect(name_server).await?.call(query).await }).ok()?.json().ok()?;
    array(&route["brokerDatas"])
        .iter()
        .map(|data| data["brokerAddrs"]["0"].as_str().map(str::to_owned))
        .collect()
}

fn await_leaders(cluster: &Cluster, description: &str, condition: impl Fn(&[String]) -> bool) -> Vec<String> {
    let name_server = cluster.address("n1", "api");
    wait_for(description, TIMEOUT, || leaders(&name_server, "orders").filter(|found| condition(found)))
}

/// Builds a send to queue 0 of `orders`.
pub(crate) fn send_request() -> Frame {
    let fields = [
        ("a", "producers"),
        ("b", "orders"),
        ("c", "TBW102"),
        ("d", "4"),
        ("e", "0"),
        ("f", "0"),
        ("g", "1"),
    ];
    let request =
        fields.iter().fold(Frame::request(request::SEND_MESSAGE_V2), |frame, (k, v)| frame.with(k, v));
    let properties = format!("UNIQ_KEY\u{1}{:032X}\u{2}", mq_runtime::random::u64());
    request.with("h", 0).with("i", properties).with_body("x")
}

/// Sends a message to `orders` and returns its queue offset.
async fn send(client: &mut Client) -> u64 {
    let (request, deadline) = (send_request(), Instant::now() + TIMEOUT);
    let response = loop {
        let started = Instant::now();
        let response = client.call(request.clone()).await.expect("a response");
        // The broker gives up after a fixed 2.7 s, which a slow machine can exceed. It deduplicates the retry.
        let gave_up = response.code == response::SERVICE_NOT_AVAILABLE
            || (response.code == response::SYSTEM_ERROR && response.remark.contains("outcome unknown"));
        let timed_out = gave_up && started.elapsed() > Duration::from_secs(2);
        if !timed_out || speed_bounds() || Instant::now() > deadline {
            break response;
        }
    };
    assert_eq!(response.code, response::SUCCESS, "{}", response.remark);
    response.number("queueOffset").expect("an offset")
}

fn send_once(address: &str) -> u64 {
    block_on(async { send(&mut Client::connect(address).await.expect("connects")).await })
}

#[test]
fn three_groups_get_their_own_ports_and_leaders_on_different_nodes() {
    let cluster = Cluster::builder().three_groups().start();
    cluster.admin("topic create --topic orders").run();
    let base: u16 = cluster
        .address("b1", "client")
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok())
        .expect("a port");
    // Each node has a block of 20 ports.
    let node =
        |address: &String| Some((address.strip_prefix("localhost:")?.parse::<u16>().ok()? - base) / 20);
    let spread = await_leaders(&cluster, "the leaders are on three nodes", |found| {
        (0..3).all(|index| found.iter().any(|address| node(address) == Some(index)))
    });
    assert_eq!(
        spread.iter().map(|address| send_once(address)).collect::<Vec<_>>(),
        [0; 3],
        "one log per port"
    );
}

#[test]
fn mapped_ports_are_advertised_and_a_missing_port_is_reported() {
    let cluster = Cluster::builder().broker_groups(&["broker-a", "broker-b", "broker-c"]).prepare();
    let brokers = ["b1", "b2", "b3"].into_iter().zip((0..).step_by(4));
    let configure = |group: &str, offset: u16| {
        for (node, first) in brokers.clone() {
            let (listen, mapped) =
                (cluster.spare_address(first + offset), cluster.spare_address(first + offset + 1));
            let table = format!(
                "[[remoting.port]]\ngroup = {group:?}\nlisten = {listen:?}\nadvertise = {mapped:?}\n"
            );
            cluster.edit_config(node, |config| format!("{config}\n{table}"));
        }
    };
    configure("broker-a", 0);
    cluster.start_all();
    cluster.admin("topic create --topic orders").run();
    assert!(read(cluster.path("b1", "log")).contains("remoting clients cannot use broker-b, broker-c"));
    wait_until("the query names the setting", || {
        let query = Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", "orders");
        let response =
            block_on(async { Client::connect(&cluster.address("n1", "api")).await?.call(query).await });
        response.is_ok_and(|response| response.remark.contains("[[remoting.port]]"))
    });

    configure("broker-c", 2);
    cluster.script("restart all").run();
    let found = await_leaders(&cluster, "all groups have a port", |found| found.len() == 3);
    let mapped =
        |offset| brokers.clone().map(|(_, first)| cluster.spare_address(first + offset)).collect::<Vec<_>>();
    assert!(mapped(1).contains(&found[0]) && mapped(3).contains(&found[2]), "{found:?}");
    assert!(cluster.brokers().contains(&found[1]), "broker-b shares the API port: {found:?}");
    assert_eq!([0, 4, 2].map(|index| send_once(&cluster.spare_address(index))), [0, 1, 0]);
}

#[test]
fn gateway_hides_a_frozen_and_a_killed_leader() {
    // With wider timers, replacing a frozen leader takes longer than a request may.
    let cluster = Cluster::builder().timers("test").start();
    cluster.admin("topic create --topic orders").run();
    let added = cluster.script("add-gateway b4").run();
    let gateway = cluster.address("b4", "api");
    assert!(added.contains(&gateway), "{added}");
    await_leaders(&cluster, "routes name the gateway", |found| found == [gateway.clone()]);
    block_on(async {
        let mut client = Client::connect(&gateway).await.expect("connects");
        let mut expected = 0..;
        for signal in ["STOP", "KILL"] {
            assert_eq!(Some(send(&mut client).await), expected.next());
            let leader = cluster.leader("");
            cluster.script(&format!("kill {leader} --signal {signal}")).run();
            let signalled = Instant::now();
            assert_eq!(Some(send(&mut client).await), expected.next(), "after SIG{signal}");
            println!("send acknowledged {:?} after SIG{signal}", signalled.elapsed());
            cluster.script(&format!("restart {leader}")).run();
        }
    });
}

#[test]
fn stopping_broker_serves_until_a_second_signal() {
    let cluster = Cluster::builder().set("remoting.stop_grace_ms", "10min").start();
    cluster.admin("topic create --topic orders").run();
    let leader = cluster.leader("");
    let address = cluster.address(&leader, "api");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let mut client = runtime.block_on(Client::connect(&address)).expect("connects");
    assert_eq!(runtime.block_on(send(&mut client)), 0);
    await_leaders(&cluster, "the leader has id 0", |found| found == [address.clone()]);
    cluster.script(&format!("kill {leader} --signal TERM")).run();
    await_leaders(&cluster, "another member has id 0", |found| found != [address.clone()]);
    assert_eq!(runtime.block_on(send(&mut client)), 1);
    cluster.stop(&leader);

    // With no member left to move to, nobody waits.
    cluster.script(&format!("start {leader}")).run();
    let mut clients: Vec<_> =
        cluster.brokers().iter().map(|api| runtime.block_on(Client::connect(api))).collect();
    clients.iter_mut().for_each(|client| _ = runtime.block_on(send(client.as_mut().expect("connects"))));
    let output = cluster.script("down").run();
    assert!(!output.contains("killing"), "{output}");
}

#[test]
fn dev_broker_answers_route_queries_on_the_port_that_it_prints() {
    let work = tempfile::tempdir().expect("a directory");
    for extra_port in [true, false] {
        let mut dev = Command::new(bin_dir().join("mqbroker"));
        dev.args(["dev", "--memory"]).args(extra_port.then_some("--namesrv-listen=127.0.0.1:0"));
        dev.args(
            ["client", "api", "raft", "metrics", "admin"].map(|name| format!("--{name}-listen=127.0.0.1:0")),
        );
        let process =
            Background::spawn(dev.env("TMPDIR", work.path()), &work.path().join(extra_port.to_string()));
        let printed = |name: &str| {
            let output = process.stdout();
            output
                .lines()
                .find_map(|line| line.strip_prefix(name)?.split_whitespace().next().map(str::to_owned))
        };
        let names = wait_for("the broker is ready", TIMEOUT, || printed("namesrv"));
        let api = printed("admin").expect("printed earlier");
        assert_eq!(names != api, extra_port);
        assert_eq!(leaders(&names, "TBW102"), Some(vec![api.clone()]));
        assert_eq!(send_once(&api), 0);
        assert_eq!(leaders(&names, "orders"), Some(vec![api]));
        command(bin_dir().join("mqadmin"), &format!("-n {names} topicList")).exits(0, "orders");
        command(bin_dir().join("mqadmin"), &format!("-n {names} listUser")).exits(1, "has no name server");
    }
}

#[test]
fn cluster_with_rocketmq_defaults_has_the_predefined_topics() {
    let cluster = Cluster::builder().three_groups().rocketmq_defaults().start();
    let name_server = cluster.address("n1", "api");
    let all = wait_for("every group has a route", TIMEOUT, || {
        leaders(&name_server, "DefaultCluster").filter(|found| found.len() == 3)
    });
    let call = |address: &str, request: Frame| {
        let response = block_on(async { Client::connect(address).await?.call(request).await });
        response.ok().filter(|response| response.code == response::SUCCESS)
    };
    let (host, port) = all[1].rsplit_once(':').expect("a port");
    let vip = format!("{host}:{}", port.parse::<u16>().expect("a number") - 2);
    for (topic, groups) in [("DefaultCluster", 3), ("BenchmarkTest", 3), ("broker-b", 1)] {
        // Without a template topic, only a predefined topic is created.
        let send = send_request().with("b", topic).with("c", "none");
        wait_for("the send succeeds", TIMEOUT, || call(&vip, send.clone()));
        wait_until("the name servers have the copy", || {
            cluster.admin(&format!("topic route --topic {topic}")).ok().is_ok()
        });
        assert_eq!(leaders(&name_server, topic).map(|found| found.len()), Some(groups), "{topic}");
    }
    // A consumer may come first.
    let offset =
        Frame::request(request::GET_MAX_OFFSET).with("topic", "BenchmarkTest").with("queueId", 1_023);
    assert_eq!(wait_for("the offset", TIMEOUT, || call(&all[2], offset.clone())).text("offset"), Ok("0"));
    cluster.admin("-c DefaultCluster updateTopic -t wide -r 4 -w 16 -p 7").exits(0, "16 read queues");

    // A predefined topic must not reopen a drained broker group.
    cluster.admin("broker-group drain broker-a").run();
    assert!(call(&all[0], send_request().with("b", "broker-a").with("c", "none")).is_none());
    cluster.admin("topic create --topic later").exits(0, "broker-a is being drained");
}
