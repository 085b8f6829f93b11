//! The same log yields the same state, whatever the batching and after a restart at any point.

use mq_protocol::cluster::end_transaction_command::Resolution;
use std::collections::BTreeSet;

use mq_protocol::cluster::{
    ClientGoneCommand, CommitOffsetCommand, DigestMarkCommand, FeatureLevelCommand, ProducerCommand,
    Redelivery, RetentionCommand,
};
use mq_protocol::command;
use mq_store::item::items;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::super::keys::{GroupRef, ProgressKey};
use super::*;

/// One item of a random log. Numbers are small, so that commands meet each other.
#[derive(Clone, Debug)]
enum Random {
    Message {
        topic: u32,
        life: u32,
        queue: u32,
        origin: RandomOrigin,
    },
    PutTopic {
        name: u8,
        queues: Option<u32>,
    },
    DeleteTopic(u8),
    PutGroup(u8),
    DeleteGroup(u8),
    Deliver {
        group: (u32, u32),
        queue: QueueRef,
        from: u64,
        skip: u64,
        taken: u64,
        renew: bool,
        again: Vec<(u64, u32, u64)>,
    },
    Ack {
        group: (u32, u32),
        queue: QueueRef,
        positions: Vec<(u64, u64)>,
    },
    Change {
        group: (u32, u32),
        queue: QueueRef,
        position: u64,
        back: u64,
        invisible: u64,
        renewal: bool,
    },
    Commit {
        group: (u32, u32),
        queue: QueueRef,
        offset: u64,
    },
    Mark(u64),
    Level(u32),
    /// The next messages of a queue in which a group has some left.
    DeliverNext {
        which: usize,
        taken: u64,
        renew: bool,
    },
    /// The time of one of the newest deliveries is changed.
    ChangeHeld {
        which: usize,
        invisible: u64,
        renewal: bool,
    },
    /// One of the transactions is checked.
    CheckHalf(usize, bool),
    /// Purges the log through this sealed segment.
    Retention(usize),
    Gone,
    Producer {
        id: u64,
        epoch: u32,
    },
    Delayed {
        topic: u32,
        life: u32,
        due: u64,
    },
    Place {
        topic: u32,
        life: u32,
        due: u64,
        back: u64,
        item: u32,
    },
    Recall {
        back: u64,
        item: u32,
    },
    Time(u64),
    HalfMessage {
        topic: u32,
        life: u32,
        after: u64,
    },
    End {
        back: u64,
        item: u32,
        give_up: bool,
    },
    Check {
        back: u64,
        item: u32,
        checks: u32,
        asked: bool,
    },
    /// Pointers for everything that is due then.
    Show(u64),
    /// Relocates a pinned record.
    Rescue(usize),
}

#[derive(Clone, Debug)]
enum RandomOrigin {
    Nobody,
    Native { id: u64, epoch: u32, floor: u64, above: u64 },
    Key(u8),
}

fn queue() -> impl Strategy<Value = QueueRef> {
    (1..3u32, 1..3u32, 0..3u32).prop_map(|(topic_id, incarnation, queue)| QueueRef {
        topic_id,
        incarnation,
        queue,
    })
}

fn group() -> impl Strategy<Value = (u32, u32)> {
    (1..3u32, 1..3u32)
}

fn origin() -> impl Strategy<Value = RandomOrigin> {
    prop_oneof![
        Just(RandomOrigin::Nobody),
        (1..6u64, 1..3u32, 0..4u64, 0..4u64).prop_map(|(id, epoch, floor, above)| RandomOrigin::Native {
            id,
            epoch,
            floor,
            above
        }),
        (0..20u8).prop_map(RandomOrigin::Key),
    ]
}

