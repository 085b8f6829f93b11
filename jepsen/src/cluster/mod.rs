//! Controls a local cluster started by `deploy/cluster.sh`. In a sandbox, nodes have their own networks and
//! disks.

pub mod machines;
pub mod observer;
pub mod process;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rand_chacha::ChaCha8Rng;
use tokio::process::Command;

use crate::sys::switch::NETWORK;
pub use machines::{Machines, PowerCut};
pub use observer::{NodeView, Observer};
pub use process::NodeProcess;
pub use rustix::process::Signal;

/// How to start a cluster.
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
    /// Sizes of disks by node, where they are not the usual one; in a sandbox.
    pub disks_mib: BTreeMap<String, u64>,
    /// Whether to use sandbox machines; this process must then be the sandbox's PID 1.
    pub sandbox: bool,
}

/// Addresses of a broker that waits to be added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joining {
    /// For clients.
    pub client: String,
    /// API.
    pub api: String,
    /// For other members.
    pub raft: String,
}

/// A running cluster. Dropping it kills its processes and keeps its directory.
#[derive(Debug)]
pub struct Cluster {
    script: PathBuf,
    dir: PathBuf,
    /// Brokers and the addresses where clients reach them.
    pub clients: Vec<(String, String)>,
    /// Brokers and their API addresses.
    pub brokers: Vec<(String, String)>,
    /// Name servers and their API addresses.
    pub names: Vec<(String, String)>,
    machines: Option<Machines>,
    /// Directory of the binaries.
    bin: PathBuf,
    stopped: bool,
}

