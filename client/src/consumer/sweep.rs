//! Polls a consumer's sources, which are the broker groups of its topics, until one has messages.
//!
//! Sources are polled one at a time, because concurrent polls would take more messages than the caller asked for. A poll
//! that is overdue continues in the background, so that it neither holds up the other sources nor loses its messages.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Shared;
use super::receive::{RECEIVE_MARGIN, Receive, Source};
use crate::error::{Cause, ReceiveError};
use crate::message::MessageView;
use crate::response::concerns_one_copy;
use crate::route::ROUTE_TTL;

const PROBE_AFTER: Duration = Duration::from_secs(1);
/// The long-polling time of one round, which several sources share.
const ROUND: Duration = Duration::from_millis(600);
/// Minimum long-polling time per source, which limits the request rate of a consumer with many sources.
const SLICE_MIN: Duration = Duration::from_millis(25);
/// A poll is overdue this long after its long-polling time.
const PATIENCE: Duration = Duration::from_millis(350);
/// How long a receive without messages waits for overdue polls of sources that are not known to fail.
const OVERDUE_WAIT: Duration = Duration::from_secs(1);
/// A late message is renewed if its remaining invisible duration is off by more than the requested one divided by this.
const TOLERANCE_DIVISOR: u32 = 10;
/// How long a receive waits for the renewal of late messages.
const RENEWAL_WAIT: Duration = Duration::from_secs(1);

type Polled = Result<Vec<MessageView>, ReceiveError>;

#[derive(Debug, Default)]
pub(super) struct Sweep(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The sources whose last poll was overdue or failed, by topic and broker group.
    slow: HashMap<(String, String), Slow>,
    /// Messages from overdue polls. Polling resumes only when it is empty.
    late: VecDeque<Late>,
    last_response: Option<Instant>,
}

#[derive(Debug)]
struct Late {
    message: MessageView,
    /// The invisible duration began at an unknown moment of the poll, so it ends within this range.
    visible_at: Range<Instant>,
}

#[derive(Debug, Default)]
struct Slow {
    /// The deadline of the poll that runs in the background.
    polling_until: Option<Instant>,
    error: Option<Cause>,
}

impl Slow {
    fn is_polling(&self) -> bool {
        self.polling_until.is_some_and(|until| Instant::now() < until)
    }
}

fn key(source: &Source) -> (String, String) {
    (source.topic.name.clone(), source.group.name.clone())
}

fn follows_any(message: &MessageView, earlier: &[&MessageView]) -> bool {
    let same = |other: &&MessageView| {
        other.topic() == message.topic() && other.message_group() == message.message_group()
    };
    message.message_group().is_some() && earlier.iter().any(same)
}

impl State {
    fn record(&mut self, source: &Source, result: &Polled) {
        if let Err(ReceiveError::Unavailable(cause)) = result {
            self.slow.insert(key(source), Slow { polling_until: None, error: Some(cause.clone()) });
        } else {
            self.slow.remove(&key(source));
            self.last_response = Some(Instant::now());
        }
    }
}

impl Sweep {
    /// Takes at most `max` of the messages from overdue polls.
    fn take_late(&self, max: usize) -> Vec<Late> {
        let (mut state, now) = (self.0.lock(), Instant::now());
        state.late.retain(|late| now < late.visible_at.end);
        let count = max.min(state.late.len());
        state.late.drain(..count).collect()
    }

    /// Waits for the `relevant` background polls to end or to yield `max` messages.
    async fn wait_for_polls(&self, max: usize, until: Instant, relevant: fn(&Slow) -> bool) {
        let waiting = || {
            let state = self.0.lock();
            state.late.len() < max && state.slow.values().any(|slow| slow.is_polling() && relevant(slow))
        };
        while waiting() && Instant::now() < until {
            tokio::time::sleep(SLICE_MIN).await;
        }
    }

