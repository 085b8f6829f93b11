//! Searches sequences of requests and faults in one queue, with the rules and the state machine but without Raft or sockets.
//! `mq_model::positions` has the consumers and what they are owed.

mod leader;

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::rc::Rc;

use mq_model::positions::{Ledger, Style};
use mq_model::{Checked, require};
use proptest::prelude::*;

use self::Event::*;
use self::leader::{Leader, Pending};
use super::input::{Done, Reader, Request};
use super::rules::{self, Commit as Outcome};

const MESSAGES_MAX: usize = 6;
const REDIRECTIONS_MAX: usize = 2;
const STYLES: [Style; 4] = [Style::Push, Style::Lite, Style::Classic, Style::Grpc];

/// A number is that of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// Adds two messages.
    Send,
    /// Starts or restarts a consumer, which queries its offset.
    Query(usize),
    /// Pulls one message.
    Pull(usize),
    /// Pulls up to the end, following redirections.
    Drain(usize),
    Poll(usize),
    Commit(usize),
    SeekToEnd,
    SeekToStart,
    Heartbeat,
    /// The first consumer gets a new connection, and the group loses its members.
    Reconnect,
    /// Stores the collected commit.
    Flush,
    ResetToStart,
    ResetToEnd,
    Backup,
    Restore,
    Recreate,
    /// Keeps at most three messages.
    Purge,
    /// Loses the delayed proposal.
    NewLeader,
    /// Five minutes pass.
    Wait,
    /// Delays the next proposal, and with it its request.
    Delay,
    /// Applies the delayed proposal, and continues its request.
    Apply,
    /// Applies the delayed proposal under a new leader. Its request fails.
    ApplyLate,
}

#[rustfmt::skip]
const EVENTS: &[Event] = &[
    Send, Query(0), Query(1), Pull(0), Pull(1), Drain(0), Poll(0), Poll(1), Commit(0), Commit(1), SeekToEnd, SeekToStart, Heartbeat,
    Reconnect, Flush, ResetToStart, ResetToEnd, Backup, Restore, Recreate, Purge, NewLeader, Wait, Delay, Apply, ApplyLate,
];

/// A request that waits for its proposal.
#[derive(Clone, Debug, Hash)]
struct Delayed {
    consumer: usize,
    reader: Reader,
    /// `None` for a pull.
    commit: Option<u64>,
    pending: Pending,
}

#[derive(Clone)]
struct World {
    leader: Leader,
    ledger: Ledger,
    backup: Option<Rc<(Leader, Ledger)>>,
    /// The source port of each consumer.
    ports: [u16; 2],
    delayed: Option<Delayed>,
    redirections: usize,
}

impl World {
    fn new(style: Style) -> Self {
        let (leader, ledger) = (Leader::new(), Ledger::new(style));
        Self { leader, ledger, backup: None, ports: [0, 1_000], delayed: None, redirections: 0 }
    }

    /// Returns false if the event is impossible now.
    fn run(&mut self, event: Event) -> Checked<bool> {
        let consumer = match event {
            Query(index) | Pull(index) | Drain(index) | Commit(index) => Some(index),
            SeekToEnd | SeekToStart | Reconnect => Some(0),
            _ => None,
        };
        if consumer.is_some() && consumer == self.delayed.as_ref().map(|delayed| delayed.consumer) {
            return Ok(false);
        }
        let is_possible = if consumer.is_some() { self.run_request(event)? } else { self.run_other(event) };
        self.check()?;
        Ok(is_possible)
    }

    fn run_request(&mut self, event: Event) -> Checked<bool> {
        let (min, end) = self.leader.range();
        match event {
            Query(index) => self.query(index),
            Pull(index) => self.pull(index),
            Drain(index) => self.drain(index)?,
            Commit(index) => return Ok(self.commit(index)),
            SeekToEnd | SeekToStart => {
                let to = if event == SeekToEnd { end } else { min };
                return Ok(self.ledger.style != Style::Push && self.ledger.seek(0, to as usize));
            }
            _ => {
                (self.ports[0], self.leader.has_members) = (self.ports[0] + 1, false);
                self.ledger.reconnect(0);
            }
        }
        Ok(true)
    }

