//! Ordered groups, last attempts and offset resets.

use mq_protocol::cluster::{
    CommitOffsetCommand, DeliverCommand, ExponentialPauses, Redelivery, item_result::Code,
};
use mq_protocol::command;

use super::*;
use crate::state::delivery::InFlight;
use crate::state::keys::{GroupRef, ProgressKey};

fn key() -> ProgressKey {
    ProgressKey { group: GroupRef { id: 1, incarnation: 1 }, queue: queue_id(0) }
}

fn held(bench: &Bench, position: u64) -> Option<InFlight> {
    let deliveries = bench.machine.deliveries.lock();
    deliveries.progress(&key()).and_then(|progress| progress.in_flight.get(&position).cloned())
}

fn cursor(bench: &Bench) -> u64 {
    bench.machine.deliveries.lock().progress(&key()).map_or(0, |progress| progress.cursor)
}

/// Topic `t` with messages in queue 0, and a group with these attributes.
fn bench(messages: usize, ordered: bool, max_attempts: u32) -> Bench {
    let mut bench = Bench::with_topic_and_group();
    assert_eq!(bench.one(group(ordered, max_attempts)).code(), Code::Ok);
    bench.send(messages, 0);
    bench
}

fn group(ordered: bool, max_attempts: u32) -> EncodedItem {
    let command = SubscriptionGroupCommand {
        ordered: Some(ordered),
        max_attempts: Some(max_attempts),
        ..group_command("g", subscription_group_command::Action::Upsert)
    };
    item(command::SUBSCRIPTION_GROUP, &command)
}

fn delivered(bench: &mut Bench, command: DeliverCommand) -> ItemResult {
    bench.one(item(command::DELIVER, &command))
}

fn keyed(command: DeliverCommand) -> DeliverCommand {
    DeliverCommand { attempt_id: "try-1".to_owned(), ..command }
}

fn retry(position: u64, attempt: u32, previous_deliver_index: u64) -> Redelivery {
    Redelivery { position, attempt, previous_deliver_index, repeat: false }
}

fn repeat(position: u64, attempt: u32, previous_deliver_index: u64) -> Redelivery {
    Redelivery { repeat: true, ..retry(position, attempt, previous_deliver_index) }
}

#[test]
fn ordered_queue_blocks_while_a_message_is_in_flight() {
    let mut bench = bench(5, true, 17);
    let first = delivered(&mut bench, deliver(0, 2, &[0, 1], &[]));
    assert_eq!(first.code(), Code::Ok);
    assert_eq!(delivered(&mut bench, deliver(2, 3, &[2], &[])).code(), Code::Rejected, "both are held");
    assert_eq!(bench.one(ack(&[(1, first.index)])).code(), Code::Ok);
    assert_eq!(delivered(&mut bench, deliver(2, 3, &[2], &[])).code(), Code::Rejected, "one is left");
    bench.restart();
    assert_eq!(
        delivered(&mut bench, deliver(2, 3, &[2], &[])).code(),
        Code::Rejected,
        "after a restart, too"
    );
    assert_eq!(bench.one(ack(&[(0, first.index)])).code(), Code::Ok);
    assert_eq!(delivered(&mut bench, deliver(2, 3, &[2], &[])).code(), Code::Ok);
}

#[test]
fn ordered_queue_redelivers_in_order_once_all_are_visible() {
    let mut bench = bench(5, true, 17);
    let first = delivered(&mut bench, deliver(0, 3, &[0, 1, 2], &[])).index;
    let longer = change(2, first, 5_000);
    let changed = bench.one(item(command::CHANGE_INVISIBLE, &longer)).index;
    bench.lease += 2_000;
    let early = deliver(3, 3, &[], &[retry(0, 2, first)]);
    assert_eq!(delivered(&mut bench, early).code(), Code::Rejected, "the third is still held");
    bench.lease += 4_000;
    let behind = deliver(3, 3, &[], &[retry(1, 2, first), retry(2, 2, changed)]);
    assert_eq!(delivered(&mut bench, behind).code(), Code::Rejected, "not before the first one");
    let some = deliver(3, 3, &[], &[retry(0, 2, first), retry(1, 2, first)]);
    let again = delivered(&mut bench, some);
    assert_eq!(again.deliver.map(|deliver| deliver.again.len()), Some(2), "from the first one on");
    let rest = deliver(3, 3, &[], &[retry(2, 2, changed)]);
    assert_eq!(delivered(&mut bench, rest).code(), Code::Rejected, "what lies before it is held again");
}

