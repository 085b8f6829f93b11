//! Changes the workload's topic and reads its route and the registered leaders.

use std::collections::BTreeMap;
use std::time::Duration;

use mq_protocol::cluster::BrokerGroupInfo;
use rand::Rng;

use crate::history::meta::{AddQueues, LateReport, MetaOp, RegisteredLeader, Registrations, Route};
use crate::history::record::Payload;
use crate::history::topics::Action;
use crate::rpc::topics::TopicCopy;
use crate::rpc::{Connector, Target, names};
use crate::workload::api_client::{Access, ApiClient};
use crate::workload::driver::{Context, QUEUES};
use crate::workload::workers::Worker;

const READ_PAUSE: Duration = Duration::from_millis(50);
/// Least pause between two changes of one copy of the topic.
const GROW_PAUSE: Duration = Duration::from_millis(200);
/// Changes of one copy in a long run.
const CHANGES: u32 = 500;
/// The most queues that a topic may have.
const QUEUES_MAX: u32 = 1_024;

pub(super) struct RouteReader {
    client: ApiClient,
    /// Only a node may send a heartbeat.
    node: Connector,
    topic: String,
    /// The newest registration seen of each broker group.
    newest: BTreeMap<String, BrokerGroupInfo>,
    /// Replaced registrations whose heartbeat has not been answered yet.
    deposed: BTreeMap<String, BrokerGroupInfo>,
}

impl RouteReader {
    pub(super) fn new(context: &Context, client: ApiClient) -> Self {
        let (node, topic) = (context.cluster.connectors.node.clone(), context.target().topic);
        Self { client, node, topic, newest: BTreeMap::new(), deposed: BTreeMap::new() }
    }

    pub(super) async fn read_route(&mut self, local: bool) -> Option<Route> {
        let op = |route| Payload::Meta(MetaOp::Route(route));
        let request = |channel, _| names::route(channel, &self.topic, local);
        self.client.call(Access::Read, op, Route { local, ..Route::default() }, request).await
    }

    /// Reads the registrations, then repeats the heartbeat of each leader that they show as deposed.
    pub(super) async fn read_registrations(&mut self) {
        let mut groups = Vec::new();
        let found = &mut groups;
        let request = |channel, _| async move {
            let index;
            (index, *found) = names::registrations(channel).await?;
            let leaders = found.iter().map(|group| (group.broker_group.clone(), leader(group)));
            Ok(Registrations { index, leaders: leaders.collect() })
        };
        let op = |registrations| Payload::Meta(MetaOp::Registrations(registrations));
        self.client.call(Access::Read, op, Registrations::default(), request).await;
        for group in groups {
            let name = group.broker_group.clone();
            if self.newest.get(&name).is_none_or(|newest| newest.term < group.term) {
                self.deposed.extend(self.newest.insert(name.clone(), group).map(|old| (name, old)));
            }
        }
        for (name, old) in std::mem::take(&mut self.deposed) {
            if !self.report_late(&old).await {
                self.deposed.insert(name, old);
            }
        }
    }

    /// Returns whether the name servers responded.
    async fn report_late(&mut self, old: &BrokerGroupInfo) -> bool {
        let report = LateReport { broker_group: old.broker_group.clone(), term: old.term, accepted: false };
        let request = |channel, report| async move {
            Ok(LateReport { accepted: names::heartbeat(channel, old.clone()).await?, ..report })
        };
        let op = |report| Payload::Meta(MetaOp::LateReport(report));
        let admin = self.client.replace_connector(self.node.clone());
        let responded = self.client.call(Access::Write, op, report, request).await.is_some();
        self.client.replace_connector(admin);
        responded
    }
}

fn leader(group: &BrokerGroupInfo) -> RegisteredLeader {
    let member = group.members.iter().find(|member| member.node_id == group.leader_id);
    let member = member.cloned().unwrap_or_default();
    RegisteredLeader { term: group.term, node: member.node, address: member.client_address }
}

impl Worker for RouteReader {
    async fn step(&mut self) {
        tokio::time::sleep(READ_PAUSE).await;
        match self.client.random().random_range(0..4) {
            0 => self.read_registrations().await,
            choice => _ = self.read_route(choice == 1).await,
        }
    }
}

/// Adds one queue at a time to each copy of the topic, so that the number of queues orders its versions.
pub(super) struct Grower {
    client: ApiClient,
    target: Target,
    pause: Duration,
    turn: usize,
    queues: u32,
    /// The greatest acknowledged number of queues, by broker group.
    acknowledged: BTreeMap<String, u32>,
}

impl Grower {
    pub(super) fn new(context: &Context, process: u64) -> Self {
        let client = ApiClient::new(context, process, &context.cluster.brokers);
        let pause =
            GROW_PAUSE.max(context.settings.time_limit / CHANGES) / context.settings.cluster.groups.into();
        Self {
            client,
            target: context.target(),
            pause,
            turn: 0,
            queues: QUEUES + 1,
            acknowledged: BTreeMap::new(),
        }
    }

    /// Returns whether the route includes all acknowledged changes.
    pub(super) fn is_shown_by(&self, route: &Route) -> bool {
        let mut acknowledged = self.acknowledged.iter();
        acknowledged.all(|(group, queues)| route.copies.get(group).is_some_and(|copy| copy.queues >= *queues))
    }
}

impl Worker for Grower {
    async fn step(&mut self) {
        let groups = &self.target.broker_groups;
        tokio::time::sleep(self.pause).await;
        let (broker_group, queues) = (groups[self.turn].clone(), self.queues);
        self.turn = (self.turn + 1) % groups.len();
        self.queues = (queues + u32::from(self.turn == 0)).min(QUEUES_MAX);
        let copy = TopicCopy { topic: self.target.topic.clone(), broker_group: broker_group.clone() };
        let request =
            |channel, add| async move { copy.change(channel, Action::Put(queues)).await.map(|_| add) };
        let op = |add| Payload::Meta(MetaOp::AddQueues(add));
        if let Some(add) =
            self.client.call(Access::Write, op, AddQueues { broker_group, queues }, request).await
        {
            self.acknowledged.insert(add.broker_group, queues);
        }
    }
}
