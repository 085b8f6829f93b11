//! Detects a hung or failed disk. Runs outside the Raft core, which hangs together with the disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_runtime::ticks;
use mq_store::StoreError;
use tokio::task::JoinHandle;

use crate::context::Owner;
use crate::election::transfer::transfer_leadership;
use crate::server::transport::Transport;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Age of the oldest unflushed write at which a leader transfers leadership and a follower stops
/// acknowledging heartbeats.
const TRANSFER_AFTER: Duration = Duration::from_secs(2);
/// Age at which the node closes its Raft port, for all groups, so that the other members elect a leader.
const DISCONNECT_AFTER: Duration = Duration::from_secs(5);
/// Age at which the process exits. Its sockets would otherwise stay open during a hung fdatasync.
const FAIL_AFTER: Duration = Duration::from_secs(10);

/// Age of the oldest unflushed write, accumulated per poll so that a process pause does not count.
#[derive(Debug, Default)]
struct Stall {
    write: Option<Instant>,
    age: Duration,
}

impl Stall {
    /// Updates and returns the age. `oldest` is when the oldest unflushed write was issued.
    fn poll(&mut self, oldest: Option<Instant>, elapsed: Duration) -> Duration {
        let same = oldest.is_some() && oldest == self.write;
        self.age = if same { self.age + elapsed.min(POLL_INTERVAL * 2) } else { Duration::ZERO };
        self.write = oldest;
        self.age
    }
}

/// Runs for the lifetime of the group.
pub(crate) async fn watch(owner: Arc<dyn Owner>, transport: Arc<Transport>) {
    let cx = owner.context();
    let (mut stall, mut last_poll) = (Stall::default(), Instant::now());
    let mut disconnected = false;
    let mut transfer: Option<JoinHandle<()>> = None;
    loop {
        ticks::next(POLL_INTERVAL).await;
        // An invitation, or a read that records corruption, reports its error only to its caller.
        if let Some(error) = cx.files.meta_failure() {
            return cx.fatal.raise_store(error);
        }
        let Some(log) = cx.log() else { continue };
        let elapsed = last_poll.elapsed();
        last_poll = Instant::now();
        let age = stall.poll(log.oldest_unflushed(), elapsed);
        cx.endpoint.set_disk_hung(age > TRANSFER_AFTER);
        // A node that left the network must restart, even if the disk recovers.
        if age > FAIL_AFTER || (disconnected && age < DISCONNECT_AFTER) {
            let text = format!("a write was not flushed for {} s", age.max(DISCONNECT_AFTER).as_secs());
            let source = std::io::Error::new(std::io::ErrorKind::TimedOut, text);
            cx.fatal.raise_store(&StoreError::io("fdatasync", &cx.config.dir, source));
            return;
        }
        if age > DISCONNECT_AFTER && !disconnected {
            disconnected = true;
            tracing::error!(group = %cx.config.group, ?age, "disk is hung; leaving the network");
            cx.endpoint.close();
            transport.leave();
        } else if age > TRANSFER_AFTER
            && cx.leadership.borrow().me
            && transfer.as_ref().is_none_or(JoinHandle::is_finished)
        {
            tracing::warn!(group = %cx.config.group, ?age, "disk is hung; transferring leadership");
            // In the background: the transfer waits for the core, which may hang too, and polling must
            // continue.
            let owner = owner.clone();
            transfer = Some(cx.runtime.spawn(async move {
                transfer_leadership(owner.context(), None, tokio::time::Instant::now() + POLL_INTERVAL * 4)
                    .await
                    .ok();
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_pause_does_not_count_as_disk_stall() {
        let (mut stall, write) = (Stall::default(), Instant::now());
        assert_eq!(stall.poll(Some(write), POLL_INTERVAL), Duration::ZERO);
        assert_eq!(stall.poll(Some(write), Duration::from_secs(60)), POLL_INTERVAL * 2);
        assert_eq!(stall.poll(Some(write), POLL_INTERVAL), POLL_INTERVAL * 3);
        assert_eq!(stall.poll(Some(write + POLL_INTERVAL), POLL_INTERVAL), Duration::ZERO);
        assert_eq!(stall.poll(None, POLL_INTERVAL), Duration::ZERO);
        assert_eq!(stall.poll(None, POLL_INTERVAL), Duration::ZERO);
    }
}
