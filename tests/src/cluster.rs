//! A cluster of real processes, managed through `deploy/cluster.sh`.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use assert_cmd::Command;
use mq_client::{Client, ClientBuilder, Credentials, Tls};
use mq_timing::speed_bounds;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus};
use serde_json::Value;
use tempfile::TempDir;

use crate::{Background, CommandExt, TIMEOUT, bin_dir, block_on, command, read, repository, wait_for, write};

/// The client's default is too short for a TLS handshake on a loaded machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The options of a [`Cluster`] that are fixed at its creation.
#[derive(Debug)]
#[must_use]
pub struct ClusterBuilder {
    bin: PathBuf,
    timers: String,
    options: Vec<String>,
}

impl ClusterBuilder {
    /// Uses the binaries in `dir` instead of `MQ_BIN`, for the servers and for `mqadmin`.
    pub fn bin(mut self, dir: &Path) -> Self {
        dir.clone_into(&mut self.bin);
        self
    }

    /// Sets the timer profile. The default is `wan`, which tolerates the longest stalls, or `test` if speed bounds apply.
    pub fn timers(mut self, profile: &str) -> Self {
        profile.clone_into(&mut self.timers);
        self
    }

    /// Sets the broker groups; every broker is a member of each. The default is `broker-a` alone.
    pub fn broker_groups(mut self, names: &[&str]) -> Self {
        self.options.extend(["--groups".to_owned(), names.join(",")]);
        self
    }

    /// Sets the layout that users deploy: the groups `broker-a` to `broker-c`, on members known by host name.
    pub fn three_groups(mut self) -> Self {
        self.options.extend(["--groups", "3", "--hosts", "localhost"].map(str::to_owned));
        self
    }

    /// Makes every broker group a pair on b1 and b2, with its witness on n3.
    pub fn pair(mut self) -> Self {
        self.options.push("--pair".to_owned());
        self
    }

    /// Requires TLS and credentials on every port. The cluster's `mqadmin` commands and clients act as the user `admin`.
    pub fn secure(mut self) -> Self {
        self.options.push("--secure".to_owned());
        self
    }

    /// Uses RocketMQ's defaults, among them the cluster name `DefaultCluster`.
    pub fn rocketmq_defaults(mut self) -> Self {
        self.options.push("--rocketmq-defaults".to_owned());
        self
    }

    /// Overrides a setting on every broker, including those added later.
    pub fn set(mut self, key: &str, value: &str) -> Self {
        self.options.extend(["--set".to_owned(), format!("{key}={value}")]);
        self
    }

    /// Writes the configuration files but starts nothing, so that [`Cluster::edit_config`] can change them.
    pub fn prepare(self) -> Cluster {
        // The script detaches the nodes. Adopting them makes their exit status available.
        rustix::process::set_child_subreaper(Some(rustix::process::getpid())).expect("prctl failed");
        let work = TempDir::with_prefix("mq-tests-").expect("failed to create a directory");
        let janitor = std::process::Command::new("bash")
            .args(["-c", r#"read -r _; exec bash "$0" down --dir "$1""#])
            .args([repository().join("deploy/cluster.sh"), work.path().join("cluster")])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("failed to start bash");
        let cluster = Cluster { work, bin: self.bin, janitor };
        let mut prepare = cluster.script("prepare --port-base auto --timers");
        prepare.arg(self.timers).arg("--bin").arg(&cluster.bin).args(self.options).run();
        cluster
    }

    /// Starts the cluster and waits until it is healthy.
    pub fn start(self) -> Cluster {
        let cluster = self.prepare();
        cluster.start_all();
        cluster
    }
}

/// A member of a Raft group, as listed by `mqadmin memberList`.
#[derive(Debug, Clone)]
pub struct Member {
    /// Raft node id.
    pub id: u64,
    /// Node name, such as `b1`.
    pub node: String,
    /// Whether it is a voter.
    pub is_voter: bool,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Number of entries that it lags by, if it is reachable.
    pub lag: Option<u64>,
}

/// Name servers `n1` to `n3` and brokers `b1` to `b3` on 120 free loopback ports.
///
/// Dropping it stops the nodes and deletes their data. During a panic it prints the end of each log and keeps
/// the directory.
#[derive(Debug)]
pub struct Cluster {
    work: TempDir,
    bin: PathBuf,
    /// Stops the nodes when its standard input closes, so they do not outlive a killed test either.
    janitor: Child,
}

impl Cluster {
    /// Returns a builder with the default options.
    pub fn builder() -> ClusterBuilder {
        let timers = if speed_bounds() { "test" } else { "wan" };
        ClusterBuilder { bin: bin_dir(), timers: timers.to_owned(), options: Vec::new() }
    }

    /// Starts a cluster with the default options.
    pub fn start() -> Self {
        Self::builder().start()
    }

    /// Returns a path for the test's own files.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.work.path().join(name)
    }

    /// Returns the cluster's directory. Each node has `config.toml`, `data`, `log` and `pid` in a subdirectory.
    pub fn dir(&self) -> PathBuf {
        self.scratch("cluster")
    }

    /// Returns the path of one of a node's files.
    pub fn path(&self, node: &str, file: &str) -> PathBuf {
        self.dir().join(node).join(file)
    }

    /// Returns the path of a certificate or key of a secure cluster, such as `ca.pem` or `b1.key`.
    pub fn security_file(&self, name: &str) -> PathBuf {
        self.dir().join("security").join(name)
    }

    /// Returns the secret of the user `admin`, if the cluster is secure.
    pub fn admin_secret(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.security_file("admin.env")).ok()?;
        let secret = text.lines().find_map(|line| line.strip_prefix("export MQADMIN_SECRET_KEY="));
        Some(secret.expect("no secret in admin.env").to_owned())
    }

