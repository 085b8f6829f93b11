//! Records that are still needed leave segments that are to go (D13): they are written again, and their names stand for the
//! new place. What is decided here is only what to write; that nothing is lost or forgotten by it is decided in apply
//! (`state/pins.rs`), whatever the leader did.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mq_protocol::command;
use mq_protocol::message::Rescue;
use mq_raft::ProposeError;
use mq_store::item::EncodedItem;
use mq_store::{CommitLog, ItemRead, LogOffset, StoreError, Term};

use crate::group::BrokerGroup;
use crate::model::BrokerError;
use crate::state::{RecordPin, SealedSegment, StateView};

/// Share of the log, in percent, that may stay because of single records in it.
const PINNED_PERCENT: u64 = 20;
/// A segment goes by way of its records only if these are at most this share of it; else little is won, and it is written
/// again and again.
const LIVE_PERCENT_MAX: u64 = 50;
/// Records that one look takes.
const LOOK: usize = 1_024;
/// Bytes that are on their way at once, unless one record alone is longer.
const BYTES_AT_ONCE: usize = 512 << 10;
/// Bytes of one call; calls share frames. Below the smallest frame limit that can be set.
const BYTES_OF_CALL: usize = 8 << 10;

/// How many of the oldest of these segments, which are to go but for records in them, are worth writing those again. Waits
/// for the disk.
pub(super) fn worth(
    view: &StateView,
    pinned: &[SealedSegment],
    log_end: LogOffset,
) -> Result<Option<usize>, StoreError> {
    let Some((first, last)) = pinned.first().zip(pinned.last()) else { return Ok(None) };
    let held = last.end.0 - first.base.0;
    if held * 100 <= log_end.0.saturating_sub(first.base.0) * PINNED_PERCENT {
        return Ok(None);
    }
    // If all of them together are too dense, the oldest alone may not be.
    for count in [pinned.len(), 1] {
        let Some(last) = pinned.get(count - 1) else { continue };
        let most = (last.end.0 - first.base.0) * LIVE_PERCENT_MAX / 100;
        if live_bytes(view, (first.base, last.end), most)? <= most {
            return Ok(Some(count));
        }
    }
    Ok(None)
}

/// Bytes of the records that are needed there; counts no further than beyond `most`.
fn live_bytes(view: &StateView, (from, to): (LogOffset, LogOffset), most: u64) -> Result<u64, StoreError> {
    let (mut bytes, mut from) = (0, from);
    loop {
        let needs = view.pins_between((from, to), LOOK)?;
        bytes += needs.iter().map(|need| u64::from(need.size)).sum::<u64>();
        match needs.last() {
            Some(last) if bytes <= most && needs.len() == LOOK => from = LogOffset(last.offset.0 + 1),
            _ => return Ok(bytes),
        }
    }
}

/// Writes the records between `from` and `to` again that are needed above it, until `until`, which may leave some for the
/// next pass.
pub(super) async fn rescue(
    group: &BrokerGroup,
    term: Term,
    (mut from, to): (LogOffset, LogOffset),
    (until, deadline): (Instant, Instant),
) -> Result<(), BrokerError> {
    let (mut records, mut bytes) = (0, 0);
    while Instant::now() < until {
        let open = group.open()?;
        let (view, log) = (open.view.clone(), open.view.shared().log.clone());
        let reading = tokio::task::spawn_blocking(move || read(&view, &log, (from, to))).await;
        let reading = reading?;
        let Some((items, next)) = reading? else { break };
        records += items.len();
        bytes += items.iter().map(EncodedItem::len).sum::<usize>();
        write(group, term, items, deadline).await?;
        from = next;
    }
    if records > 0 {
        let group = &group.name;
        tracing::info!(group, records, bytes, below = %to, "records that are still needed are written again");
    }
    Ok(())
}

/// The next records to be written again, and where to look for more; `None` = there are none.
fn read(
    view: &StateView,
    log: &CommitLog,
    (from, to): (LogOffset, LogOffset),
) -> Result<Option<(Vec<EncodedItem>, LogOffset)>, BrokerError> {
    let (mut items, mut bytes, mut next) = (Vec::new(), 0, from);
    for need in view.pins_between((from, to), LOOK)? {
        if bytes >= BYTES_AT_ONCE {
            break;
        }
        let item = again(&need, &log.read_item(need.offset)?)?;
        bytes += item.len();
        items.push(item);
        next = LogOffset(need.offset.0 + 1);
    }
    Ok((!items.is_empty()).then_some((items, next)))
}

fn again(need: &RecordPin, item: &ItemRead) -> Result<EncodedItem, BrokerError> {
    let rescue = match item.kind {
        command::MESSAGE => Rescue {
            name: need.original_offset.0,
            from: need.offset.0,
            store_time: item.store_time,
            flags: item.flags,
            body: item.body.clone(),
        },
        _ => {
            let damaged =
                |error| BrokerError::Internal { detail: format!("record at {}: {error}", need.offset) };
            Rescue { from: need.offset.0, ..Rescue::parse(&item.body).map_err(damaged)? }
        }
    };
    Ok(EncodedItem::new(command::RESCUE, 0, command::VERSION, &[&rescue.head(), &rescue.body]))
}

async fn write(
    group: &BrokerGroup,
    term: Term,
    items: Vec<EncodedItem>,
    deadline: Instant,
) -> Result<(), BrokerError> {
    let mut calls: Vec<(usize, Vec<EncodedItem>)> = Vec::new();
    for item in items {
        match calls.last_mut() {
            Some((bytes, call)) if *bytes + item.len() <= BYTES_OF_CALL => {
                *bytes += item.len();
                call.push(item);
            }
            _ => calls.push((item.len(), vec![item])),
        }
    }
    let proposals = calls.into_iter().map(|(_, call)| async move {
        match group.raft.propose_ignoring_capacity(term, call, deadline).await {
            // A record that fills a frame stays where it is.
            Err(ProposeError::TooLarge { value, limit }) => {
                tracing::warn!(group = group.name, value, limit, "a record is too long to be written again");
                Ok(())
            }
            // What apply refused is not needed any more, or was written again by another pass.
            proposed => proposed.map(|_| ()).map_err(BrokerError::from),
        }
    });
    try_join_all(proposals).await.map(|_| ())
}

/// Half of the time to the deadline: the rest is for what the pass is about.
pub(super) fn until(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now).min(Duration::from_secs(10)) / 2
}
