//! Finds out who needs the messages that stay, and tells an operator what to do about it. Everything here blocks on disk I/O.

use std::ops::Range;

use mq_protocol::message::MessageItem;
use mq_protocol::names::{DEAD_LETTER_PREFIX, resource_key};
use mq_store::{LogOffset, QueueId, StoreError};

use crate::state::needs::{Need, Needs};
use crate::state::{RecordPin, SealedSegment, Shared, StateView, Topic};

/// The pins among which [`describe_pins`] chooses.
const SAMPLE: usize = 1_024;

/// The oldest segments in which nobody needs a queue entry.
#[derive(Clone, Debug, Default)]
pub(super) struct Settled {
    pub count: usize,
    /// Who needs the next one, and the remedy.
    pub holder: Option<String>,
}

pub(super) fn settled(view: &StateView, segments: &[SealedSegment]) -> Result<Settled, StoreError> {
    let shared = view.shared();
    let (needs, mut count, mut holder) = (shared.needs(), segments.len(), None);
    for topic in view.topics() {
        for queue in (0..topic.queues).map(|queue| QueueId::new(topic.id, topic.incarnation, queue)) {
            let (settled, need) = settled_in(&shared, &needs, &topic, queue, &segments[..count])?;
            if settled < count {
                (count, holder) = (settled, Some((topic.clone(), need)));
            }
        }
    }
    Ok(Settled { count, holder: holder.map(|(topic, need)| describe(view, &topic, need)) })
}

/// Returns the number of leading `segments` in which a queue has no entry that is needed.
fn settled_in(
    shared: &Shared,
    needs: &Needs<'_>,
    topic: &Topic,
    queue: QueueId,
    segments: &[SealedSegment],
) -> Result<(usize, Need), StoreError> {
    let (min, next) = shared.queues.range(queue);
    let need = needs.of(topic, queue, min.0);
    let (mut low, mut high) = (if need.offset < next.0 { 0 } else { segments.len() }, segments.len());
    // Most queues are needed only beyond the last segment, so that is probed first.
    let mut probe = high;
    while low < high {
        match shared.queues.first_at(queue, segments[probe - 1].end)?.0 <= need.offset {
            true => low = probe,
            false => high = probe - 1,
        }
        probe = low + (high - low).div_ceil(2);
    }
    Ok((low, need))
}

fn describe(view: &StateView, topic: &Topic, need: Need) -> String {
    let name = resource_key(&topic.namespace, &topic.name);
    match (
        need.group.and_then(|group| view.group_by_id(group.id)),
        topic.name.strip_prefix(DEAD_LETTER_PREFIX),
    ) {
        (Some(group), _) => format!(
            "consumer group {:?} has not consumed topic {name:?}; run its consumers, or end the subscription with \
             `mqadmin group unsubscribe`",
            resource_key(&group.namespace, &group.name)
        ),
        (None, Some(group)) => format!(
            "topic {name:?} has dead letters of consumer group {:?}; run `mqadmin dead-letter redrive`, or delete the topic",
            resource_key(&topic.namespace, group)
        ),
        (None, None) => {
            format!("no consumer group has subscribed to topic {name:?}; consume or delete the topic")
        }
    }
}

/// Names what holds the most bytes, unless all that is needed has fewer than `bytes_min`. `pending` are the bytes of the pending
/// messages, and one of them.
pub(super) fn largest(
    view: &StateView,
    (pending, pin): (u64, Option<RecordPin>),
    bytes_min: u64,
) -> Result<Option<String>, StoreError> {
    let topics = view.topics();
    let usage = view.measure(&topics)?;
    let all = pending + usage.iter().map(|usage| usage.needed_bytes).sum::<u64>();
    let largest =
        topics.iter().zip(usage).filter_map(|(topic, usage)| Some((usage.needed_bytes, topic, usage.need?)));
    let (bytes, holder) = match (largest.max_by_key(|(bytes, ..)| *bytes), pin) {
        _ if all < bytes_min => return Ok(None),
        (Some((bytes, topic, need)), _) if bytes >= pending => (bytes, describe(view, topic, need)),
        (_, Some(pin)) => (pending, describe_pending(&view.shared(), &pin)?),
        _ => return Ok(None),
    };
    Ok(Some(format!("{} are still needed, and {} of them because {holder}", in_units(all), in_units(bytes))))
}

pub(super) fn in_units(bytes: u64) -> String {
    match bytes {
        ..0xa0_0000 => format!("{} KiB", bytes.div_ceil(1 << 10)),
        _ => format!("{} MiB", bytes >> 20),
    }
}

/// Names a typical holder of the records in `range` that are pinned from above it.
pub(super) fn describe_pins(view: &StateView, range: Range<LogOffset>) -> Result<String, StoreError> {
    let (shared, pins) = (view.shared(), view.pins_between((range.start, range.end), SAMPLE)?);
    let Some(pin) = pins.get(pins.len() / 2) else {
        return Ok("its pinned records are being released".to_owned());
    };
    if let Some((queue, _)) = pin.pointer()
        && let Some(topic) = shared.topic_of(queue)
    {
        let (min, next) = view.queue_range(queue);
        let need = shared.needs().of(&topic, queue, min);
        if need.offset < next {
            return Ok(describe(view, &topic, need));
        }
    }
    describe_pending(&shared, pin)
}

fn describe_pending(shared: &Shared, pin: &RecordPin) -> Result<String, StoreError> {
    let topic = topic_of_record(shared, pin)?
        .map_or_else(|| "a deleted topic".to_owned(), |name| format!("topic {name:?}"));
    Ok(format!(
        "delayed, transactional or retried messages, such as those of {topic}, are pending; wait for their delivery, delete the \
         topic or enlarge the disk"
    ))
}

fn topic_of_record(shared: &Shared, pin: &RecordPin) -> Result<Option<String>, StoreError> {
    Ok(shared.records.read(pin.original_offset)?.and_then(|item| {
        let trailer = MessageItem::parse(&item.body, item.flags).ok()?.trailer;
        let topic = shared.topic_of(QueueId::new(trailer.topic_id, trailer.incarnation, 0))?;
        Some(resource_key(&topic.namespace, &topic.name))
    }))
}