    fn admin_environment(&self) -> Vec<(&str, OsString)> {
        let mut variables = vec![("NAMESRV_ADDR", self.name_servers().join(",").into())];
        if let Some(secret) = self.admin_secret() {
            variables.push(("MQADMIN_ACCESS_KEY", "admin".into()));
            variables.push(("MQADMIN_SECRET_KEY", secret.into()));
            variables.push(("MQADMIN_TLS_CA", self.security_file("ca.pem").into()));
        }
        variables
    }

    /// Returns the current nodes, name servers first.
    pub fn nodes(&self) -> Vec<String> {
        let nodes = self.variable("NAME_NODES") + " " + &self.variable("BROKER_NODES");
        nodes.replace('\\', "").split(' ').map(str::to_owned).collect()
    }

    /// Returns a loopback address in the cluster's range that no node uses. `index` is below 24.
    pub fn spare_address(&self, index: u16) -> String {
        assert!(index < 24, "spare address {index} is out of range");
        // Each of the six blocks of 20 ports ends with unused ones.
        let base: u16 = self.variable("PORT_BASE").parse().expect("invalid PORT_BASE");
        format!("127.0.0.1:{}", base + index / 4 * 20 + 16 + index % 4)
    }

    fn variable(&self, name: &str) -> String {
        let text = read(self.dir().join("cluster.env"));
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_else(|| panic!("no {name} in cluster.env")).to_owned()
    }

    /// Returns the address of a node's listener: `api`, `raft`, `metrics`, `client` or `admin`.
    pub fn address(&self, node: &str, listener: &str) -> String {
        let (config, key) = (read(self.path(node, "config.toml")), format!("{listener}_listen = "));
        let address = config.lines().find_map(|line| line.strip_prefix(&key));
        address.unwrap_or_else(|| panic!("{node} has no {listener} listener")).trim_matches('"').to_owned()
    }

    fn api_addresses(&self, prefix: char) -> Vec<String> {
        let nodes = self.nodes().into_iter().filter(|node| node.starts_with(prefix));
        nodes.map(|node| self.address(&node, "api")).collect()
    }

    /// Returns the API addresses of the name servers.
    pub fn name_servers(&self) -> Vec<String> {
        self.api_addresses('n')
    }

    /// Returns the API addresses of the brokers.
    pub fn brokers(&self) -> Vec<String> {
        self.api_addresses('b')
    }

    /// Rewrites a node's configuration file, which takes effect at its next start.
    pub fn edit_config(&self, node: &str, edit: impl FnOnce(&str) -> String) {
        let path = self.path(node, "config.toml");
        write(&path, &edit(&read(&path)));
    }

    /// Returns a `deploy/cluster.sh` command for this cluster.
    pub fn script(&self, args: &str) -> Command {
        let mut script = command(repository().join("deploy/cluster.sh"), "");
        let mut args = args.split_whitespace();
        // Some subcommands wait up to a minute for each node.
        script.args(args.next()).arg("--dir").arg(self.dir()).args(args).timeout(TIMEOUT * 4);
        script
    }

    /// Starts every node that is not running and waits until the cluster is healthy.
    #[track_caller]
    pub fn start_all(&self) {
        self.script("start all").run();
    }

