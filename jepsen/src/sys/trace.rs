//! Fails or delays the syncs of a running process by attaching strace.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::process::{Child, Command};

use super::sandbox::RUN;

const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);

/// A fault to inject into syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncFault {
    /// The next sync of each thread fails with EIO.
    Fail,
    /// Every fdatasync fails with EIO and every fsync succeeds without writing, like a retry after Linux has
    /// dropped the dirty pages.
    Lose,
    /// Each sync is delayed by 150 ms, long enough to snapshot the disk with unsynced data. Each write to the log takes
    /// 30 ms, so that appends also arrive between a write and its sync.
    Late,
}

impl SyncFault {
    fn injections(self) -> &'static [&'static str] {
        match self {
            Self::Fail => &["inject=fsync,fdatasync:error=EIO:when=1"],
            Self::Lose => &["inject=fdatasync:error=EIO", "inject=fsync:retval=0"],
            Self::Late => &["inject=fsync,fdatasync:delay_enter=150000", "inject=pwritev:delay_exit=30000"],
        }
    }
}

/// An attached strace that injects sync faults.
#[derive(Debug)]
pub struct Trace {
    strace: Child,
    output: PathBuf,
}

impl Trace {
    /// Attaches to all threads of a process.
    pub async fn attach(pid: i32, syncs: SyncFault) -> anyhow::Result<Self> {
        let output = PathBuf::from(RUN).join(format!("strace-{pid}-{syncs:?}"));
        let mut command = Command::new("strace");
        command.args(["-f", "-qq", "-e", "trace=fsync,fdatasync,pwritev"]);
        if syncs == SyncFault::Fail {
            // With a status filter, each call is on one line, with its path.
            command.args(["-y", "--failed-only"]);
        }
        command.args(syncs.injections().iter().flat_map(|injection| ["-e", injection]));
        command.arg("-o").arg(&output).arg("-p").arg(pid.to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        let mut strace = command.spawn().context("cannot run strace")?;
        let end = Instant::now() + ATTACH_TIMEOUT;
        while !traced(pid) {
            if let Some(status) = strace.try_wait()? {
                // The process may exit on its first failed sync before all threads are seen as traced.
                ensure!(injected(&output), "strace cannot attach to {pid}: {status}");
                break;
            }
            ensure!(Instant::now() < end, "strace is not attached to {pid} after {ATTACH_TIMEOUT:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(Self { strace, output })
    }

    /// Returns whether a fault has been injected, other than into the message index.
    pub fn has_injected(&self) -> bool {
        injected(&self.output)
    }

    /// Detaches by killing strace.
    pub async fn detach(mut self) -> anyhow::Result<()> {
        tokio::time::timeout(ATTACH_TIMEOUT, self.strace.kill()).await.context("strace did not exit")??;
        Ok(())
    }
}

fn injected(output: &Path) -> bool {
    std::fs::read_to_string(output).unwrap_or_default().lines().any(is_injection)
}

/// A broker survives a failed sync of its message index, because it writes that file again from the log.
fn is_injection(line: &str) -> bool {
    let is_index = line.contains("/index/") || line.contains("/index>");
    (line.contains("(INJECTED)") || line.contains("(DELAYED)")) && !is_index && !line.contains("pwritev")
}

/// Returns whether all threads of the process are traced.
fn traced(pid: i32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().all(|thread| {
        let status = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        status.lines().any(|line| line.strip_prefix("TracerPid:").is_some_and(|tracer| tracer.trim() != "0"))
    })
}

#[doc(hidden)]
pub use self::SyncFault as Syncs;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_syncs_of_the_message_index_do_not_count() {
        let line =
            |path| format!("71 fsync(9</b2/data/broker-a/{path}>) = -1 EIO (Input/output error) (INJECTED)");
        assert!(is_injection(&line("commitlog/00000000000000000000")));
        assert!(!is_injection(&line("index/0-0.run.tmp")) && !is_injection(&line("index")));
    }
}
