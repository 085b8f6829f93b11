//! Below feature level 13, relocates pinned records so that their segments can be purged: appends a copy, to which the original
//! physical offset then resolves. This module only chooses the records. The state machine (`state/pins.rs`)
//! ensures that none is lost, whatever the leader proposes.

use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::command;
use mq_protocol::message::Relocation;
use mq_store::item::EncodedItem;
use mq_store::{ItemRead, LogOffset, StoreError};

use super::Pass;
use crate::group::internal;
use crate::model::BrokerError;
use crate::state::{RecordPin, SealedSegment, StateView};

/// Percentage of the log that pinned records may keep from being purged before they are relocated, while the disks
/// have free space.
const PINNED_PERCENT: u64 = 20;
/// Maximum percentage of live bytes. Relocating denser segments frees little and copies records repeatedly.
const LIVE_PERCENT_MAX: u64 = 50;
/// How long a pass relocates before it plans again.
const RELOCATION_TIME: Duration = Duration::from_millis(2_500);
const SCAN_BATCH: usize = 1_024;
/// Maximum bytes being relocated at once, unless a single record is larger.
const IN_FLIGHT_BYTES_MAX: usize = 512 << 10;
/// Below the smallest configurable frame limit. Several proposals can share a frame.
const PROPOSAL_BYTES_MAX: usize = 8 << 10;

/// Returns the length of the longest prefix of `segments` that no later holder pins. Blocks on disk I/O.
pub(super) fn unpinned(view: &StateView, segments: &[SealedSegment]) -> Result<usize, StoreError> {
    let (mut free, mut last_holder) = (0, LogOffset(0));
    for (count, segment) in (1..).zip(segments) {
        for_each_record(view, segment.base..segment.end, |pins| {
            last_holder = pins.iter().map(RecordPin::holder).fold(last_holder, LogOffset::max);
            Ok(last_holder < segments[segments.len() - 1].end)
        })?;
        if last_holder < segment.end {
            free = count;
        }
    }
    Ok(free)
}

/// Returns the range of the oldest `pinned` segments that is worth relocating into `budget` bytes. With `log_end`, they must hold
/// back a large part of the log. Blocks on disk I/O.
pub(super) fn plan(
    view: &StateView,
    pinned: &[SealedSegment],
    log_end: Option<LogOffset>,
    budget: u64,
) -> Result<Option<Range<LogOffset>>, StoreError> {
    let Some((first, last)) = pinned.first().zip(pinned.last()) else { return Ok(None) };
    let pinned_bytes = last.end.0 - first.base.0;
    if log_end.is_some_and(|end| pinned_bytes * 100 <= end.0.saturating_sub(first.base.0) * PINNED_PERCENT) {
        return Ok(None);
    }
    // If the segments together are too dense, the oldest alone may not be.
    for end in [last.end, first.end] {
        let limit = budget.min((end.0 - first.base.0) * LIVE_PERCENT_MAX / 100);
        if live_bytes(view, first.base..end, limit)? <= limit {
            return Ok(Some(first.base..end));
        }
    }
    Ok(None)
}

/// Sums the sizes of the pinned records in `range`, stopping once the sum exceeds `limit`.
pub(super) fn live_bytes(view: &StateView, range: Range<LogOffset>, limit: u64) -> Result<u64, StoreError> {
    let mut bytes = 0;
    for_each_record(view, range, |pins| {
        bytes += u64::from(pins[0].size);
        Ok(bytes <= limit)
    })?;
    Ok(bytes)
}

/// Visits the pins of each record in `range` whose holders are above it, until `visit` returns false.
fn for_each_record(
    view: &StateView,
    Range { mut start, end }: Range<LogOffset>,
    mut visit: impl FnMut(&[RecordPin]) -> Result<bool, StoreError>,
) -> Result<(), StoreError> {
    loop {
        let page = view.pins_between((start, end), SCAN_BATCH)?;
        let Some(last) = page.last() else { return Ok(()) };
        for pins in by_record(&page) {
            if !visit(pins)? {
                return Ok(());
            }
        }
        start = LogOffset(last.offset.0 + 1);
    }
}