    /// Starts a node without waiting, from the binaries in `bin` or else those that it last ran.
    #[track_caller]
    pub fn start_node(&self, node: &str, bin: Option<&Path>) {
        let mut start = self.script(&format!("start {node} --wait 0"));
        if let Some(bin) = bin {
            start.arg("--bin").arg(bin);
        }
        start.run();
    }

    /// Returns a node's recorded process id.
    pub fn pid(&self, node: &str) -> u32 {
        let record = read(self.path(node, "pid"));
        record.split(' ').next().and_then(|pid| pid.parse().ok()).expect("invalid pid file")
    }

    /// Kills the nodes simultaneously with SIGKILL and waits until they have exited.
    #[track_caller]
    pub fn kill(&self, nodes: &[&str]) {
        let pids: Vec<_> = nodes.iter().map(|node| self.signal(node, Signal::KILL)).collect();
        for (node, pid) in nodes.iter().zip(pids) {
            let status = reap(pid);
            assert_eq!(status.terminating_signal(), Some(Signal::KILL.as_raw()), "{node} had already exited");
        }
    }

    /// Stops a node with SIGTERM and asserts that it exits with status 0.
    #[track_caller]
    pub fn stop(&self, node: &str) {
        let status = reap(self.signal(node, Signal::TERM));
        assert_eq!(status.exit_status(), Some(0), "{node} did not shut down cleanly: {status:?}");
    }

    /// Stops a node, starts it again and waits until the cluster is healthy.
    #[track_caller]
    pub fn restart(&self, node: &str) {
        self.stop(node);
        self.script(&format!("start {node}")).run();
    }

    /// Starts a new node (`n4` to `n6`, `b4` to `b6`) and makes it a voter in all groups of its kind.
    #[track_caller]
    pub fn add_node(&self, node: &str) {
        self.script(&format!("add-node {node}")).run();
    }

    /// Deletes the data directory of a node that is not running.
    pub fn wipe(&self, node: &str) {
        std::fs::remove_dir_all(self.path(node, "data")).expect("failed to delete the data directory");
    }

    /// Sends a signal to a node's recorded process.
    #[track_caller]
    pub fn signal(&self, node: &str, signal: Signal) -> Pid {
        let pid = self.pid(node).try_into().ok().and_then(Pid::from_raw).expect("invalid pid");
        // The pid of a child cannot be reused before it is reaped, so this never signals another process.
        let running = matches!(rustix::process::waitpid(Some(pid), WaitOptions::NOHANG), Ok(None));
        assert!(running, "{node} is not running");
        rustix::process::kill_process(pid, signal).expect("failed to send a signal");
        pid
    }

    /// Returns an `mqadmin` command that uses the current name servers.
    ///
    /// Its requests time out after 30 s unless `args` contains `--timeout`, which cannot be appended later.
    pub fn admin(&self, args: &str) -> Command {
        // `dump` is offline and warns about a timeout.
        if args.split_whitespace().any(|arg| arg.starts_with("--timeout") || arg == "dump") {
            return self.impatient_admin(args);
        }
        self.admin_from(&self.bin, &format!("--timeout 30s {args}"))
    }

    /// Like [`Self::admin`], with `mqadmin`'s default timeouts, for commands that give up on an unavailable server.
    pub fn impatient_admin(&self, args: &str) -> Command {
        self.admin_from(&self.bin, args)
    }

    /// Like [`Self::impatient_admin`], with the `mqadmin` in `bin`.
    pub fn admin_from(&self, bin: &Path, args: &str) -> Command {
        let mut admin = command(bin.join("mqadmin"), args);
        admin.envs(self.admin_environment());
        admin
    }

    /// Starts the `mqadmin` in `bin` in the background. `name` names its output files.
    pub fn spawn_admin(&self, bin: &Path, name: &str, args: &str) -> Background {
        let mut admin = std::process::Command::new(bin.join("mqadmin"));
        admin.args(args.split_whitespace()).envs(self.admin_environment());
        Background::spawn(&mut admin, &self.scratch(name))
    }

    /// Returns a client builder that uses the current name servers.
    pub fn client(&self) -> ClientBuilder {
        let builder = Client::builder().name_servers(self.name_servers()).connect_timeout(CONNECT_TIMEOUT);
        let Some(secret) = self.admin_secret() else { return builder };
        let tls = Tls::ca_file(self.security_file("ca.pem")).expect("invalid CA");
        builder.tls(tls).credentials(Credentials::new("admin", secret).expect("invalid credentials"))
    }

