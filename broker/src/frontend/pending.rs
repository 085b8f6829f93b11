//! Answers with messages that their clients have not read yet (P13).
//!
//! What always holds: with more bytes of them than the limit no receive or pull is admitted, after those were dropped whose
//! callers no longer wait. Calls that were waiting already still add theirs; at twice the limit the oldest are dropped. The
//! connection of a dropped answer is closed, for it holds a part of it; what it had handed out comes again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use tonic::Status;

use super::context::Link;
use crate::model::BrokerError;

/// All of a process.
pub struct Unread {
    limit: u64,
    answers: Mutex<Answers>,
}

#[derive(Default)]
struct Answers {
    bytes: u64,
    next: u64,
    by_age: BTreeMap<u64, Kept>,
}

struct Kept {
    bytes: u64,
    deadline: Instant,
    link: Link,
    /// The only owner of the items.
    _items: Arc<dyn Send + Sync>,
}

impl Kept {
    /// The bytes that this frees.
    fn give_up(self) -> u64 {
        self.link.close();
        self.bytes
    }
}

/// Takes an answer out when its stream ends.
struct Entry(Arc<Unread>, u64);

impl Drop for Entry {
    fn drop(&mut self) {
        let mut answers = self.0.answers.lock();
        answers.bytes -= answers.by_age.remove(&self.1).map_or(0, |kept| kept.bytes);
    }
}

impl Unread {
    /// None yet; `limit` is in bytes.
    pub fn new(limit: u64) -> Self {
        Self { limit, answers: Mutex::default() }
    }

    /// Whether one more answer may be made.
    pub(super) fn admit(&self) -> Result<(), BrokerError> {
        let (mut answers, limit) = (self.answers.lock(), self.limit);
        if answers.bytes > limit {
            let now = Instant::now();
            let over = answers.by_age.extract_if(.., |_, kept| kept.deadline <= now);
            answers.bytes -= over.map(|(_, kept)| kept.give_up()).sum::<u64>();
        }
        match answers.bytes {
            value if value > limit => {
                Err(BrokerError::Busy { what: "bytes of answers that are not read", value, limit })
            }
            _ => Ok(()),
        }
    }

    /// The stream of an answer whose caller waits until `deadline`.
    pub(super) fn stream<T: prost::Message + 'static>(
        self: &Arc<Self>,
        items: Vec<T>,
        deadline: Instant,
        link: Link,
    ) -> BoxStream<'static, Result<T, Status>> {
        let bytes = items.iter().map(|item| item.encoded_len() as u64).sum();
        let count = items.len();
        let items = Arc::new(Mutex::new(items.into_iter()));
        let left = Arc::downgrade(&items);
        let entry = self.keep(Kept { bytes, deadline, link, _items: items });
        Box::pin(stream::iter((0..count).map(move |_| {
            let _until_the_end = &entry;
            let next = left.upgrade().and_then(|left| left.lock().next());
            next.ok_or_else(|| {
                Status::resource_exhausted("not read in time: limits.unread_bytes_max is reached")
            })
        })))
    }

    fn keep(self: &Arc<Self>, kept: Kept) -> Entry {
        let mut answers = self.answers.lock();
        answers.bytes += kept.bytes;
        while answers.bytes > 2 * self.limit
            && let Some((_, oldest)) = answers.by_age.pop_first()
        {
            answers.bytes -= oldest.give_up();
        }
        let number = answers.next;
        answers.next += 1;
        answers.by_age.insert(number, kept);
        Entry(Arc::clone(self), number)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{FutureExt as _, TryStreamExt as _};

    use super::*;

    #[tokio::test]
    async fn answers_that_nobody_reads_are_bounded_and_hold_nobody_up_beyond_their_deadline() {
        let unread = Arc::new(Unread::new(100));
        let connected = Arc::default();
        let answer = |seconds| {
            unread.stream(
                vec!["x".repeat(28); 2],
                Instant::now() + Duration::from_secs(seconds),
                Link::of(&connected),
            )
        };
        let (over, oldest) = (answer(0), answer(60));
        assert!(unread.admit().is_ok());
        assert!(over.try_collect::<Vec<_>>().await.is_err(), "nobody waited for it any more");
        assert!(connected.notified().now_or_never().is_some(), "its connection is closed");
        let later = [answer(60), answer(60), answer(60)];
        assert!(matches!(unread.admit(), Err(BrokerError::Busy { value: 180, limit: 100, .. })));
        assert!(oldest.try_collect::<Vec<_>>().await.is_err(), "it made room");
        for answer in later {
            assert_eq!(answer.try_collect::<Vec<_>>().await.expect("whole").len(), 2);
        }
        assert_eq!(unread.answers.lock().bytes, 0);
    }
}
