//! The topic workload: creates, resizes, deletes and recreates topics while others send to them and read them.
//!
//! Each topic is in one broker group. It gets a few changes and is then left alone, to be read until the end.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::Workload;
use super::api_client::{Access, ApiClient};
use super::client::WorkloadClient;
use super::driver::{Context, Driver, FINAL_OPERATIONS, PROBE_PROCESS, SCAN_PROCESS};
use super::streak::Streak;
use super::workers::{Worker, Workers};
use crate::body;
use crate::generator::{Pacer, pause};
use crate::history::record::{Kind, Payload};
use crate::history::topics::{Action, TopicChange, TopicOp, TopicRead, TopicSend};
use crate::rpc::topics::TopicCopy;
use crate::rpc::{Connectors, Outgoing, Target};

/// Topics that change at the same time, unless there are more broker groups.
const ADMINS_MIN: usize = 3;
const SENDERS: u64 = 4;
const READERS: u64 = 2;
/// First process number of the administrators.
const ADMIN_PROCESS: u64 = SENDERS + READERS;
/// Changes per topic. Few enough that those with an unknown outcome keep the checker's search small.
const CHANGES: u32 = 12;
const CHANGE_PAUSE: Duration = Duration::from_millis(350);
const READ_PAUSE: Duration = Duration::from_millis(100);
/// Attempts of each final read.
const ATTEMPTS: u32 = 5;

pub(super) const WORKLOAD: Workload = Workload {
    varies_requests: false,
    ..Workload::new(
        "topic",
        "Create, resize, delete and recreate topics; send to them and read them whole",
        |_| Box::<Topics>::default(),
    )
};

/// The topics of a run.
#[derive(Debug, Default)]
struct Catalog {
    all: Vec<TopicCopy>,
    /// The topic that each administrator is changing, and whether it was last known to exist.
    current: Vec<(TopicCopy, bool)>,
}

impl Catalog {
    /// Gives an administrator a new topic.
    fn add(&mut self, admin: usize, broker_group: String) {
        let copy = TopicCopy { topic: format!("jepsen-topic-{}", self.all.len()), broker_group };
        self.all.push(copy.clone());
        match self.current.get_mut(admin) {
            Some(current) => *current = (copy, false),
            None => self.current.push((copy, false)),
        }
    }

    /// Chooses a topic that is changing, usually one that exists.
    fn choose_current(&self, random: &mut ChaCha8Rng) -> TopicCopy {
        let mut choose = || &self.current[random.random_range(0..self.current.len())];
        let choices = [choose(), choose(), choose()];
        choices.into_iter().find(|(_, exists)| *exists).unwrap_or(choices[0]).0.clone()
    }
}

#[derive(Default)]
struct Topics {
    catalog: Arc<Mutex<Catalog>>,
    admins: Workers<Admin>,
    senders: Workers<Sender>,
    readers: Workers<Reader>,
}

impl Topics {
    fn reader(&self, context: &Context, process: u64, nodes: &[(String, String)]) -> Reader {
        Reader { client: ApiClient::new(context, process, nodes), catalog: Arc::clone(&self.catalog) }
    }

    fn sender(&self, context: &Context, process: u64) -> Sender {
        Sender {
            client: context.client(process),
            catalog: Arc::clone(&self.catalog),
            nodes: context.cluster.clients.clone(),
            connectors: context.cluster.connectors.clone(),
            pacer: Pacer::new(context.settings.rate, SENDERS),
            prefix: format!("{}-{process}", context.run),
            counter: 0,
        }
    }
}

#[tonic::async_trait(?Send)]
impl Driver for Topics {
    fn start(&mut self, context: &Context) {
        let (groups, brokers) = (&context.cluster.broker_groups, &context.cluster.brokers);
        let admins = groups.iter().cycle().take(groups.len().max(ADMINS_MIN)).enumerate();
        let admins = admins.map(|(index, group)| {
            self.catalog.lock().add(index, group.clone());
            Admin { reader: self.reader(context, ADMIN_PROCESS + index as u64, brokers), index, changes: 0 }
        });
        self.admins = Workers::start(admins.collect::<Vec<_>>());
        self.senders = Workers::start((0..SENDERS).map(|index| self.sender(context, index)));
        self.readers =
            Workers::start((0..READERS).map(|index| self.reader(context, SENDERS + index, brokers)));
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        tokio::try_join!(self.admins.stop(), self.senders.stop(), self.readers.stop()).map(drop)
    }

    /// Fills a new topic in each broker group, then reads all topics from the leader and from every replica.
    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        let (groups, brokers) = (&context.cluster.broker_groups, &context.cluster.brokers);
        let mut reader = self.reader(context, PROBE_PROCESS, brokers);
        let mut sender = self.sender(context, PROBE_PROCESS + 1);
        let mut acknowledged = FINAL_OPERATIONS;
        for group in groups {
            self.catalog.lock().add(0, group.clone());
            let copy = self.catalog.lock().current[0].0.clone();
            reader.change(&copy, Action::Create(2)).await;
            let mut streak = Streak::new(FINAL_OPERATIONS);
            while streak.needs_more() {
                reader.read(&copy, false).await;
                let is_acknowledged = sender.send(&copy).await;
                streak.record(is_acknowledged, sender.client.last_failure());
            }
            acknowledged = acknowledged.min(streak.acknowledged());
        }
        context.phase("scan");
        let all = self.catalog.lock().all.clone();
        reader.read_all(&all, false).await;
        for (process, node) in (SCAN_PROCESS..).zip(brokers.chunks(1)) {
            self.reader(context, process, node).read_all(&all, true).await;
        }
        context.expect_acknowledged(acknowledged, "sends");
        Ok(())
    }
}

