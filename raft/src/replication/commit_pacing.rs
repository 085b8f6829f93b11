//! Limits how often a follower learns a new commit index.
//!
//! openraft follows every commit with a request without entries, and the follower then applies a single frame. Clients wait
//! for neither, but both take CPU time from the next commit. A follower that learns of commits once per interval applies
//! them as one batch. The first commit after a pause is sent at once.

use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::time::Instant;

use crate::types::{AppendRequest, LogId};

/// A follower applies a committed entry at most this much later than it could.
pub(super) const INTERVAL: Duration = Duration::from_millis(5);

struct Pacer<S> {
    /// `None` once it has ended.
    input: Option<S>,
    interval: Duration,
    /// The commit that the follower has been sent, and when it may get the next. `None` before the first request.
    sent: Option<(Option<LogId>, Instant)>,
}

/// Delays the requests that only carry a commit, and drops those that a later request supersedes.
pub(super) fn pace_commits<S>(input: S, interval: Duration) -> impl Stream<Item = AppendRequest>
where
    S: Stream<Item = AppendRequest> + Unpin,
{
    futures::stream::unfold(Pacer { input: Some(input), interval, sent: None }, |mut pacer| async move {
        let request = pacer.next().await?;
        if pacer.sent.is_none_or(|(commit, _)| commit < request.leader_commit) {
            pacer.sent = Some((request.leader_commit, Instant::now() + pacer.interval));
        }
        Some((request, pacer))
    })
}

impl<S: Stream<Item = AppendRequest> + Unpin> Pacer<S> {
    async fn next(&mut self) -> Option<AppendRequest> {
        let input = self.input.as_mut()?;
        let mut request = input.next().await?;
        let Some((commit, due)) = self.sent else { return Some(request) };
        while request.leader_commit > commit && Instant::now() < due {
            if let Some(last) = request.entries.last() {
                // No later commit would follow if these entries are committed already.
                if request.leader_commit < Some(last.log_id) {
                    request.leader_commit = commit;
                }
                break;
            }
            match tokio::time::timeout_at(due, input.next()).await {
                Ok(Some(later)) => request = later,
                Ok(None) => {
                    self.input = None;
                    break;
                }
                Err(_) => break,
            }
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::channel::mpsc;

    use super::*;
    use crate::types::{Entry, Location, Payload, Vote};

    const NEVER: Duration = Duration::from_secs(3_600);

    /// Returns a request with the entries after `previous` up to `last`.
    fn request(previous: u64, last: u64, commit: u64) -> AppendRequest {
        let id = |index| LogId::new_term_index(1, index);
        let entry = |index| Entry { log_id: id(index), payload: Payload::Blank, location: Location::New };
        AppendRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(previous)),
            entries: (previous + 1..=last).map(entry).collect(),
            leader_commit: Some(id(commit)),
        }
    }

    /// Returns the number of entries and the commit index.
    fn summary(request: AppendRequest) -> (usize, u64) {
        (request.entries.len(), request.leader_commit.expect("a commit").index)
    }

    #[tokio::test]
    async fn commits_within_the_interval_are_withheld_and_entries_are_not() {
        let input =
            [request(1, 1, 1), request(1, 2, 1), request(2, 2, 2), request(2, 4, 2), request(4, 4, 3)];
        let input = futures::stream::iter(input).chain(futures::stream::pending());
        let mut paced = Box::pin(pace_commits(input, NEVER).map(summary));
        for expected in [(0, 1), (1, 1), (2, 1)] {
            assert_eq!(paced.next().now_or_never(), Some(Some(expected)));
        }
        assert_eq!(paced.next().now_or_never(), None);
    }

    #[tokio::test]
    async fn the_last_commit_is_sent_after_the_interval() {
        let (requests, input) = mpsc::unbounded();
        for request in [request(1, 3, 1), request(3, 3, 3)] {
            requests.unbounded_send(request).expect("queued");
        }
        let started = Instant::now();
        let sent: Vec<_> = pace_commits(input, INTERVAL).map(summary).take(2).collect().await;
        assert_eq!(sent, [(2, 1), (0, 3)]);
        assert!(started.elapsed() >= INTERVAL);
    }

    #[tokio::test]
    async fn a_follower_that_catches_up_gets_every_commit() {
        let input = [request(1, 2, 5), request(2, 7, 7), request(7, 8, 7), request(8, 8, 8)];
        let sent: Vec<_> = pace_commits(futures::stream::iter(input), NEVER).map(summary).collect().await;
        assert_eq!(sent, [(1, 5), (5, 7), (1, 7), (0, 8)]);
    }
}
