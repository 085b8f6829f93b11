//! Helpers that run brokers as child processes, optionally on a small tmpfs volume in a private mount
//! namespace.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_protocol::cluster::{GetStatusRequest, GroupStatus};
use mq_timing::speed_bound;

use crate::support::{admin, wait_until};

pub fn mqbroker() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mqbroker"));
    command.env_remove("MQ_LOG").stdin(Stdio::null());
    command
}

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl ChildGuard {
    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = i32::try_from(self.0.id()).expect("a pid");
        let pid = rustix::process::Pid::from_raw(pid).expect("not 0");
        rustix::process::kill_process(pid, signal).expect("the process is running");
    }

    /// Sends SIGTERM and returns the exit code. Panics if the process does not exit within the speed bound `limit`.
    pub async fn terminate(&mut self, limit: Duration) -> Option<i32> {
        self.signal(rustix::process::Signal::TERM);
        let (start_time, limit) = (Instant::now(), speed_bound(limit));
        loop {
            if let Some(status) = self.0.try_wait().expect("our child") {
                return status.code();
            }
            assert!(start_time.elapsed() < limit, "still running {limit:?} after SIGTERM");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Spawns `command`, whose last argument must be the broker binary, with the given config.
fn spawn_with_config(mut command: Command, config: &Config) -> ChildGuard {
    let any_port = || "127.0.0.1:0".to_owned();
    let config = Config { metrics_listen: any_port(), admin_listen: any_port(), ..config.clone() };
    let file = config.data.with_extension("toml");
    let mut out = std::fs::File::options().create_new(true).write(true).open(&file).expect("a file");
    // A value that is set differs from the default.
    let settings = toml::to_string(&config).expect("settings").replace("wait_for_member_s = 86400\n", "");
    out.write_all(settings.as_bytes()).expect("written");
    ChildGuard(
        command.arg("--config").arg(file).stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("spawns"),
    )
}

pub fn run(config: &Config) -> ChildGuard {
    spawn_with_config(mqbroker(), config)
}

/// Spawns a broker whose data directory is a volume of `mib` MiB. Also returns the volume's path as seen from
/// this process.
pub fn run_on_a_volume(config: &Config, mib: u64) -> (ChildGuard, PathBuf) {
    std::fs::create_dir(&config.data).expect("a directory");
    let script = format!(r#"mount -t tmpfs -o size={mib}m volume "$1" && shift && exec "$@""#);
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "sh", "-c", &script, "sh"]);
    command.arg(&config.data).arg(env!("CARGO_BIN_EXE_mqbroker"));
    let process = spawn_with_config(command, config);
    let volume = format!("/proc/{}/root{}", process.0.id(), config.data.display());
    (process, volume.into())
}

/// Returns a member's group status, or the default value if it does not respond.
pub async fn status(config: &Config) -> GroupStatus {
    let response = admin(config).get_status(GetStatusRequest::default()).await;
    response.ok().and_then(|response| response.into_inner().groups.pop()).unwrap_or_default()
}

/// Waits until all members have applied their leader's first entry.
pub async fn wait_until_formed(configs: &[Config]) {
    for config in configs {
        wait_until("the group is formed", async || status(config).await.applied_index > 0).await;
    }
}
