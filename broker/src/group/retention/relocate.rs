//! Relocates pinned records so that their segments can be purged: appends a copy, to which the original
//! physical offset then resolves. This module only chooses the records. The state machine (`state/pins.rs`)
//! ensures that none is lost, whatever the leader proposes.

use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mq_protocol::command;
use mq_protocol::message::Relocation;
use mq_raft::ProposeError;
use mq_store::item::EncodedItem;
use mq_store::{ItemRead, LogOffset, StoreError, Term};

use crate::group::{BrokerGroup, internal};
use crate::model::BrokerError;
use crate::state::{RecordPin, SealedSegment, StateView};

/// Percentage of the log that pinned records may keep from being purged before they are relocated.
const PINNED_PERCENT: u64 = 20;
/// Maximum percentage of live bytes. Relocating denser segments frees little and copies records repeatedly.
const LIVE_PERCENT_MAX: u64 = 50;
const SCAN_BATCH: usize = 1_024;
/// Maximum bytes being relocated at once, unless a single record is larger.
const IN_FLIGHT_BYTES_MAX: usize = 512 << 10;
/// Below the smallest configurable frame limit. Several proposals can share a frame.
const PROPOSAL_BYTES_MAX: usize = 8 << 10;

/// Returns the range of the oldest `pinned` segments that is worth relocating. Blocks on disk I/O.
pub(super) fn plan(
    view: &StateView,
    pinned: &[SealedSegment],
    log_end: LogOffset,
) -> Result<Option<Range<LogOffset>>, StoreError> {
    let Some((first, last)) = pinned.first().zip(pinned.last()) else { return Ok(None) };
    let pinned_bytes = last.end.0 - first.base.0;
    if pinned_bytes * 100 <= log_end.0.saturating_sub(first.base.0) * PINNED_PERCENT {
        return Ok(None);
    }
    // If the segments together are too dense, the oldest alone may not be.
    for end in [last.end, first.end] {
        let limit = (end.0 - first.base.0) * LIVE_PERCENT_MAX / 100;
        if live_bytes(view, first.base..end, limit)? <= limit {
            return Ok(Some(first.base..end));
        }
    }
    Ok(None)
}

/// Sums the sizes of the pinned records in `range`, stopping once the sum exceeds `limit`.
pub(super) fn live_bytes(view: &StateView, range: Range<LogOffset>, limit: u64) -> Result<u64, StoreError> {
    let (mut bytes, mut from) = (0, range.start);
    loop {
        let pins = view.pins_between((from, range.end), SCAN_BATCH)?;
        bytes += pins.iter().map(|pin| u64::from(pin.size)).sum::<u64>();
        match pins.last() {
            Some(last) if bytes <= limit && pins.len() == SCAN_BATCH => from = LogOffset(last.offset.0 + 1),
            _ => return Ok(bytes),
        }
    }
}

/// Relocates the records in `range` that are pinned from above it. Stops after half the time to the deadline,
/// so that the purge has time to commit; the next pass relocates the rest.
pub(super) async fn run(
    group: &BrokerGroup,
    term: Term,
    range: Range<LogOffset>,
    deadline: Instant,
) -> Result<(), BrokerError> {
    let now = Instant::now();
    let until = now + deadline.saturating_duration_since(now).min(Duration::from_secs(10)) / 2;
    let (mut from, mut records, mut bytes) = (range.start, 0, 0);
    while Instant::now() < until {
        let view = group.open()?.view.clone();
        let batch = tokio::task::spawn_blocking(move || read(&view, from..range.end)).await??;
        let Some((items, next)) = batch else { break };
        records += items.len();
        bytes += items.iter().map(EncodedItem::len).sum::<usize>();
        write(group, term, items, deadline).await?;
        from = next;
    }
    if records > 0 {
        tracing::info!(group = group.name, records, bytes, below = %range.end, "relocated pinned records");
    }
    Ok(())
}

/// Returns the next batch of relocation items and the offset to resume from, or `None` at the end.
fn read(
    view: &StateView,
    range: Range<LogOffset>,
) -> Result<Option<(Vec<EncodedItem>, LogOffset)>, BrokerError> {
    let (mut items, mut bytes, mut next) = (Vec::new(), 0, range.start);
    for pin in view.pins_between((range.start, range.end), SCAN_BATCH)? {
        if bytes >= IN_FLIGHT_BYTES_MAX {
            break;
        }
        let item = relocation_item(&pin, &view.shared().log.read_item(pin.offset)?)?;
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

async fn write(
    group: &BrokerGroup,
    term: Term,
    items: Vec<EncodedItem>,
    deadline: Instant,
) -> Result<(), BrokerError> {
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
    let proposals = batches.into_iter().map(|(_, batch)| async move {
        match group.raft.propose_ignoring_capacity(term, batch, deadline).await {
            Err(ProposeError::TooLarge { value, limit }) => {
                tracing::warn!(group = group.name, value, limit, "record is too large to relocate");
                Ok(())
            }
            // Apply rejects only records that are no longer pinned or were already relocated.
            proposed => proposed.map(|_| ()).map_err(BrokerError::from),
        }
    });
    try_join_all(proposals).await.map(|_| ())
}
