//! Shows delayed messages when they are due. The leader looks which are, by the group's due time, and proposes this time
//! with their pointers; apply checks each again, so that none is shown early, or twice, whoever leads.

mod abandoned;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::{ItemRef, RecallCommand, RecallResult, TimeCommand};
use mq_protocol::command;
use mq_protocol::message::place::Source;
use mq_protocol::message::properties::{self, name};
use mq_store::item::EncodedItem;
use mq_store::{LogOffset, Term};
use tokio_util::sync::CancellationToken;

use self::abandoned::Abandoned;
use crate::group::consume::read;
use crate::group::{BrokerGroup, encode_command};
use crate::model::BrokerError;
use crate::state::Topic;
use crate::state::pointers::PointerTarget;
use crate::state::schedule::{Due, Entry, time_key};

/// Pointers in one frame: about 10 KiB, below the smallest frame limit that can be set.
pub(super) const POINTERS: usize = 128;
/// Frames that are on their way at the same time: when a slow disk has let many become due, one sync shows them all.
const FRAMES: usize = 8;
/// Longest wait for the commit of one frame.
pub(super) const COMMIT_MAX: Duration = Duration::from_secs(5);
/// After a frame that did not get through, or while the time stands still.
const PAUSE: Duration = Duration::from_millis(50);
/// The time is looked at so often at least while something waits for it.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Looks after the delayed messages of one group until stopped.
pub async fn run(group: Arc<BrokerGroup>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = lead(&group) => {}
    }
}

async fn lead(group: &BrokerGroup) {
    let mut leadership = group.leadership();
    let (mut term, mut abandoned) = (None, Abandoned::default());
    loop {
        let Ok(now) = leadership.wait_for(|now| now.me && now.ready).await.map(|now| now.clone()) else {
            return;
        };
        if term.replace(now.term) != Some(now.term) {
            abandoned = Abandoned::default();
        }
        let Ok(bell) = group.open().map(|open| Arc::clone(&open.view.shared().timers.notifier)) else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let done = async {
            let pause = show_due(group, now.term).await;
            // Also when there is no room to show anything: it makes some.
            let more = abandoned.take_back(group, now.term).await?;
            Ok::<_, BrokerError>(if more { Some(Duration::ZERO) } else { pause? })
        };
        let pause = match done.await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::debug!(group = group.name, %error, "delayed messages were not shown; tried again");
                Some(PAUSE)
            }
        };
        tokio::select! {
            () = sleep(pause) => {}
            () = bell.notified() => {}
            () = abandoned.changed() => {}
            _ = leadership.changed() => {}
        }
    }
}

pub(super) async fn sleep(pause: Option<Duration>) {
    match pause {
        Some(pause) => tokio::time::sleep(pause).await,
        None => std::future::pending().await,
    }
}

/// Shows what is due; gives the time until the next look, `None` = when something comes.
async fn show_due(group: &BrokerGroup, term: Term) -> Result<Option<Duration>, BrokerError> {
    let view = &group.open()?.view;
    loop {
        let due_time = group.raft.due_time().max(view.due_time());
        let timers = Arc::clone(&view.shared().timers);
        let looking = tokio::task::spawn_blocking(move || timers.due(due_time, FRAMES * POINTERS)).await;
        let Due { entries, next } = looking??;
        if entries.is_empty() {
            let left = |next: u64| Duration::from_millis(next.saturating_sub(due_time));
            return Ok(next.map(|next| left(next).clamp(Duration::from_millis(1), LOOK_AGAIN)));
        }
        let deadline = Instant::now() + COMMIT_MAX;
        let mut frames = Vec::with_capacity(FRAMES);
        for entries in entries.chunks(POINTERS) {
            let mut items = vec![encode_command(command::TIME, &TimeCommand { due_time })];
            for entry in entries {
                items.push(pointer(entry)?);
            }
            frames.push(group.raft.propose(term, items, deadline));
        }
        // All of them to their end: what one of them has not shown, the next look finds.
        for shown in join_all(frames).await {
            shown?;
        }
    }
}

fn pointer(entry: &Entry) -> Result<EncodedItem, BrokerError> {
    let damaged = |what: String| BrokerError::Internal { detail: format!("a timer: {what}") };
    let target = PointerTarget::decode(&entry.value).ok_or_else(|| damaged("no target".to_owned()))?;
    let key = time_key(entry.time, entry.id);
    let body = target.pointer(Source::Delay, &key).encode().map_err(|error| damaged(error.to_string()))?;
    Ok(EncodedItem::new(command::PLACE, 0, command::VERSION, &[&body]))
}

impl BrokerGroup {
    /// Takes a delayed message of the topic back; gives its id. OK means that it will never be shown; repeated, too.
    pub async fn recall(
        &self,
        topic: &Topic,
        message: ItemRef,
        term: Term,
        deadline: Instant,
    ) -> Result<String, BrokerError> {
        let command = RecallCommand {
            message: Some(message),
            topic_id: topic.id,
            incarnation: topic.incarnation,
            abandoned: false,
        };
        let item = encode_command(command::RECALL, &command);
        let result = self.propose_one(item, &topic.name, term, deadline).await?;
        let RecallResult { item_offset } = result.recall.unwrap_or_default();
        let records = self.open()?.view.shared().records.clone();
        let reading =
            tokio::time::timeout_at(deadline.into(), read::read(&records, vec![LogOffset(item_offset)]));
        // It is taken back in any case; the id is a courtesy.
        let stored = match reading.await {
            Ok(Ok(mut stored)) => stored.pop().flatten(),
            _ => None,
        };
        let id = stored.and_then(|stored| {
            let properties = stored.properties().ok()?;
            properties::find(&properties, name::UNIQ_KEY).map(str::to_owned)
        });
        Ok(id.unwrap_or_default())
    }
}
