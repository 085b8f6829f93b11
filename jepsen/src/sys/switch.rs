//! The sandbox network: one namespace per site on a bridge, and a table of blocked directed pairs. A
//! partition drops packets silently, so connecting hangs as on a real network.

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::process::Command;

use super::{sandbox, tool};
use crate::setup::write_new;

/// First three octets of all addresses.
pub const NETWORK: &str = "198.18.0";
/// Host name of a site; `%` stands for its number.
pub const HOST_NAMES: &str = "node%.test";
/// Host number of the harness, which partitions never affect.
const HARNESS_SITE: u8 = 100;
const TABLE: &str = "mqjepsen";
/// A port on which nothing listens.
const CLOSED_PORT: u16 = 9;
const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);

/// The network; there is one per sandbox.
#[derive(Debug)]
pub struct Switch {
    sites: u8,
}

impl Switch {
    /// Creates the bridge, sites 1 to `sites`, and an empty table of blocked pairs.
    pub fn create(sites: u8) -> anyhow::Result<Self> {
        tool("ip", &["link", "add", "mq0", "type", "bridge"])?;
        tool("ip", &["addr", "add", &format!("{NETWORK}.{HARNESS_SITE}/24"), "dev", "mq0"])?;
        tool("ip", &["link", "set", "mq0", "up"])?;
        for site in 1..=sites {
            let (name, port) = (name(site), format!("port{site}"));
            tool("ip", &["netns", "add", &name])?;
            tool("ip", &["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
            tool("ip", &["link", "set", &port, "master", "mq0", "up"])?;
            tool("ip", &["-n", &name, "link", "set", "lo", "up"])?;
            tool("ip", &["-n", &name, "addr", "add", &format!("{NETWORK}.{site}/24"), "dev", "eth0"])?;
            tool("ip", &["-n", &name, "link", "set", "eth0", "up"])?;
        }
        let rules = format!(
            "add table bridge {TABLE}; \
             add set bridge {TABLE} pairs {{ type ipv4_addr . ipv4_addr; }}; \
             add chain bridge {TABLE} passing {{ type filter hook forward priority 0; policy accept; }}; \
             add rule bridge {TABLE} passing ether type ip ip saddr . ip daddr @pairs counter drop"
        );
        tool("nft", &[rules])?;
        Ok(Self { sites })
    }

    /// Makes the sites' [`HOST_NAMES`] resolve, by mounting a hosts file that only the sandbox sees.
    pub fn name_sites(&self) -> anyhow::Result<()> {
        ensure!(sandbox::inside(), "the hosts file can only be replaced in a sandbox");
        let mut hosts = String::from("127.0.0.1 localhost\n");
        for site in 1..=self.sites {
            hosts += &format!("{NETWORK}.{site} {}\n", HOST_NAMES.replace('%', &site.to_string()));
        }
        let file = Path::new(sandbox::RUN).join("hosts");
        write_new(&file, hosts.as_bytes())?;
        tool("mount", &["--bind", &file.display().to_string(), "/etc/hosts"]).map(drop)
    }

    /// Drops all packets from `from` to `to`.
    pub fn partition_one_way(&self, from: u8, to: u8) -> anyhow::Result<()> {
        block(&[(from, to)])
    }

    /// Drops packets in both directions.
    pub fn partition(&self, a: u8, b: u8) -> anyhow::Result<()> {
        block(&[(a, b), (b, a)])
    }

    /// Reconnects two sites, leaving their other partitions in place.
    pub fn connect(&self, a: u8, b: u8) -> anyhow::Result<()> {
        unblock(&[(a, b), (b, a)])
    }

    /// Partitions a site from all others. The harness can still reach it.
    pub fn isolate(&self, site: u8) -> anyhow::Result<()> {
        self.isolate_each(&[site])
    }

    /// Atomically isolates several sites, also from each other.
    pub fn isolate_each(&self, sites: &[u8]) -> anyhow::Result<()> {
        block(&self.pairs_of(sites))
    }

    /// Reconnects a site to all others, including isolated ones.
    pub fn heal(&self, site: u8) -> anyhow::Result<()> {
        unblock(&self.pairs_of(&[site]))
    }

    /// Returns the directed pairs that involve any of `sites`.
    fn pairs_of(&self, sites: &[u8]) -> Vec<(u8, u8)> {
        let all = (1..=self.sites).flat_map(|from| (1..=self.sites).map(move |to| (from, to)));
        all.filter(|(from, to)| from != to && (sites.contains(from) || sites.contains(to))).collect()
    }

    /// Applies an nftables rule to the packets that each site sends to any site, itself included. `None` removes it.
    pub(crate) fn filter_output(&self, rule: Option<&str>) -> anyhow::Result<()> {
        let commands = rule.map_or(format!("delete table ip {TABLE}"), |rule| format!(
        "add table ip {TABLE}; add chain ip {TABLE} leaving {{ type filter hook output priority 0; }}; \
             add rule ip {TABLE} leaving ip daddr != {NETWORK}.{HARNESS_SITE} {rule}"));
        (1..=self.sites)
            .try_for_each(|site| tool("ip", &["netns", "exec", &name(site), "nft", &commands]).map(drop))
    }

    /// Heals all partitions.
    pub fn heal_all(&self) -> anyhow::Result<()> {
        tool("nft", &["flush", "set", "bridge", TABLE, "pairs"]).map(drop)
    }

    /// Returns the number of dropped packets.
    pub fn dropped(&self) -> anyhow::Result<u64> {
        let text = tool("nft", &["list", "chain", "bridge", TABLE, "passing"])?;
        let count = text.split("packets ").nth(1).and_then(|rest| rest.split(' ').next());
        count.and_then(|count| count.parse().ok()).context("nft prints no counter")
    }

    /// Returns whether site `from` can connect to `port` on site `to` within 500 ms.
    pub async fn connects(&self, from: u8, to: u8, port: u16) -> anyhow::Result<bool> {
        let connect = format!("exec 3<>/dev/tcp/{NETWORK}.{to}/{port}");
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", name(from))).args(["bash", "-c", &connect]);
        command.stderr(std::process::Stdio::null()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot run nsenter")?;
        match tokio::time::timeout(Duration::from_millis(500), child.wait()).await {
            Ok(status) => Ok(status?.success()),
            Err(_) => Ok(false),
        }
    }

    /// Measures the time until site `to` refuses a connection from site `from`.
    pub async fn round_trip(&self, from: u8, to: u8) -> anyhow::Result<Duration> {
        let address: SocketAddr = format!("{NETWORK}.{to}:{CLOSED_PORT}").parse()?;
        let measure = move || {
            let began = Instant::now();
            match TcpStream::connect_timeout(&address, ROUND_TRIP_MAX) {
                Err(error) if error.kind() != std::io::ErrorKind::ConnectionRefused => {
                    Err(error).with_context(|| format!("no round trip from site {from} to site {to}"))
                }
                _ => Ok(began.elapsed()),
            }
        };
        tokio::task::spawn_blocking(move || at_site(from, measure)).await?
    }
}

/// Runs `work` on a thread in the network namespace of `site`. What it opens stays in that namespace.
pub fn at_site<T: Send>(site: u8, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    let entered = || {
        let namespace = File::open(format!("/run/netns/{}", name(site)))?;
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        work()
    };
    let result = std::thread::scope(|scope| scope.spawn(entered).join());
    result.map_err(|_| anyhow::anyhow!("the thread at site {site} panicked"))?
}

fn block(pairs: &[(u8, u8)]) -> anyhow::Result<()> {
    tool("nft", &[format!("add {}", elements(pairs))]).map(drop)
}

/// Unblocks pairs. Deleting an absent element fails, so they are first added in the same transaction.
fn unblock(pairs: &[(u8, u8)]) -> anyhow::Result<()> {
    let elements = elements(pairs);
    tool("nft", &[format!("add {elements}; delete {elements}")]).map(drop)
}

fn elements(pairs: &[(u8, u8)]) -> String {
    let pairs: Vec<_> = pairs.iter().map(|(from, to)| format!("{NETWORK}.{from} . {NETWORK}.{to}")).collect();
    format!("element bridge {TABLE} pairs {{ {} }}", pairs.join(", "))
}

/// Returns the name of a site's network namespace.
pub fn name(site: u8) -> String {
    format!("site{site}")
}