fn by_record(pins: &[RecordPin]) -> impl Iterator<Item = &[RecordPin]> {
    pins.chunk_by(|one, other| one.offset == other.offset)
}

/// Relocates the records in `range` that are pinned from above it. Returns false if its time has run out; the next pass
/// relocates the rest.
pub(super) async fn run(pass: Pass<'_>, range: Range<LogOffset>) -> Result<bool, BrokerError> {
    // A request keeps half of its time for the purge.
    let now = Instant::now();
    let until = now + RELOCATION_TIME.min(pass.deadline().saturating_duration_since(now) / 2);
    let (mut from, mut records, mut bytes) = (range.start, 0, 0);
    let is_complete = loop {
        let view = pass.group.open()?.view.clone();
        let batch = tokio::task::spawn_blocking(move || read(&view, from..range.end)).await??;
        let Some((items, next)) = batch else { break true };
        if records > 0 && Instant::now() >= until {
            break false;
        }
        records += items.len();
        bytes += items.iter().map(EncodedItem::len).sum::<usize>();
        write(pass, items).await?;
        from = next;
    };
    if records > 0 {
        tracing::info!(group = pass.group.name, records, bytes, below = %range.end, "relocated pinned records");
    }
    Ok(is_complete)
}

/// Returns the next batch of relocation items and the offset to resume from, or `None` at the end.
fn read(
    view: &StateView,
    range: Range<LogOffset>,
) -> Result<Option<(Vec<EncodedItem>, LogOffset)>, BrokerError> {
    let (mut items, mut bytes, mut next) = (Vec::new(), 0, range.start);
    for pin in by_record(&view.pins_between((range.start, range.end), SCAN_BATCH)?).map(|pins| &pins[0]) {
        if bytes >= IN_FLIGHT_BYTES_MAX {
            break;
        }
        let item = relocation_item(pin, &view.shared().log.read_item(pin.offset)?)?;
        bytes += item.len();
        items.push(item);
        next = LogOffset(pin.offset.0 + 1);
    }
    Ok((!items.is_empty()).then_some((items, next)))
}

fn relocation_item(pin: &RecordPin, item: &ItemRead) -> Result<EncodedItem, BrokerError> {
    let relocation = match item.kind {
        command::MESSAGE => Relocation {
            name: pin.original_offset.0,
            from: pin.offset.0,
            store_time: item.store_time,
            flags: item.flags,
            body: item.body.clone(),
        },
        _ => {
            let corrupt = |error| internal(format!("corrupt record at {}: {error}", pin.offset));
            Relocation { from: pin.offset.0, ..Relocation::parse(&item.body).map_err(corrupt)? }
        }
    };
    Ok(EncodedItem::new(command::RELOCATE, 0, command::VERSION, &[&relocation.head(), &relocation.body]))
}

/// Proposes small, independent items concurrently, even on a full disk. Apply rejects only those that are obsolete.
async fn write(pass: Pass<'_>, items: Vec<EncodedItem>) -> Result<(), BrokerError> {
    let mut batches: Vec<(usize, Vec<EncodedItem>)> = Vec::new();
    for item in items {
        match batches.last_mut() {
            Some((bytes, batch)) if *bytes + item.len() <= PROPOSAL_BYTES_MAX => {
                *bytes += item.len();
                batch.push(item);
            }
            _ => batches.push((item.len(), vec![item])),
        }
    }
    let results = join_all(batches.into_iter().map(|(_, batch)| pass.propose(batch))).await;
    results.into_iter().try_for_each(|result| match result {
        Err(BrokerError::TooLarge { value, limit }) => Err(internal(format!(
            "the copy of a pinned record needs {value} bytes, and log.frame_limit allows {limit}"
        ))),
        result => result.map(drop),
    })
}
