//! Checks that an idle cluster appends nothing, and that requests cost nothing for unrelated topics, groups and polls.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use mq_client::admin::{Admin, AdminError};
use mq_model::{Checked, require, violation};
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{
    EndSubscriptionRequest, GetConsumerProgressRequest, PutTopicRequest, ResetOffsetRequest,
};
use mq_remoting::{Client, Frame, request, response};

use super::groups::delete_group;
use super::plan::Large;
use super::pull::{FLAG_SUBSCRIPTION, FLAG_SUSPEND};
use super::topics::delete_topic;
use super::wire::{frame, heartbeat};
use super::{Outcome, Run, note, servers, usage};
use crate::random::up_to;

const CROWD: &str = "crowd";
const CROWD_QUEUES: u64 = 1_000;
/// The least cost of several repetitions leaves out background work. These run beside the small population, and at most beside
/// the large one.
const REPETITIONS: Range<usize> = 5..15;
/// Differences of allocated bytes and file operations that count as noise.
const NOISE: [u64; 2] = [64 << 10, 8];

/// The least cost of each request.
type Costs = BTreeMap<&'static str, [u64; 2]>;

fn queue_request(code: i32, group: &str, topic: &str, queue: u64) -> Frame {
    frame(code).with("consumerGroup", group).with("topic", topic).with("queueId", queue)
}

pub fn pull(group: &str, topic: &str, queue: u64, poll: u64) -> Frame {
    let pull = queue_request(request::PULL_MESSAGE, group, topic, queue)
        .with("queueOffset", 0)
        .with("maxMsgNums", 32)
        .with("subscription", "*");
    pull.with("sysFlag", FLAG_SUBSCRIPTION | FLAG_SUSPEND).with("suspendTimeoutMillis", poll)
}

async fn put_topic(admin: &Admin, group: &str, name: String, queues: u64) -> Result<(), AdminError> {
    admin
        .put_topic(PutTopicRequest {
            group: group.to_owned(),
            name,
            queues: Some(queues as u32),
            ..Default::default()
        })
        .await
        .map(drop)
}

async fn concurrently(
    requests: impl Iterator<Item = impl Future<Output = Result<(), AdminError>>>,
) -> Result<(), AdminError> {
    futures::stream::iter(requests).buffer_unordered(16).try_collect().await
}

/// Runs a request, and keeps its cost if that is the least so far.
async fn measure<T>(costs: &mut Costs, name: &'static str, request: impl Future<Output = T>) -> T {
    // Periodic work must not meet the same request each time.
    tokio::time::sleep(up_to(Duration::from_millis(60))).await;
    let (before, result) = (usage::total(), request.await);
    // Its consequences count too.
    tokio::time::sleep(Duration::from_millis(10)).await;
    let (after, least) = (usage::total(), costs.entry(name).or_insert([u64::MAX; 2]));
    *least = [0, 1].map(|kind| least[kind].min(after[kind] - before[kind]));
    result
}

impl Run {
    /// Compares the costs of an application beside a tenth of the seed's population, and beside all of it.
    pub(super) async fn measure_work(&mut self) -> Outcome {
        let (Large::Topics(size) | Large::Groups(size) | Large::Polls(size)) = self.plan.large else {
            return Ok(None);
        };
        self.faults.cancel();
        self.faults.is_suspended = true;
        self.fill_to(0).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let (group, mut small, mut large) = (self.broker_groups[0], Costs::new(), Costs::new());
        note(group);
        self.must("create a topic", async |admin| {
            put_topic(admin, group, CROWD.to_owned(), CROWD_QUEUES.min(size)).await
        })
        .await?;
        self.must("create a topic", async |admin| put_topic(admin, group, format!("{CROWD}-read"), 4).await)
            .await?;
        let polls = self.populate(group, 0..size / 10).await?;
        for _ in 0..REPETITIONS.start {
            self.live(group, &mut small).await?;
        }
        drop(polls);
        let (polls, mut grown) = (self.populate(group, size / 10..size).await?, Vec::new());
        for _ in 0..REPETITIONS.end {
            self.live(group, &mut large).await?;
            grown = Vec::from_iter(small.iter().map(|(name, small)| (*name, *small, large[name])));
            grown.retain(|(_, small, large)| (0..2).any(|kind| large[kind] > 2 * small[kind] + NOISE[kind]));
            if grown.is_empty() {
                break;
            }
        }
        drop(polls);
        tracing::info!(?small, ?large);
        require!(
            Work,
            grown.is_empty(),
            "beside ten times as many, up to {:?}, the bytes and file operations rise: {grown:?}",
            self.plan.large
        );
        self.depopulate(group).await?;
        self.faults.is_suspended = false;
        Ok(Some(String::new()))
    }

