//! Simulated hosts and processes, and their faults.

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::network::LinkQuality;
use crate::{kernel, thread};

/// A machine on the simulated network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub Ipv4Addr);

impl Host {
    /// Powers the host on and starts a process.
    pub fn spawn(self, main: impl FnOnce() + Send + 'static) -> Process {
        let process = kernel::with(|kernel| {
            kernel.network.power_on(self);
            kernel.add_process(self)
        });
        thread::CHILD_PROCESS.set(Some(process));
        std::thread::spawn(main);
        process
    }

    /// Sets the properties of the path to another host. The reverse path has its own.
    pub fn set_link(self, to: Self, link: LinkQuality) {
        kernel::with(|kernel| kernel.network.set_link(self, to, link));
    }

    /// Resets one random connection of this host at both ends, as a firewall might.
    pub fn reset_connection(self) {
        kernel::with(|kernel| kernel.network.reset_connection(self));
    }
}

/// A thread, its descendants and their sockets.
///
/// Processes share memory. One that is paused or killed keeps its locks, so it must not end a step while it holds a lock
/// that another process needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub(crate) id: usize,
    pub(crate) host: Host,
}

impl Process {
    /// Returns the process of the calling thread.
    pub fn current() -> Self {
        thread::current().process
    }

    /// Returns its host.
    pub fn host(self) -> Host {
        self.host
    }

    /// Stops or resumes scheduling its threads, like `SIGSTOP` and `SIGCONT`.
    pub fn set_paused(self, paused: bool) {
        kernel::with(|kernel| kernel.processes[self.id].paused = paused);
    }

    /// Makes its threads wait up to `delay` for a CPU now and then.
    pub fn set_cpu_delay(self, delay: Duration) {
        kernel::with(|kernel| kernel.processes[self.id].cpu_delay_max = delay);
    }

    /// Ends another process like `SIGKILL`: its sockets close, and no destructor runs.
    pub fn kill(self) {
        assert_ne!(self, Self::current(), "a process cannot kill itself");
        kernel::with(|kernel| {
            kernel.remove_threads(self);
            kernel.network.close_sockets(self, kernel.now);
        });
    }

    /// Like [`Self::kill`], but the host sends nothing more until its next process starts.
    pub fn power_off(self) {
        kernel::with(|kernel| kernel.network.power_off(self.host));
        self.kill();
    }
}