    /// Waits for all background polls, and takes the messages that no receive has returned.
    pub(super) async fn finish(&self) -> Vec<MessageView> {
        self.wait_for_polls(usize::MAX, Instant::now() + RECEIVE_MARGIN, |_| true).await;
        self.take_late(usize::MAX).into_iter().map(|late| late.message).collect()
    }

    fn responded_since(&self, since: Instant) -> bool {
        self.0.lock().last_response.is_some_and(|last| last >= since)
    }

    fn error_of(&self, sources: &[Source]) -> Option<Cause> {
        let state = self.0.lock();
        sources.iter().find_map(|source| state.slow.get(&key(source))?.error.clone())
    }
}

impl Shared {
    /// Polls in rounds until there are messages or `wait` has passed. Fails as unavailable only if no source responds.
    pub(super) async fn sweep(self: &Arc<Self>, max: usize, invisible: Duration, wait: Duration) -> Polled {
        let started = Instant::now();
        let poll_end = started + wait;
        let deadline = poll_end + RECEIVE_MARGIN;
        let (start, mut first_round) = (self.cursor.fetch_add(1, Ordering::Relaxed), true);
        loop {
            let (round_start, sources) = (Instant::now(), self.sources(deadline).await?);
            let slice = match u32::try_from(sources.len()).unwrap_or(u32::MAX) {
                // Not longer, so that a new broker group is noticed.
                1 => ROUTE_TTL,
                _ if first_round => Duration::ZERO,
                count => (ROUND / count).max(SLICE_MIN),
            };
            let mut rejections = Vec::new();
            for source in sources.iter().cycle().skip(start % sources.len()).take(sources.len()) {
                let late = self.late_messages(max, invisible, deadline).await;
                if !late.is_empty() {
                    return Ok(late);
                }
                let receive = Receive { source: source.clone(), max, invisible, probe_after: PROBE_AFTER };
                let until = poll_end.min(Instant::now() + slice);
                let result = match sources.len() {
                    1 => Some(self.poll_only_source(&receive, until).await),
                    _ => self.poll_briefly(receive, until, deadline).await,
                };
                match result {
                    Some(Ok(messages)) if !messages.is_empty() => return Ok(messages),
                    Some(Err(ReceiveError::Refused(cause))) => rejections.push((source, cause)),
                    _ => {}
                }
            }
            if !self.check_rejections(&sources, &rejections, round_start, deadline).await? {
                let recently = started + wait.saturating_sub(OVERDUE_WAIT);
                if Instant::now() >= poll_end && self.sweep.responded_since(recently) {
                    let until = deadline.min(Instant::now() + OVERDUE_WAIT);
                    self.sweep.wait_for_polls(max, until, |slow| slow.error.is_none()).await;
                    return Ok(self.late_messages(max, invisible, deadline).await);
                }
            }
            if Instant::now() >= deadline {
                let timeout = Cause::Deadline { after: started.elapsed() };
                return Err(ReceiveError::Unavailable(self.sweep.error_of(&sources).unwrap_or(timeout)));
            }
            if !std::mem::take(&mut first_round) {
                tokio::time::sleep_until(round_start + SLICE_MIN).await;
            }
        }
    }

    /// Returns at most `max` messages from overdue polls, invisible for about `invisible` from now. Omits those that cannot
    /// be renewed, and their successors in a message group; the broker redelivers them.
    async fn late_messages(
        self: &Arc<Self>,
        max: usize,
        invisible: Duration,
        deadline: Instant,
    ) -> Vec<MessageView> {
        let mut messages = Vec::new();
        while messages.is_empty() && Instant::now() < deadline {
            let late = self.sweep.take_late(max);
            if late.is_empty() {
                break;
            }
            let renewed = join_all(late.iter().map(|late| self.renew(late, invisible, deadline))).await;
            let mut omitted: Vec<&MessageView> = Vec::new();
            for (late, renewed) in late.iter().zip(renewed) {
                match renewed {
                    Some(message) if !follows_any(&message, &omitted) => messages.push(message),
                    _ => omitted.push(&late.message),
                }
            }
            self.sweep.0.lock().late.retain(|late| !follows_any(&late.message, &omitted));
        }
        messages
    }

