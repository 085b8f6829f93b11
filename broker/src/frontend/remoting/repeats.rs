//! Recognizes the commits that an idle push consumer repeats for each queue every few seconds.
//!
//! A one-way commit is a repeat if its connection has stored that offset, and has since only waited there with pulls that
//! carry it too. Such a pull already tells the leader whatever the commit could.
//!
//! After a failure, the same commit is a *retry*. A node runs few of them at once: otherwise an overload would turn all
//! repeats into retries, whose load would keep them failing.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use mq_node::health::Limit;
use mq_remoting::{Frame, request, response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The table is swept when it has doubled and grown by this many entries.
const SWEEP_SLACK: usize = 64;
/// The retries that a node runs at once.
pub(super) const RETRIES_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Position {
    offset: u64,
    was_committed: AtomicBool,
    is_stored: AtomicBool,
}

/// The positions of one connection, by consumer group, topic and queue.
pub(super) struct Repeats {
    /// Shared by all connections.
    retries: Arc<Semaphore>,
    positions: HashMap<Box<str>, Arc<Position>>,
    key: String,
    swept_len: usize,
}

/// What a request means for the position of its queue.
pub(super) enum Effect {
    None,
    Repeat,
    /// A retry beyond [`RETRIES_MAX`], which is dropped. The client repeats it for as long as it has the queue.
    ExcessRetry,
    Waits(Arc<Position>),
    Stores {
        position: Weak<Position>,
        _retry: Option<OwnedSemaphorePermit>,
    },
}

impl Repeats {
    pub(super) fn new(retries: Arc<Semaphore>) -> Self {
        Self { retries, positions: HashMap::new(), key: String::new(), swept_len: 0 }
    }

    pub(super) fn begin(&mut self, request: &Frame) -> Effect {
        if ![request::PULL_MESSAGE, request::UPDATE_CONSUMER_OFFSET].contains(&request.code) {
            return Effect::None;
        }
        self.key.clear();
        for name in ["consumerGroup", "topic", "queueId"] {
            self.key.extend([request.optional_text(name).unwrap_or_default(), "\0"]);
        }
        let number = |name| request.optional_text(name)?.parse::<u64>().ok();
        let offset = number("commitOffset");
        let known = self.positions.get(&*self.key).filter(|position| Some(position.offset) == offset);
        if request.code == request::UPDATE_CONSUMER_OFFSET {
            if let Some(known) = known {
                return self.commit(known, request.one_way);
            }
        } else if let Some(offset) = offset.filter(|offset| Some(*offset) == number("queueOffset")) {
            return Effect::Waits(known.cloned().unwrap_or_else(|| self.insert(offset)));
        }
        self.positions.remove(&*self.key);
        Effect::None
    }

    fn commit(&self, known: &Arc<Position>, is_one_way: bool) -> Effect {
        let (was_committed, has_pull) =
            (known.was_committed.swap(true, Ordering::Relaxed), Arc::strong_count(known) > 1);
        let stores = |retry| Effect::Stores { position: Arc::downgrade(known), _retry: retry };
        if !(is_one_way && was_committed && has_pull) {
            stores(None)
        } else if known.is_stored.load(Ordering::Relaxed) {
            Effect::Repeat
        } else {
            Arc::clone(&self.retries).try_acquire_owned().map(Some).map(stores).unwrap_or_else(|_| {
                Limit::CommitRetries.reached("dropped an idle consumer's repeated commit");
                Effect::ExcessRetry
            })
        }
    }

    fn insert(&mut self, offset: u64) -> Arc<Position> {
        if self.positions.len() >= 2 * self.swept_len + SWEEP_SLACK {
            self.positions.retain(|_, position| Arc::strong_count(position) > 1);
            self.swept_len = self.positions.len();
        }
        let position = Arc::new(Position { offset, was_committed: false.into(), is_stored: false.into() });
        self.positions.insert(self.key.as_str().into(), Arc::clone(&position));
        position
    }
}

impl Effect {
    pub(super) fn end(self, response: Option<&Frame>) {
        // A pull that has found no leader is empty too, but has a remark.
        let is = |code| response.is_some_and(|response| response.code == code && response.remark.is_empty());
        let (position, is_stored) = match self {
            Self::Waits(position) if !is(response::PULL_NOT_FOUND) => (Some(position), false),
            Self::Stores { position, .. } => (position.upgrade(), is(response::SUCCESS)),
            Self::None | Self::Repeat | Self::ExcessRetry | Self::Waits(_) => return,
        };
        position.inspect(|position| position.is_stored.store(is_stored, Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection() -> Repeats {
        Repeats::new(Arc::new(Semaphore::new(RETRIES_MAX)))
    }

    fn commit(offset: u64) -> Frame {
        let commit = Frame::request(request::UPDATE_CONSUMER_OFFSET).with("topic", "t").with("queueId", 0);
        commit.with("commitOffset", offset).into_one_way()
    }

    fn pull(offset: u64) -> Frame {
        Frame { code: request::PULL_MESSAGE, one_way: false, ..commit(offset) }.with("queueOffset", offset)
    }

    /// Returns whether the commit was executed, which then succeeds.
    fn executes(repeats: &mut Repeats, commit: &Frame) -> bool {
        let effect = repeats.begin(commit);
        let is_dropped = matches!(effect, Effect::Repeat | Effect::ExcessRetry);
        effect.end(Some(&Frame::ok()));
        !is_dropped
    }

    #[test]
    fn only_a_stored_offset_with_a_waiting_pull_is_a_repeat() {
        let repeats = &mut connection();
        assert_eq!([7, 7].map(|offset| executes(repeats, &commit(offset))), [true, true], "no pull");
        let waiting = repeats.begin(&pull(7));
        repeats.begin(&commit(7)).end(Some(&Frame::error(response::SYSTEM_BUSY, "busy")));
        assert_eq!([7, 7].map(|offset| executes(repeats, &commit(offset))), [true, false]);
        assert!(executes(repeats, &Frame { one_way: false, ..commit(7) }));
        assert!(executes(repeats, &commit(7).with("queueId", 1)));
        waiting.end(Some(&Frame::error(response::PULL_NOT_FOUND, "")));
        let waiting = repeats.begin(&pull(7));
        assert!(!executes(repeats, &commit(7)), "the next pull continues to wait");
        waiting.end(Some(&Frame::error(response::PULL_OFFSET_MOVED, "")));
        let waiting = repeats.begin(&pull(7));
        assert!(executes(repeats, &commit(7)));
        waiting.end(Some(&Frame::error(response::PULL_NOT_FOUND, "")));
        assert!(executes(repeats, &commit(7)), "the consumer has paused");
    }

    #[test]
    fn another_offset_ends_the_repeats_even_if_an_earlier_commit_ends_later() {
        let repeats = &mut connection();
        let _waiting = repeats.begin(&pull(7));
        let earlier = repeats.begin(&commit(7));
        assert!(executes(repeats, &commit(5)));
        earlier.end(Some(&Frame::ok()));
        assert!(executes(repeats, &commit(7)));
    }

    #[test]
    fn only_one_way_retries_with_a_waiting_pull_are_bounded() {
        let (repeats, queues) = (&mut connection(), 0..RETRIES_MAX + 10);
        let begin_all = |repeats: &mut Repeats, request: Frame| {
            Vec::from_iter(queues.clone().map(|queue| repeats.begin(&request.clone().with("queueId", queue))))
        };
        let running =
            |effects: &[Effect]| effects.iter().filter(|it| matches!(it, Effect::Stores { .. })).count();
        let mut waiting = begin_all(repeats, pull(7));
        let first = begin_all(repeats, commit(7));
        assert_eq!(running(&first), queues.len());
        first.into_iter().for_each(|effect| effect.end(None));

        let retries = begin_all(repeats, commit(7));
        assert_eq!(running(&retries), RETRIES_MAX);
        let last = |back: usize, offset| commit(offset).with("queueId", queues.end - back);
        waiting.pop();
        assert!(executes(repeats, &last(1, 7)), "the consumer has stopped");
        assert!(executes(repeats, &last(2, 8)), "it has advanced");
        assert!(executes(repeats, &Frame { one_way: false, ..last(3, 7) }));
        assert!(!executes(repeats, &last(4, 7)));
        retries.into_iter().for_each(|effect| effect.end(Some(&Frame::ok())));
        assert!(executes(repeats, &last(4, 7)));
    }

    #[test]
    fn queues_without_a_pull_are_forgotten() {
        let mut repeats = connection();
        (0..1_000).for_each(|queue| drop(repeats.begin(&pull(0).with("queueId", queue))));
        assert!(repeats.positions.len() <= SWEEP_SLACK);
    }
}
