//! Node processes, identified by pid and start time so that a reused pid is never mistaken for a node.

use std::path::Path;

use rustix::process::{PidfdFlags, Signal, WaitOptions, pidfd_open, pidfd_send_signal, waitpid};

/// A recorded process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeProcess {
    /// Process id.
    pub pid: i32,
    /// Start time in clock ticks since boot, field 22 of `/proc/PID/stat`.
    pub started: u64,
}

impl NodeProcess {
    /// Reads `PID STARTTIME` from a pid file.
    pub fn read(file: &Path) -> Option<Self> {
        let text = std::fs::read_to_string(file).ok()?;
        let (pid, started) = text.trim().split_once(' ')?;
        Some(Self { pid: pid.parse().ok()?, started: started.parse().ok()? })
    }

    /// Returns whether this process is still running.
    pub fn alive(self) -> bool {
        state_of(self.pid).is_some_and(|(state, started)| started == self.started && state != 'Z')
    }

    /// Returns whether it has threads besides the main one, which they can outlive.
    pub(super) fn has_threads(self) -> bool {
        state_of(self.pid).is_some_and(|(_, started)| started == self.started)
            && std::fs::read_dir(format!("/proc/{}/task", self.pid)).is_ok_and(|tasks| tasks.count() > 1)
    }

    /// Returns whether it is stopped by a signal, including under a tracer.
    pub fn paused(self) -> bool {
        state_of(self.pid)
            .is_some_and(|(state, started)| started == self.started && matches!(state, 'T' | 't'))
    }

    /// Reaps the process. Returns `None` until it has fully exited, then its exit code, which is absent if it
    /// was killed or is not our child. A crash by another signal yields 128 plus its number, as in a shell.
    pub fn reap(self) -> Option<Option<i32>> {
        let pid = rustix::process::Pid::from_raw(self.pid);
        match waitpid(pid, WaitOptions::NOHANG) {
            Ok(None) => None,
            Ok(Some((_, status))) => {
                let sent = [Signal::KILL, Signal::TERM].map(Signal::as_raw);
                let crash = status.terminating_signal().filter(|signal| !sent.contains(signal));
                Some(status.exit_status().or(crash.map(|signal| 128 + signal)))
            }
            Err(_) => Some(None),
        }
    }

    /// Sends a signal, or returns `false` if the process has exited. The pidfd is opened before the start
    /// time is compared, so the signal cannot reach a process that reused the pid.
    pub fn signal(self, signal: Signal) -> bool {
        let Some(pid) = rustix::process::Pid::from_raw(self.pid) else { return false };
        let Ok(descriptor) = pidfd_open(pid, PidfdFlags::empty()) else { return false };
        self.alive() && pidfd_send_signal(&descriptor, signal).is_ok()
    }
}

/// Returns the state letter and start time. The name in field 2 may contain spaces and parentheses.
fn state_of(pid: i32) -> Option<(char, u64)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = text.rsplit_once(") ")?.1.split(' ');
    let state = fields.next()?.chars().next()?;
    Some((state, fields.nth(18)?.parse().ok()?))
}

#[doc(hidden)]
pub use self::NodeProcess as Recorded;

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn sleeping() -> (std::process::Child, NodeProcess) {
        let child = Command::new("sleep").arg("60").spawn().expect("spawn sleep");
        let pid = i32::try_from(child.id()).expect("a pid");
        let (_, started) = state_of(pid).expect("just started");
        (child, NodeProcess { pid, started })
    }

    #[test]
    fn only_a_signal_that_the_suite_never_sends_yields_an_exit_code() {
        for (signal, expected) in [(Signal::KILL, None), (Signal::TERM, None), (Signal::ALARM, Some(142))] {
            let (_child, recorded) = sleeping();
            assert!(recorded.signal(signal));
            assert_eq!(std::iter::repeat_with(|| recorded.reap()).flatten().next(), Some(expected));
        }
    }

    #[test]
    fn signals_reach_the_recorded_process_only() {
        let (mut child, recorded) = sleeping();
        let other = NodeProcess { started: recorded.started + 1, ..recorded };
        assert!(!other.alive() && !other.signal(Signal::KILL), "another start time is another process");
        assert!(recorded.alive() && !recorded.paused());
        assert!(recorded.signal(Signal::STOP));
        while !recorded.paused() {
            std::thread::yield_now();
        }
        assert!(recorded.signal(Signal::KILL));
        child.wait().expect("ended by the signal");
        assert!(!recorded.alive() && !recorded.signal(Signal::KILL));
    }
}