    async fn renew(
        self: &Arc<Self>,
        late: &Late,
        invisible: Duration,
        deadline: Instant,
    ) -> Option<MessageView> {
        let now = Instant::now();
        let remaining = late.visible_at.start.saturating_duration_since(now);
        if remaining.abs_diff(invisible) <= invisible / TOLERANCE_DIVISOR {
            return Some(late.message.clone());
        }
        let change = self.change_invisible(&late.message, invisible);
        tokio::time::timeout_at(deadline.min(now + RENEWAL_WAIT), change).await.ok()?.ok()
    }

    async fn poll_only_source(&self, receive: &Receive, until: Instant) -> Polled {
        let deadline = until + RECEIVE_MARGIN;
        let result = self.receive_from(receive, until, deadline, deadline).await.map(|batch| batch.messages);
        self.sweep.0.lock().record(&receive.source, &result);
        result
    }

    /// Polls one of several sources. Returns `None` if the poll continues in the background, or an earlier one still does.
    async fn poll_briefly(
        self: &Arc<Self>,
        receive: Receive,
        until: Instant,
        deadline: Instant,
    ) -> Option<Polled> {
        let (source, invisible, now) = (receive.source.clone(), receive.invisible, Instant::now());
        let failing = match self.sweep.0.lock().slow.get(&key(&source)) {
            _ if now >= deadline => return None,
            Some(slow) if slow.is_polling() => return None,
            slow => slow.is_some_and(|slow| slow.error.is_some()),
        };
        let until = if failing { now } else { until.max(now) };
        let (shared, overdue, give_up) = (Arc::clone(self), until + PATIENCE, until + RECEIVE_MARGIN);
        let mut poll =
            Box::pin(
                async move { Ok(shared.receive_from(&receive, until, overdue, give_up).await?.messages) },
            );
        if !failing && let Ok(result) = tokio::time::timeout_at(overdue.min(deadline), &mut poll).await {
            self.sweep.0.lock().record(&source, &result);
            return Some(result);
        }
        self.sweep.0.lock().slow.entry(key(&source)).or_default().polling_until = Some(give_up);
        let shared = Arc::clone(self);
        crate::spawn("overdue-poll", async move {
            let result = poll.await;
            let (mut state, visible_at) =
                (shared.sweep.0.lock(), now + invisible..Instant::now() + invisible);
            state.record(&source, &result);
            state.late.extend(
                result.into_iter().flatten().map(|message| Late { message, visible_at: visible_at.clone() }),
            );
        });
        None
    }

    /// Fails unless each rejection concerns one copy of a topic that has others. Returns whether a topic has moved to
    /// sources that are yet to be polled.
    async fn check_rejections(
        self: &Arc<Self>,
        sources: &[Source],
        rejections: &[(&Source, Cause)],
        since: Instant,
        deadline: Instant,
    ) -> Result<bool, ReceiveError> {
        for (source, cause) in rejections {
            let topic = &source.topic;
            let accepts = |name: &str| {
                !rejections.iter().any(|(other, _)| other.topic == *topic && other.group.name == name)
            };
            if cause.code().is_some_and(concerns_one_copy) {
                if sources.iter().any(|other| other.topic == *topic && accepts(&other.group.name)) {
                    continue;
                }
                let route = self.core.route_newer_than(topic, since, deadline).await;
                if route.is_some_and(|route| route.readable().any(|group| accepts(&group.name))) {
                    return Ok(true);
                }
            }
            self.core.routes.forget(topic);
            return Err(ReceiveError::Refused(cause.clone()));
        }
        Ok(false)
    }
}
