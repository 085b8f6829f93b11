//! Deduplication by producer sequence and by send key.

use mq_protocol::cluster::{MessageResult, ProducerCommand, item_result::Code};
use mq_protocol::command;

use super::*;
use crate::state::{DEDUP_TTL_MS, PRODUCER_AGE_MS, PRODUCER_WINDOW};

fn send(fixture: &mut Fixture, origin: Origin) -> Result<MessageResult, Code> {
    let result = fixture.apply_one(message(1, 1, 0, "", origin));
    match result.code() {
        Code::Ok => Ok(result.message.expect("a location")),
        code => Err(code),
    }
}

fn stored(fixture: &mut Fixture, origin: Origin) -> MessageResult {
    let location = send(fixture, origin).expect("stored");
    assert!(!location.repeat, "{origin:?} must not be a duplicate");
    location
}

fn assert_duplicate(fixture: &mut Fixture, origin: Origin, first: MessageResult) {
    let units = fixture.effects.units.len();
    let location = send(fixture, origin).expect("accepted");
    assert_eq!(location, MessageResult { repeat: true, ..first }, "the original location");
    assert_eq!(fixture.effects.units.len(), units, "nothing is stored");
}

#[test]
fn out_of_order_retry_is_stored_once() {
    // Sequences 4 and 5 are outstanding, and the first attempt of 4 was lost.
    let mut fixture = Fixture::with_topic_and_group();
    let five = stored(&mut fixture, native(7, 1, 4, 5));
    let four = stored(&mut fixture, native(7, 1, 4, 4));
    assert!(four.queue_offset > five.queue_offset);
    assert_duplicate(&mut fixture, native(7, 1, 4, 4), four);
    assert_duplicate(&mut fixture, native(7, 1, 4, 5), five);
    fixture.restart();
    assert_duplicate(&mut fixture, native(7, 1, 4, 4), four);
    stored(&mut fixture, native(7, 1, 6, 6));
    assert_eq!(send(&mut fixture, native(7, 1, 6, 5)), Err(Code::BelowFloor));
    fixture.restart();
    assert_eq!(send(&mut fixture, native(7, 1, 0, 5)), Err(Code::BelowFloor), "the floor never falls");
}

#[test]
fn producers_are_independent() {
    let mut fixture = Fixture::with_topic_and_group();
    let first = stored(&mut fixture, native(7, 1, 0, 0));
    stored(&mut fixture, native(8, 1, 0, 0));
    assert_duplicate(&mut fixture, native(7, 1, 0, 0), first);
    assert_eq!(send(&mut fixture, native(0, 1, 0, 0)), Err(Code::Invalid), "id 0 is invalid");
}

#[test]
fn duplicate_within_a_frame_is_detected() {
    let mut fixture = Fixture::with_topic_and_group();
    for origin in [native(7, 1, 0, 0), Origin::SendKey([3; 16])] {
        let item = message(1, 1, 0, "", origin);
        let results = fixture.frame(&[item.clone(), item]);
        let [first, second] = [&results[0], &results[1]].map(|result| result.message.expect("a location"));
        assert_eq!(second, MessageResult { repeat: true, ..first });
    }
}

#[test]
fn window_above_the_floor_is_bounded() {
    let mut fixture = Fixture::with_topic_and_group();
    stored(&mut fixture, native(7, 1, 10, 10 + PRODUCER_WINDOW - 1));
    assert_eq!(send(&mut fixture, native(7, 1, 10, 10 + PRODUCER_WINDOW)), Err(Code::SequenceTooFar));
    assert_eq!(send(&mut fixture, native(7, 1, 10, u64::MAX)), Err(Code::SequenceTooFar));
    stored(&mut fixture, native(7, 1, 11, 10 + PRODUCER_WINDOW));
}

#[test]
fn higher_epoch_takes_over_and_clears_the_results() {
    let mut fixture = Fixture::with_topic_and_group();
    let first = stored(&mut fixture, native(7, 1, 0, 0));
    let open = |epoch| item(command::PRODUCER, &ProducerCommand { producer_id: 7, epoch });
    assert_eq!(fixture.apply_one(open(1)).code(), Code::Ok, "the current epoch");
    assert_duplicate(&mut fixture, native(7, 1, 0, 0), first);
    assert_eq!(fixture.apply_one(open(2)).code(), Code::Ok);
    fixture.restart();
    assert_eq!(send(&mut fixture, native(7, 1, 0, 1)), Err(Code::OlderEpoch));
    assert_eq!(fixture.apply_one(open(1)).code(), Code::OlderEpoch);
    let second = stored(&mut fixture, native(7, 2, 0, 0));
    assert_ne!(second.queue_offset, first.queue_offset);
    // A message may open an epoch, too.
    stored(&mut fixture, native(7, 3, 0, 0));
    assert_eq!(send(&mut fixture, native(7, 2, 0, 0)), Err(Code::OlderEpoch));
}

