//! A disk that hangs, watched from outside of Raft's core, which hangs with it (D11).

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_store::StoreError;
use tokio::task::JoinHandle;

use crate::context::Owner;
use crate::election::transfer::transfer_leadership;
use crate::network::transport::Transport;

const LOOK: Duration = Duration::from_millis(250);
/// The oldest unflushed write is this old: somebody else shall lead, and a follower says nothing before it is flushed.
const HAND_OVER: Duration = Duration::from_secs(2);
/// This old: leave the network, so that the others elect. The process's Raft port serves all its groups, and goes as a whole.
const SILENCE: Duration = Duration::from_secs(5);
/// This old: the process ends; its sockets would live on in a hung fdatasync.
const END: Duration = Duration::from_secs(10);

/// How long the oldest write has hung, counted in looks: a process that was frozen did not wait for its disk meanwhile.
#[derive(Debug, Default)]
struct Hang {
    write: Option<Instant>,
    age: Duration,
}

impl Hang {
    /// One look, `passed` after the one before; `oldest` is when the oldest unflushed write was issued.
    fn look(&mut self, oldest: Option<Instant>, passed: Duration) -> Duration {
        let same = oldest.is_some() && oldest == self.write;
        self.age = if same { self.age + passed.min(LOOK * 2) } else { Duration::ZERO };
        self.write = oldest;
        self.age
    }
}

/// Runs for the group's whole life.
pub(crate) async fn watch(owner: Arc<dyn Owner>, transport: Arc<Transport>) {
    let cx = owner.context();
    let (mut hang, mut looked) = (Hang::default(), Instant::now());
    let mut silenced = false;
    let mut handing_over: Option<JoinHandle<()>> = None;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(log) = cx.log() else { continue };
        let passed = looked.elapsed();
        looked = Instant::now();
        let age = hang.look(log.oldest_unflushed(), passed);
        cx.endpoint.set_disk_hangs(age > HAND_OVER);
        // Once out of the network there is no way back but a restart, also when the disk answers again.
        if age > END || (silenced && age < SILENCE) {
            let text = format!("a write was not flushed for {} s", age.max(SILENCE).as_secs());
            let source = std::io::Error::new(std::io::ErrorKind::TimedOut, text);
            cx.fatal.raise_store(&StoreError::io("fdatasync", &cx.config.dir, source));
            return;
        }
        if age > SILENCE && !silenced {
            silenced = true;
            tracing::error!(group = %cx.config.group, "disk hangs for {age:?}: leaving the network");
            cx.endpoint.close();
            transport.leave();
        } else if age > HAND_OVER
            && cx.leadership.borrow().me
            && handing_over.as_ref().is_none_or(JoinHandle::is_finished)
        {
            tracing::warn!(group = %cx.config.group, "disk hangs for {age:?}: handing over leadership");
            // Beside the looks: it waits for a core that may hang, too, and they count the time.
            let owner = owner.clone();
            handing_over = Some(cx.runtime.spawn(async move {
                transfer_leadership(owner.context(), None, tokio::time::Instant::now() + LOOK * 4).await.ok();
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frozen_process_is_no_hanging_disk() {
        let (mut hang, write) = (Hang::default(), Instant::now());
        assert_eq!(hang.look(Some(write), LOOK), Duration::ZERO);
        assert_eq!(hang.look(Some(write), Duration::from_secs(60)), LOOK * 2);
        assert_eq!(hang.look(Some(write), LOOK), LOOK * 3);
        assert_eq!(hang.look(Some(write + LOOK), LOOK), Duration::ZERO);
        assert_eq!(hang.look(None, LOOK), Duration::ZERO);
        assert_eq!(hang.look(None, LOOK), Duration::ZERO);
    }
}
