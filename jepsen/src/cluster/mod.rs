//! Controls a local cluster started by `deploy/cluster.sh`. In a sandbox, nodes have their own networks and
//! disks.

mod audit;
pub mod machines;
pub mod observer;
pub mod process;
mod security;
pub(crate) mod states;
pub(crate) mod timeline;
mod usage;
pub mod wall_clock;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use rand_chacha::ChaCha8Rng;
use tokio::process::Command;

use crate::rpc::Connectors;
use crate::rpc::wire::Wire;
use crate::speed;
use crate::sys::switch::{self, NETWORK};
use audit::Audit;
pub use machines::{Machines, PowerCut};
pub use observer::{NodeView, Observer};
pub use process::NodeProcess;
pub use rustix::process::Signal;
use security::AdminEnvironment;

/// Options for starting a cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// `deploy/cluster.sh`.
    pub script: PathBuf,
    /// Cluster directory.
    pub dir: PathBuf,
    /// Directory of the binaries; if absent, the script finds them.
    pub bin: Option<PathBuf>,
    /// First of 60 ports, `auto`, or the shipped ports.
    pub port_base: Option<String>,
    /// `lan` or `test`.
    pub timers: Option<String>,
    /// Further settings of the brokers, `key=value`.
    pub settings: Vec<String>,
    /// Disk size overrides by node, for a sandbox.
    pub disks_mib: BTreeMap<String, u64>,
    /// Whether to use sandbox machines; this process must then be the sandbox's PID 1.
    pub sandbox: bool,
    /// Number of broker groups; every broker is a member of each.
    pub groups: u8,
    /// Whether nodes are known by host names: `node1.test` and so on in a sandbox, otherwise `localhost`.
    pub host_names: bool,
    /// Whether each broker group is a pair: two brokers, and a witness in the last name server.
    pub pair: bool,
    /// Whether each node has a wall clock of its own, in a sandbox.
    pub clocks: bool,
    /// Whether all ports require TLS and credentials.
    pub secure: bool,
}

impl Options {
    /// Returns the names of the broker groups, sorted.
    pub fn broker_groups(&self) -> Vec<String> {
        ('a'..='z').take(self.groups.into()).map(|letter| format!("broker-{letter}")).collect()
    }
}

/// Addresses of a broker that waits to be added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joining {
    /// Client address.
    pub client: String,
    /// API address.
    pub api: String,
    /// Raft address.
    pub raft: String,
}

/// A running cluster. Dropping it kills its processes and keeps its directory.
#[derive(Debug)]
pub struct Cluster {
    script: PathBuf,
    dir: PathBuf,
    /// Brokers and their client addresses.
    pub clients: Vec<(String, String)>,
    /// Brokers and their API addresses.
    pub brokers: Vec<(String, String)>,
    /// Name servers and their API addresses.
    pub names: Vec<(String, String)>,
    /// In a pair, the name server that hosts the witness of every broker group, and its API address.
    pub witness: Option<(String, String)>,
    /// Names of the broker groups, sorted.
    pub broker_groups: Vec<String>,
    /// How to connect to the nodes.
    pub connectors: Connectors,
    /// Whether the nodes use TLS and authentication.
    pub(crate) secure: bool,
    admin_environment: AdminEnvironment,
    audit: Audit,
    machines: Option<Machines>,
    /// Directory of the binaries.
    pub(crate) bin: Mutex<PathBuf>,
    stopped: bool,
    /// Set by a run with workloads.
    pub(crate) wire: Option<Arc<Wire>>,
    pub(crate) timeline: timeline::Timeline,
    /// Whether the run retires the last broker group.
    pub(crate) retires: bool,
    /// Whether the run has several workloads.
    pub(crate) is_shared: bool,
    starts_from_checkpoints: AtomicUsize,
}

// Part of the released API. Each update of `bin` and `timeline` is a single step, so a panic leaves them consistent.
impl std::panic::UnwindSafe for Cluster {}
impl std::panic::RefUnwindSafe for Cluster {}