struct Reader {
    client: ApiClient,
    catalog: Arc<Mutex<Catalog>>,
}

impl Reader {
    /// Returns whether the topic exists, if the read succeeds.
    async fn read(&mut self, copy: &TopicCopy, local: bool) -> Option<bool> {
        let read = TopicRead { topic: copy.topic.clone(), local, found: None };
        let request =
            |channel, read| async move { Ok(TopicRead { found: copy.read(channel, local).await?, ..read }) };
        let op = |read| Payload::Topic(TopicOp::TopicRead(read));
        Some(self.client.call(Access::Read, op, read, request).await?.found.is_some())
    }

    async fn read_all(&mut self, copies: &[TopicCopy], local: bool) {
        for copy in copies {
            for _ in 0..ATTEMPTS {
                if self.read(copy, local).await.is_some() {
                    break;
                }
            }
        }
    }

    async fn change(&mut self, copy: &TopicCopy, action: Action) {
        let TopicCopy { topic, broker_group } = copy.clone();
        let change = TopicChange { topic, broker_group, action, changed: false };
        let request = |channel, change| async move {
            Ok(TopicChange { changed: copy.change(channel, action).await?, ..change })
        };
        self.client
            .call(Access::Write, |change| Payload::Topic(TopicOp::TopicChange(change)), change, request)
            .await;
    }
}

impl Worker for Reader {
    async fn step(&mut self) {
        tokio::time::sleep(READ_PAUSE).await;
        let random = self.client.random();
        let copy = {
            let catalog = self.catalog.lock();
            let any = catalog.all[random.random_range(0..catalog.all.len())].clone();
            if random.random_bool(0.3) { any } else { catalog.choose_current(random) }
        };
        let local = random.random_bool(0.3);
        self.read(&copy, local).await;
    }
}

struct Admin {
    reader: Reader,
    index: usize,
    changes: u32,
}

impl Worker for Admin {
    /// Reads before and after the change, so that most messages can be attributed to one incarnation.
    async fn step(&mut self) {
        let copy = self.reader.catalog.lock().current[self.index].0.clone();
        let Some(exists) = self.reader.read(&copy, false).await else { return };
        if self.changes == CHANGES {
            self.changes = 0;
            return self.reader.catalog.lock().add(self.index, copy.broker_group);
        }
        self.changes += 1;
        let random = self.reader.client.random();
        let queues = random.random_range(1..=6);
        let action = match (exists, random.random_range(0..10)) {
            (true, 0..5) | (false, 0) => Action::Delete,
            (true, 5) | (false, 1..7) => Action::Create(queues),
            _ => Action::Put(queues),
        };
        self.reader.change(&copy, action).await;
        let exists = self.reader.read(&copy, false).await == Some(true);
        self.reader.catalog.lock().current[self.index].1 = exists;
        let mean = if exists { CHANGE_PAUSE } else { CHANGE_PAUSE / 5 };
        tokio::time::sleep(mean / 2 + pause(self.reader.client.random(), mean)).await;
    }
}

/// Sends as an official client, without retries.
struct Sender {
    client: WorkloadClient,
    catalog: Arc<Mutex<Catalog>>,
    /// Nodes and their client addresses.
    nodes: Vec<(String, String)>,
    connectors: Connectors,
    pacer: Pacer,
    prefix: String,
    counter: u64,
}

impl Sender {
    /// Returns whether the message was acknowledged.
    async fn send(&mut self, copy: &TopicCopy) -> bool {
        self.counter += 1;
        let mid = format!("{}-{}", self.prefix, self.counter);
        let message = Outgoing::new(&mid, body::encode(&mid, self.client.random.random_range(0..300)));
        let op = |offset| {
            Payload::Topic(TopicOp::TopicSend(TopicSend {
                topic: copy.topic.clone(),
                mid: mid.clone(),
                offset,
            }))
        };
        let at = self.client.choose(self.nodes.len());
        let (node, address) = &self.nodes[at];
        let target = Target {
            topic: copy.topic.clone(),
            broker_groups: vec![copy.broker_group.clone()],
            connectors: self.connectors.clone(),
        };
        let process = self.client.begin(op(None), node);
        let result = match self.client.session(at, address, &target).await {
            Ok(session) => session.with_target(target).send(&message).await,
            Err(error) => Err(error),
        };
        let acknowledged = result.is_ok();
        match result {
            Ok(receipt) => self.client.end(process, Kind::Ok, op(Some(receipt.offset)), node, None),
            Err(error) => self.client.record_failure(process, op(None), node, error).await,
        }
        acknowledged
    }
}

impl Worker for Sender {
    async fn step(&mut self) {
        self.pacer.wait(&mut self.client.random).await;
        let copy = self.catalog.lock().choose_current(&mut self.client.random);
        self.send(&copy).await;
    }
}