    fn run_other(&mut self, event: Event) -> bool {
        let ((min, end), is_remoting) = (self.leader.range(), self.ledger.style != Style::Grpc);
        match event {
            Send if self.ledger.end() < MESSAGES_MAX => (0..2).for_each(|_| self.send()),
            Poll(index) => return self.ledger.poll(index),
            Heartbeat if is_remoting => self.leader.register(),
            Flush => self.leader.flush(),
            // A reset does not redirect `PullMessage`, and names its consumers instead.
            ResetToStart | ResetToEnd if is_remoting => {
                let to = if event == ResetToEnd { end } else { min };
                self.leader.reset(to);
                self.ledger.reset(to as usize);
            }
            Backup => self.backup = Some(Rc::new((self.leader.clone(), self.ledger.clone()))),
            Restore => {
                let Some(backup) = self.backup.take() else { return false };
                self.leader.restore(&backup.0);
                self.ledger.recover(Some(&backup.1));
                self.delayed = None;
            }
            Recreate if self.delayed.is_none() && self.leader.key().queue.incarnation == 1 => {
                self.leader.recreate();
                self.ledger.recover(None);
                self.backup = None;
            }
            Purge if min < end => self.leader.purge(end.saturating_sub(3).max(min + 1)),
            NewLeader => self.change_leader(),
            Wait => {
                self.leader.wait();
                self.ledger.wait();
            }
            Delay if self.delayed.is_none() => self.leader.delays = true,
            Apply | ApplyLate => {
                let Some(Delayed { consumer, reader, commit, pending }) = self.delayed.take() else {
                    return false;
                };
                self.ledger.requesting(consumer, self.leader.is_unfenced(reader));
                let done = self.leader.apply(&pending.change).and(pending.done);
                match (done, commit) {
                    _ if event == ApplyLate => self.change_leader(),
                    (Some(done), Some(offset)) => self.continue_commit(consumer, reader, offset, done),
                    (Some(done), None) => self.continue_pull(consumer, reader, done),
                    (None, _) => {}
                }
            }
            _ => return false,
        }
        true
    }

    fn send(&mut self) {
        self.leader.send();
        self.ledger.send();
    }

    fn change_leader(&mut self) {
        self.leader.begin_term();
        self.ledger.change_leader();
        self.delayed = None;
    }

