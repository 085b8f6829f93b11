//! Zeroes the segment ahead of the log writer. Overwriting allocated blocks needs only a data flush, whereas
//! extending the file also needs a file system journal commit.
//!
//! ```text
//!   written | claimed by the writer | ready: zeroed | owned: being zeroed | unallocated
//! ```
//!
//! Invariant: one thread writes a range at a time. The zeroing thread starts after the claimed range, and
//! releases a range that the writer needs after its current write. If nothing is ready, the writer extends
//! the file itself. Zeroing is skipped under light load and for large batches.
//!
//! Correctness does not depend on syncing the zeros: recovery treats zeros, holes and end of file alike.

use std::io::IoSlice;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::Result;
use crate::fs::{File, FileSystem, OpenMode};
use crate::segment::{Segment, ZEROS};
use crate::{LogOffset, StoreError};

/// Bytes zeroed per step. This bounds the writer's wait, whose sync also writes the zeros that are not synced yet.
const STEP: u64 = 512 << 10;
/// Zeroing starts at a write rate of the maximum range divided by this, per second: 64 KiB for 4 MiB.
const BUSY_SHARE: u64 = 64;
/// Larger batches gain nothing: the journal commit is a small part of their cost, and the disk writes twice.
const LARGE_BATCH: u64 = 32 << 10;

/// State shared by the writer and the zeroing thread.
#[derive(Debug, Default)]
struct State {
    /// Base of the segment that the offsets below refer to.
    base: LogOffset,
    /// The writer has written, or is writing, up to here.
    claimed: LogOffset,
    /// Zeros up to here.
    ready: LogOffset,
    /// The requested end of the zeroed range.
    requested: Option<(Arc<dyn File>, LogOffset)>,
    /// Being zeroed.
    owned: Option<(LogOffset, LogOffset)>,
    ended: bool,
    failed: Option<StoreError>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

/// The writer's handle to the zeroing thread.
#[derive(Debug)]
pub(crate) struct ZeroAhead {
    shared: Arc<Shared>,
    fs: Arc<dyn FileSystem>,
    /// Maximum bytes zeroed ahead of the writer; 0 disables zeroing.
    max_bytes: u64,
    segment_size: u64,
    thread: Option<JoinHandle<()>>,
    /// Start of the one-second window counted in `bytes`; `previous_bytes` is the count of the one before.
    window_start: Instant,
    bytes: u64,
    previous_bytes: u64,
    /// Moving average of the batch size.
    mean_batch: u64,
}

impl ZeroAhead {
    pub(crate) fn new(fs: Arc<dyn FileSystem>, max_bytes: u64, segment_size: u64) -> Self {
        let (shared, window_start) = (Arc::default(), Instant::now());
        Self {
            shared,
            fs,
            max_bytes,
            segment_size,
            thread: None,
            window_start,
            bytes: 0,
            previous_bytes: 0,
            mean_batch: 0,
        }
    }

    /// Claims `[from, to)` for the writer, so that nothing before `to` is zeroed. An error from the zeroing
    /// thread is returned here and is fatal for the log.
    pub(crate) fn claim(&self, base: LogOffset, from: LogOffset, to: LogOffset) -> Result<()> {
        if self.thread.is_none() {
            return Ok(());
        }
        let mut state = self.shared.state.lock();
        if state.base != base {
            self.cancel(&mut state);
            (state.base, state.ready, state.claimed, state.requested) = (base, from, from, None);
        }
        state.claimed = state.claimed.max(to);
        while state.owned.is_some_and(|(start, _)| start < to) {
            self.shared.changed.wait(&mut state);
        }
        state.failed.clone().map_or(Ok(()), Err)
    }

    /// Cancels zeroing after a truncation, and waits for it to stop.
    pub(crate) fn reset(&self) {
        let mut state = self.shared.state.lock();
        self.cancel(&mut state);
        // An impossible base, so that the next claim starts afresh.
        state.base = LogOffset(u64::MAX);
    }

    fn cancel(&self, state: &mut parking_lot::MutexGuard<'_, State>) {
        state.requested = None;
        while state.owned.is_some() {
            self.shared.changed.wait(state);
        }
    }

    /// Returns the zeroing thread's error, if any.
    pub(crate) fn check(&self) -> Result<()> {
        if self.thread.is_none() {
            return Ok(());
        }
        self.shared.state.lock().failed.clone().map_or(Ok(()), Err)
    }

