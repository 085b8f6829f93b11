//! Tells a client's retry from a message that the application sends again. Both have the same message id.
//!
//! On one connection, a send is a retry if the previous attempt failed or the client has timed out waiting for it. Only
//! the last attempt is acknowledged, so every acknowledgment has a stored copy of its own. A send on another connection
//! is never a retry: it may come from another producer with the same ids, or follow an acknowledgment.

use std::hash::BuildHasher as _;

use mq_protocol::message::properties::name;
use mq_runtime::random;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};

use super::decode::Send;
use crate::model::property;

/// Beyond this many failed sends, a retry is stored as a new message.
const FAILED_MAX: usize = 16_384;
/// Clients time out after 3 s by default. The born times of two attempts show that, however late the broker reads them.
const TIMED_OUT_MS: i64 = 2_500;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Attempt {
    /// A hash of the topic and the message id.
    message: u64,
    request_id: u64,
    born_ms: i64,
}

pub(super) struct Retries {
    /// Counts from a random number, so that connections have different ids.
    last_request_id: u64,
    /// The last attempt of each message, while it is in progress.
    pending: FxHashMap<u64, Attempt>,
    /// The request ids and born times of the attempts in progress that a retry has replaced.
    replaced: FxHashSet<(u64, i64)>,
    failed: FxHashMap<u64, Attempt>,
}

impl Default for Retries {
    fn default() -> Self {
        let (pending, replaced, failed) = Default::default();
        Self { last_request_id: random::u64(), pending, replaced, failed }
    }
}

impl Retries {
    /// Marks the messages as a new send or as a retry. [`Self::end`] must follow.
    pub(super) fn begin(&mut self, send: &mut Send) -> Attempt {
        let first = send.messages.first();
        let id = first.and_then(|first| property(first, name::UNIQ_KEY));
        let message = FxBuildHasher.hash_one((&send.topic, id));
        let born_ms = first.and_then(|first| first.born_timestamp).unwrap_or(0);
        let attempt = if send.is_half() {
            // The transaction of an earlier attempt may have been rolled back, and this one's commit would be lost.
            self.new_attempt(message, born_ms)
        } else {
            match self.failed.remove(&message).or_else(|| self.replace_timed_out(message, born_ms)) {
                Some(previous) => Attempt { born_ms, ..previous },
                None => self.new_attempt(message, born_ms),
            }
        };
        self.pending.insert(message, attempt);
        for send in send.messages.iter_mut().filter_map(|message| message.remoting.as_mut()) {
            send.request_id = attempt.request_id;
            // Without this, equal messages would need a second proposal, which later sends would overtake.
            send.salt ^= FxBuildHasher.hash_one(attempt.request_id) as u32;
        }
        attempt
    }

    fn new_attempt(&mut self, message: u64, born_ms: i64) -> Attempt {
        self.last_request_id = self.last_request_id.wrapping_add(1).max(1);
        Attempt { message, request_id: self.last_request_id, born_ms }
    }

    /// Records the outcome. Returns false if a retry has replaced the attempt, which must then not be acknowledged.
    pub(super) fn end(&mut self, attempt: Attempt, stored: bool) -> bool {
        if self.replaced.remove(&(attempt.request_id, attempt.born_ms)) {
            return false;
        }
        if self.pending.get(&attempt.message) == Some(&attempt) {
            self.pending.remove(&attempt.message);
        }
        if !stored {
            if self.failed.len() >= FAILED_MAX {
                self.failed.clear();
            }
            self.failed.insert(attempt.message, attempt);
        }
        true
    }

    fn replace_timed_out(&mut self, message: u64, born_ms: i64) -> Option<Attempt> {
        let previous = self.pending.get(&message).copied();
        let previous =
            previous.filter(|previous| born_ms.saturating_sub(previous.born_ms) >= TIMED_OUT_MS)?;
        self.replaced.insert((previous.request_id, previous.born_ms));
        Some(previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Message;

    fn begin(retries: &mut Retries, born_ms: i64) -> Attempt {
        let message = Message {
            properties: "UNIQ_KEY\u{1}ID".into(),
            born_timestamp: Some(born_ms),
            ..Message::default()
        };
        retries.begin(&mut Send { topic: "t".to_owned(), queue: 0, messages: vec![message] })
    }

    #[test]
    fn only_an_attempt_that_failed_or_timed_out_is_continued() {
        let mut retries = Retries::default();
        let (first, again) = (begin(&mut retries, 0), begin(&mut retries, 1));
        assert_ne!(first.request_id, again.request_id);
        assert!(retries.end(first, true) && retries.end(again, false));
        let (retry, after_timeout) = (begin(&mut retries, 2), begin(&mut retries, 3_002));
        assert_eq!([retry.request_id, after_timeout.request_id], [again.request_id; 2]);
        assert!(!retries.end(retry, true), "one stored copy, one acknowledgment");
        assert!(retries.end(after_timeout, true));
        assert!(retries.pending.is_empty() && retries.replaced.is_empty() && retries.failed.is_empty());
        assert_ne!(begin(&mut retries, 9_000).request_id, again.request_id);
    }
}
