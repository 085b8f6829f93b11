//! The background thread that builds the index.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::file::{self, Header, IndexFile, Merge};
use super::segments::{Segment, Segments};
use super::{IndexEntry, RETRY, Shared};
use crate::fs::remove_path;
use crate::{LogOffset, StoreError};

/// Log bytes indexed between checks for other work.
const STEP: u64 = 8 << 20;
/// Poll interval while waiting for flushed entries to become readable.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Pause after catching up, so that a busy log is indexed in batches. A lookup ends it.
const BATCH_DELAY: Duration = Duration::from_millis(20);
const RUN: &str = ".run";
const TMP: &str = ".tmp";

/// The thread's next action.
enum Next {
    Stop,
    /// The log now starts at this offset.
    DeleteBelow(LogOffset),
    Index {
        segment: LogOffset,
        applied: LogOffset,
    },
}

pub(super) fn run(shared: &Shared) {
    let mut failure = load(shared).err();
    let mut last_report = Instant::now();
    loop {
        if let Some(error) = failure.take() {
            tracing::error!(%error, retry_in = ?RETRY, "failed to update message index");
            if backoff(shared, error) {
                return;
            }
        }
        let step = match next(shared) {
            Next::Stop => break,
            Next::DeleteBelow(start) => {
                delete_below(shared, start);
                Ok(())
            }
            Next::Index { segment, applied } => step(shared, segment, applied),
        };
        failure = step.err();
        if last_report.elapsed() > RETRY {
            last_report = Instant::now();
            let (covered, applied) = {
                let progress = shared.progress.lock();
                (progress.covered, progress.applied)
            };
            if applied.0 - covered.0 > STEP {
                tracing::info!(%covered, %applied, "message index is catching up");
            }
        }
    }
    // Persist buffered entries, so that the next start need not rescan the log.
    let open: Vec<LogOffset> = shared.segments.lock().all.keys().copied().collect();
    for segment in open {
        if let Err(error) = write_run(shared, segment) {
            tracing::warn!(%error, "failed to flush message index; the next start will rescan the log tail");
        }
    }
}

/// Waits before a retry. Returns whether the index was closed.
fn backoff(shared: &Shared, error: StoreError) -> bool {
    let deadline = Instant::now() + RETRY;
    let mut progress = shared.progress.lock();
    progress.failed = Some(error);
    shared.changed.notify_all();
    while !progress.closed && !shared.changed.wait_until(&mut progress, deadline).timed_out() {}
    progress.failed = None;
    progress.closed
}

/// Loads the index files that match the log and deletes the others.
fn load(shared: &Shared) -> Result<(), StoreError> {
    let mut files = Vec::new();
    for name in shared.fs.read_dir(&shared.dir)? {
        let path = shared.dir.join(&name);
        let loaded = IndexFile::load(shared.fs.as_ref(), &path);
        let is_purged = loaded.as_ref().is_ok_and(|file| file.header.segment < shared.log.physical_start());
        match loaded.and_then(|file| validate(shared, &name, file)) {
            Ok(file) => files.push(file),
            Err(error) => {
                if !is_purged && !name.ends_with(TMP) {
                    tracing::warn!(%error, "invalid index file; rebuilding it");
                }
                remove_path(&*shared.fs, &path)?;
            }
        }
    }
    files.sort_by_key(|file| (file.header.segment, file.header.from, std::cmp::Reverse(file.header.to)));
    let mut segments = shared.segments.lock();
    for file in files {
        let Header { segment: base, from, to, tail, chain, .. } = file.header;
        let segment = segments.all.entry(base).or_insert_with(|| Segment { to: base, ..Segment::default() });
        if segment.sealed.is_some() || from != segment.to {
            shared.fs.remove_file(&file.path)?;
            continue;
        }
        (segment.to, segment.tail) = (to, (tail, chain));
        if file.path == sealed_path(shared, base) {
            segment.sealed = Some(file);
        } else {
            segment.runs.push(file);
        }
    }
    Ok(())
}