    /// Records a write up to `end`, and requests more zeroing if the writer is busy.
    pub(crate) fn wrote(&mut self, segment: &Segment, bytes: u64, end: LogOffset) {
        if self.max_bytes == 0 {
            return;
        }
        self.record_write(bytes);
        let rate = self.previous_bytes.max(self.bytes);
        if rate >= (self.max_bytes / BUSY_SHARE).max(1)
            && self.mean_batch < LARGE_BATCH
            && let Err(error) = self.request(segment, end, rate.min(self.max_bytes))
        {
            tracing::warn!(%error, "failed to zero ahead of the log; disabling it");
            self.max_bytes = 0;
        }
    }

    fn record_write(&mut self, bytes: u64) {
        let now = Instant::now();
        let elapsed = now.duration_since(self.window_start);
        if elapsed >= Duration::from_secs(1) {
            // The previous window is empty if a whole second passed without a write.
            self.previous_bytes = if elapsed < Duration::from_secs(2) { self.bytes } else { 0 };
            (self.bytes, self.window_start) = (0, now);
        }
        self.bytes += bytes;
        self.mean_batch = (7 * self.mean_batch + bytes) / 8;
    }

    fn request(&mut self, segment: &Segment, end: LogOffset, target: u64) -> Result<()> {
        let limit = LogOffset(segment.base.0 + self.segment_size);
        let mut state = self.shared.state.lock();
        if state.base != segment.base {
            self.cancel(&mut state);
            (state.base, state.ready, state.claimed) = (segment.base, end, end);
        }
        state.ready = state.ready.max(end);
        let enough = state.ready.0 - end.0 >= target / 2 || state.ready >= limit;
        if enough || state.requested.is_some() || state.failed.is_some() {
            return Ok(());
        }
        // Write-back errors are reported once per open file, so a separate one cannot hide them from the
        // writer.
        let file = self.fs.open(segment.file.path(), OpenMode::ReadWrite)?;
        state.requested = Some((file, LogOffset(end.0 + target).min(limit)));
        drop(state);
        self.shared.changed.notify_all();
        if self.thread.is_none() {
            let shared = Arc::clone(&self.shared);
            let thread = std::thread::Builder::new().name("log-zeroer".into()).spawn(move || run(&shared));
            self.thread =
                Some(thread.map_err(|e| StoreError::io("start thread for", segment.file.path(), e))?);
        }
        Ok(())
    }
}

impl Drop for ZeroAhead {
    fn drop(&mut self) {
        self.shared.state.lock().ended = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the log zeroing thread panicked");
        }
    }
}

fn run(shared: &Shared) {
    let mut state = shared.state.lock();
    let mut warned = false;
    while !state.ended {
        let Some((file, to)) = state.requested.clone() else {
            shared.changed.wait(&mut state);
            continue;
        };
        let (base, from) = (state.base, state.ready.max(state.claimed));
        let step = LogOffset(from.0 + STEP).min(to);
        if step <= from {
            state.requested = None;
            continue;
        }
        state.owned = Some((from, step));
        let result =
            parking_lot::MutexGuard::unlocked(&mut state, || zero(&*file, from.0 - base.0, step.0 - from.0));
        state.owned = None;
        shared.changed.notify_all();
        let result = result.and_then(|()| {
            // The range may have been cancelled in the meantime.
            if state.base == base {
                state.ready = state.ready.max(step);
            }
            parking_lot::MutexGuard::unlocked(&mut state, || file.sync_data())
        });
        match result {
            Ok(()) => warned = false,
            Err(error) if error.is_no_space() => {
                if !std::mem::replace(&mut warned, true) {
                    let path = file.path().display();
                    tracing::warn!(%error, %path, "no space to zero ahead of the log");
                }
                state.requested = None;
            }
            Err(error) => {
                state.failed.get_or_insert(error);
                state.requested = None;
            }
        }
    }
}