fn random() -> impl Strategy<Value = Random> {
    prop_oneof![
        8 => (1..3u32, 1..3u32, 0..3u32, origin())
            .prop_map(|(topic, life, queue, origin)| Random::Message { topic, life, queue, origin }),
        1 => (0..2u8, prop::option::of(1..4u32)).prop_map(|(name, queues)| Random::PutTopic { name, queues }),
        1 => (0..2u8).prop_map(Random::DeleteTopic),
        1 => (0..2u8).prop_map(Random::PutGroup),
        1 => (0..2u8).prop_map(Random::DeleteGroup),
        6 => (group(), queue(), 0..6u64, 0..3u64, 0..3u64, any::<bool>(),
              prop::collection::vec((0..6u64, 2..4u32, 0..12u64), 0..3))
            .prop_map(|(group, queue, from, skip, taken, renew, again)| Random::Deliver {
                group, queue, from, skip, taken, renew, again
            }),
        4 => (group(), queue(), prop::collection::vec((0..6u64, 0..12u64), 1..4))
            .prop_map(|(group, queue, positions)| Random::Ack { group, queue, positions }),
        2 => (group(), queue(), 0..6u64, 0..12u64, 0..50u64, any::<bool>())
            .prop_map(|(group, queue, position, back, invisible, renewal)| Random::Change {
                group, queue, position, back, invisible, renewal
            }),
        2 => (group(), queue(), 0..6u64)
            .prop_map(|(group, queue, offset)| Random::Commit { group, queue, offset }),
        1 => any::<u64>().prop_map(Random::Mark),
        1 => (0..3u32).prop_map(Random::Level),
        1 => (0..3usize).prop_map(Random::Retention),
        4 => (0..8usize, 1..3u64, any::<bool>())
            .prop_map(|(which, taken, renew)| Random::DeliverNext { which, taken, renew }),
        4 => (0..3usize, 0..50u64, any::<bool>())
            .prop_map(|(which, invisible, renewal)| Random::ChangeHeld { which, invisible, renewal }),
        2 => (0..9usize, any::<bool>()).prop_map(|(which, asked)| Random::CheckHalf(which, asked)),
        1 => Just(Random::Gone),
        1 => (1..6u64, 1..4u32).prop_map(|(id, epoch)| Random::Producer { id, epoch }),
        4 => (1..3u32, 1..3u32, 0..4u64).prop_map(|(topic, life, due)| Random::Delayed { topic, life, due }),
        6 => (1..3u32, 1..3u32, 0..4u64, 0..6u64, 0..3u32)
            .prop_map(|(topic, life, due, back, item)| Random::Place { topic, life, due, back, item }),
        2 => (0..6u64, 0..3u32).prop_map(|(back, item)| Random::Recall { back, item }),
        1 => (0..4u64).prop_map(Random::Time),
        4 => (1..3u32, 1..3u32, 0..4u64).prop_map(|(topic, life, after)| Random::HalfMessage { topic, life, after }),
        2 => (0..6u64, 0..3u32, any::<bool>())
            .prop_map(|(back, item, give_up)| Random::End { back, item, give_up }),
        2 => (0..6u64, 0..3u32, 0..2u32, any::<bool>())
            .prop_map(|(back, item, checks, asked)| Random::Check { back, item, checks, asked }),
        3 => (0..4u64).prop_map(Random::Show),
        3 => (0..6usize).prop_map(Random::Rescue),
    ]
}

fn redelivery((position, attempt, back): (u64, u32, u64), index: u64) -> Redelivery {
    let previous_deliver_index = index.saturating_sub(back);
    Redelivery { position, attempt, previous_deliver_index, repeat: position % 3 == 0 }
}

