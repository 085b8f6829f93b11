//! Formatting of state rows.

use std::collections::BTreeSet;

use mq_store::dump::{Line, Value};

use super::super::describe::describe_row;
use super::super::keys::{
    CHECKS, DEDUP, DELAYED, PINS, PRODUCER_RESULTS, QUEUE_RANGES, QUEUES, RELOCATIONS, TIMERS, UNPLACED,
};
use super::*;

#[test]
fn describe_decodes_every_byte() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(500, 0);
    for origin in [native(7, 1, 1, 1), native(7, 1, 1, 1), Origin::SendKey([9; 16]), Origin::SendKey([9; 16])]
    {
        assert_eq!(fixture.apply_one(message(1, 1, 1, "", origin)).code(), Code::Ok);
    }
    assert_eq!(fixture.apply_one(item(command::DELIVER, &deliver(0, 2, &[0, 1], &[]))).code(), Code::Ok);
    let _ = fixture.apply_one(pointers::delayed((1, 1, 0), 9, Origin::Anonymous));
    let later = pointers::delayed((1, 1, 0), 19, Origin::Anonymous);
    assert_eq!(fixture.apply_one(later).code(), Code::Ok);
    assert_eq!(
        fixture.apply_one(relocation::relocate_any(&fixture, 1).expect("a pinned record")).code(),
        Code::Ok
    );
    let _ = transactions::prepare(&mut fixture);
    let rows = dump(&*fixture.state);
    for (family, key, value) in &rows {
        let line = describe_row(*family, key, value, Line::new("row"));
        let unknown = line.fields.iter().any(|(name, _)| name.starts_with("more_"));
        assert!(!unknown && !line.fields.is_empty(), "{}: {line:?}", FAMILIES[*family]);
    }
    let families: BTreeSet<usize> = rows.iter().map(|(family, ..)| *family).collect();
    let wanted = BTreeSet::from([
        0,
        1,
        2,
        3,
        4,
        PRODUCER_RESULTS,
        DEDUP,
        QUEUE_RANGES,
        UNPLACED,
        DELAYED,
        TIMERS,
        CHECKS,
        PINS,
        RELOCATIONS,
    ]);
    assert!(families.is_superset(&wanted), "{families:?}");
    let (_, key, value) = rows.iter().find(|(family, ..)| *family == QUEUES).expect("a queue");
    let line = describe_row(QUEUES, key, value, Line::new("row"));
    let number = |name| line.fields.iter().find(|(found, _)| *found == name).map(|(_, value)| value.clone());
    assert_eq!((number("topic_id"), number("next")), (Some(Value::Number(1)), Some(Value::Number(500))));
    assert_eq!(fixture.machine.topics().all_next()[&queue_id(0)], QueueOffset(500));
}
