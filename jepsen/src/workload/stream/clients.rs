//! The producers and consumers of the stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::token::ReceiptHandle;
use mq_remoting::{Frame, request, response};
use parking_lot::Mutex;
use rand::Rng;

use super::tally::Tally;
use super::{GROUPS, PRODUCERS};
use crate::body;
use crate::generator::{Pacer, pause};
use crate::history::queues;
use crate::rpc::wire::Draft;
use crate::workload::actor::{Actor, Member, OK, Pull, Receive, Retry, Step, Stop, require};
use crate::workload::driver::Context;
use crate::workload::workers::Worker;

/// Batches grow so that the producers send about this many requests per second.
const REQUESTS_PER_SECOND: u32 = 50;
const POLL: Duration = Duration::from_secs(1);
/// Mean time between the crashes of a consumer. A new one sends a heartbeat, so this must be well below their timeout.
const LIFETIME: Duration = Duration::from_secs(8);
/// The responses of a broker group that is drained or retired: forbidden, or no such topic or group.
const CLOSED: [i32; 8] = [16, 17, 24, 26, 40_300, 40_400, 40_402, 40_403];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Producer,
    Receiver,
    /// The remoting push consumer of a queue.
    Puller(u32),
    RetryPuller,
}

pub(super) struct Client {
    actor: Actor,
    tally: Arc<Mutex<Tally>>,
    role: Role,
    /// Mean batch size of a producer.
    batch: u32,
    pacer: Pacer,
    /// The last offset that this producer got in each queue, and when.
    produced: BTreeMap<u32, (u64, Instant)>,
    /// Where a remoting consumer continues. It has processed everything before.
    position: Option<u64>,
    /// The last offset that it read from the broker, and when.
    stored: Option<(u64, Instant)>,
    crash_at: Instant,
}

impl Client {
    pub(super) fn new(
        context: &Arc<Context>,
        tally: &Arc<Mutex<Tally>>,
        index: u32,
        at: usize,
        role: Role,
    ) -> Self {
        let mut actor = Actor::new(context, &format!("stream-{index}"));
        (actor.at, actor.accepts_rewinds, actor.topic) = (at, true, context.settings.workload.topic());
        actor.group = GROUPS[usize::from(role != Role::Receiver)].to_owned();
        let batch = context.settings.rate.div_ceil(REQUESTS_PER_SECOND).max(3);
        let pacer = Pacer::new(context.settings.rate, (PRODUCERS * batch).into());
        let (tally, crash_at) = (Arc::clone(tally), Instant::now() + LIFETIME);
        Self {
            actor,
            tally,
            role,
            batch,
            pacer,
            produced: BTreeMap::new(),
            position: None,
            stored: None,
            crash_at,
        }
    }

    /// Returns whether the offsets that were valid at `time` still are.
    fn is_current(&self, time: Instant) -> bool {
        let cluster = &self.actor.context.cluster;
        self.actor.at < cluster.lasting_groups() && !cluster.timeline.may_have_lost(time)
    }

    async fn produce(&mut self) -> Step {
        let c = &mut self.actor;
        self.pacer.wait(&mut c.random).await;
        c.at = c.random.random_range(0..c.context.cluster.broker_groups.len());
        let (id, count) = (c.pick(&[0, 1]), c.random.random_range(1..2 * self.batch) as usize);
        let numbers = self.tally.lock().allocate(count);
        let draft = |mid: String| {
            let draft = Draft::varied(&mid, body::encode(&mid, c.random.random_range(0..400)));
            Draft { codec: draft.codec.filter(|_| count < 4), ..draft }
        };
        let mut drafts = Vec::from_iter(numbers.clone().map(|number| format!("s{number}")).map(draft));
        let (sender, queue) = (c.sender(count, false), queues::number(c.at, id));
        for (number, receipt) in numbers.zip(c.send(sender, id, &mut drafts).await?) {
            let (mut tally, offset) = (self.tally.lock(), receipt.offset);
            tally.acknowledge(number);
            tally.place(number, queue, offset, &self.actor.context.cluster.timeline)?;
            if let Some((last, at)) = self.produced.insert(queue, (offset, Instant::now())) {
                require!(
                    offset > last || !self.is_current(at),
                    "order",
                    "s{number} got offset {offset} after {last}"
                );
            }
        }
        Ok(())
    }

    async fn receive(&mut self, is_draining: bool) -> Step {
        let (c, began) = (&mut self.actor, Instant::now());
        let invisible = Some(c.context.settings.invisible);
        let receive = Receive { batch: c.pick(&[32, 256]), invisible, poll: POLL, ..Receive::default() };
        let (messages, target) = (c.receive(&receive).await?, c.context.target());
        self.tally.lock().empty_polls += u64::from(messages.is_empty());
        let (mut numbers, mut deliveries) = (Vec::new(), Vec::new());
        for seen in messages {
            let (mut tally, timeline) = (self.tally.lock(), &c.context.cluster.timeline);
            let number = tally.identify(&seen)?;
            let queue = ReceiptHandle::decode(&seen.handle)
                .map_or(queues::FOREIGN, |handle| target.queue_in(&handle.broker_group, seen.queue));
            tally.place(number, queue, seen.offset, timeline)?;
            tally.receive(number, began, timeline)?;
            if is_draining || seen.attempt > 2 || c.random.random_bool(0.99) {
                numbers.push(number);
                deliveries.push((seen.content.mid, seen.handle));
            }
        }
        if numbers.is_empty() {
            return Ok(());
        }
        let (codes, mut tally) = (c.ack(&deliveries).await, self.tally.lock());
        for (index, number) in numbers.into_iter().enumerate() {
            match &codes {
                // The handle of a lost delivery may succeed without effect.
                Ok(codes) if codes[index] == OK && !c.context.cluster.timeline.may_have_lost(began) => {
                    tally.settle(number, 0)
                }
                Ok(codes) if codes[index] != OK => {}
                _ => tally.maybe_ack(number),
            }
        }
        codes.map(drop)
    }

