//! The leader of the bare log.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;

use parking_lot::{Condvar, Mutex};

use super::{CHUNK, Frames, Log};

/// Clients are not read while this many bytes wait for the next batch.
const PENDING_MAX: usize = 64 << 20;
/// The leader waits for a follower that lags by this many batches.
const BATCHES_QUEUED_MAX: usize = 64;

/// Messages that one read from a client returned.
struct Waiter {
    end: u64,
    client: Arc<TcpStream>,
    count: u32,
}

#[derive(Default)]
struct State {
    pending: Vec<u8>,
    end: u64,
    waiters: VecDeque<Waiter>,
    /// The leader's position, then the followers'.
    synced: [u64; 3],
}

#[derive(Default)]
struct Leader {
    state: Mutex<State>,
    arrived: Condvar,
    taken: Condvar,
}

/// Serves clients until the disk fails. Everything that arrives during one sync forms the next batch.
pub fn lead(clients: TcpListener, followers: [TcpStream; 2], mut log: Log) -> io::Result<()> {
    let leader = Arc::new(Leader::default());
    let mut outboxes = Vec::new();
    for (member, mut follower) in (1..).zip(followers) {
        follower.set_nodelay(true)?;
        let (leader, responses) = (leader.clone(), follower.try_clone()?);
        spawn(move || leader.read_positions(member, responses));
        let (outbox, batches) = mpsc::sync_channel::<Arc<Vec<u8>>>(BATCHES_QUEUED_MAX);
        spawn(move || batches.iter().try_for_each(|batch| follower.write_all(&batch)));
        outboxes.push(outbox);
    }
    let acceptor = leader.clone();
    spawn(move || {
        loop {
            let (leader, (client, _)) = (acceptor.clone(), clients.accept()?);
            spawn(move || leader.read_messages(Arc::new(client)));
        }
    });
    loop {
        let batch = Arc::new(leader.next_batch());
        outboxes.retain(|outbox| outbox.send(batch.clone()).is_ok());
        leader.synced(0, log.append(&batch)?);
    }
}

fn spawn(work: impl FnOnce() -> io::Result<()> + Send + 'static) {
    thread::spawn(|| work().inspect_err(|error| eprintln!("connection closed: {error}")));
}

impl Leader {
    fn read_messages(&self, client: Arc<TcpStream>) -> io::Result<()> {
        client.set_nodelay(true)?;
        let (mut frames, mut records) = (Frames::new(4, CHUNK), Vec::new());
        loop {
            let mut count = 0;
            let add = |length: &[u8], body: &[u8]| {
                records.extend_from_slice(length);
                records.extend_from_slice(&crc32c::crc32c(body).to_be_bytes());
                records.extend_from_slice(body);
                count += 1;
                Ok(())
            };
            if frames.read(&mut &*client, add)?.is_none() {
                return Ok(());
            }
            let mut state = self.state.lock();
            self.taken.wait_while(&mut state, |state| state.pending.len() >= PENDING_MAX);
            let end = state.end + records.len() as u64;
            state.end = end;
            state.waiters.push_back(Waiter { end, client: client.clone(), count });
            state.pending.append(&mut records);
            drop(state);
            self.arrived.notify_one();
        }
    }

    fn next_batch(&self) -> Vec<u8> {
        let mut state = self.state.lock();
        self.arrived.wait_while(&mut state, |state| state.pending.is_empty());
        self.taken.notify_all();
        std::mem::take(&mut state.pending)
    }

    fn read_positions(&self, member: usize, mut follower: TcpStream) -> io::Result<()> {
        let mut position = [0; 8];
        loop {
            follower.read_exact(&mut position)?;
            self.synced(member, u64::from_be_bytes(position));
        }
    }

    /// Acknowledges the messages that two members have now synced.
    fn synced(&self, member: usize, position: u64) {
        let mut responses: Vec<Waiter> = Vec::new();
        let mut state = self.state.lock();
        state.synced[member] = position;
        let mut positions = state.synced;
        positions.sort_unstable();
        while let Some(waiter) = state.waiters.pop_front_if(|waiter| waiter.end <= positions[1]) {
            match responses.iter_mut().find(|response| Arc::ptr_eq(&response.client, &waiter.client)) {
                Some(response) => response.count += waiter.count,
                None => responses.push(waiter),
            }
        }
        drop(state);
        // Counts add up in any order. A client that has left needs no response.
        for Waiter { client, count, .. } in responses {
            (&*client).write_all(&count.to_be_bytes()).ok();
        }
    }
}