fn validate(shared: &Shared, name: &str, file: IndexFile) -> Result<IndexFile, StoreError> {
    let Header { segment, from, to, tail, chain, .. } = file.header;
    let named = [sealed_path(shared, segment), run_path(shared, segment, from)];
    let start = shared.log.physical_start();
    let valid = named.contains(&file.path)
        && segment.0.is_multiple_of(shared.segment_size)
        && (segment..to).contains(&from)
        && (from..to).contains(&tail)
        && segment >= start
        && shared.log.chain_at(tail)? == chain;
    if valid {
        return Ok(file);
    }
    let found = format!("{name} for {from} to {to} after {chain:08x}");
    Err(StoreError::corrupt(&file.path, 0, "an index of this log", found))
}

fn sealed_path(shared: &Shared, segment: LogOffset) -> PathBuf {
    shared.dir.join(format!("{:020}", segment.0))
}

fn run_path(shared: &Shared, segment: LogOffset, from: LogOffset) -> PathBuf {
    shared.dir.join(format!("{:020}-{:020}{RUN}", segment.0, from.0))
}

/// Waits for the next action. The oldest incomplete segment is indexed first.
fn next(shared: &Shared) -> Next {
    let (mut progress, mut may_pause) = (shared.progress.lock(), true);
    loop {
        if progress.closed {
            return Next::Stop;
        }
        let start = shared.log.physical_start();
        let start = LogOffset(start.0 - start.0 % shared.segment_size).max(progress.floor);
        let applied = progress.applied;
        let segments = shared.segments.lock();
        if segments.all.first_key_value().is_some_and(|(base, _)| *base < start) {
            return Next::DeleteBelow(start);
        }
        if let Some(segment) = unfinished(&segments, shared.segment_size, start, applied) {
            return Next::Index { segment, applied };
        }
        drop(segments);
        if progress.covered < applied {
            progress.covered = applied;
            shared.changed.notify_all();
        } else if std::mem::take(&mut may_pause) {
            shared.changed.wait_for(&mut progress, BATCH_DELAY);
        } else {
            progress.idle = true;
            shared.changed.wait(&mut progress);
            progress.idle = false;
        }
    }
}

/// Returns the first segment before `applied` that still needs indexing or sealing.
fn unfinished(segments: &Segments, size: u64, start: LogOffset, applied: LogOffset) -> Option<LogOffset> {
    let mut base = start;
    while base < applied {
        let end = LogOffset(base.0 + size);
        let Some(segment) = segments.all.get(&base).filter(|segment| !segment.needs_rebuild) else {
            return Some(base);
        };
        let complete = match segment.sealed {
            Some(_) => true,
            None => applied < end && segment.to >= applied,
        };
        if !complete {
            return Some(base);
        }
        base = end;
    }
    None
}

/// Deletes the index of segments before `start`.
fn delete_below(shared: &Shared, start: LogOffset) {
    let removed = {
        let mut segments = shared.segments.lock();
        let kept = segments.all.split_off(&start);
        std::mem::replace(&mut segments.all, kept)
    };
    for file in removed.into_values().flat_map(|segment| segment.sealed.into_iter().chain(segment.runs)) {
        if let Err(error) = shared.fs.remove_file(&file.path) {
            tracing::warn!(%error, "failed to delete index file");
        }
    }
}

/// Indexes the next part of a segment, and seals it once complete.
fn step(shared: &Shared, base: LogOffset, applied: LogOffset) -> Result<(), StoreError> {
    if shared.log.flushed_end() < applied {
        // The writer reports an entry as flushed just before it is readable. Do not mistake that for a
        // segment end.
        std::thread::sleep(FLUSH_POLL_INTERVAL);
        return Ok(());
    }
    let from = begin(shared, base)?;
    let end = LogOffset(base.0 + shared.segment_size);
    let to = applied.min(end).min(LogOffset(from.0 + STEP));
    let (mut found, mut tail) = (Vec::new(), None);
    let reached = shared.log.visit_recent_frames(from, to, &mut |frame| {
        tail = Some((frame.offset, frame.head_crc));
        shared.keys.keys(frame, &mut found)
    })?;
    let full = {
        let mut segments = shared.segments.lock();
        let Some(segment) = segments.all.get_mut(&base) else { return Ok(()) };
        Arc::make_mut(&mut segment.buffered).extend_from_slice(&found);
        (segment.to, segment.tail) = (reached, tail.unwrap_or(segment.tail));
        let in_runs = segment.runs.last().map_or(base, |run| run.header.to);
        segment.buffered.len() >= shared.config.entries || reached.0 - in_runs.0 >= shared.config.log_bytes
    };
    // No frame begins between the last one of a segment and its end.
    if applied >= end && (to == end || reached < to) {
        return seal(shared, base);
    }
    if full {
        write_run(shared, base)?;
    }
    let mut progress = shared.progress.lock();
    if reached > progress.covered {
        progress.covered = reached;
        shared.changed.notify_all();
    }
    Ok(())
}

