//! Tells a client's retry from a message that the application sends again. Both have the same message id.
//!
//! On one connection, a send is a retry if the previous attempt failed. On a new connection, the first send of a message
//! may be the retry of one whose connection broke; the leader decides that by the age of the stored copy.

use std::hash::BuildHasher as _;
use std::time::Instant;

use mq_protocol::message::properties::name;
use mq_runtime::random;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};

use super::decode::Send;
use crate::model::{RETRY_WINDOW, property};

/// Bounds each table. Beyond it, a retry is stored as a new message.
const ENTRIES_MAX: usize = 4_096;

#[derive(Clone, Copy)]
pub(super) struct Attempt {
    /// A hash of the topic and the message id.
    message: u64,
    request_id: u64,
    may_be_retry: bool,
}

pub(super) struct Retries {
    connected: Instant,
    /// The messages that were sent while the connection was new.
    early: FxHashSet<u64>,
    failed: FxHashMap<u64, Attempt>,
}

impl Default for Retries {
    fn default() -> Self {
        Self { connected: Instant::now(), early: FxHashSet::default(), failed: FxHashMap::default() }
    }
}

impl Retries {
    /// Marks the messages as a new send or as a retry.
    pub(super) fn begin(&mut self, send: &mut Send) -> Attempt {
        let id = send.messages.first().and_then(|first| property(first, name::UNIQ_KEY));
        let message = FxBuildHasher.hash_one((&send.topic, id));
        let attempt = self.failed.remove(&message).unwrap_or_else(|| Attempt {
            message,
            request_id: random::u64().max(1),
            may_be_retry: self.is_first_early_send(message),
        });
        for send in send.messages.iter_mut().filter_map(|message| message.remoting.as_mut()) {
            (send.request_id, send.may_be_retry) = (attempt.request_id, attempt.may_be_retry);
        }
        attempt
    }

    pub(super) fn failed(&mut self, attempt: Attempt) {
        if self.failed.len() >= ENTRIES_MAX {
            self.failed.clear();
        }
        self.failed.insert(attempt.message, attempt);
    }

    fn is_first_early_send(&mut self, message: u64) -> bool {
        if self.connected.elapsed() >= RETRY_WINDOW {
            self.early = FxHashSet::default();
            return false;
        }
        self.early.len() < ENTRIES_MAX && self.early.insert(message)
    }
}
