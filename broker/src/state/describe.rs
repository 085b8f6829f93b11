//! Formats state rows for `mqbroker dump`, following the layouts in `keys`.

use std::collections::BTreeSet;

use mq_protocol::cluster::{
    HandoverGate, PullHistoryCommand, RequestModeCommand, SubscriptionCommand, TopicHandovers,
};
use mq_store::dump::{Line, hex};
use prost::Message;

use super::delivery::kept::KeptTopic;
use super::delivery::sent_back::SENT_BACK_PREFIX;
use super::delivery::{InFlight, decode_waiting};
use super::groups::GroupRecord;
use super::keys::{
    CHECKS, CURSORS, DEDUP, DELAYED, EXPIRED, EXPIRED_TIMES, GATE_PREFIX, GROUPS, HALVES, HANDOVER_PREFIX,
    IN_FLIGHT, KEPT_OFFSETS_PREFIX, KEPT_PREFIX, LOCK_PREFIX, MEMBER_PREFIX, META, OUTCOME_TIMES, OUTCOMES,
    PINS, PRODUCER_RESULTS, PRODUCERS, PULL_HISTORY_PREFIX, QUEUE_RANGES, QUEUES, REDRIVEN_PREFIX,
    RELOCATIONS, REQUEST_MODE_PREFIX, SEGMENTS, SKIP_COUNT_PREFIX, SKIP_RANGE_PREFIX, SKIPPED,
    SUBSCRIPTION_PREFIX, TIMERS, TOPIC_RETENTION_PREFIX, TOPICS, TRIMMED_PREFIX, UNPLACED,
    UNSUBSCRIBED_PREFIX,
};
use super::members::Member;
use super::settings::SETTING_PREFIX;
use super::topics::TopicRecord;