/// Returns where to resume indexing a segment, restarting it if its index is corrupt.
fn begin(shared: &Shared, base: LogOffset) -> Result<LogOffset, StoreError> {
    let needs_rebuild = {
        let mut progress = shared.progress.lock();
        let mut segments = shared.segments.lock();
        let empty = || Segment { to: base, ..Segment::default() };
        let segment = segments.all.entry(base).or_insert_with(empty);
        if !segment.needs_rebuild {
            return Ok(segment.to);
        }
        progress.covered = progress.covered.min(base);
        std::mem::replace(segment, empty())
    };
    for file in needs_rebuild.sealed.iter().chain(&needs_rebuild.runs) {
        remove_path(&*shared.fs, &file.path)?;
    }
    Ok(base)
}

/// Writes a segment's buffered entries as a run.
fn write_run(shared: &Shared, base: LogOffset) -> Result<(), StoreError> {
    let (from, to, (tail, chain), buffered) = {
        let segments = shared.segments.lock();
        let Some(segment) = segments.all.get(&base).filter(|segment| segment.sealed.is_none()) else {
            return Ok(());
        };
        let from = segment.runs.last().map_or(base, |run| run.header.to);
        (from, segment.to, segment.tail, Arc::clone(&segment.buffered))
    };
    if to <= from {
        return Ok(());
    }
    let mut entries: Vec<IndexEntry> = buffered.to_vec();
    entries.sort_unstable();
    let first = entries.iter().map(|entry| entry.seconds).min().unwrap_or(u32::MAX);
    let last = entries.iter().map(|entry| entry.seconds).max().unwrap_or(0);
    let header = Header { segment: base, from, to, tail, chain, first, last, entries: 0 };
    let path = run_path(shared, base, from);
    let file = file::write(shared.fs.as_ref(), &path, header, &mut entries.into_iter().map(Ok))?;
    let mut segments = shared.segments.lock();
    if let Some(segment) = segments.all.get_mut(&base) {
        segment.runs.push(file);
        segment.buffered = Arc::default();
    }
    Ok(())
}

/// Merges the runs of a complete segment into one file.
fn seal(shared: &Shared, base: LogOffset) -> Result<(), StoreError> {
    write_run(shared, base)?;
    let Some(Segment { runs, to, tail, .. }) = shared.segments.lock().all.get(&base).cloned() else {
        return Ok(());
    };
    let first = runs.iter().map(|run| run.header.first).min().unwrap_or(u32::MAX);
    let last = runs.iter().map(|run| run.header.last).max().unwrap_or(0);
    let (tail, chain) = tail;
    let header = Header { segment: base, from: base, to, tail, chain, first, last, entries: 0 };
    let merged = Merge::new(shared.fs.as_ref(), &runs)
        .and_then(|mut all| file::write(shared.fs.as_ref(), &sealed_path(shared, base), header, &mut all));
    let file = match merged {
        Ok(file) => file,
        Err(error @ StoreError::Corrupt { .. }) => {
            shared.segments.lock().mark_for_rebuild(base);
            return Err(error);
        }
        Err(error) => return Err(error),
    };
    let old = {
        let mut segments = shared.segments.lock();
        let Some(segment) = segments.all.get_mut(&base) else { return Ok(()) };
        segment.sealed = Some(file);
        std::mem::take(&mut segment.runs)
    };
    old.iter().try_for_each(|run| shared.fs.remove_file(&run.path))
}