    /// Adds members to the population. Returns the connections that hold its polls.
    async fn populate(&mut self, group: &'static str, members: Range<u64>) -> Checked<Vec<Client>> {
        let name = |number| format!("{CROWD}-{number}");
        match self.plan.large {
            Large::Topics(_) => {
                self.must("create topics", async |admin| {
                    concurrently(members.clone().map(|number| put_topic(admin, group, name(number), 4))).await
                })
                .await?;
            }
            Large::Groups(_) => {
                for first in members.clone().step_by(20) {
                    let groups = Vec::from_iter((first..members.end.min(first + 20)).map(name));
                    self.call(
                        (CROWD, group),
                        heartbeat(&name(first), &groups, &[(&format!("{CROWD}-read"), "*")], &[]),
                    )
                    .await?;
                }
            }
            _ => return self.start_polls(group, members.end).await,
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok(Vec::new())
    }

    async fn start_polls(&mut self, group: &'static str, count: u64) -> Checked<Vec<Client>> {
        let (address, mut clients) =
            (self.dice.choose(&self.cluster.brokers).expect("a broker").remoting_address(group), Vec::new());
        let broken = |error: std::io::Error| violation!(Progress, "failed to start long polls: {error}");
        for first in (0..count).step_by(10 * CROWD_QUEUES as usize) {
            let (mut client, mut last) = (Client::connect(&address).await.map_err(broken)?, 0);
            for number in first..count.min(first + 10 * CROWD_QUEUES) {
                let request =
                    pull(&format!("{CROWD}-{}", number / CROWD_QUEUES), CROWD, number % CROWD_QUEUES, 20_000);
                last = client.send(request).await.map_err(broken)?;
            }
            client.timeout = Duration::from_millis(500);
            if let Ok(early) = client.response(last).await {
                return Err(violation!(
                    Rejections,
                    "one of {count} long polls ends early with code {}: {}",
                    early.code,
                    early.remark
                ));
            }
            clients.push(client);
        }
        Ok(clients)
    }

    /// Runs the life of a small application, from the creation of its topic to its deletion.
    async fn live(&mut self, group: &'static str, costs: &mut Costs) -> Checked {
        let (name, admin) = (format!("{CROWD}-probe-{}", self.dice.below(1 << 40)), self.admin.clone());
        let failed = |error: AdminError| violation!(Progress, "an operator's request fails: {error}");
        let own = || (group.to_owned(), name.clone(), name.clone());
        measure(costs, "create a topic", put_topic(&admin, group, name.clone(), 4)).await.map_err(failed)?;
        let send = frame(request::SEND_MESSAGE_V2)
            .with("a", CROWD)
            .with("b", &name)
            .with("e", 0)
            .with("f", 0)
            .with("g", 0)
            .with("h", 0)
            .with_body("probe");
        let pop = queue_request(request::POP_MESSAGE, &format!("{name}-pop"), &name, 0)
            .with("maxMsgNums", 1)
            .with("invisibleTime", 60_000);
        let heartbeat = heartbeat(&name, std::slice::from_ref(&name), &[(&name, "*")], &[]);
        let requests = [
            ("first heartbeat", heartbeat.clone()),
            ("heartbeat", heartbeat),
            ("list members", frame(request::GET_CONSUMER_LIST_BY_GROUP).with("consumerGroup", &name)),
            ("send", send),
            ("query an offset", queue_request(request::QUERY_CONSUMER_OFFSET, &name, &name, 0)),
            ("pull", pull(&name, &name, 0, 1_000)),
            (
                "commit",
                queue_request(request::UPDATE_CONSUMER_OFFSET, &name, &name, 0).with("commitOffset", 1),
            ),
            ("pop", pop.with("pollTime", 0).with("initMode", 0)),
            ("consume stats", frame(request::GET_CONSUME_STATS).with("consumerGroup", &name)),
            ("topic stats", frame(request::GET_TOPIC_STATS_INFO).with("topic", &name)),
            ("groups of a topic", frame(request::QUERY_TOPIC_CONSUME_BY_WHO).with("topic", &name)),
            (
                "unregister",
                frame(request::UNREGISTER_CLIENT).with("clientID", &name).with("consumerGroup", &name),
            ),
        ];
        for (what, request) in requests {
            let reply = measure(costs, what, self.call(("probe", group), request)).await?;
            require!(
                Progress,
                what != "pull" || reply.code == response::SUCCESS,
                "a pull finds nothing: {reply:?}"
            );
        }
        let (broker_group, consumer_group, _) = own();
        let progress =
            GetConsumerProgressRequest { group: broker_group, consumer_group, ..Default::default() };
        measure(costs, "progress", admin.get_consumer_progress(progress)).await.map_err(failed)?;
        let (broker_group, subscription_group, topic) = own();
        let reset = ResetOffsetRequest {
            group: broker_group,
            subscription_group,
            topic,
            to: Some(To::StoreTime(0)),
            ..Default::default()
        };
        measure(costs, "reset", admin.reset_offset(reset)).await.map_err(failed)?;
        let (broker_group, consumer_group, topic) = own();
        let end = EndSubscriptionRequest { group: broker_group, consumer_group, topic, ..Default::default() };
        measure(costs, "unsubscribe", admin.end_subscription(end)).await.map_err(failed)?;
        measure(costs, "delete a group", delete_group(&admin, group, name.clone())).await.map_err(failed)?;
        measure(costs, "delete a topic", delete_topic(&admin, group, name.clone())).await.map_err(failed)
    }

    async fn depopulate(&mut self, group: &'static str) -> Checked {
        self.wire.disconnect_all();
        self.model().disturbed();
        let delete = async |admin: &Admin| {
            let groups =
                admin.subscription_groups(group).await?.into_iter().filter(|info| info.name.contains(CROWD));
            concurrently(groups.map(|info| delete_group(admin, group, info.name))).await?;
            let topics =
                admin.topics(group, false).await?.into_iter().filter(|info| info.name.contains(CROWD));
            concurrently(topics.map(|info| delete_topic(admin, group, info.name))).await
        };
        self.must("delete the population", delete).await
    }

    /// Stops all clients, lets the cluster settle, and expects no further log entry.
    pub(super) async fn idle(&mut self) -> Outcome {
        self.faults.cancel();
        for consumer in 0..self.consumers.len() {
            self.stop_consumer(consumer, true).await?;
        }
        self.wire.disconnect_all();
        self.fill_to(0).await?;
        let (mut ends, mut rounds) = (Vec::new(), 5);
        while ends.len() < rounds {
            tokio::time::sleep(Duration::from_secs(20)).await;
            self.audit(true).await?;
            let now = Vec::from_iter(self.retention.logs.iter().map(|log| log.end));
            if ends.last() == Some(&now) {
                return Ok(Some(String::new()));
            }
            ends.push(now);
            // Each check that finds no remoting producer is postponed by a log entry, until its transaction expires.
            if ends.len() == 3 && self.has_open_transactions().await? {
                self.skip_to(
                    servers::now() + mq_broker::config::LimitsSection::default().transaction_age_ms_max,
                )
                .await?;
                rounds += 3;
            }
        }
        Err(violation!(Work, "the logs of an idle cluster keep growing: {ends:?}"))
    }

    async fn has_open_transactions(&mut self) -> Checked<bool> {
        for group in self.broker_groups.clone() {
            let topics = self.must("read the backlog", async |admin| admin.backlog(group).await).await?;
            if topics.iter().any(|topic| topic.open_transactions > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