/// The nodes that `deploy/cluster.sh` makes.
const NODES: [&str; 6] = ["n1", "n2", "n3", "b1", "b2", "b3"];
/// First of the ports in a sandbox, where nobody else listens.
const SANDBOX_PORTS: &str = "20000";
/// A command of the administration ends within this time.
const ADMIN_LIMIT: Duration = Duration::from_secs(60);
/// A process that was told to stop or to die does so within this time.
const SIGNAL_LIMIT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Starts all nodes and waits until both Raft groups have leaders and are registered.
    pub async fn up(options: &Options) -> anyhow::Result<Self> {
        let mut cluster = Self::of(options);
        let mut arguments = vec![if options.sandbox { "prepare" } else { "up" }.to_owned()];
        let mut option = |name: &str, value: Option<String>| {
            arguments.extend(value.into_iter().flat_map(|value| [name.to_owned(), value]));
        };
        option("--bin", options.bin.as_ref().map(|bin| bin.display().to_string()));
        option("--timers", options.timers.clone());
        for setting in &options.settings {
            option("--set", Some(setting.clone()));
        }
        if options.sandbox {
            option("--port-base", Some(SANDBOX_PORTS.into()));
            option("--network", Some(NETWORK.into()));
            option("--enter", Some(Machines::enter().display().to_string()));
            let machines = Machines::make()?;
            cluster.script(&arguments).await?;
            for node in NODES {
                let mib = options.disks_mib.get(node).copied();
                machines.add_disk(node, &cluster.dir.join(node).join("data"), mib)?;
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
        cluster.bin = value(&text, "BIN")?.into();
        cluster.names = nodes('n', value(&text, "NAMES")?);
        Ok(cluster)
    }

    fn of(options: &Options) -> Self {
        Self {
            script: options.script.clone(),
            dir: options.dir.clone(),
            clients: Vec::new(),
            brokers: Vec::new(),
            names: Vec::new(),
            machines: None,
            bin: PathBuf::new(),
            stopped: false,
        }
    }

    /// Networks and disks; an error outside of a sandbox.
    pub fn machines(&self) -> anyhow::Result<&Machines> {
        self.machines.as_ref().context("this needs a sandbox (--sandbox)")
    }

    /// Runs the deploy script on this cluster. Errors include its stderr.
    async fn script(&self, arguments: &[String]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.script);
        command.args(arguments).arg("--dir").arg(&self.dir).stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(Duration::from_secs(120), command.output())
            .await
            .with_context(|| format!("{} {arguments:?} did not end within 120 s", self.script.display()))?
            .with_context(|| format!("cannot run {}", self.script.display()))?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            bail!("deploy/cluster.sh {}: {}\n{}", arguments.join(" "), output.status, error.trim_end());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// All node names, name servers first.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.names.iter().chain(&self.brokers).map(|(node, _)| node.as_str())
    }

    /// The process of a node as recorded at its start.
    pub fn process(&self, node: &str) -> Option<NodeProcess> {
        NodeProcess::read(&self.dir.join(node).join("pid"))
    }

    /// Log of a node.
    pub fn log(&self, node: &str) -> PathBuf {
        self.dir.join(node).join("log")
    }

    /// Returns the cluster directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sends a signal to a node; false when it does not run.
    pub fn signal(&self, node: &str, signal: Signal) -> bool {
        self.process(node).is_some_and(|process| process.signal(signal))
    }

    /// Kills a node and waits until its process is gone.
    pub async fn kill(&self, node: &str) -> anyhow::Result<NodeProcess> {
        let process = self.process(node).with_context(|| format!("{node} has no recorded process"))?;
        ensure!(process.signal(Signal::KILL), "{node} (pid {}) is not running", process.pid);
        self.wait_for_exit(node).await?;
        Ok(process)
    }

    /// Waits until a killed node's process is gone.
    pub async fn wait_for_exit(&self, node: &str) -> anyhow::Result<()> {
        let end = Instant::now() + SIGNAL_LIMIT;
        while Instant::now() < end {
            // The first process of a sandbox inherits the nodes; as long as one has a thread, its files are open.
            if !self.process(node).is_some_and(|process| process.alive() || process.reap().is_none()) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        bail!("{node} is still there {SIGNAL_LIMIT:?} after its end was due");
    }

    /// `None` while a node runs, then once its exit code, when it ended by itself in a sandbox.
    pub fn exit_code(&self, node: &str) -> Option<Option<i32>> {
        let process = self.process(node)?;
        if process.alive() { None } else { process.reap() }
    }

    /// Stops processes with SIGSTOP, all at once, and waits until they stand still. Those that do not run are left.
    pub async fn pause(&self, nodes: &[&str]) -> anyhow::Result<()> {
        let running: Vec<&str> =
            nodes.iter().copied().filter(|node| self.signal(node, Signal::STOP)).collect();
        let end = Instant::now() + SIGNAL_LIMIT;
        for node in running {
            while self.process(node).is_some_and(|process| process.alive() && !process.paused()) {
                ensure!(Instant::now() < end, "{node} still runs {SIGNAL_LIMIT:?} after SIGSTOP");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(())
    }

    /// Cuts the power of some nodes at one instant: they lose what they did not sync. They are not started again.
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

    /// Starts a node that does not run; does not wait until it is ready.
    pub async fn start(&self, node: &str) -> anyhow::Result<()> {
        self.script(&["start".into(), node.into(), "--wait".into(), "0".into()]).await.map(drop)
    }

    /// Starts a fresh broker that waits to be added to the group, on a machine of its own; returns where clients and
    /// other nodes reach it.
    pub async fn start_joining(&self, node: &str) -> anyhow::Result<Joining> {
        self.machines()?.add_disk(node, &self.dir.join(node).join("data"), None)?;
        self.script(&["add-node".into(), node.into(), "--wait".into(), "0".into()]).await?;
        let site = Machines::site(node)?;
        // As deploy/cluster.sh numbers them: 20 ports for each node.
        let first = SANDBOX_PORTS.parse::<u16>().context("a number")? + 20 * (u16::from(site) - 1);
        let address = |port| format!("{NETWORK}.{site}:{}", first + port);
        Ok(Joining { client: address(0), api: address(2), raft: address(3) })
    }

    /// Re-adds a member that lost its data directory, under the same name.
    pub async fn replace(&self, node: &str) -> anyhow::Result<()> {
        self.script(&["replace-node".into(), node.into(), "--wait".into(), "60".into()]).await.map(drop)
    }

    /// Runs `mqadmin`; what it prints to its error output goes into the error.
    pub async fn mqadmin(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let names: Vec<&str> = self.names.iter().map(|(_, address)| address.as_str()).collect();
        let mut command = Command::new(self.bin.join("mqadmin"));
        command.arg("--namesrv").arg(names.join(",")).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(ADMIN_LIMIT, command.output())
            .await
            .with_context(|| format!("mqadmin {arguments:?} did not end within {ADMIN_LIMIT:?}"))?
            .context("cannot run mqadmin")?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "mqadmin {}: {}", arguments.join(" "), error.trim_end());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Stops an earlier cluster and deletes its directory.
    pub async fn purge(options: &Options) -> anyhow::Result<()> {
        let old = Self::of(options);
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

fn value<'a>(text: &'a str, name: &str) -> anyhow::Result<&'a str> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    line.with_context(|| format!("deploy/cluster.sh endpoints does not print {name}"))
}

fn nodes(letter: char, addresses: &str) -> Vec<(String, String)> {
    (1..).zip(addresses.split(',')).map(|(n, address)| (format!("{letter}{n}"), address.to_owned())).collect()
}