#[test]
fn retried_receive_gets_the_same_attempt() {
    let mut bench = bench(5, true, 17);
    let first = delivered(&mut bench, keyed(deliver(0, 2, &[0, 1], &[]))).index;
    assert_eq!(bench.one(ack(&[(0, first)])).code(), Code::Ok);
    let other =
        DeliverCommand { attempt_id: "try-2".to_owned(), ..deliver(2, 2, &[], &[repeat(1, 1, first)]) };
    assert_eq!(delivered(&mut bench, other).code(), Code::Rejected, "another receive");
    let stranger =
        DeliverCommand { client_id: "else".to_owned(), ..keyed(deliver(2, 2, &[], &[repeat(1, 1, first)])) };
    assert_eq!(delivered(&mut bench, stranger).code(), Code::Rejected, "another client");
    bench.restart();
    let again = delivered(&mut bench, keyed(deliver(2, 2, &[], &[repeat(1, 1, first)])));
    assert_eq!(again.code(), Code::Ok);
    let entry = held(&bench, 1).expect("in flight");
    assert_eq!((entry.attempt, entry.deliver_index), (1, again.index), "a new handle, no new attempt");
    let codes = bench.one(ack(&[(1, first)])).ack.map(|ack| ack.codes);
    assert_eq!(codes, Some(vec![Code::HandleExpired as u32]), "the handle that nobody saw");
    bench.lease += 2_000;
    let late = keyed(deliver(2, 2, &[], &[repeat(1, 1, again.index)]));
    assert_eq!(
        delivered(&mut bench, late).code(),
        Code::Rejected,
        "its invisible time is over: a new attempt"
    );
    assert_eq!(
        delivered(&mut bench, keyed(deliver(2, 2, &[], &[retry(1, 2, again.index)]))).code(),
        Code::Ok
    );
}

#[test]
fn unordered_groups_ignore_the_attempt_id() {
    let mut bench = bench(3, false, 17);
    let first = delivered(&mut bench, keyed(deliver(0, 1, &[0], &[]))).index;
    let again = keyed(deliver(1, 1, &[], &[repeat(0, 1, first)]));
    assert_eq!(delivered(&mut bench, again).code(), Code::Rejected);
}

#[test]
fn the_last_attempt_is_followed_by_none_also_when_the_maximum_changes() {
    let mut bench = bench(2, false, 2);
    let first = delivered(&mut bench, deliver(0, 2, &[0, 1], &[])).index;
    bench.lease += 2_000;
    let second = delivered(&mut bench, deliver(2, 2, &[], &[retry(0, 2, first)])).index;
    assert!(held(&bench, 0).is_some_and(|entry| entry.last_attempt));
    assert!(held(&bench, 1).is_some_and(|entry| !entry.last_attempt));
    bench.lease += 2_000;
    let third = || deliver(2, 2, &[], &[retry(0, 3, second)]);
    assert_eq!(delivered(&mut bench, third()).code(), Code::Rejected);
    let dead = |bench: &Bench| bench.machine.deliveries.lock().exhausted(bench.lease, 9).len();
    assert_eq!(dead(&bench), 1);
    assert_eq!(bench.one(group(false, 1)).code(), Code::Ok);
    assert_eq!(dead(&bench), 2, "the other one had its last attempt, too");
    assert_eq!(bench.one(group(false, 3)).code(), Code::Ok);
    assert_eq!(dead(&bench), 0);
    bench.restart();
    assert_eq!(delivered(&mut bench, third()).code(), Code::Ok, "a higher maximum gives it one more");
}

#[test]
fn deliveries_from_before_a_reset_settle_nothing_afterwards() {
    let mut bench = bench(4, false, 17);
    let first = delivered(&mut bench, deliver(0, 3, &[0, 1, 2], &[])).index;
    let commit = |offset| {
        let command = CommitOffsetCommand { group_id: 1, group_incarnation: 1, queue: queue_ref(0), offset };
        item(command::COMMIT_OFFSET, &command)
    };
    assert_eq!(bench.one(commit(5)).code(), Code::OffsetAboveEnd);
    assert_eq!(bench.one(commit(0)).code(), Code::Ok);
    assert_eq!((cursor(&bench), held(&bench, 1)), (0, None));
    let codes = bench.one(ack(&[(1, first)])).ack.map(|ack| ack.codes);
    assert_eq!(codes, Some(vec![Code::HandleExpired as u32]));
    assert_eq!(delivered(&mut bench, deliver(0, 2, &[0, 1], &[])).code(), Code::Ok, "all again");
    assert_eq!(bench.one(commit(4)).code(), Code::Ok);
    bench.restart();
    assert_eq!((cursor(&bench), bench.machine.deliveries.lock().total()), (4, 0));
}

