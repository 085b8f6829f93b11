//! The servers, with their disks and clocks.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use mq_broker::{Broker, BrokerConfig, Deps};
use mq_client::Client;
use mq_client::admin::Admin;
use mq_model::Millis;
use mq_namesrv::NameServer;
use mq_runtime::clock::{Clock, SystemClock};
use mq_runtime::random::Random;
use mq_runtime::shutdown::Shutdown;
use mq_sim::{Host, Process};
use mq_store::fs::{CrashingFs, Interceptor, Space};
use mq_store::{Backend, FileSystem as _};
use parking_lot::Mutex;

use super::plan::{Layout, Plan};
use super::{PATIENCE, kept, usage};
use crate::node::End;
use crate::random::{below, up_to};

/// It must not exist on the real disk, where the servers look for their headroom.
pub const DATA: &str = "/nonexistent/mqsim";
const SYNC_TIME_MAX: Duration = Duration::from_millis(2);
const SLOW_COPY_TIME_MAX: Duration = Duration::from_secs(1);

/// The time that all clocks have skipped. `Instant`, and so Raft's timers, do not see it.
static SKIPPED: AtomicU64 = AtomicU64::new(0);

/// Returns true time.
pub fn now() -> Millis {
    SystemClock.wall_ms() + SKIPPED.load(Ordering::Relaxed)
}

pub fn skip(time: Millis) {
    SKIPPED.fetch_add(time, Ordering::Relaxed);
}

pub struct Cluster {
    pub name_servers: Vec<Arc<Server>>,
    /// Those that run, and the one that does not.
    pub brokers: Vec<Arc<Server>>,
    pub stopped: Option<Arc<Server>>,
}

pub struct Server {
    pub name: String,
    host: Host,
    plan: &'static Plan,
    /// The error of its wall clock.
    pub clock_error: AtomicI64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    fs: CrashingFs,
    process: Option<Process>,
    shutdown: Shutdown,
    /// It founds no group, but waits to be added.
    joins: bool,
    /// Set while it serves.
    runtime: Option<tokio::runtime::Handle>,
}

impl Cluster {
    pub fn start(plan: &'static Plan) -> Self {
        let start = |prefix: &str, network: u8, count: u8| {
            Vec::from_iter((1..=count).map(|number| {
                let (name, host) =
                    (format!("{prefix}{number}"), Host(Ipv4Addr::new(127, 0, network, number)));
                let server =
                    Arc::new(Server { name, host, plan, clock_error: 0.into(), state: Mutex::default() });
                server.wipe(false);
                server.start();
                server
            }))
        };
        Self {
            name_servers: start("n", 2, plan.name_servers),
            brokers: start("b", 3, brokers(plan)),
            stopped: None,
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<Server>> {
        self.name_servers.iter().chain(&self.brokers)
    }

    pub fn admin(&self) -> Admin {
        let addresses = self.name_servers.iter().map(|server| server.address(9_876));
        Client::builder()
            .name_servers(addresses)
            .client_id("operator")
            .build()
            .expect("valid settings")
            .admin()
            .timeout(PATIENCE)
    }

    /// Returns the usage of the fullest broker's disk, as `df` reports it.
    pub fn fullest_percent(&self) -> u64 {
        self.brokers
            .iter()
            .map(|broker| broker.space())
            .map(|space| (100 * space.used).div_ceil(space.size))
            .max()
            .unwrap_or(0)
    }
}

fn brokers(plan: &Plan) -> u8 {
    match plan.layout {
        Layout::One => 1,
        Layout::Pair => 2,
        Layout::Three => 3,
    }
}

/// Returns the name of the server on a host.
pub fn name(host: Host) -> Option<String> {
    match host.0.octets() {
        [.., 2, number] => Some(format!("n{number}")),
        [.., 3, number] => Some(format!("b{number}")),
        _ => None,
    }
}

impl Server {
    pub fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.host.0)
    }

    pub fn remoting_address(&self, broker_group: &str) -> String {
        let index =
            self.plan.broker_groups.iter().position(|name| *name == broker_group).expect("a broker group");
        self.address(10_921 + 10 * index as u16)
    }

    pub fn fs(&self) -> CrashingFs {
        self.state.lock().fs.clone()
    }

    pub fn space(&self) -> Space {
        self.fs().space(Path::new(DATA)).expect("the disk has a capacity")
    }

    pub fn tasks(&self) -> usize {
        self.state.lock().runtime.as_ref().map_or(0, |runtime| runtime.metrics().num_alive_tasks())
    }

    pub fn set_paused(&self, is_paused: bool) {
        self.state.lock().process.inspect(|process| process.set_paused(is_paused));
    }

    /// Replaces the disk of a server that is not running.
    pub fn wipe(&self, joins: bool) {
        let fs = CrashingFs::new();
        fs.set_capacity(self.plan.disk_bytes, 0);
        *self.state.lock() = State { fs, joins, ..State::default() };
    }

    pub fn start(self: &Arc<Self>) {
        let (server, shutdown) = (self.clone(), Shutdown::new());
        self.state.lock().shutdown = shutdown.clone();
        let process = self.host.spawn(move || server.serve(shutdown));
        self.state.lock().process = Some(process);
    }

