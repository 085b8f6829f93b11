//! Tests that run real processes. See `tests/README.md`.

mod address_swap;
mod addresses;
mod backup;
mod cluster_objects;
mod cluster_script;
mod deploy;
mod group_outage;
mod health;
mod kept_files;
mod large_bodies;
mod membership;
mod messages;
mod metadata;
mod monitoring;
mod mqadmin;
mod name_servers;
mod noise;
mod pairs;
mod placement;
mod producer;
mod raw_client;
mod recovery;
mod remoting;
mod restart;
mod rust_consumers;
mod scale_out;
mod security;
mod settings;
mod setup_script;
mod shared;
mod skips;
mod tokens;
mod upgrade;
mod version;

use mq_tests::{Cluster, CommandExt};

/// Starts a cluster with the topic `orders` and the consumer groups `live` and `readers`.
fn orders_cluster() -> Cluster {
    let cluster = Cluster::start();
    cluster.admin("topic create --topic orders --queues 4").run();
    cluster.admin("group create --group live").run();
    cluster.admin("group create --group readers").run();
    cluster
}

/// Returns the leader of the only broker group, without using the name servers.
fn leader_via_brokers(cluster: &Cluster) -> String {
    cluster.leader(&format!("--broker {}", cluster.brokers().join(",")))
}

/// Returns the elements of a JSON array.
#[track_caller]
fn array(value: &serde_json::Value) -> &[serde_json::Value] {
    value.as_array().unwrap_or_else(|| panic!("not an array: {value}"))
}

/// Returns all Raft groups in the output of `mqadmin status`.
fn raft_groups(status: &serde_json::Value) -> Vec<&serde_json::Value> {
    std::iter::once(&status["name_group"]).chain(array(&status["broker_groups"])).collect()
}