impl Random {
    /// The item, for the frame `index`: handles name frames shortly before it.
    fn item(&self, index: u64) -> EncodedItem {
        match self.clone() {
            Self::Message { topic, life, queue, origin } => {
                let origin = match origin {
                    RandomOrigin::Nobody => Origin::Anonymous,
                    RandomOrigin::Native { id, epoch, floor, above } => {
                        native(id, epoch, floor, floor + above)
                    }
                    RandomOrigin::Key(key) => Origin::SendKey([key; 16]),
                };
                message(topic, life, queue, "", origin)
            }
            Self::PutTopic { name, queues } => put_topic(&format!("t{name}"), queues),
            Self::DeleteTopic(name) => delete_topic(&format!("t{name}")),
            Self::PutGroup(name) => put_group(&format!("g{name}")),
            Self::DeleteGroup(name) => delete_group(&format!("g{name}")),
            Self::Deliver { group, queue, from, skip, taken, renew, again } => {
                let first = from + skip;
                let again = again.into_iter().map(|again| redelivery(again, index));
                let command = DeliverCommand {
                    group_id: group.0,
                    group_incarnation: group.1,
                    queue: Some(queue),
                    auto_renew: renew,
                    invisible_ms: 3,
                    again: again.collect(),
                    ..deliver(from, first + taken, &(first..first + taken).collect::<Vec<_>>(), &[])
                };
                item(command::DELIVER, &command)
            }
            Self::Ack { group, queue, positions } => {
                let positions = positions.into_iter().map(|(position, back)| AckPosition {
                    position,
                    deliver_index: index.saturating_sub(back),
                });
                let command = AckCommand {
                    group_id: group.0,
                    group_incarnation: group.1,
                    queue: Some(queue),
                    positions: positions.collect(),
                };
                item(command::ACK, &command)
            }
            Self::Change { group, queue, position, back, invisible, renewal } => {
                let command = ChangeInvisibleCommand {
                    group_id: group.0,
                    group_incarnation: group.1,
                    queue: Some(queue),
                    renewal,
                    call_key: invisible % 3,
                    ..change(position, index.saturating_sub(back), invisible)
                };
                item(command::CHANGE_INVISIBLE, &command)
            }
            Self::Gone => {
                let command = ClientGoneCommand { client_id: "client".to_owned(), invisible_ms: 1 };
                item(command::CLIENT_GONE, &command)
            }
            Self::Producer { id, epoch } => {
                item(command::PRODUCER, &ProducerCommand { producer_id: id, epoch })
            }
            other => other.of_what_waits(index),
        }
    }

    /// Builds items for pending messages, offsets, digest marks and feature levels.
    fn of_what_waits(&self, index: u64) -> EncodedItem {
        match self.clone() {
            Self::Delayed { topic, life, due } => pointers::delayed((topic, life, 0), due, Origin::Anonymous),
            Self::Place { topic, life, due, back, item } => {
                pointers::place_of((topic, life, 0), due, (index.saturating_sub(back), item))
            }
            Self::Recall { back, item } => pointers::recall((index.saturating_sub(back), item)),
            Self::HalfMessage { topic, life, after } => {
                transactions::half((topic, life, 0), after, Origin::Anonymous)
            }
            Self::End { back, item, give_up } => {
                let resolution = if give_up { Resolution::GiveUp } else { Resolution::Rollback };
                transactions::end((index.saturating_sub(back), item), resolution)
            }
            Self::Check { back, item, checks, asked } => {
                transactions::check((index.saturating_sub(back), item), checks, asked)
            }
            Self::Time(due_time) => pointers::time(due_time),
            Self::Commit { group, queue, offset } => {
                let command = CommitOffsetCommand {
                    group_id: group.0,
                    group_incarnation: group.1,
                    queue: Some(queue),
                    offset,
                };
                item(command::COMMIT_OFFSET, &command)
            }
            Self::Mark(mark) => item(command::DIGEST_MARK, &DigestMarkCommand { mark, ..Default::default() }),
            Self::Level(level) => item(command::FEATURE_LEVEL, &FeatureLevelCommand { level }),
            other => unreachable!("{other:?} is made elsewhere"),
        }
    }
}

/// Applies a log one frame per batch and returns the state after each frame, with all results and effects.
fn run(frames: &[Vec<Random>]) -> (Bench, Vec<Vec<ItemResult>>) {
    let mut bench = Bench::new();
    for name in ["t0", "t1"] {
        bench.one(put_topic(name, Some(2)));
    }
    for name in ["g0", "g1"] {
        bench.one(put_group(name));
    }
    let mut answers = Vec::new();
    for frame in frames {
        let index = bench.log.len() as u64;
        let items = frame.iter().flat_map(|random| match random {
            Random::Retention(which) => retention_of(&bench, *which).into_iter().collect(),
            Random::DeliverNext { which, taken, renew } => {
                deliver_of(&bench, *which, (*taken, *renew)).into_iter().collect()
            }
            Random::ChangeHeld { which, invisible, renewal } => {
                change_of(&bench, *which, (*invisible, *renewal)).into_iter().collect()
            }
            Random::CheckHalf(which, asked) => check_of(&bench, *which, *asked).into_iter().collect(),
            Random::Show(due) => pointers::due_pointers(&bench, *due),
            Random::Rescue(which) => relocation::rescue_any(&bench, *which).into_iter().collect(),
            random => vec![random.item(index)],
        });
        let items: Vec<_> = items.take(8).collect();
        // Leaps of lease time, so that windows and invisible times end.
        bench.lease += if index.is_multiple_of(7) { 50_000 } else { 0 };
        answers.push(bench.frame(&items));
        follow(&mut bench.machine, &*bench.state, &mut bench.effects);
    }
    (bench, answers)
}

