//! QueryRoute responses by node and client language, before and after a leader failure.

use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_protocol::v2;
use mq_timing::speed_bound;

use crate::support::{
    Client, OK, code, put_group, put_topic, resource, stable_leader, started_with, wait_for_leader,
    wait_until,
};

fn addresses(queue: &v2::MessageQueue) -> Vec<String> {
    let endpoints = queue.broker.as_ref().and_then(|broker| broker.endpoints.as_ref()).expect("endpoints");
    assert_eq!(endpoints.scheme, v2::AddressScheme::IPv4 as i32);
    endpoints.addresses.iter().map(|address| format!("{}:{}", address.host, address.port)).collect()
}

fn brokers_of(route: &v2::QueryRouteResponse) -> Vec<(String, i32)> {
    let broker = |queue: &v2::MessageQueue| {
        let broker = queue.broker.clone().unwrap_or_default();
        (broker.name, broker.id)
    };
    route.message_queues.iter().map(broker).collect()
}

/// Checks the routes that every node returns to a client without a language header.
async fn check_routes_on_every_node(configs: &[Config], leader_index: usize) {
    for (topic, message_type) in TYPES {
        for config in configs {
            let route = Client::for_node(config).route(topic).await;
            assert_eq!(code(&route.status), OK, "{topic} at {}", config.node);
            assert_eq!(route, Client::for_node(config).route(topic).await, "routes are deterministic");
            assert_eq!(route.message_queues.iter().map(|queue| queue.id).collect::<Vec<_>>(), [0, 1, 2, 3]);
            assert_eq!(brokers_of(&route), vec![("broker-a".to_owned(), 0); 4]);
            for queue in &route.message_queues {
                assert_eq!(queue.topic, resource(topic));
                assert_eq!(queue.permission, v2::Permission::ReadWrite as i32);
                assert_eq!(queue.accept_message_types, [message_type as i32]);
                assert_eq!(
                    addresses(queue),
                    [configs[leader_index].client_listen.clone()],
                    "at {}",
                    config.node
                );
            }
        }
    }
}

const TYPES: [(&str, v2::MessageType); 5] = [
    ("normal", v2::MessageType::Normal),
    ("fifo", v2::MessageType::Fifo),
    ("delay", v2::MessageType::Delay),
    ("transaction", v2::MessageType::Transaction),
    ("priority", v2::MessageType::Priority),
];

/// Returns the first queue's addresses for a client of this language and version that connected through
/// `access_point`.
async fn route_addresses(config: &Config, language: (&'static str, &str), access_point: &str) -> Vec<String> {
    let (host, port) = access_point.rsplit_once(':').expect("an address");
    let client =
        Client::for_node(config).with("x-mq-language", language.0).with("x-mq-client-version", language.1);
    let address = v2::Address { host: host.into(), port: port.parse().expect("a port") };
    let endpoints = Some(v2::Endpoints { scheme: v2::AddressScheme::IPv4 as i32, addresses: vec![address] });
    let request = v2::QueryRouteRequest { topic: resource("normal"), endpoints: endpoints.clone() };
    let response = client.stub.clone().query_route(client.request(request)).await.expect("a response");
    let routed = addresses(&response.into_inner().message_queues[0]);
    let request = v2::QueryAssignmentRequest { topic: resource("normal"), group: resource("g"), endpoints };
    let response = client.stub.clone().query_assignment(client.request(request)).await.expect("a response");
    let assigned = response.into_inner().assignments.remove(0).message_queue.expect("a queue");
    assert_eq!(addresses(&assigned), routed, "assignments have the addresses of routes");
    routed
}

/// Also checks how clients get past a dead leader: Java is given every member, leader first, if it dialed one.
/// Otherwise clients get the access point they used.
#[tokio::test(flavor = "multi_thread")]
async fn routes_point_to_the_leader_before_and_after_failover() {
    let (_env, configs, mut brokers) = started_with(3, stable_leader).await;
    for (topic, message_type) in TYPES {
        put_topic(&configs[0], topic, message_type).await;
    }
    put_group(&configs[0], "g").await;
    let leader_index = wait_for_leader(&brokers).await;
    check_routes_on_every_node(&configs, leader_index).await;

    let mut leader_first: Vec<String> = configs.iter().map(|config| config.client_listen.clone()).collect();
    let first = leader_first.remove(leader_index);
    leader_first.insert(0, first);
    for config in &configs {
        assert_eq!(route_addresses(config, ("JAVA", "5.2.0"), &config.client_listen).await, leader_first);
        assert_eq!(route_addresses(config, ("RUST", "raftmq-0.1.0"), "10.0.0.1:80").await, leader_first[..1]);
        for language in
            ["JAVA", "PYTHON", "GO", "HTTP", "RUST", "CPP", "DOTNET", "PHP"].map(|name| (name, "5.0.0"))
        {
            assert_eq!(
                route_addresses(config, language, "10.0.0.1:80").await,
                ["10.0.0.1:80"],
                "{language:?}"
            );
        }
    }

    brokers.remove(leader_index).kill().await;
    let killed = Instant::now();
    let survivors: Vec<_> =
        (0..3).filter(|index| *index != leader_index).map(|index| configs[index].clone()).collect();
    let next = wait_for_leader(&brokers).await;
    for config in &survivors {
        wait_until("a survivor names the next leader", async || {
            let route = Client::for_node(config).route("normal").await;
            code(&route.status) == OK
                && brokers_of(&route) == vec![("broker-a".to_owned(), 0); 4]
                && route
                    .message_queues
                    .iter()
                    .all(|queue| addresses(queue) == [survivors[next].client_listen.clone()])
        })
        .await;
    }
    assert!(killed.elapsed() < speed_bound(Duration::from_secs(10)), "{:?}", killed.elapsed());
    crate::support::stop(brokers).await;
}
