//! Simulated threads: real threads that pass a single turn to each other.

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rand::Rng as _;
use rustix::thread::futex;

use crate::kernel::{self, Wait};
use crate::process::Process;

/// The probability that a thread loses the CPU when it wakes another.
const PREEMPTION: f64 = 0.2;
const FAR_FUTURE: Duration = Duration::from_secs(1 << 32);

// None has a destructor, so they stay usable while other destructors run.
thread_local! {
    static CURRENT: ManuallyDrop<RefCell<Option<Arc<Thread>>>> = const { ManuallyDrop::new(RefCell::new(None)) };
    static FIXED_TIME: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The process of the next thread that this one creates, if not its own.
    pub(crate) static CHILD_PROCESS: Cell<Option<Process>> = const { Cell::new(None) };
}

pub(crate) struct Thread {
    pub id: u64,
    pub process: Process,
    has_turn: AtomicU32,
}

impl Thread {
    pub(crate) fn new(id: u64, process: Process) -> Self {
        Self { id, process, has_turn: AtomicU32::new(0) }
    }

    // rustix bypasses libc, so these reach the real kernel.
    pub(crate) fn give_turn(&self) {
        self.has_turn.store(1, Ordering::Release);
        futex::wake(&self.has_turn, futex::Flags::PRIVATE, 1).ok();
    }

    fn await_turn(&self) {
        while self.has_turn.swap(0, Ordering::Acquire) == 0 {
            futex::wait(&self.has_turn, futex::Flags::PRIVATE, 0, None).ok();
        }
    }
}

pub(crate) fn is_simulated() -> bool {
    CURRENT.with(|current| current.borrow().is_some())
}

pub(crate) fn current() -> Arc<Thread> {
    CURRENT.with(|current| current.borrow().clone()).expect("this thread is not part of a simulation")
}

/// Makes the calling thread `thread`, and waits for its turn.
pub(crate) fn enter(thread: Arc<Thread>) {
    thread.await_turn();
    CURRENT.with(|current| current.replace(Some(thread)));
    // parking_lot hands a lock over when the timer in its hash bucket has expired, and the bucket depends on the lock's
    // address. Buckets are created when a thread first parks, so this keeps all their timers from expiring.
    FIXED_TIME.set(Some(FAR_FUTURE));
    crate::syscalls::register_with_parking_lot();
    FIXED_TIME.set(None);
}

/// Leaves the simulation and keeps the turn.
pub(crate) fn leave() {
    CURRENT.with(|current| current.take());
}

/// Leaves the simulation and passes the turn on.
pub(crate) fn exit() {
    let me = current();
    leave();
    let next = kernel::with(|kernel| {
        kernel.remove_thread(me.id);
        kernel.schedule(&me)
    });
    next.give_turn();
}

/// Ends the step. Returns whether the event came before the timeout.
pub(crate) fn block(wait: Wait, timeout: Option<Duration>) -> bool {
    let me = current();
    let next = kernel::with(|kernel| {
        kernel.suspend(&me, wait, timeout);
        kernel.schedule(&me)
    });
    if next.id != me.id {
        next.give_turn();
        me.await_turn();
    }
    kernel::with(|kernel| kernel.was_woken(me.id))
}

pub(crate) fn sleep(time: Duration) {
    block(Wait::Timeout, Some(time));
}

pub(crate) fn maybe_yield() {
    if kernel::with(|kernel| kernel.random.random_bool(PREEMPTION)) {
        sleep(Duration::ZERO);
    }
}

pub(crate) fn now() -> Duration {
    FIXED_TIME.get().unwrap_or_else(|| kernel::with(|kernel| kernel.now))
}