    fn request(&self, index: usize, reader: Reader, offset: u64) -> Request<'static> {
        let address = Some(([127, 0, 0, 1], self.ports[index]).into());
        Request { address, ..Request::new("g", self.leader.key(), reader, offset) }
    }

    /// Identifies a consumer as the service does.
    fn reader(&self, is_pull: bool) -> Reader {
        match (self.ledger.style, self.leader.has_members) {
            (Style::Grpc, _) => Reader::Grpc,
            (Style::Push, true) => Reader::Push,
            (Style::Lite, is_member) if is_pull => Reader::Lite { is_member },
            (Style::Lite | Style::Classic, is_member) if is_pull || is_member => {
                Reader::Classic { is_member }
            }
            _ => Reader::Unknown,
        }
    }

    fn query(&mut self, index: usize) {
        self.ports[index] += 1;
        let request = self.request(index, self.reader(false), 0);
        let offset = self.leader.query(&request);
        self.ledger.queried(index, offset.map(|offset| offset as usize));
    }

    fn pull(&mut self, index: usize) {
        if self.ledger.consumers[index].position.is_none() {
            self.query(index);
        }
        self.continue_pull(index, self.reader(true), Done::default());
    }

    fn continue_pull(&mut self, index: usize, reader: Reader, done: Done) {
        self.ledger.requesting(index, self.leader.is_unfenced(reader));
        let position = self.ledger.consumers[index].position.expect("it has queried");
        let commit = position.carried_commit(self.ledger.style == Style::Push).map(|offset| offset as u64);
        let request = Request { commit, ..self.request(index, reader, position.next as u64) };
        match self.leader.pull(&request, done) {
            Ok(Some((next, is_redirection))) => {
                self.redirections += usize::from(is_redirection);
                if !self.leader.is_subscribed() {
                    self.ledger.pulling_unsubscribed(index);
                }
                self.ledger.pulled(index, next as usize, is_redirection);
            }
            Ok(None) => {}
            Err(pending) => self.delayed = Some(Delayed { consumer: index, reader, commit: None, pending }),
        }
    }

    fn drain(&mut self, index: usize) -> Checked {
        self.redirections = 0;
        loop {
            let before = self.ledger.consumers[index].position.map(|position| position.next);
            self.pull(index);
            self.check()?;
            require!(Progress, self.redirections <= REDIRECTIONS_MAX, "the redirections do not end");
            let is_delayed = self.delayed.as_ref().is_some_and(|delayed| delayed.consumer == index);
            if is_delayed || before == self.ledger.consumers[index].position.map(|position| position.next) {
                return Ok(());
            }
        }
    }

    fn commit(&mut self, index: usize) -> bool {
        let Some(offset) = self.ledger.commit(index) else { return false };
        self.leader.subscribe();
        self.continue_commit(index, self.reader(false), offset as u64, Done::default());
        true
    }

    fn continue_commit(&mut self, index: usize, reader: Reader, offset: u64, mut done: Done) {
        self.ledger.requesting(index, self.leader.is_unfenced(reader));
        let request = self.request(index, reader, offset);
        let decided = self.leader.decide(&mut done, |queue, observed, now| {
            rules::commit(queue, observed, &request, reader == Reader::Grpc, now)
        });
        let stored = decided.and_then(|outcome| match outcome {
            Outcome::Store(change) => self.leader.propose(change, None),
            Outcome::Collected => {
                self.leader.flush();
                Ok(())
            }
            Outcome::Done | Outcome::Rejected(_) => Ok(()),
        });
        if let Err(pending) = stored {
            self.delayed = Some(Delayed { consumer: index, reader, commit: Some(offset), pending });
        }
    }

    fn check(&self) -> Checked {
        let Some(passed) = self.leader.passed() else { return Ok(()) };
        self.ledger
            .check(passed.start as usize..passed.end as usize, |offset| self.leader.is_counted(offset as u64))
    }

    /// Lets the first consumer run alone and without faults. The group's offset must reach the end.
    fn finish(mut self) -> Checked {
        self.leader.delays = false;
        self.run(Apply)?;
        self.ledger.stop(1);
        for round in 0..4 {
            for event in [Heartbeat, Commit(0), Drain(0), Commit(0)] {
                self.run(event)?;
            }
            let consumed = self.ledger.consumers[0].position.and_then(|position| position.consumed);
            let is_stored = self.leader.passed().map(|passed| passed.end as usize) >= consumed;
            require!(
                Progress,
                is_stored || self.ledger.may_ignore_commit(0),
                "the commit of {consumed:?} is ignored"
            );
            while self.ledger.poll(0) {
                self.run(Commit(0))?;
            }
            if self.leader.passed().is_some_and(|passed| passed.end == self.leader.range().1) {
                return Ok(());
            }
            require!(Progress, round < 3 && self.ledger.may_ignore_commit(0), "the last commit is ignored");
            self.run(Wait)?;
            self.send();
        }
        Ok(())
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.leader, &self.ledger, &self.delayed, self.backup.as_deref()).hash(&mut hasher);
        [0, 1].map(|index| self.leader.queried(&self.request(index, Reader::Unknown, 0))).hash(&mut hasher);
        hasher.finish()
    }
}

/// Returns the sequences after which the searches begin.
fn openings() -> Vec<Vec<Event>> {
    // A lite pull consumer polls two of the messages, and keeps the others in its buffer.
    const CONSUME: &[Event] = &[Heartbeat, Drain(0), Poll(0), Poll(0), Commit(0)];
    const BACKUP_WITH_CURSOR: &[Event] = &[Send, Heartbeat, Pull(0), Poll(0), Commit(0), Backup, Send];
    const REFILL: &[Event] = &[Restore, Send, Send];
    let openings: [&[&[Event]]; 11] = [
        &[&[Send]],
        &[&[Send, Purge, Heartbeat, Send]],
        &[&[Send], CONSUME, &[Send]],
        &[BACKUP_WITH_CURSOR, CONSUME],
        &[BACKUP_WITH_CURSOR, CONSUME, &[Recreate, Send, Send, Send]],
        &[BACKUP_WITH_CURSOR, CONSUME, &[Restore]],
        &[BACKUP_WITH_CURSOR, CONSUME, REFILL],
        &[&[Send, Backup, Send], CONSUME, &[Poll(0)], REFILL],
        &[&[Heartbeat, Send, Backup, Send], CONSUME, &[Poll(0)], REFILL],
        &[&[Heartbeat, Send, Send, Backup], CONSUME, &[Restore]],
        &[&[Send], CONSUME, &[Backup, Restore, Send, Pull(0), Poll(0), Pull(0)]],
    ];
    openings.map(<[_]>::concat).into()
}