/// The nodes that `deploy/cluster.sh` creates. A pair lacks the last.
const NODES: [&str; 6] = ["n1", "n2", "n3", "b1", "b2", "b3"];
/// First port in a sandbox, where all ports are free.
const SANDBOX_PORTS: &str = "20000";
/// Timeout of an `mqadmin` command.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a process to stop or exit after a signal.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Starts all nodes and waits until all Raft groups have leaders and are registered.
    pub async fn up(options: &Options) -> anyhow::Result<Self> {
        let mut cluster = Self::from_options(options);
        let mut arguments = vec![if options.sandbox { "prepare" } else { "up" }.to_owned()];
        arguments.extend(options.pair.then(|| "--pair".to_owned()));
        arguments.extend(options.secure.then(|| "--secure".to_owned()));
        let mut option = |name: &str, value: Option<String>| {
            arguments.extend(value.into_iter().flat_map(|value| [name.to_owned(), value]));
        };
        option("--bin", options.bin.as_ref().map(|bin| bin.display().to_string()));
        option("--timers", options.timers.clone());
        option("--groups", Some(cluster.broker_groups.join(",")));
        let hosts = if options.sandbox { switch::HOST_NAMES } else { "localhost" };
        option("--hosts", options.host_names.then(|| hosts.to_owned()));
        for setting in &options.settings {
            option("--set", Some(setting.clone()));
        }
        if options.sandbox {
            option("--port-base", Some(SANDBOX_PORTS.into()));
            option("--network", Some(NETWORK.into()));
            option("--enter", Some(Machines::enter().display().to_string()));
            let machines = Machines::create(options.clocks)?;
            if options.host_names {
                machines.switch().name_sites()?;
            }
            cluster.script(&arguments).await?;
            for node in NODES.into_iter().take(NODES.len() - usize::from(options.pair)) {
                let mib = options.disks_mib.get(node).copied();
                machines.add_disk(node, &cluster.data(node), mib)?;
            }
            cluster.machines = Some(machines);
            cluster.script(&["up".to_owned()]).await?;
        } else {
            option("--port-base", options.port_base.clone());
            cluster.script(&arguments).await?;
        }
        let text = cluster.script(&["endpoints".to_owned()]).await?;
        cluster.clients = nodes('b', value(&text, "CLIENTS")?);
        cluster.brokers = nodes('b', value(&text, "BROKERS")?);
        *cluster.bin.get_mut() = value(&text, "BIN")?.into();
        cluster.names = nodes('n', value(&text, "NAMES")?);
        cluster.witness = cluster.names.last().filter(|_| options.pair).cloned();
        if options.secure {
            let dir = cluster.dir.join("security");
            cluster.admin_environment = AdminEnvironment::read(&dir)?;
            cluster.connectors = security::set_up(&cluster, &dir).await?;
            cluster.secure = true;
            cluster.audit = Audit::begin(&cluster).await?;
        }
        Ok(cluster)
    }

    fn from_options(options: &Options) -> Self {
        Self {
            script: options.script.clone(),
            dir: options.dir.clone(),
            clients: Vec::new(),
            brokers: Vec::new(),
            names: Vec::new(),
            witness: None,
            broker_groups: options.broker_groups(),
            connectors: Connectors::default(),
            secure: false,
            admin_environment: AdminEnvironment::default(),
            audit: Audit::default(),
            machines: None,
            bin: Mutex::default(),
            stopped: false,
            wire: None,
            timeline: timeline::Timeline::default(),
            retires: false,
            is_shared: false,
            starts_from_checkpoints: AtomicUsize::new(0),
        }
    }

    /// Returns the networks and disks, or an error outside a sandbox.
    pub fn machines(&self) -> anyhow::Result<&Machines> {
        self.machines.as_ref().context("this needs a sandbox (--sandbox)")
    }

    /// Runs the deploy script on this cluster. Errors include its stderr.
    async fn script(&self, arguments: &[String]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.script);
        command.args(arguments).arg("--dir").arg(&self.dir).stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(Duration::from_secs(120), command.output())
            .await
            .with_context(|| format!("{} {arguments:?} timed out after 120 s", self.script.display()))?
            .with_context(|| format!("cannot run {}", self.script.display()))?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            bail!("deploy/cluster.sh {}: {}\n{}", arguments.join(" "), output.status, error.trim_end());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns all node names, name servers first.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.names.iter().chain(&self.brokers).map(|(node, _)| node.as_str())
    }

    /// Returns the name of the layout in a history.
    pub fn topology(&self) -> &'static str {
        if self.witness.is_some() { crate::checker::clock::PAIR } else { "ns3-b3" }
    }

    /// Returns the members of each broker group, in the order of their machines: the brokers and any witness.
    pub fn voters(&self) -> Vec<&str> {
        self.brokers.iter().chain(&self.witness).map(|(node, _)| node.as_str()).collect()
    }

    /// Returns the names of all Raft groups, the name servers' last.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        self.broker_groups.iter().map(String::as_str).chain([observer::NAME_GROUP])
    }

    /// Returns the members of a Raft group, in the order of their machines.
    pub fn members(&self, group: &str) -> Vec<&str> {
        if group != observer::NAME_GROUP {
            return self.voters();
        }
        self.names.iter().map(|(node, _)| node.as_str()).collect()
    }

    /// Returns the number of broker groups, from the first, that stay in service.
    pub(crate) fn lasting_groups(&self) -> usize {
        self.broker_groups.len() - usize::from(self.retires)
    }

    /// Returns whether `node` hosts the witnesses.
    pub fn is_witness(&self, node: &str) -> bool {
        self.witness.as_ref().is_some_and(|(witness, _)| witness == node)
    }

    /// Returns the nodes on the same machine as `node`, including it.
    pub fn machine(&self, node: &str) -> Vec<&str> {
        self.nodes().filter(|other| other.get(1..) == node.get(1..)).collect()
    }

    /// Returns the directory of a node's data.
    pub fn data(&self, node: &str) -> PathBuf {
        self.dir.join(node).join("data")
    }

    /// Returns the process recorded when the node started.
    pub fn process(&self, node: &str) -> Option<NodeProcess> {
        NodeProcess::read(&self.dir.join(node).join("pid"))
    }

    /// Returns the path of a node's log file.
    pub fn log(&self, node: &str) -> PathBuf {
        self.dir.join(node).join("log")
    }

    /// Returns the cluster directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sends a signal to a node. Returns `false` if it is not running.
    pub fn signal(&self, node: &str, signal: Signal) -> bool {
        self.process(node).is_some_and(|process| process.signal(signal))
    }

    /// Kills a node and waits for it to exit.
    pub async fn kill(&self, node: &str) -> anyhow::Result<NodeProcess> {
        let process = self.process(node).with_context(|| format!("{node} has no recorded process"))?;
        ensure!(process.signal(Signal::KILL), "{node} (pid {}) is not running", process.pid);
        self.wait_for_exit(node).await?;
        Ok(process)
    }

    /// Sends a signal to running nodes and waits for them to exit without an error.
    pub(crate) async fn stop(&self, nodes: &[&str], signal: Signal) -> anyhow::Result<()> {
        for node in nodes {
            ensure!(self.signal(node, signal), "{node} is not running");
        }
        for node in nodes {
            let code = self.wait_for_exit_code(node).await?.unwrap_or(0);
            ensure!(code == 0, "{node} exited with {code} during its shutdown");
        }
        Ok(())
    }

    /// Waits for a killed node to exit.
    pub async fn wait_for_exit(&self, node: &str) -> anyhow::Result<()> {
        self.wait_for_exit_code(node).await.map(drop)
    }

    /// Waits for a node to exit. Its exit code is known only in a sandbox, and only if it was not killed.
    pub(crate) async fn wait_for_exit_code(&self, node: &str) -> anyhow::Result<Option<i32>> {
        let Some(process) = self.process(node) else { return Ok(None) };
        let limit = speed::bound(SIGNAL_TIMEOUT);
        let end = Instant::now() + limit;
        while Instant::now() < end {
            // PID 1 of a sandbox must reap the nodes; their files stay open until the last thread exits.
            if !process.alive()
                && let Some(code) = process.reap()
                && !process.has_threads()
            {
                return Ok(code);
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        bail!("{node} did not exit within {limit:?}");
    }

    /// Returns `None` while a node runs. In a sandbox, the first call after it exits on its own returns its
    /// exit code.
    pub fn exit_code(&self, node: &str) -> Option<Option<i32>> {
        let process = self.process(node)?;
        if process.alive() { None } else { process.reap() }
    }

    /// Sends SIGSTOP to those of `nodes` that are running and waits until they have stopped.
    pub async fn pause(&self, nodes: &[&str]) -> anyhow::Result<()> {
        let running: Vec<&str> =
            nodes.iter().copied().filter(|node| self.signal(node, Signal::STOP)).collect();
        let limit = speed::bound(SIGNAL_TIMEOUT);
        let end = Instant::now() + limit;
        for node in running {
            while self.process(node).is_some_and(|process| process.alive() && !process.paused()) {
                ensure!(Instant::now() < end, "{node} still runs {limit:?} after SIGSTOP");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(())
    }

    /// Cuts power to `nodes` simultaneously, losing their unsynced data. Does not restart them.
    pub async fn power_cut(
        &self,
        nodes: &[&str],
        torn: Option<&mut ChaCha8Rng>,
    ) -> anyhow::Result<Vec<PowerCut>> {
        let machines = self.machines()?;
        for node in nodes {
            // A process that waits for a frozen disk can neither stop nor die.
            machines.disk(node)?.thaw()?;
        }
        self.pause(nodes).await?;
        let kill = async || {
            for node in nodes {
                self.signal(node, Signal::KILL);
            }
            for node in nodes {
                self.wait_for_exit(node).await?;
            }
            Ok(())
        };
        machines.lose_power(nodes, kill, torn).await
    }

    /// Copies the cluster directory, with settings, logs and data, as far as it is readable.
    pub fn copy_to(&self, target: &Path) -> anyhow::Result<()> {
        let (from, to) = (self.dir.display().to_string(), target.display().to_string());
        crate::sys::tool("cp", &["--archive", "--sparse=always", &from, &to]).map(drop)
    }

    /// Stops the nodes, whose files would otherwise change meanwhile, and copies the cluster directory.
    pub(crate) async fn preserve(&self, target: &Path) -> anyhow::Result<()> {
        let paused = self.pause(&Vec::from_iter(self.nodes())).await;
        self.copy_to(target).and(paused).with_context(|| format!("cannot keep {}", target.display()))
    }

    /// Starts a stopped node without waiting for it to be ready.
    pub async fn start(&self, node: &str) -> anyhow::Result<()> {
        self.start_with(node, &[]).await
    }

    /// Like [`Self::start`], with further options of the deploy script.
    pub(crate) async fn start_with(&self, node: &str, options: &[&str]) -> anyhow::Result<()> {
        self.count_start(node);
        self.start_uncounted(node, options).await
    }

    /// Like [`Self::start_with`], for a start that every run makes and that is therefore no rare state.
    pub(crate) async fn start_uncounted(&self, node: &str, options: &[&str]) -> anyhow::Result<()> {
        self.script(&Vec::from_iter(
            ["start", node, "--wait", "0"].iter().chain(options).map(ToString::to_string),
        ))
        .await
        .map(drop)
    }

    /// Runs a subcommand of a stopped node's server, with its settings.
    pub(crate) async fn run_offline(&self, node: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let server = if node.starts_with('n') { "mqnamesrv" } else { "mqbroker" };
        let mut command = Command::new(self.bin.lock().join(server));
        command.args(arguments).arg("-c").arg(self.dir.join(node).join("config.toml"));
        output(command).await.with_context(|| format!("{server} {}", arguments.join(" "))).map(drop)
    }

    /// Starts a new broker on its own machine, without adding it to the group. Returns its addresses.
    pub async fn start_joining(&self, node: &str) -> anyhow::Result<Joining> {
        self.machines()?.add_disk(node, &self.data(node), None)?;
        self.script(&["add-node".into(), node.into(), "--wait".into(), "0".into()]).await?;
        let site = Machines::site(node)?;
        // deploy/cluster.sh assigns 20 ports to each node.
        let first = SANDBOX_PORTS.parse::<u16>().context("a number")? + 20 * (u16::from(site) - 1);
        let address = |port| format!("{NETWORK}.{site}:{}", first + port);
        Ok(Joining { client: address(0), api: address(2), raft: address(3) })
    }

    /// Deletes all data of a stopped node.
    pub fn wipe(&self, node: &str) -> anyhow::Result<()> {
        match &self.machines {
            Some(machines) => machines.disk(node)?.wipe(),
            None => std::fs::remove_dir_all(self.data(node)).with_context(|| format!("cannot wipe {node}")),
        }
    }

    /// Starts a wiped node so that it waits to be added to its groups.
    pub async fn start_wiped(&self, node: &str) -> anyhow::Result<()> {
        let settings = self.dir.join(node).join("config.toml").display().to_string();
        crate::sys::tool("sed", &["-i", "s/^join = false$/join = true/", &settings])?;
        self.start(node).await
    }

    /// Re-adds a member that lost its data directory, under the same name.
    pub async fn replace(&self, node: &str) -> anyhow::Result<()> {
        self.script(&["replace-node".into(), node.into(), "--wait".into(), "60".into()]).await.map(drop)
    }

    /// Runs `mqadmin` and returns its stdout. Errors include its stderr.
    pub async fn mqadmin(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let names: Vec<&str> = self.names.iter().map(|(_, address)| address.as_str()).collect();
        let mut command = Command::new(self.bin.lock().join("mqadmin"));
        command.envs(&self.admin_environment.0);
        command.arg("--namesrv").arg(names.join(",")).args(arguments);
        output(command).await.with_context(|| format!("mqadmin {}", arguments.join(" ")))
    }

    /// Stops an earlier cluster and deletes its directory.
    pub async fn purge(options: &Options) -> anyhow::Result<()> {
        let old = Self::from_options(options);
        old.down(true).await
    }

    /// Drops the handle without stopping the nodes.
    pub fn leave_running(mut self) {
        self.stopped = true;
    }

    /// Stops all nodes, and deletes the directory if `purge` is set.
    pub async fn down(mut self, purge: bool) -> anyhow::Result<()> {
        let mut arguments = vec!["down".to_owned()];
        arguments.extend(purge.then(|| "--purge".to_owned()));
        self.script(&arguments).await?;
        self.stopped = true;
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.stopped {
            for node in NODES {
                self.signal(node, Signal::KILL);
            }
        }
    }
}

/// Returns the stdout of an operator's command. Errors include its stderr.
async fn output(mut command: Command) -> anyhow::Result<String> {
    let output =
        tokio::time::timeout(ADMIN_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("timed out after {ADMIN_TIMEOUT:?}"))??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim_end());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn value<'a>(text: &'a str, name: &str) -> anyhow::Result<&'a str> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    line.with_context(|| format!("deploy/cluster.sh endpoints does not print {name}"))
}

fn nodes(letter: char, addresses: &str) -> Vec<(String, String)> {
    (1..).zip(addresses.split(',')).map(|(n, address)| (format!("{letter}{n}"), address.to_owned())).collect()
}

#[doc(hidden)]
pub use self::{NodeProcess as Recorded, observer as observe};
