//! The simulated clock and scheduler.
//!
//! A step is what a thread does between two waits, and takes no time. The thread that is due first runs next. Each
//! wake-up has a random latency, which is how the seed selects an interleaving.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::Progress;
use crate::network::Network;
use crate::process::{Host, Process};
use crate::thread::Thread;

const LATENCY_NS: std::ops::Range<u64> = 1_000..50_000;
/// The share of wake-ups that a busy CPU delays.
const DELAYED_SHARE: f64 = 0.02;

/// Only the running thread locks it.
static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

/// The event that ends a wait before its timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wait {
    Timeout,
    Futex(usize),
    Readable(BorrowedFd<'static>),
    Exit(u64),
    Step,
}

struct Scheduled {
    thread: Arc<Thread>,
    wait: Wait,
    due: Option<Duration>,
    woken: bool,
}

#[derive(Default)]
pub(crate) struct ProcessState {
    pub paused: bool,
    pub cpu_delay_max: Duration,
}

impl ProcessState {
    fn latency(&self, random: &mut ChaCha8Rng) -> Duration {
        let delay_max = if random.random_bool(DELAYED_SHARE) { self.cpu_delay_max } else { Duration::ZERO };
        Duration::from_nanos(random.random_range(LATENCY_NS))
            + random.random_range(Duration::ZERO..=delay_max)
    }
}

pub(crate) struct Kernel {
    pub now: Duration,
    pub random: ChaCha8Rng,
    pub network: Network,
    pub processes: Vec<ProcessState>,
    /// The id of the latest thread with each handle.
    pub handles: BTreeMap<libc::pthread_t, u64>,
    /// In the order of their ids. Each step scans them several times.
    threads: Vec<Scheduled>,
    last_thread: u64,
    steps: u64,
    digest: DefaultHasher,
}

/// Starts the simulation and returns its first thread, which has the turn.
pub(crate) fn boot(seed: u64) -> Arc<Thread> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut kernel = Kernel {
        now: Duration::ZERO,
        network: Network::new(ChaCha8Rng::from_rng(&mut random)),
        random,
        processes: Vec::new(),
        handles: BTreeMap::new(),
        threads: Vec::new(),
        last_thread: 0,
        steps: 0,
        digest: DefaultHasher::new(),
    };
    let process = kernel.add_process(Host(Ipv4Addr::LOCALHOST));
    let first = kernel.add_thread(process);
    first.give_turn();
    let mut slot = KERNEL.lock().unwrap_or_else(PoisonError::into_inner);
    assert!(slot.is_none(), "a process can run only one simulation");
    *slot = Some(kernel);
    first
}

pub(crate) fn with<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    let Ok(mut kernel) = KERNEL.try_lock() else {
        abort("the simulator has panicked, or two threads run at once")
    };
    work(kernel.as_mut().unwrap_or_else(|| abort("no simulation is running")))
}

pub(crate) fn is_running() -> bool {
    KERNEL.try_lock().is_err()
}

/// A panic would call back into the simulator.
pub(crate) fn abort(reason: &str) -> ! {
    eprintln!("error: {reason}");
    std::process::abort()
}

impl Kernel {
    pub(crate) fn progress(&self) -> Progress {
        Progress { time: self.now, steps: self.steps, digest: self.digest.finish() }
    }

    pub(crate) fn add_process(&mut self, host: Host) -> Process {
        self.processes.push(ProcessState::default());
        Process { id: self.processes.len() - 1, host }
    }

    pub(crate) fn add_thread(&mut self, process: Process) -> Arc<Thread> {
        self.last_thread += 1;
        let thread = Arc::new(Thread::new(self.last_thread, process));
        self.suspend(&thread, Wait::Timeout, Some(Duration::ZERO));
        thread
    }

    pub(crate) fn remove_thread(&mut self, id: u64) {
        self.threads.retain(|scheduled| scheduled.thread.id != id);
        self.wake(usize::MAX, |wait| matches!(wait, Wait::Exit(awaited) if awaited == id));
    }

    pub(crate) fn remove_threads(&mut self, process: Process) {
        self.threads.retain(|scheduled| scheduled.thread.process != process);
    }