    pub fn crash(&self, end: End) {
        let (process, fs) = {
            let mut state = self.state.lock();
            // Dropping the last handle would run the destructors of a dead process.
            std::mem::forget(state.runtime.take());
            (state.process.take().expect("it runs"), state.fs.clone())
        };
        let fs = if matches!(end, End::PowerCut) {
            process.power_off();
            fs.power_cut(below(u64::MAX))
        } else {
            process.kill();
            fs.kill()
        };
        self.state.lock().fs = fs;
    }

    /// Stops it gracefully, so that its last checkpoint has all that it has applied.
    pub async fn stop(&self) {
        let shutdown = self.state.lock().shutdown.clone();
        shutdown.stop();
        let stopped = async {
            while self.state.lock().runtime.is_some() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(
            tokio::time::timeout(PATIENCE, stopped).await.is_ok(),
            "Progress: {} does not stop",
            self.name
        );
        self.crash(End::Kill);
    }

    pub fn deps(self: &Arc<Self>) -> Deps {
        Deps {
            fs: Arc::new(self.fs()),
            clock: self.clone(),
            random: Random::from_os(),
            backend: Backend::Memory,
        }
    }

    #[tokio::main(flavor = "current_thread")]
    async fn serve(self: Arc<Self>, shutdown: Shutdown) {
        self.fs().intercept(self.clone());
        self.state.lock().runtime = Some(tokio::runtime::Handle::current());
        let stopping = async {
            shutdown.token().cancelled().await;
            assert!(shutdown.failure().is_none(), "Progress: {} exits: {:?}", self.name, shutdown.failure());
        };
        if self.name.starts_with('n') {
            let config = toml::from_str(&self.name_server_settings()).expect("valid settings");
            let server = NameServer::start(&config, self.deps(), shutdown.clone()).await;
            let server =
                server.unwrap_or_else(|error| panic!("Progress: {} does not start: {error}", self.name));
            stopping.await;
            server.stop().await;
        } else {
            let broker =
                Broker::start_from(self.broker_config(), self.deps(), shutdown.clone(), |_| {}).await;
            let broker =
                broker.unwrap_or_else(|error| panic!("Progress: {} does not start: {error}", self.name));
            stopping.await;
            broker.stop().await;
        }
        self.state.lock().runtime = None;
        std::future::pending().await
    }

    fn common_settings(&self) -> String {
        let (name, joins) = (&self.name, self.state.lock().joins);
        format!("cluster = 'simulated'\nnode = '{name}'\njoin = {joins}\ndata = '{DATA}'\ntls.mode = 'off'\n")
    }

    fn group_tables(&self) -> String {
        let member = |n| {
            format!(
                "{{ node = 'b{n}', raft = '127.0.3.{n}:10912', api = '127.0.3.{n}:10911', client = '127.0.3.{n}:8081' }},"
            )
        };
        let mut members = String::from_iter((1..=brokers(self.plan)).map(member));
        if self.plan.layout == Layout::Pair {
            members += "{ node = 'n1', raft = '127.0.2.1:9878', api = '127.0.2.1:9876', witness = true }";
        }
        String::from_iter(
            self.plan
                .broker_groups
                .iter()
                .map(|name| format!("[[broker.group]]\nname = '{name}'\nmembers = [{members}]\n")),
        )
    }

    fn name_server_settings(&self) -> String {
        let member = |n| format!("{{ node = 'n{n}', raft = '127.0.2.{n}:9878', api = '127.0.2.{n}:9876' }},");
        let members = String::from_iter((1..=self.plan.name_servers).map(member));
        let witnesses = if self.plan.layout == Layout::Pair { self.group_tables() } else { String::new() };
        format!("{}name.members = [{members}]\n{witnesses}", self.common_settings())
    }

    pub fn broker_config(&self) -> BrokerConfig {
        let Plan { name_servers, segment_size, frame_limit, settings, broker_groups, .. } = self.plan;
        let name_servers = Vec::from_iter((1..=*name_servers).map(|n| format!("127.0.2.{n}:9876")));
        let fixed = [
            ("log.segment_size", *segment_size),
            ("log.frame_limit", *frame_limit),
            ("limits.body_bytes_max", frame_limit / 2),
            ("disk.headroom_bytes", 0),
        ];
        let mut text = format!("{}name.members = {name_servers:?}\n", self.common_settings());
        text.extend(fixed.iter().chain(settings).map(|(key, value)| format!("{key} = {value}\n")));
        text += &self.group_tables();
        text.extend(broker_groups.iter().map(|name| {
            format!("[[remoting.port]]\ngroup = '{name}'\nlisten = '{}'\n", self.remoting_address(name))
        }));
        toml::from_str(&text).expect("valid settings")
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Clock for Server {
    fn wall_ms(&self) -> u64 {
        now().saturating_add_signed(self.clock_error.load(Ordering::Relaxed))
    }

    fn monotonic_ms(&self) -> u64 {
        // Hosts do not share an origin.
        SystemClock.monotonic_ms()
            + SKIPPED.load(Ordering::Relaxed)
            + u64::from(self.host.0.to_bits() & 0xffff) * 1_000_000
    }
}

impl Interceptor for Server {
    fn before(&self, op: &'static str, path: &Path) {
        if Process::current().host() == self.host {
            usage::count_file_operation();
            if op.ends_with("sync") {
                std::thread::sleep(up_to(SYNC_TIME_MAX));
            } else if op == "open" && self.plan.has_slow_copies && kept::is_temporary(path) {
                std::thread::sleep(up_to(SLOW_COPY_TIME_MAX));
            }
        }
    }

    fn failed(&self, _: &'static str, _: &Path) {}
}
