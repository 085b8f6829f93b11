//! Reads one queue ahead of the application. Pulls have no effect in the broker, so they can be cancelled at any time.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::Pull;
use super::rpc::Pulled;
use crate::consumer::receive::Source;
use crate::consumer::sources::{Failures, pause_after};
use crate::message::MessageView;

/// Minimum duration of a pull that finds nothing. A broker that is stopping ends every pull at once.
const EMPTY_PULL_MIN: Duration = Duration::from_millis(25);

/// Buffers at most two responses. Dropping it stops the pulls.
#[derive(Debug)]
pub(super) struct Reader {
    current: Option<Pulled>,
    next: mpsc::Receiver<Pulled>,
}

impl Reader {
    pub(super) fn start(pull: &Arc<Pull>, source: &Source, queue: u32, offset: u64) -> Self {
        let ((sender, next), pull, source) = (mpsc::channel(1), Arc::clone(pull), source.clone());
        crate::spawn("pull", async move {
            tokio::select! {
                () = sender.closed() => {}
                () = read(&pull, &source, queue, offset, &sender) => {}
            }
        });
        Self { current: None, next }
    }

    /// Moves buffered messages to `messages` until it has `max`, and advances `position` past them.
    pub(super) fn take(&mut self, messages: &mut Vec<MessageView>, max: usize, position: &mut u64) {
        while messages.len() < max
            && let Some(mut pulled) = self.current.take().or_else(|| self.next.try_recv().ok())
        {
            messages.extend(pulled.messages.by_ref().take(max - messages.len()));
            *position =
                pulled.messages.as_slice().first().map_or(pulled.next_offset, MessageView::queue_offset);
            self.current = (pulled.messages.len() > 0).then_some(pulled);
        }
    }
}

async fn read(pull: &Pull, source: &Source, queue: u32, mut offset: u64, sender: &mpsc::Sender<Pulled>) {
    let mut failures = Failures::default();
    while let Ok(room) = sender.reserve().await {
        let started = Instant::now();
        match pull.shared.pull(source, queue, offset).await.inspect(|_| failures.clear()) {
            Ok(pulled) if pulled.next_offset == offset => sleep_until(started + EMPTY_PULL_MIN).await,
            Ok(pulled) => {
                offset = pulled.next_offset;
                room.send(pulled);
                pull.changed.notify_one();
            }
            Err(error) => {
                let pause = pause_after(&error);
                if failures.record(&pull.shared, source, &error, started) {
                    pull.report(error);
                }
                sleep(pause).await;
            }
        }
    }
}
