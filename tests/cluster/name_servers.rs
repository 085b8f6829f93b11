//! Routes after a failover, and operation without name servers.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mq_tests::{Cluster, CommandExt, Load, TIMEOUT, wait_for};
use mq_timing::speed_bound;

use crate::{array, leader_via_brokers, orders_cluster};

/// Returns the leader's client address according to the node that `source` selects.
fn routed_leader(cluster: &Cluster, source: &str) -> Option<String> {
    let route = cluster.admin(&format!("{source} --timeout 1s topic route --topic orders")).try_json()?;
    route["groups"][0]["leader"].as_str().filter(|leader| !leader.is_empty()).map(str::to_owned)
}

#[test]
fn every_node_routes_to_the_new_leader_within_ten_seconds() {
    let limit = speed_bound(Duration::from_secs(10));
    let cluster = orders_cluster();
    let mut sources: Vec<_> = cluster.name_servers().iter().map(|address| format!("-n {address}")).collect();
    for source in &sources {
        wait_for("the route is registered", limit, || routed_leader(&cluster, source));
    }
    let old = wait_for("the route has a leader", TIMEOUT, || routed_leader(&cluster, ""));
    let killed = cluster.leader("");
    let survivors = ["b1", "b2", "b3"].into_iter().filter(|node| *node != killed);
    sources.extend(survivors.map(|node| format!("--broker {}", cluster.address(node, "api"))));

    cluster.kill(&[&killed]);
    let start = Instant::now();
    let new_leader = |source: &String| {
        wait_for(&format!("{source} returns a new leader"), limit.saturating_sub(start.elapsed()), || {
            routed_leader(&cluster, source).filter(|leader| *leader != old)
        })
    };
    let leaders: Vec<_> = sources.iter().map(new_leader).collect();
    assert!(leaders.iter().all(|leader| *leader == leaders[0]), "the nodes disagree: {leaders:?}");
    for source in &sources {
        let route = wait_for("the node responds", TIMEOUT, || {
            cluster.admin(&format!("{source} topic route --topic orders")).try_json()
        });
        assert_eq!(route["groups"][0]["leader"], leaders[0], "{source} changed its route");
    }
}

/// Kills all name servers for `outage`, and the broker leader halfway through.
fn survive_outage(outage: Duration) {
    let cluster = orders_cluster();
    let load = Load::start(&cluster, "orders", "live", 0, 100);
    cluster.kill(&["n1", "n2", "n3"]);
    let start = Instant::now();
    sleep(outage / 2);

    let old = leader_via_brokers(&cluster);
    let sent_before_kill = load.sent();
    cluster.kill(&[&old]);
    wait_for("another broker is the leader", outage / 2 + Duration::from_secs(30), || {
        (leader_via_brokers(&cluster) != old).then_some(())
    });
    cluster.admin("--timeout 2s topic create --topic later --queues 1").assert().failure();
    sleep(outage.saturating_sub(start.elapsed()));
    load.assert_running();

    cluster.start_all();
    cluster.admin("topic create --topic later --queues 1").run();
    assert!(!array(&cluster.admin("topic route --topic later").json()["groups"]).is_empty());
    let sent_after_kill = load.finish().sent - sent_before_kill;
    assert!(sent_after_kill > 100, "only {sent_after_kill} messages were sent after the kill");
    cluster.verify_replicas();
}

#[test]
#[ignore = "short form of the next test; the replacement test covers this case"]
fn clients_survive_20_s_without_name_servers() {
    survive_outage(Duration::from_secs(20));
}

#[test]
#[ignore = "long"]
fn clients_survive_300_s_without_name_servers() {
    survive_outage(Duration::from_secs(300));
}