/// Purges the log through one of the sealed segments, if it exists.
fn retention_of(bench: &Bench, which: usize) -> Option<EncodedItem> {
    let segments = bench.machine.retained.read().segments();
    let segment = segments.get(which)?;
    let command = RetentionCommand { offset: segment.end.0, index: segment.last.0 };
    Some(item(command::RETENTION, &command))
}

/// Delivers up to `taken` new messages from a queue with a backlog, if any.
fn deliver_of(bench: &Bench, which: usize, (taken, renew): (u64, bool)) -> Option<EncodedItem> {
    let deliveries = bench.machine.deliveries.lock();
    let mut left = Vec::new();
    for group in bench.machine.groups.iter() {
        let group = GroupRef { id: group.id, incarnation: group.incarnation };
        for topic in bench.machine.topics().iter() {
            for queue in 0..topic.queues {
                let queue = QueueId::new(topic.id, topic.incarnation, queue);
                let (min, next) = bench.machine.topics().range(queue)?;
                let cursor =
                    deliveries.progress(&ProgressKey { group, queue }).map_or(min, |seen| seen.cursor);
                if cursor < next {
                    left.push((group, queue, cursor, next.min(cursor + taken)));
                }
            }
        }
    }
    let (group, queue, from, to) = *left.get(which % left.len().max(1))?;
    let command = DeliverCommand {
        group_id: group.id,
        group_incarnation: group.incarnation,
        queue: Some(QueueRef {
            topic_id: queue.topic_id,
            incarnation: queue.incarnation,
            queue: queue.queue,
        }),
        auto_renew: renew,
        invisible_ms: 3,
        ..deliver(from, to, &(from..to).collect::<Vec<_>>(), &[])
    };
    Some(item(command::DELIVER, &command))
}

/// Changes the time of the `which`th newest delivery, if there are so many.
fn change_of(bench: &Bench, which: usize, (invisible, renewal): (u64, bool)) -> Option<EncodedItem> {
    let deliveries = bench.machine.deliveries.lock();
    let of_key = |key| {
        deliveries.progress(&key).into_iter().flat_map(move |progress| {
            progress.in_flight.iter().map(move |(position, entry)| (entry.deliver_index, key, *position))
        })
    };
    let mut held: Vec<_> = deliveries.keys().into_iter().flat_map(of_key).collect();
    held.sort_by_key(|(deliver_index, ..)| std::cmp::Reverse(*deliver_index));
    let (deliver_index, key, position) = *held.get(which)?;
    let QueueId { topic_id, incarnation, queue } = key.queue;
    let command = ChangeInvisibleCommand {
        group_id: key.group.id,
        group_incarnation: key.group.incarnation,
        queue: Some(QueueRef { topic_id, incarnation, queue }),
        renewal,
        call_key: invisible % 3,
        ..change(position, deliver_index, invisible)
    };
    Some(item(command::CHANGE_INVISIBLE, &command))
}

/// Checks one of the transactions, if there are so many.
fn check_of(bench: &Bench, which: usize, asked: bool) -> Option<EncodedItem> {
    let (half, at) = transactions::due(bench, u64::MAX).into_iter().nth(which)?;
    Some(transactions::check((at.index, at.item), half.checks, asked))
}

/// Mirrors the work of apply after the retention floor rises.
fn follow(machine: &mut Machine, state: &dyn State, effects: &mut Effects) {
    if let Some(floor) = effects.floor.take() {
        let mut batch = WriteBatch::new();
        machine.drop_below(floor.offset, &mut batch).expect("memory does not fail");
        state.write(&batch).expect("memory does not fail");
    }
}

/// Applies a log in batches of `size` frames.
fn replay(log: &[LoggedFrame], size: usize) -> (Arc<dyn State>, Effects) {
    let state = memory();
    let mut machine = Machine::load(&state, WINDOWS).expect("an empty state");
    let mut effects = Effects::default();
    for frames in log.chunks(size) {
        let mut batch = WriteBatch::new();
        for frame in frames {
            machine.begin_frame(frame.head, &mut batch);
            machine.apply_frame(frame.head, &frame.body, &mut batch, &mut effects).expect("own frame");
            if effects.floor.is_some() {
                machine.flush(&mut batch);
                state.write(&batch).expect("memory does not fail");
                batch = WriteBatch::new();
                follow(&mut machine, &*state, &mut effects);
            }
        }
        machine.flush(&mut batch);
        state.write(&batch).expect("memory does not fail");
    }
    (state, effects)
}