fn replay(style: Style, events: &[Event]) -> Checked<World> {
    let mut world = World::new(style);
    events.iter().try_for_each(|event| world.run(*event).map(drop))?;
    Ok(world)
}

/// Runs every sequence of up to `MQ_POSITION_DEPTH` events after each opening.
fn search(style: Style) {
    let depth = std::env::var("MQ_POSITION_DEPTH").map_or(3, |depth| depth.parse().expect("a number"));
    let (mut seen, mut failures) = (HashSet::new(), Vec::new());
    let opened = |events: Vec<Event>| (replay(style, &events).expect("a valid opening"), events);
    let mut worlds = Vec::from_iter(openings().into_iter().map(opened));
    for left in (0..depth).rev() {
        for (world, events) in std::mem::take(&mut worlds) {
            for event in EVENTS {
                let (mut next, events) = (world.clone(), || [&events[..], &[*event]].concat());
                let checked = next.run(*event).and_then(|is_possible| {
                    let is_new = is_possible && seen.insert(next.fingerprint());
                    if is_new { next.clone().finish().map(|()| true) } else { Ok(false) }
                });
                match checked {
                    Ok(true) if left > 0 => worlds.push((next, events())),
                    Ok(_) => {}
                    Err(violation) => failures.push(format!("{:?}: {violation}", events())),
                }
            }
        }
    }
    println!("{style:?}: {} states", seen.len());
    let shortest = failures[..failures.len().min(12)].join("\n");
    assert!(failures.is_empty(), "{} sequences fail for {style:?}:\n{shortest}", failures.len());
}

#[test]
fn short_sequences_of_push_consumers() {
    search(Style::Push);
}

#[test]
fn short_sequences_of_lite_pull_consumers() {
    search(Style::Lite);
}

#[test]
fn short_sequences_of_classic_pull_consumers() {
    search(Style::Classic);
}

#[test]
fn short_sequences_of_grpc_pull_consumers() {
    search(Style::Grpc);
}

#[test]
fn redirection_expires_and_restarts_with_each_reset() {
    let mut world = replay(Style::Classic, &[Send]).expect("a valid opening");
    let (request, leader) = (world.request(0, world.reader(true), 1), &mut world.leader);
    let is_redirected =
        |leader: &mut Leader| matches!(leader.pull(&request, Done::default()), Ok(Some((0, true))));
    for (before, after) in [(10, 0), (1, 2)] {
        leader.reset(0);
        assert!((0..before).all(|_| is_redirected(leader)));
        leader.wait();
        assert!((0..after).all(|_| is_redirected(leader)));
        assert!(!is_redirected(leader));
    }
}

#[test]
fn a_history_that_a_full_disk_has_rejected_is_proposed_again_only_after_a_pause() {
    let mut world = replay(Style::Classic, &[Send, Send, Heartbeat, Pull(0)]).expect("a valid opening");
    let (request, leader) = (world.request(0, world.reader(true), 0), &mut world.leader);
    let proposal = |leader: &mut Leader, offset: u64| {
        leader.delays = true;
        leader.pull(&Request { offset, ..request }, Done::default()).err()
    };
    let rejected = proposal(leader, 3).expect("a seek is stored");
    leader.reject(&rejected.change);
    assert!(proposal(leader, 3).is_none() && proposal(leader, 4).is_none());
    assert!(proposal(leader, 2).is_some(), "another seek does not wait");
    leader.wait();
    assert!(proposal(leader, 4).is_some());
}

proptest! {
    #[test]
    fn long_sequences(
        style in prop::sample::select(&STYLES[..]),
        opening in prop::sample::select(openings()),
        events in prop::collection::vec(prop::sample::select(EVENTS), 0..30),
    ) {
        let events = [opening, events].concat();
        let checked = replay(style, &events).and_then(World::finish);
        prop_assert!(checked.is_ok(), "{events:?}: {checked:?}");
    }
}