    /// Joins the group, and returns the offset at which the broker lets this consumer continue.
    async fn resume(&mut self, queue: u32) -> Step<u64> {
        let c = &mut self.actor;
        c.topic = c.context.settings.workload.topic();
        c.join(Member { version: 1, ..Member::default() }).await?;
        if self.role == Role::RetryPuller {
            c.topic = c.retry_topic();
        }
        let offset = c.start_offset(queue).await?;
        if let Some((last, at)) = self.stored.replace((offset, Instant::now())) {
            require!(
                offset >= last || !self.is_current(at),
                "position-lost",
                "the offset fell from {last} to {offset}"
            );
        }
        Ok(offset)
    }

    async fn pull(&mut self, queue: u32, is_draining: bool) -> Step {
        let offset = match self.position {
            Some(position) => position,
            None => self.resume(queue).await?,
        };
        self.position = Some(offset);
        let c = &mut self.actor;
        if c.random.random_bool(0.05) {
            let commit = c.request(request::UPDATE_CONSUMER_OFFSET, queue).with("commitOffset", offset);
            c.remoting(Retry::Safe, Frame { one_way: true, ..commit }, &[response::SYSTEM_ERROR]).await?;
        }
        // A consumer's commit lags behind what it has fetched.
        let (commit, version) = (Some(offset.saturating_sub(c.pick(&[0, 0, 3]))), Some(1));
        let pulled = c
            .pull(Pull {
                remoting: true,
                queue,
                offset,
                batch: 32,
                poll: POLL,
                commit,
                version,
                ..Pull::default()
            })
            .await?;
        self.tally.lock().empty_polls += u64::from(pulled.messages.is_empty());
        // A consumer that crashes has fetched messages that it never processes.
        if !is_draining && Instant::now() > self.crash_at {
            return Ok(());
        }
        require!(
            self.role == Role::RetryPuller || pulled.messages.is_sorted_by_key(|seen| seen.store_ms),
            "order",
            "store times fall after offset {offset}"
        );
        for seen in &pulled.messages {
            let number = self.tally.lock().identify(seen)?;
            if self.role != Role::RetryPuller {
                self.tally.lock().place(
                    number,
                    queues::number(c.at, queue),
                    seen.offset,
                    &c.context.cluster.timeline,
                )?;
            }
            // After a clock step, a retry can take minutes.
            let fails = !is_draining
                && !c.context.settings.cluster.clocks
                && c.random.random_ratio(1, 10 * self.batch);
            // A consumer whose send-back fails retries the message itself.
            if fails && c.send_back(seen, 1, 16).await.is_ok() {
                self.tally.lock().send_backs += 1;
            } else {
                self.tally.lock().settle(number, 1);
            }
        }
        self.position = Some(pulled.next);
        Ok(())
    }

    /// Forgets the position, and sometimes stays away for longer than a member of the group may.
    async fn crash(&mut self, is_draining: bool) {
        self.position = None;
        self.actor.reconnect();
        if !is_draining && self.role != Role::Producer && self.actor.random.random_bool(0.1) {
            tokio::time::sleep(Duration::from_secs(12)).await;
        }
        self.crash_at = Instant::now() + pause(&mut self.actor.random, LIFETIME);
    }
}

impl Worker for Client {
    async fn step(&mut self) {
        let is_draining = self.tally.lock().ended.is_some();
        if Instant::now() > self.crash_at {
            self.crash(is_draining).await;
        }
        self.actor.progressed();
        let result = match self.role {
            Role::Producer => self.produce().await,
            Role::Receiver => self.receive(is_draining).await,
            Role::Puller(queue) => self.pull(queue, is_draining).await,
            Role::RetryPuller => self.pull(0, is_draining).await,
        };
        let cluster = &self.actor.context.cluster;
        // A receive and its ack can concern any broker group.
        let at = if self.role == Role::Receiver { cluster.broker_groups.len() - 1 } else { self.actor.at };
        match result {
            Ok(()) | Err(Stop::Abandoned(_)) => return,
            Err(Stop::Rejected(code, _)) if at >= cluster.lasting_groups() && CLOSED.contains(&code) => {
                self.position = None
            }
            // A fault or restore can remove a member until its next heartbeat, with which a new connection begins.
            Err(Stop::Rejected(response::SUBSCRIPTION_NOT_EXIST, _)) if cluster.timeline.changes() > 0 => {
                self.actor.reconnect()
            }
            Err(violation) => {
                if !std::mem::replace(&mut self.tally.lock().is_violated, true) {
                    self.actor.report(&violation);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