/// The logs of this file hold every kind of item that apply knows, and each of them is carried out at least once.
#[test]
fn every_kind_of_item_is_replayed() {
    let mut runner = TestRunner::deterministic();
    let logs = prop::collection::vec(prop::collection::vec(random(), 1..4), 60..61);
    let mut done = BTreeSet::new();
    for _ in 0..60 {
        let (bench, answers) = run(&logs.new_tree(&mut runner).expect("nothing is filtered").current());
        for (frame, results) in bench.log.iter().skip(4).zip(answers) {
            let kinds = items(&frame.body).map(|item| item.expect("own item").kind);
            done.extend(
                kinds.zip(results).filter(|(_, result)| result.code() == Code::Ok).map(|(kind, _)| kind),
            );
        }
    }
    let known = |kind: &u8| {
        let empty = EncodedItem::new(*kind, 0, command::VERSION, &[&[]]);
        Bench::new().one(empty).code() != Code::UnsupportedKind
    };
    let named = (0..=u8::MAX).filter(|kind| command::kind_name(*kind) != "unknown");
    // Two numbers are only reserved.
    let mut expected: BTreeSet<u8> = named.collect();
    assert!(expected.remove(&command::RESET_OFFSET) && expected.remove(&command::QUEUE_LOCK));
    assert_eq!((0..=u8::MAX).filter(known).collect::<BTreeSet<_>>(), expected, "kinds that apply knows");
    assert_eq!(done, expected, "kinds that were carried out");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn same_log_gives_the_same_bytes_in_any_grouping(
        frames in prop::collection::vec(prop::collection::vec(random(), 1..4), 1..60),
        size in 2..9usize,
    ) {
        let (bench, _) = run(&frames);
        let expected = dump(&*bench.state);
        let (one, effects) = replay(&bench.log, 1);
        prop_assert_eq!(&dump(&*one), &expected);
        prop_assert_eq!(&effects.wake, &bench.effects.wake);
        let (many, _) = replay(&bench.log, size);
        prop_assert_eq!(&dump(&*many), &expected);
    }

    #[test]
    fn restart_at_any_point_changes_nothing(
        frames in prop::collection::vec(prop::collection::vec(random(), 1..4), 1..40),
    ) {
        let (bench, answers) = run(&frames);
        let expected = dump(&*bench.state);
        let state = memory();
        let mut effects = Effects::default();
        for (number, frame) in bench.log.iter().enumerate() {
            // A new process for every frame: nothing may live in memory alone.
            let mut machine = Machine::load(&state, WINDOWS).expect("own state");
            let results = apply(&mut machine, &*state, frame, &mut effects);
            follow(&mut machine, &*state, &mut effects);
            if let Some(before) = number.checked_sub(4).map(|number| &answers[number]) {
                prop_assert_eq!(&results, before, "frame {}", number);
            }
        }
        prop_assert_eq!(&dump(&*state), &expected);
    }

    /// No message is in flight twice, and acknowledged messages stay acknowledged.
    #[test]
    fn random_commands_keep_the_delivery_state_consistent(
        frames in prop::collection::vec(prop::collection::vec(random(), 1..4), 1..60),
    ) {
        let (bench, _) = run(&frames);
        let deliveries = bench.machine.deliveries.lock();
        let mut total = 0;
        for key in deliveries.keys() {
            let progress = deliveries.progress(&key).expect("a key of its own");
            total += progress.in_flight.len() as u64;
            prop_assert_eq!(progress.in_flight.len(), progress.due.len());
            let (_, next) = bench.machine.topics().range(key.queue).expect("a living queue");
            prop_assert!(progress.cursor <= next);
            for (position, entry) in &progress.in_flight {
                prop_assert!(*position < progress.cursor);
                prop_assert!(progress.due.contains(&(entry.invisible_end, *position)));
            }
        }
        prop_assert_eq!(total, deliveries.total());
    }
}
