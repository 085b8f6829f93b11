//! Tells a client's retry from a message that the application sends again. Both have the same message id.
//!
//! On one connection, a send is a retry if the previous attempt failed or the client has timed out waiting for it. Only
//! the last attempt is acknowledged, so every acknowledgment has a stored copy of its own. On a new connection, the first
//! send of a message may be the retry of one whose connection broke; the leader decides that by the age of the stored copy.

use std::hash::BuildHasher as _;
use std::time::Instant;

use mq_protocol::message::properties::name;
use mq_runtime::random;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};

use super::decode::Send;
use crate::model::{RETRY_WINDOW, property};

/// Bounds each table. Beyond it, a retry is stored as a new message.
const ENTRIES_MAX: usize = 16_384;
/// Clients time out after 3 s by default. The born times of two attempts show that, however late the broker reads them.
const TIMED_OUT_MS: i64 = 2_500;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Attempt {
    /// A hash of the topic and the message id.
    message: u64,
    request_id: u64,
    may_be_retry: bool,
    born_ms: i64,
}

pub(super) struct Retries {
    connected: Instant,
    /// The messages that were sent while the connection was new.
    early: FxHashSet<u64>,
    /// The last attempt of each message, while it is in progress.
    pending: FxHashMap<u64, Attempt>,
    /// The request ids and born times of the attempts in progress that a retry has replaced.
    replaced: FxHashSet<(u64, i64)>,
    failed: FxHashMap<u64, Attempt>,
}

impl Default for Retries {
    fn default() -> Self {
        let (early, pending, replaced, failed) = Default::default();
        Self { connected: Instant::now(), early, pending, replaced, failed }
    }
}

impl Retries {
    /// Marks the messages as a new send or as a retry. [`Self::end`] must follow.
    pub(super) fn begin(&mut self, send: &mut Send) -> Attempt {
        let first = send.messages.first();
        let id = first.and_then(|first| property(first, name::UNIQ_KEY));
        let message = FxBuildHasher.hash_one((&send.topic, id));
        let born_ms = first.and_then(|first| first.born_timestamp).unwrap_or(0);
        let attempt = match self.failed.remove(&message).or_else(|| self.replace_timed_out(message, born_ms))
        {
            Some(previous) => Attempt { born_ms, ..previous },
            None => {
                let may_be_retry = self.is_first_early_send(message);
                Attempt { message, request_id: random::u64().max(1), may_be_retry, born_ms }
            }
        };
        self.pending.insert(message, attempt);
        for send in send.messages.iter_mut().filter_map(|message| message.remoting.as_mut()) {
            (send.request_id, send.may_be_retry) = (attempt.request_id, attempt.may_be_retry);
        }
        attempt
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
            if self.failed.len() >= ENTRIES_MAX {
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

    fn is_first_early_send(&mut self, message: u64) -> bool {
        if self.connected.elapsed() >= RETRY_WINDOW {
            self.early = FxHashSet::default();
            return false;
        }
        self.early.len() < ENTRIES_MAX && self.early.insert(message)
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
        assert!(first.request_id != again.request_id && first.may_be_retry && !again.may_be_retry);
        assert!(retries.end(first, true) && retries.end(again, false));
        let (retry, after_timeout) = (begin(&mut retries, 2), begin(&mut retries, 3_002));
        assert_eq!([retry.request_id, after_timeout.request_id], [again.request_id; 2]);
        assert!(!retries.end(retry, true), "one stored copy, one acknowledgment");
        assert!(retries.end(after_timeout, true));
        assert!(retries.pending.is_empty() && retries.replaced.is_empty() && retries.failed.is_empty());
        assert_ne!(begin(&mut retries, 9_000).request_id, again.request_id);
    }
}