fn zero(file: &dyn File, offset: u64, len: u64) -> Result<()> {
    let mut parts = vec![IoSlice::new(&ZEROS); (len / ZEROS.len() as u64) as usize];
    parts.push(IoSlice::new(&ZEROS[..(len % ZEROS.len() as u64) as usize]));
    file.write_at(&parts, offset)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::OsFileSystem;

    const SIZE: u64 = 1 << 20;

    fn segment(dir: &std::path::Path, base: u64) -> Segment {
        let path = dir.join(base.to_string());
        Segment::new(LogOffset(base), OsFileSystem.open(&path, OpenMode::Create).expect("creates a file"))
    }

    /// Fills the segment from `from` with batches of pseudo-random length.
    fn write_all(ahead: &mut ZeroAhead, segment: &Segment, from: u64, seed: u64) -> u64 {
        let (mut at, mut state) = (from, seed | 1);
        while at < SIZE {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let len = ((state >> 40) % 9_000 + 8).min(SIZE - at);
            let (start, end) = (LogOffset(segment.base.0 + at), LogOffset(segment.base.0 + at + len));
            ahead.claim(segment.base, start, end).expect("nothing failed");
            segment.file.write_at(&[IoSlice::new(&vec![0xAB; len as usize])], at).expect("writes");
            ahead.check().expect("nothing failed");
            ahead.wrote(segment, len, end);
            at += len;
        }
        at
    }

    fn content(segment: &Segment) -> Vec<u8> {
        let mut bytes = vec![0; segment.file.len().expect("has a length") as usize];
        segment.file.read_at(&mut bytes, 0).expect("reads");
        bytes
    }

    #[test]
    fn zeroing_never_overwrites_data() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for seed in 0..40 {
            let mut ahead = ZeroAhead::new(Arc::new(OsFileSystem), 64 << 10, SIZE);
            for base in [0, SIZE, 2 * SIZE] {
                let segment = segment(dir.path(), base);
                write_all(&mut ahead, &segment, 0, seed);
                // Simulate a truncation to the middle.
                ahead.reset();
                segment
                    .file
                    .write_at(&[IoSlice::new(&vec![0; SIZE as usize / 2])], SIZE / 2)
                    .expect("writes");
                write_all(&mut ahead, &segment, SIZE / 2, seed + 1);
            }
            drop(ahead);
            for base in [0, SIZE, 2 * SIZE] {
                let bytes = content(&segment(dir.path(), base));
                assert_eq!(bytes.len() as u64, SIZE, "never beyond the segment");
                assert!(bytes.iter().all(|b| *b == 0xAB), "seed {seed}");
            }
        }
    }

    #[test]
    fn zeroes_ahead_of_a_busy_writer_only() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (busy, idle) = (segment(dir.path(), 0), segment(dir.path(), SIZE));
        let mut ahead = ZeroAhead::new(Arc::new(OsFileSystem), 256 << 10, SIZE);
        // Both writes must fall into one window.
        ahead.window_start += mq_timing::NEVER;
        ahead.wrote(&idle, 100, LogOffset(SIZE + 100));
        assert_eq!(idle.file.len().expect("has a length"), 0, "too little for the thread to begin");
        assert!(ahead.thread.is_none());
        ahead.wrote(&busy, 100 << 10, LogOffset(100 << 10));
        let started = Instant::now();
        while busy.file.len().expect("has a length") < 200 << 10 {
            assert!(started.elapsed() < mq_timing::DEADLINE);
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(ahead);
        assert_eq!(content(&busy).len(), (200 << 10) + 100, "as much as was written in a second");
    }

    #[test]
    fn full_disk_is_logged_once_and_does_not_fail_the_log() {
        let log = tempfile::NamedTempFile::new().expect("a temporary file");
        tracing_subscriber::fmt().with_writer(log.reopen().expect("opens")).init();
        let file = OsFileSystem.open("/dev/full".as_ref(), OpenMode::ReadWrite).expect("opens");
        let segment = Segment::new(LogOffset(0), file);
        let mut ahead = ZeroAhead::new(Arc::new(OsFileSystem), 64 << 10, SIZE);
        let started = Instant::now();
        for write in 1..=3 {
            ahead.wrote(&segment, 32 << 10, LogOffset(write * (32 << 10)));
            while ahead.shared.state.lock().requested.is_some() {
                assert!(started.elapsed() < mq_timing::DEADLINE);
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        ahead.check().expect("nothing failed");
        let text = std::fs::read_to_string(log.path()).expect("reads");
        assert_eq!(text.matches("no space to zero ahead").count(), 1, "{text}");
    }

    #[test]
    fn failed_sync_of_zeros_fails_the_log() {
        use crate::fs::{CrashingFs, Failure};
        let fs = CrashingFs::new();
        let file = fs.open("/segment".as_ref(), OpenMode::Create).expect("creates a file");
        let segment = Segment::new(LogOffset(0), file);
        let mut ahead = ZeroAhead::new(Arc::new(fs.clone()), 64 << 10, SIZE);
        // The write, then the sync.
        fs.fail(Failure::ForEver(1));
        ahead.wrote(&segment, 32 << 10, LogOffset(32 << 10));
        let started = Instant::now();
        while ahead.check().is_ok() {
            assert!(started.elapsed() < mq_timing::DEADLINE);
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(ahead.claim(LogOffset(0), LogOffset(32 << 10), LogOffset(33 << 10)).is_err());
    }
}
