//! Malformed traffic on every port must not affect the cluster or its clients.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use mq_tests::{Cluster, CommandExt, Load, TIMEOUT, read, wait_for};
use mq_timing::speed_bounds;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::{orders_cluster, raft_groups};

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn frame(length: u32, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&length.to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns random bytes, a truncated or oversized frame, or the start of another protocol.
fn noise(rng: &mut SmallRng) -> Vec<u8> {
    let mut random = [0; 4096];
    rng.fill(&mut random[..]);
    let after_settings = |frames: Vec<u8>| [HTTP2_PREFACE, &frame(0, 4, 0, 0, &[]), &frames].concat();
    match rng.random_range(0..13) {
        0 => random[..rng.random_range(1..random.len())].to_vec(),
        1 => HTTP2_PREFACE[..rng.random_range(1..HTTP2_PREFACE.len())].to_vec(),
        2 => [HTTP2_PREFACE, &random[..200]].concat(),
        3 => after_settings(frame(0xFF_FFFF, 0, 0, 1, &random[..64])),
        4 => after_settings(frame(0x7FFF, 1, 4, 1, &random[..40])),
        5 => after_settings(frame(9, 1, 4, 1, &random[..9]).repeat(50)),
        6 => b"GET /metrics HTTP/1.0\r\n\r\n".to_vec(),
        7 => [b"POST / HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n", &random[..100]].concat(),
        8 => [b"\x16\x03\x01\xEA\x60", &random[..500]].concat(),
        9 => [b"\x7F\xFF\xFF\xFF", &random[..100]].concat(),
        10 => b"\0\0\0\x10\xFF\xFF\xFF\xFF{}".to_vec(),
        11 => b"SSH-2.0-OpenSSH_9.6\r\n".to_vec(),
        _ => Vec::new(),
    }
}

/// Sends noise to each address in turn for at least three rounds and until `deadline`. Returns the number of connections.
fn send_noise(addresses: &[SocketAddr], deadline: Instant, seed: u64) -> usize {
    let (mut rng, mut connections) = (SmallRng::seed_from_u64(seed), 0);
    while Instant::now() < deadline || connections < 3 * addresses.len() {
        for address in addresses {
            // The server may close the connection or stay silent.
            let _ = TcpStream::connect_timeout(address, Duration::from_secs(2)).and_then(|mut stream| {
                stream.set_read_timeout(Some(Duration::from_millis(50)))?;
                stream.set_write_timeout(Some(Duration::from_millis(50)))?;
                stream.write_all(&noise(&mut rng))?;
                stream.read(&mut [0; 4096])
            });
            connections += 1;
            // On a slow machine, unlimited noise would cause elections through its CPU use alone.
            if !speed_bounds() {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
    connections
}

fn listeners(cluster: &Cluster) -> Vec<SocketAddr> {
    let configs: String =
        cluster.nodes().iter().map(|node| read(cluster.path(node, "config.toml"))).collect();
    configs
        .lines()
        .filter_map(|line| line.split_once("_listen = ")?.1.trim_matches('"').parse().ok())
        .collect()
}

fn terms_and_leaders(cluster: &Cluster) -> Vec<Value> {
    let status = wait_for("every member responds", TIMEOUT, || cluster.admin("status").try_json());
    raft_groups(&status).iter().map(|group| json!([group["name"], group["term"], group["leader"]])).collect()
}

fn resident_kib(cluster: &Cluster, node: &str) -> u64 {
    let status = read(format!("/proc/{}/status", cluster.pid(node)));
    let rss = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    rss.and_then(|kib| kib.parse().ok()).unwrap_or_else(|| panic!("{node} is not running"))
}

fn survive_noise(seconds: u64) {
    let cluster = orders_cluster();
    let load = Load::start(&cluster, "orders", "live", 0, 100);
    let log_bytes = || cluster.logs().iter().map(|(_, log)| log.len() as u64).sum::<u64>();
    let leaders = terms_and_leaders(&cluster);
    assert!(leaders.iter().any(|group| group[0] == "broker-a" && group[1].is_u64()), "{leaders:?}");
    let memory: Vec<_> =
        cluster.nodes().into_iter().map(|node| (resident_kib(&cluster, &node), node)).collect();
    let logs_before = log_bytes();

    let addresses = listeners(&cluster);
    assert!(addresses.len() >= 18, "found only {addresses:?}");
    let seed: u64 = std::env::var("SEED")
        .map_or_else(|_| mq_runtime::random::u64(), |seed| seed.parse().expect("SEED must be a number"));
    println!("SEED={seed}");
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let connections: usize = std::thread::scope(|scope| {
        let addresses = &addresses;
        let threads =
            [0_u64, 1, 2, 3].map(|index| scope.spawn(move || send_noise(addresses, deadline, seed ^ index)));
        threads.into_iter().map(|thread| thread.join().expect("a noise thread panicked")).sum()
    });
    assert!(connections >= 10 * addresses.len(), "only {connections} connections");

    load.assert_running();
    assert_eq!(terms_and_leaders(&cluster), leaders, "the noise caused an election");
    for (before, node) in memory {
        let growth = resident_kib(&cluster, &node).saturating_sub(before);
        assert!(growth < 96 << 10, "{node} grew by {growth} KiB");
    }
    let growth = log_bytes() - logs_before;
    assert!(growth < (seconds.max(60) << 20) / 60, "the logs grew by {growth} bytes, over 1 MiB per minute");
    load.finish();
}

#[test]
fn cluster_survives_8_s_of_noise() {
    survive_noise(8);
}

#[test]
#[ignore = "long"]
fn cluster_survives_600_s_of_noise() {
    survive_noise(600);
}