/// Name and width in bytes. Widths 1, 4 and 8 are printed as integers, others as hex.
type Field = (&'static str, usize);

const QUEUE: [Field; 3] = [("topic_id", 4), ("incarnation", 4), ("queue", 4)];
const GROUP: [Field; 2] = [("group_id", 4), ("group_incarnation", 4)];
const ITEM: [Field; 2] = [("index", 8), ("item", 4)];
const TARGET: [Field; 6] = [QUEUE[0], QUEUE[1], QUEUE[2], ("item_offset", 8), ("size", 4), ("tag_hash", 8)];
const TAIL: [Field; 5] =
    [("next", 8), ("digest", 4), ("segment_first", 8), ("segment_digest", 4), ("min", 8)];
const SIZE: [Field; 3] = [("counted", 8), ("record_bytes", 8), ("kept_bytes", 8)];
const SEGMENT_SIZE: [Field; 3] =
    [("segment_counted", 8), ("segment_record_bytes", 8), ("segment_kept_bytes", 8)];
const SENT: [Field; 5] = [QUEUE[0], QUEUE[1], QUEUE[2], ("offset", 8), ("item_offset", 8)];

/// Key fields, value fields, and fields that repeat after the value.
type Layout = (Vec<Field>, Vec<Field>, Vec<Field>);

fn layout(family: usize) -> Layout {
    let progress = || [&GROUP[..], &QUEUE].concat();
    match family {
        TOPICS => (vec![("topic_id", 4)], Vec::new(), Vec::new()),
        GROUPS => (vec![("group_id", 4)], Vec::new(), Vec::new()),
        QUEUES => (QUEUE.to_vec(), [&TAIL[..], &SIZE, &SEGMENT_SIZE].concat(), Vec::new()),
        CURSORS => {
            let fence = [("next", 8), ("reset_index", 8), ("fenced", 1), ("by_recovery", 1)];
            (progress(), [&fence[..], &[("popped", 1), ("pull_commit", 8)]].concat(), Vec::new())
        }
        IN_FLIGHT => (
            [&progress()[..], &[("position", 8)]].concat(),
            vec![
                ("deliver_index", 8),
                ("invisible_end", 8),
                ("attempt", 4),
                ("flags", 1),
                ("delivered_at", 8),
            ],
            Vec::new(),
        ),
        PRODUCERS => (
            vec![("producer_id", 8)],
            vec![("epoch", 4), ("floor", 8), ("used_index", 8), ("used_lease_time", 8)],
            Vec::new(),
        ),
        PRODUCER_RESULTS => (
            vec![("producer_id", 8), ("index", 8)],
            Vec::new(),
            [&[("sequence", 8)][..], &SENT, &[("store_time", 8)], &ITEM].concat(),
        ),
        DEDUP => (
            vec![("index", 8)],
            vec![("lease_time", 8), ("store_time", 8)],
            [&[("send_key", 16)][..], &SENT, &ITEM[1..]].concat(),
        ),
        QUEUE_RANGES => (
            [&QUEUE[..], &[("segment", 8)]].concat(),
            [&[("first", 8), ("next", 8), ("digest_before", 4), ("digest", 4)][..], &SIZE].concat(),
            Vec::new(),
        ),
        UNPLACED => (vec![("item_offset", 8)], Vec::new(), Vec::new()),
        SEGMENTS => (vec![("segment", 8)], vec![("last_index", 8), ("store_time", 8)], Vec::new()),
        SKIPPED => ([&GROUP[..], &QUEUE[..2]].concat(), vec![("messages", 8)], Vec::new()),
        DELAYED => (ITEM.to_vec(), vec![("due", 8)], Vec::new()),
        TIMERS => ([&[("due", 8)][..], &ITEM].concat(), TARGET.to_vec(), Vec::new()),
        HALVES | EXPIRED => (ITEM.to_vec(), vec![("lease_time", 8)], Vec::new()),
        CHECKS | EXPIRED_TIMES => (
            [&[("lease_time", 8)][..], &ITEM].concat(),
            [&TARGET[..], &[("checks", 4), ("since", 8)]].concat(),
            Vec::new(),
        ),
        PINS => (
            vec![("place", 8), ("needer", 8)],
            [&[("name", 8)][..], &ITEM, &[("size", 4)]].concat(),
            Vec::new(),
        ),
        RELOCATIONS => (vec![("name", 8)], vec![("place", 8)], Vec::new()),
        OUTCOMES => (ITEM.to_vec(), vec![("lease_time", 8)], Vec::new()),
        OUTCOME_TIMES => (
            [&[("lease_time", 8)][..], &ITEM].concat(),
            [&[("outcome", 1)][..], &TARGET].concat(),
            Vec::new(),
        ),
        _ => (Vec::new(), Vec::new(), Vec::new()),
    }
}

/// Returns the name, the rest of the key and the layout of a row in `meta` that consists of numbers.
fn meta_layout(key: &[u8]) -> Option<(&'static str, &[u8], Layout)> {
    let (name, rest, key_fields, value_fields) = if let Some(rest) = key.strip_prefix(REDRIVEN_PREFIX) {
        ("redriven", rest, [&QUEUE[..], &[("first", 8)]].concat(), vec![("next", 8)])
    } else if let Some(rest) = key.strip_prefix(TRIMMED_PREFIX) {
        ("trimmed", rest, QUEUE.to_vec(), vec![("below", 8)])
    } else if let Some(rest) = key.strip_prefix(KEPT_PREFIX) {
        ("kept", rest, vec![("segment", 8)], vec![("store_time", 8), ("entries", 8), ("pinned", 8)])
    } else if let Some(rest) = key.strip_prefix(TOPIC_RETENTION_PREFIX) {
        ("retention", rest, QUEUE[..1].to_vec(), vec![("seconds", 8)])
    } else if let Some(rest) = key.strip_prefix(UNSUBSCRIBED_PREFIX) {
        ("unsubscribed", rest, QUEUE[..2].to_vec(), vec![("next", 8)])
    } else if let Some(rest) = key.strip_prefix(SENT_BACK_PREFIX) {
        ("sent_back", rest, layout(IN_FLIGHT).0, vec![("lease_time", 8)])
    } else if let Some(rest) = key.strip_prefix(SKIP_COUNT_PREFIX) {
        ("skip_count", rest, layout(SKIPPED).0, vec![("reset", 8), ("restore", 8)])
    } else {
        (
            "skip_range",
            key.strip_prefix(SKIP_RANGE_PREFIX)?,
            layout(IN_FLIGHT).0,
            vec![("next", 8), ("by_restore", 1)],
        )
    };
    Some((name, rest, (key_fields, value_fields, Vec::new())))
}

/// Returns the name and the text of a row in `meta` that stores a command.
fn meta_command(key: &[u8], value: &[u8]) -> Option<(&'static str, String)> {
    if key.starts_with(SUBSCRIPTION_PREFIX) {
        Some(("subscription", format!("{:?}", SubscriptionCommand::decode(value).ok()?)))
    } else if key.starts_with(PULL_HISTORY_PREFIX) {
        Some(("pull_history", format!("{:?}", PullHistoryCommand::decode(value).ok()?)))
    } else if key.starts_with(REQUEST_MODE_PREFIX) {
        Some(("request_mode", format!("{:?}", RequestModeCommand::decode(value).ok()?)))
    } else if key.starts_with(HANDOVER_PREFIX) {
        Some(("handover", format!("{:?}", TopicHandovers::decode(value).ok()?)))
    } else if key.starts_with(GATE_PREFIX) {
        Some(("gate", format!("{:?}", HandoverGate::decode(value).ok()?)))
    } else {
        None
    }
}

fn take<'a>(bytes: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let (head, rest) = bytes.split_at_checked(width)?;
    *bytes = rest;
    Some(head)
}