#[test]
fn a_change_by_the_client_ends_the_renewal() {
    let mut bench = bench(1, false, 17);
    let renewed = DeliverCommand { auto_renew: true, ..deliver(0, 1, &[0], &[]) };
    let first = delivered(&mut bench, renewed).index;
    let ending = |bench: &Bench| {
        bench.machine.deliveries.lock().renewal_candidates((bench.lease, 5_000), 9, |_| true).len()
    };
    assert_eq!(ending(&bench), 1);
    let renewal = ChangeInvisibleCommand { renewal: true, ..change(0, first, 3_000) };
    assert_eq!(bench.one(item(command::CHANGE_INVISIBLE, &renewal)).code(), Code::Ok);
    bench.restart();
    assert_eq!(ending(&bench), 1, "under its old handle");
    assert_eq!(bench.one(item(command::CHANGE_INVISIBLE, &change(0, first, 3_000))).code(), Code::Ok);
    assert_eq!(ending(&bench), 0);
}

#[test]
fn group_settings_are_stored_and_validated() {
    let mut bench = Bench::with_topic_and_group();
    let put = |name: &str, change: &dyn Fn(&mut SubscriptionGroupCommand)| {
        let mut command = group_command(name, subscription_group_command::Action::Upsert);
        change(&mut command);
        item(command::SUBSCRIPTION_GROUP, &command)
    };
    let growing = |initial_ms, max_ms, multiplier_percent| {
        Some(ExponentialPauses { initial_ms, max_ms, multiplier_percent })
    };
    for (initial, max, percent) in [(0, 5, 200), (5, 4, 200), (5, 5, 99), (5, 5, 100_001)] {
        let result = bench.one(put("g", &|group| group.exponential = growing(initial, max, percent)));
        assert_eq!(result.code(), Code::Invalid, "{initial} {max} {percent}");
    }
    let both = |group: &mut SubscriptionGroupCommand| {
        group.exponential = growing(1, 2, 200);
        group.retry_pauses_ms = vec![1];
    };
    assert_eq!(bench.one(put("g", &both)).code(), Code::Invalid);
    assert_eq!(
        bench.one(put("g", &|group| group.from_latest = Some(true))).code(),
        Code::Invalid,
        "too late"
    );
    assert_eq!(bench.one(put("new", &|group| group.from_latest = Some(true))).code(), Code::Ok);
    assert_eq!(bench.one(put("g", &|group| group.exponential = growing(100, 1_000, 300))).code(), Code::Ok);
    bench.restart();
    let of = |bench: &Bench, name: &str| bench.machine.catalog.read().group("", name).expect("there");
    let pauses = |bench: &Bench| [1, 2, 3, 4, 1_000].map(|attempt| of(bench, "g").backoff_ms(attempt));
    assert_eq!(pauses(&bench), [100, 300, 900, 1_000, 1_000]);
    assert_eq!(bench.one(put("g", &|group| group.retry_pauses_ms = vec![1, 5])).code(), Code::Ok);
    assert_eq!(pauses(&bench), [1, 5, 5, 5, 5]);
    let new = of(&bench, "new");
    assert!(new.from_latest && new.created_at > of(&bench, "g").created_at);
    assert_eq!((new.backoff_ms(1), new.backoff_ms(18), new.backoff_ms(40)), (1_000, 7_200_000, 7_200_000));
}

#[test]
fn queues_of_a_fifo_topic_change_by_an_explicit_switch_only() {
    let mut bench = Bench::new();
    let put = |queues, allow_reorder| {
        let command = TopicCommand {
            queues: Some(queues),
            message_type: Some(2),
            allow_reorder,
            ..topic_command("f", topic_command::Action::Upsert)
        };
        item(command::TOPIC, &command)
    };
    assert_eq!(bench.one(put(4, false)).code(), Code::Ok);
    assert_eq!(bench.one(put(4, false)).code(), Code::Ok, "no change");
    let refused = bench.one(put(8, false));
    assert_eq!(refused.code(), Code::Invalid);
    assert!(refused.detail.contains("lose their order"), "{}", refused.detail);
    assert_eq!(bench.one(put(8, true)).code(), Code::Ok);
}