    fn find(&self, id: u64) -> Result<usize, usize> {
        self.threads.binary_search_by_key(&id, |scheduled| scheduled.thread.id)
    }

    pub(crate) fn is_alive(&self, id: u64) -> bool {
        self.find(id).is_ok()
    }

    pub(crate) fn was_woken(&self, id: u64) -> bool {
        self.threads[self.find(id).expect("a living thread")].woken
    }

    pub(crate) fn suspend(&mut self, thread: &Arc<Thread>, wait: Wait, timeout: Option<Duration>) {
        let latency = self.processes[thread.process.id].latency(&mut self.random);
        let due = timeout.and_then(|timeout| (self.now + latency).checked_add(timeout));
        let scheduled = Scheduled { thread: thread.clone(), wait, due, woken: false };
        match self.find(thread.id) {
            Ok(index) => self.threads[index] = scheduled,
            Err(index) => self.threads.insert(index, scheduled),
        }
    }

    /// Wakes up to `limit` threads and returns their number.
    pub(crate) fn wake(&mut self, limit: usize, matches: impl Fn(Wait) -> bool) -> usize {
        let mut waiting = Vec::from_iter(self.threads.iter_mut().filter(|scheduled| matches(scheduled.wait)));
        waiting.shuffle(&mut self.random);
        waiting.truncate(limit);
        for scheduled in &mut waiting {
            let latency = self.processes[scheduled.thread.process.id].latency(&mut self.random);
            (scheduled.wait, scheduled.due, scheduled.woken) =
                (Wait::Timeout, Some(self.now + latency), true);
        }
        waiting.len()
    }

    /// Ends the step of `last`, advances the clock and returns the thread that runs next.
    pub(crate) fn schedule(&mut self, last: &Thread) -> Arc<Thread> {
        let id = self.observer_of(last).unwrap_or_else(|| self.advance());
        let index = self.find(id).expect("the thread was just selected");
        let next = &mut self.threads[index];
        next.wait = Wait::Timeout;
        next.thread.clone()
    }

    fn observer_of(&self, last: &Thread) -> Option<u64> {
        let mut observers = self.threads.iter().filter(|scheduled| matches!(scheduled.wait, Wait::Step));
        let observer = observers.find(|scheduled| scheduled.thread.process == last.process)?;
        Some(observer.thread.id).filter(|id| *id != last.id)
    }

    /// Delivers packets until a thread is due.
    fn advance(&mut self) -> u64 {
        loop {
            self.poll();
            let running =
                self.threads.iter().filter(|scheduled| !self.processes[scheduled.thread.process.id].paused);
            let thread = running.filter_map(|scheduled| Some((scheduled.due?, scheduled.thread.id))).min();
            let packet = self.network.next().filter(|(at, _)| thread.is_none_or(|(due, _)| *at < due));
            let (due, id) =
                packet.or(thread).unwrap_or_else(|| abort("deadlock: every thread waits without a timeout"));
            self.now = due.max(self.now + Duration::from_nanos(1));
            (self.now, id).hash(&mut self.digest);
            if packet.is_none() {
                self.steps += 1;
                return id;
            }
            self.network.deliver(id, self.now, &mut self.digest);
        }
    }

    /// Collects the data that the sockets have sent, and wakes the threads whose descriptor is readable.
    fn poll(&mut self) {
        let waiting = Vec::from_iter(self.threads.iter().filter_map(|scheduled| match scheduled.wait {
            Wait::Readable(fd) => Some(fd),
            _ => None,
        }));
        let all = waiting.iter().copied().chain([self.network.as_fd()]);
        let mut polled = Vec::from_iter(all.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        rustix::io::retry_on_intr(|| poll(&mut polled, Some(&Timespec::default()))).expect("poll failed");
        let mut ready = Vec::from_iter(polled.iter().map(|fd| !fd.revents().is_empty()));
        if ready.pop() == Some(true) {
            self.network.collect(self.now);
            // That can make a socket writable.
            return self.poll();
        }
        for (ready, _) in waiting.iter().zip(ready).filter(|(_, is_ready)| *is_ready) {
            self.wake(1, |wait| matches!(wait, Wait::Readable(fd) if fd.as_raw_fd() == ready.as_raw_fd()));
        }
    }
}
