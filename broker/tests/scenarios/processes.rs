//! Brokers as processes of their own, some on a small volume: a tmpfs in a mount namespace made for the test.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_protocol::cluster::{GetStatusRequest, GroupStatus};

use crate::support::{admin, until};

pub fn mqbroker() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mqbroker"));
    command.env_remove("MQ_LOG").stdin(Stdio::null());
    command
}

/// A process that ends with this value.
pub struct Killed(pub Child);

impl Killed {
    /// Sends SIGTERM; the code that the process ends with within that time.
    pub async fn terminated(&mut self, limit: Duration) -> Option<i32> {
        let pid = i32::try_from(self.0.id()).expect("a pid");
        let pid = rustix::process::Pid::from_raw(pid).expect("not 0");
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("still there");
        let began = Instant::now();
        loop {
            if let Some(status) = self.0.try_wait().expect("our child") {
                return status.code();
            }
            assert!(began.elapsed() < limit, "SIGTERM does not end it within {limit:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command that ends with the broker's program, on these settings.
fn run_by(mut command: Command, config: &Config) -> Killed {
    let any_port = || "127.0.0.1:0".to_owned();
    let config = Config { metrics_listen: any_port(), admin_listen: any_port(), ..config.clone() };
    let file = config.data.with_extension("toml");
    let mut out = std::fs::File::options().create_new(true).write(true).open(&file).expect("a file");
    out.write_all(toml::to_string(&config).expect("settings").as_bytes()).expect("written");
    Killed(
        command.arg("--config").arg(file).stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("runs"),
    )
}

pub fn run(config: &Config) -> Killed {
    run_by(mqbroker(), config)
}

/// A broker whose data folder is a volume of so many MiB, and where that volume is seen from here.
pub fn run_on_a_volume(config: &Config, mib: u64) -> (Killed, PathBuf) {
    std::fs::create_dir(&config.data).expect("a folder");
    let script = format!(r#"mount -t tmpfs -o size={mib}m volume "$1" && shift && exec "$@""#);
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "sh", "-c", &script, "sh"]);
    command.arg(&config.data).arg(env!("CARGO_BIN_EXE_mqbroker"));
    let process = run_by(command, config);
    let volume = format!("/proc/{}/root{}", process.0.id(), config.data.display());
    (process, volume.into())
}

/// What a member says of its group; all zero while it does not answer.
pub async fn status(config: &Config) -> GroupStatus {
    let answer = admin(config).get_status(GetStatusRequest::default()).await;
    answer.ok().and_then(|answer| answer.into_inner().groups.pop()).unwrap_or_default()
}

/// Waits until all members have applied their leader's first entry.
pub async fn formed(configs: &[Config]) {
    for config in configs {
        until("the group is formed", async || status(config).await.applied_index > 0).await;
    }
}
