//! Counts the work of the servers, since their computation takes no simulated time.
#![expect(unsafe_code, reason = "an allocator")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

static BYTES: AtomicU64 = AtomicU64::new(0);
static FILE_OPERATIONS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_EXCLUDED: Cell<bool> = const { Cell::new(false) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn count(bytes: usize) {
    if !IS_EXCLUDED.get() && !mq_sim::is_in_simulator() {
        BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

// Safety: each function passes its contract on to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size);
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { System.dealloc(block, layout) }
    }
}

pub fn exclude_this_thread() {
    IS_EXCLUDED.set(true);
}

pub fn count_file_operation() {
    FILE_OPERATIONS.fetch_add(1, Ordering::Relaxed);
}

/// Returns the allocated bytes and the file operations so far.
pub fn total() -> [u64; 2] {
    [&BYTES, &FILE_OPERATIONS].map(|counter| counter.load(Ordering::Relaxed))
}