    /// Returns the result of `mqadmin memberList` with `options`, such as `--nameServers`.
    #[track_caller]
    pub fn members(&self, options: &str) -> Vec<Member> {
        parse_members(&self.admin(&format!("memberList {options}")).json())
    }

    /// Waits until the group that the `memberList` options select has a leader, and returns its name.
    #[track_caller]
    pub fn leader(&self, options: &str) -> String {
        wait_for("the group has a leader", TIMEOUT, || {
            let list = self.admin(&format!("memberList {options}")).try_json()?;
            parse_members(&list).into_iter().find(|member| member.is_leader).map(|member| member.node)
        })
    }

    /// Sends each number as a message and asserts that all are acknowledged.
    #[track_caller]
    pub fn send(&self, topic: &str, numbers: RangeInclusive<u64>) {
        let input: String = numbers.clone().map(|number| number.to_string() + "\n").collect();
        let output = self.admin("--timeout 60s --json send --topic").arg(topic).write_stdin(input).run();
        let summary: Value = serde_json::from_str(output.lines().last().unwrap_or("")).expect("no summary");
        assert_eq!(summary["confirmed"], numbers.count(), "{summary}");
    }

    /// Runs `mqadmin receive` with `options` and returns the message bodies as numbers.
    #[track_caller]
    pub fn receive(&self, options: &str) -> Vec<u64> {
        let output = self.admin(&format!("--json receive {options}")).run();
        let number = |line| serde_json::from_str::<Value>(line).ok()?["body"].as_str()?.parse().ok();
        output
            .lines()
            .map(|line| number(line).unwrap_or_else(|| panic!("unexpected message {line}")))
            .collect()
    }

    /// Like [`Self::receive`], but waits for `expected` messages and then briefly for any surplus.
    #[track_caller]
    pub fn receive_all(&self, options: &str, expected: u64) -> Vec<u64> {
        // The wait outlasts the invisible duration, after which the messages of a lost response return.
        let mut numbers = self.receive(&format!("{options} --max {expected} --wait 60s"));
        numbers.extend(self.receive(&format!("{options} --wait 1s")));
        numbers
    }

    /// Asserts that the members of every Raft group have identical digests.
    pub fn verify_replicas(&self) {
        let connect = || self.client().build().expect("invalid client settings").admin().timeout(TIMEOUT);
        // This request has a short, fixed timeout.
        let groups = wait_for("the name servers list the broker groups", TIMEOUT, || {
            block_on(async { connect().broker_groups().await }).ok()
        });
        block_on(async {
            let admin = connect();
            let mut reports = vec![admin.name_digest().await];
            for group in groups {
                reports.push(admin.digest(&group.name, 0, None).await);
            }
            assert!(reports.len() > 1, "no broker group is registered");
            for report in reports {
                let report = report.expect("failed to compute digests");
                assert!(report.is_equal(), "replicas differ or are unreachable: {report:?}");
            }
        });
    }

    /// Returns the path and text of each node's log and each background process's standard error.
    pub fn logs(&self) -> Vec<(PathBuf, String)> {
        let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
        let mut paths: Vec<_> = entries(&self.dir()).map(|node| node.join("log")).collect();
        paths.extend(entries(self.work.path()).filter(|path| path.extension().is_some_and(|e| e == "log")));
        paths.sort();
        paths.into_iter().filter(|path| path.is_file()).map(|path| (path.clone(), read(path))).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (path, log) in self.logs() {
                let lines: Vec<_> = log.lines().collect();
                eprintln!("==> {}\n{}", path.display(), lines[lines.len().saturating_sub(10)..].join("\n"));
            }
            eprintln!("kept: {}", self.work.path().display());
            self.work.disable_cleanup(true);
        }
        // `wait` closes the janitor's standard input.
        let _ = self.janitor.wait();
    }
}

#[track_caller]
fn reap(pid: Pid) -> WaitStatus {
    wait_for("the node exits", TIMEOUT, || {
        rustix::process::waitpid(Some(pid), WaitOptions::NOHANG).expect("waitpid failed")
    })
    .1
}

fn parse_members(list: &Value) -> Vec<Member> {
    let member = |value: &Value| Member {
        id: value["node_id"].as_u64().expect("no node id"),
        node: value["node"].as_str().expect("no node name").to_owned(),
        is_voter: value["voter"] == true,
        is_leader: value["leads"] == true,
        lag: value["lacks"].as_u64(),
    };
    list["members"].as_array().expect("no member list").iter().map(member).collect()
}