#[test]
fn results_below_the_floor_are_deleted() {
    let mut fixture = Fixture::with_topic_and_group();
    let items: Vec<_> = (0..4).map(|sequence| message(1, 1, 0, "", native(7, 1, 0, sequence))).collect();
    fixture.frame(&items);
    stored(&mut fixture, native(7, 1, 3, 4));
    let kept = |fixture: &Fixture| dump(&*fixture.state).iter().filter(|(family, ..)| *family == 6).count();
    assert_eq!(kept(&fixture), 2, "the first frame still holds 3");
    stored(&mut fixture, native(7, 1, 5, 5));
    assert_eq!(kept(&fixture), 1);
    // A floor that rises inside a frame also drops the results stored by that frame.
    fixture.frame(&[message(1, 1, 0, "", native(7, 1, 5, 6)), message(1, 1, 0, "", native(7, 1, 8, 8))]);
    fixture.restart();
    assert_eq!(send(&mut fixture, native(7, 1, 0, 6)), Err(Code::BelowFloor));
}

#[test]
fn idle_producers_are_evicted_oldest_first() {
    let mut fixture = Fixture::with_topic_and_group();
    let known = |fixture: &Fixture| -> Vec<u64> {
        let all = dump(&*fixture.state).into_iter().filter(|(family, ..)| *family == 5);
        all.map(|(_, key, _)| u64::from_be_bytes(key.try_into().expect("8 bytes"))).collect()
    };
    for id in [5, 9, 2] {
        stored(&mut fixture, native(id, 1, 0, 0));
    }
    touch_producer(&mut fixture, 5);
    stored(&mut fixture, native(4, 1, 0, 0));
    assert_eq!(known(&fixture), [2, 4, 5], "9 is least recently used; the limit is 3");
    fixture.restart();
    fixture.lease += PRODUCER_AGE_MS;
    stored(&mut fixture, native(4, 1, 0, 1));
    assert_eq!(known(&fixture), [4], "24 hours of lease time");
    let results = dump(&*fixture.state).iter().filter(|(family, ..)| *family == 6).count();
    assert_eq!(results, 1, "results are evicted with their producer");
}

fn touch_producer(fixture: &mut Fixture, id: u64) {
    assert!(send(fixture, native(id, 1, 0, 0)).expect("accepted").repeat);
}

#[test]
fn retry_with_the_same_send_key_is_stored_once() {
    let mut fixture = Fixture::with_topic_and_group();
    let key = Origin::SendKey([1; 16]);
    let first = stored(&mut fixture, key);
    stored(&mut fixture, Origin::Anonymous);
    assert_duplicate(&mut fixture, key, first);
    fixture.restart();
    assert_duplicate(&mut fixture, key, first);
}

#[test]
fn keys_with_a_common_prefix_are_both_stored() {
    let mut fixture = Fixture::with_topic_and_group();
    let (one, mut other) = ([9; 16], [9; 16]);
    other[15] = 8;
    stored(&mut fixture, Origin::SendKey(one));
    let second = stored(&mut fixture, Origin::SendKey(other));
    assert_duplicate(&mut fixture, Origin::SendKey(other), second);
    stored(&mut fixture, Origin::Anonymous);
    stored(&mut fixture, Origin::Anonymous);
}

#[test]
fn send_is_remembered_for_two_minutes_of_lease_time() {
    let mut fixture = Fixture::with_topic_and_group();
    let key = Origin::SendKey([1; 16]);
    let first = stored(&mut fixture, key);
    let at = fixture.lease;
    fixture.lease = at + DEDUP_TTL_MS - 1;
    assert_duplicate(&mut fixture, key, first);
    stored(&mut fixture, key);
    assert_eq!(dump(&*fixture.state).iter().filter(|(family, ..)| *family == 7).count(), 1);
}

#[test]
fn dedup_window_is_bounded_by_count() {
    let mut fixture = Fixture::with_topic_and_group();
    let key = |number: u8| {
        let mut key = [0; 16];
        key[0] = number;
        Origin::SendKey(key)
    };
    let locations: Vec<_> = (0..11).map(|number| stored(&mut fixture, key(number))).collect();
    fixture.restart();
    for number in 1..11 {
        assert_duplicate(&mut fixture, key(number), locations[usize::from(number)]);
    }
    stored(&mut fixture, key(0));
    assert_eq!(dump(&*fixture.state).iter().filter(|(family, ..)| *family == 7).count(), 10);
}

#[test]
fn only_stored_sends_are_remembered() {
    let mut fixture = Fixture::with_topic_and_group();
    let key = Origin::SendKey([1; 16]);
    assert_eq!(fixture.apply_one(message(1, 1, 9, "", key)).code(), Code::UnknownTopic);
    stored(&mut fixture, key);
    assert_eq!(fixture.apply_one(message(1, 1, 9, "", native(7, 1, 0, 0))).code(), Code::UnknownTopic);
    stored(&mut fixture, native(7, 1, 0, 0));
}

#[test]
fn other_topics_keep_their_sends_when_one_is_deleted() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.apply_one(put_topic("u", Some(1)));
    let (here, there) = (Origin::SendKey([1; 16]), Origin::SendKey([2; 16]));
    let results = fixture.frame(&[message(1, 1, 0, "", here), message(2, 1, 0, "", there)]);
    let kept = results[1].message.expect("stored");
    fixture.apply_one(delete_topic("t"));
    for restarted in [false, true] {
        if restarted {
            fixture.restart();
        }
        let again = fixture.apply_one(message(2, 1, 0, "", there)).message.expect("accepted");
        assert_eq!(again, MessageResult { repeat: true, ..kept }, "restarted: {restarted}");
    }
}
