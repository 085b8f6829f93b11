//! Reads the result of each send from a `SendMessage` response.

use mq_protocol::v2;

use crate::response::{code, status_of};

pub(super) struct Results<'a> {
    response: &'a v2::SendMessageResponse,
    /// The code of the whole request. It is 0 if the response claims results that it lacks.
    pub(super) overall: i32,
    text: String,
    /// Whether the response has an entry for each message.
    pub(super) per_message: bool,
    remaining: &'a [v2::SendResultEntry],
}

impl<'a> Results<'a> {
    pub(super) fn new(response: &'a v2::SendMessageResponse, messages: usize) -> Self {
        let (mut overall, mut text) = status_of(response.status.as_ref());
        let per_message = response.entries.len() == messages;
        if !per_message && matches!(overall, code::OK | code::MULTIPLE_RESULTS) {
            (overall, text) =
                (0, format!("response has {} results for {messages} messages", response.entries.len()));
        }
        let remaining = if per_message { response.entries.as_slice() } else { &[] };
        Self { response, overall, text, per_message, remaining }
    }

    /// Returns the entries, the code and the text of the next send. If its entries disagree, its outcome is unknown.
    pub(super) fn next_send(&mut self, messages: usize) -> (&'a [v2::SendResultEntry], i32, String) {
        let entries = self.remaining.split_off(..messages).unwrap_or_default();
        let mut statuses =
            entries.iter().map(|entry| status_of(entry.status.as_ref().or(self.response.status.as_ref())));
        let (first, text) = statuses.next().unwrap_or_else(|| (self.overall, self.text.clone()));
        match statuses.find(|(code, _)| *code != first) {
            Some((code, _)) => {
                (entries, 0, format!("the messages of a batch have the results {first} and {code}"))
            }
            None => (entries, first, text),
        }
    }
}