/// Appends the fields that are fully present.
fn add(mut line: Line, bytes: &mut &[u8], fields: &[Field]) -> Line {
    for (name, width) in fields {
        let Some(raw) = take(bytes, *width) else { break };
        line = match *width {
            1 | 4 | 8 => {
                line.with(name, raw.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte)))
            }
            _ => line.with(name, hex(raw)),
        };
    }
    line
}

fn describe_member(key: &[u8], value: &[u8], line: Line) -> Line {
    let line = line.with("name", "member".to_owned());
    let Some((_, member)) = Member::decode(key, value) else {
        return line.with("more_key", hex(key)).with("more_value", hex(value));
    };
    add(line, &mut &*key, &GROUP)
        .with("client", member.client_id)
        .with("index", member.index)
        .with("store_time", member.registered_at)
        .with("record", format!("{:?}", member.registration))
}

fn describe_lock(mut key: &[u8], mut value: &[u8], line: Line) -> Line {
    let line = add(line.with("name", "lock".to_owned()), &mut key, &[&GROUP[..], &QUEUE].concat());
    let line = add(line, &mut value, &[("expires", 8), ("sequence", 4), ("sequence_expires", 8)]);
    line.with("client", String::from_utf8_lossy(value).into_owned())
}

fn describe_kept_offsets(mut key: &[u8], value: &[u8], line: Line) -> Line {
    let line = add(line.with("name", "kept_offsets".to_owned()), &mut key, &QUEUE[..2]);
    let record = KeptTopic::decode(value).map_or_else(|_| hex(value), |record| format!("{record:?}"));
    line.with("group", String::from_utf8_lossy(key).into_owned()).with("record", record)
}

type Describe = fn(&[u8], &[u8], Line) -> Line;

/// The rows in `meta` that contain text, by the prefix of their key.
const META_ROWS: [(&[u8], Describe); 3] = [
    (MEMBER_PREFIX, describe_member),
    (LOCK_PREFIX, describe_lock),
    (KEPT_OFFSETS_PREFIX, describe_kept_offsets),
];

/// Appends a row's fields to `line`. Bytes with no known layout are printed as hex.
pub(crate) fn describe_row(family: usize, key: &[u8], value: &[u8], line: Line) -> Line {
    let in_meta = |prefix| key.strip_prefix(prefix).filter(|_| family == META);
    for (prefix, describe) in META_ROWS {
        if let Some(key) = in_meta(prefix) {
            return describe(key, value, line);
        }
    }
    if let Some((name, mut key, layout)) = meta_layout(key).filter(|_| family == META) {
        return add(add(line.with("name", name.to_owned()), &mut key, &layout.0), &mut &*value, &layout.1);
    }
    if let Some((name, record)) = meta_command(key, value).filter(|_| family == META) {
        return line.with("name", name.to_owned()).with("record", record);
    }
    if let Some(key) = in_meta(SETTING_PREFIX) {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        return line.with("name", "setting".to_owned()).with("key", text(key)).with("value", text(value));
    }
    let (key_fields, value_fields, repeated) = layout(family);
    let (mut key, mut value) = (key, value);
    let mut line = add(line, &mut key, &key_fields);
    match family {
        META => {
            line = line.with("name", String::from_utf8_lossy(key).into_owned());
            let width = if value.len() == 4 { 4 } else { 8 };
            key = &[];
            while value.len() >= width {
                line = add(line, &mut value, &[("value", width)]);
            }
        }
        TOPICS => {
            if let Ok(record) = TopicRecord::decode(value) {
                (line, value) = (line.with("record", format!("{record:?}")), &[]);
            }
        }
        GROUPS => {
            if let Ok(record) = GroupRecord::decode(value) {
                (line, value) = (line.with("record", format!("{record:?}")), &[]);
            }
        }
        IN_FLIGHT => {
            if let Some(message_group) = decode_waiting(value) {
                (line, value) = (line.with("waiting_for_message_group", message_group), &[]);
            }
        }
        _ => {}
    }
    let delivery = (family == IN_FLIGHT).then(|| InFlight::decode(value, &mut BTreeSet::new())).flatten();
    line = add(line, &mut value, &value_fields);
    if let Some(InFlight { client, attempt_id, changed_by, message_group, .. }) = delivery {
        line = line.with("client", client.to_string()).with("attempt_id", attempt_id.to_string());
        if let Some(key) = changed_by {
            line = line.with("changed_by", key.get());
        }
        if let Some(hash) = message_group {
            line = line.with("message_group", hash);
        }
        value = &[];
    }
    let width: usize = repeated.iter().map(|(_, width)| width).sum();
    while width > 0 && value.len() >= width {
        line = add(line, &mut value, &repeated);
    }
    for (name, rest) in [("more_key", key), ("more_value", value)] {
        if !rest.is_empty() {
            line = line.with(name, hex(rest));
        }
    }
    line
}
