//! Keeps a member registered in each of RocketMQ's name servers.
//!
//! A name server ties an address to its connection, and removes a broker group with its last address. It also ignores some
//! registrations without an error, and RocketMQ 4 lets a deposed leader replace its successor. So every member reads the
//! list of brokers back and corrects it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mq_node::health::{NODE_TASKS, Task};
use mq_protocol::plan::Queues;
use mq_raft::{GroupStatusView, Quorum};
use mq_remoting::listings::{ClusterInfo, MASTER_ID};
use mq_remoting::peer::Peer;
use mq_remoting::{Frame, request};
use mq_runtime::{random, ticks};
use serde_json::{Map, json};
use tokio_util::sync::CancellationToken;

use super::topics::{self, Inputs, Table};
use super::{MigrationView, Settings, call, name_servers, query};
use crate::group::{BrokerGroup, Groups};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Generous, because a timeout closes the connection and so ends the registration.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to stay out of a restarted name server that RocketMQ's brokers, which register every 30 s, have not reached.
/// Clients keep their routes while it has none, but would adopt one that lacks RocketMQ's queues.
const RESTART_GRACE: Duration = Duration::from_secs(40);

/// Registers this node's member of a broker group.
pub(crate) struct Registrar {
    pub cluster: String,
    pub broker_group: String,
    /// Its remoting `host:port`.
    pub address: String,
    pub groups: Arc<Groups>,
    pub migration: Arc<MigrationView>,
    /// Cancelled at the start of a planned stop.
    pub leaving: CancellationToken,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Registration {
    id: u64,
    address: String,
    /// RocketMQ 5 gives a contested id to the higher one. It is 0 unless the member leads.
    term: u64,
    /// The topic for automatic creation, once RocketMQ's brokers have stopped.
    template: Option<(String, Queues)>,
    /// RocketMQ's cluster names, under which the broker group is also listed once RocketMQ's brokers have stopped.
    aliases: BTreeSet<String>,
}

/// The last registration in a name server.
struct Sent {
    registration: Registration,
    topics: Table,
    /// The latest from which `topics` follow. Rebuilding a large table in every round would keep a thread busy.
    inputs: Inputs,
    at: Instant,
}

/// The connection to one name server.
struct Connection {
    peer: Peer,
    /// Since when the name server has responded.
    since: Instant,
    sent: Option<Sent>,
    /// Whether the migration is finished and the name server lists no broker of RocketMQ.
    has_replaced_source: bool,
    /// When it last listed one. An alias cannot be withdrawn, so it must not be registered during a broker's restart.
    source_seen: Instant,
    /// By cluster name. When a connection closes, RocketMQ 5 looks for only one of its registrations, which must be the real one.
    alias_peers: BTreeMap<String, Peer>,
}

impl Connection {
    fn new(address: &str) -> Self {
        let (peer, since) = (Peer::new(address, TIMEOUT, None), Instant::now());
        Self {
            peer,
            since,
            sent: None,
            has_replaced_source: false,
            source_seen: since,
            alias_peers: BTreeMap::new(),
        }
    }
}

impl Registrar {
    /// Registers whenever there is a migration, until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut settings = self.migration.settings.subscribe();
        let follow = async {
            let (mut active, mut registrations) = (BTreeSet::new(), FuturesUnordered::new());
            loop {
                for address in name_servers(settings.borrow_and_update().as_deref()) {
                    if active.insert(address.clone()) {
                        registrations.push(self.keep_registered(address.clone()));
                    }
                }
                tokio::select! {
                    Some(address) = registrations.next() => {
                        active.remove(&address);
                    }
                    _ = settings.changed() => {}
                }
            }
        };
        stop.run_until_cancelled(follow).await;
    }

    /// Returns `name_server` once the migration no longer lists it.
    ///
    /// It finishes its round first: a name server that sees the close before it executes a registration keeps the address for 120 s.
    async fn keep_registered(&self, name_server: String) -> String {
        let (mut connection, mut is_failing) = (Connection::new(&name_server), false);
        let mut settings = self.migration.settings.subscribe();
        while name_servers(settings.borrow_and_update().as_deref()).contains(&name_server) {
            let result = self.round(&mut connection).await;
            if let Err(error) = &result {
                connection.since = Instant::now();
                if !is_failing {
                    tracing::warn!(
                        group = self.broker_group,
                        name_server,
                        error,
                        "failed to register with RocketMQ"
                    );
                }
            }
            is_failing = result.is_err();
            let subject = format!("{} with RocketMQ's name server {name_server}", self.broker_group);
            NODE_TASKS.record_for(Task::auxiliary("register"), &subject, result.err());
            tokio::select! {
                () = ticks::next(CHECK_INTERVAL) => {}
                _ = settings.changed() => {}
            }
        }
        name_server
    }

    fn serves(&self, group: &BrokerGroup) -> bool {
        let status = group.raft.status();
        let is_voter = status.members.iter().any(|member| member.id == status.node_id && member.voter);
        let has_ended = status.quorum == Quorum::Removed || group.has_stopped() || group.is_retired();
        is_voter && !has_ended && (group.leads() || !self.leaving.is_cancelled())
    }

    async fn round(&self, connection: &mut Connection) -> Result<(), String> {
        let Some(group) = self.groups.named(&self.broker_group).filter(|group| self.serves(group)) else {
            *connection = Connection::new(connection.peer.address());
            return Ok(());
        };
        let ClusterInfo { mut brokers } =
            query(&connection.peer, Frame::request(request::GET_BROKER_CLUSTER_INFO)).await?;
        let Some(settings) = self.migration.current() else { return Ok(()) };
        let source = &settings.migration.source;
        if !source.name_servers.iter().any(|address| address == connection.peer.address()) {
            return Ok(());
        }
        if brokers.is_empty() && !source.finished && connection.since.elapsed() < RESTART_GRACE {
            return Ok(());
        }
        let has_source = brokers.values().any(|broker| broker.cluster != self.cluster);
        if has_source {
            connection.source_seen = Instant::now();
        }
        connection.has_replaced_source = source.finished
            && !has_source
            && (connection.has_replaced_source || connection.since.elapsed() >= RESTART_GRACE);
        let own = brokers.remove(&group.name);
        if source.masters.contains(&group.name) || own.as_ref().is_some_and(|own| own.cluster != self.cluster)
        {
            // After a restart of the name server, an alias may have been registered first.
            connection.alias_peers.clear();
            return Err("a RocketMQ broker has the name of this broker group".to_owned());
        }
        let (listed, status) = (own.unwrap_or_default().addresses, group.raft.status());
        if let Some(mut wanted) = self.wanted(&settings, group, &status, &listed) {
            if connection.has_replaced_source && wanted.id == MASTER_ID {
                wanted.template = topics::template(&settings, group);
                if connection.source_seen.elapsed() >= RESTART_GRACE {
                    wanted.aliases.clone_from(&source.clusters);
                }
            }
            let is_listed = listed.get(&wanted.id) == Some(&wanted.address);
            let is_current =
                |sent: &Sent| is_listed && sent.registration == wanted && sent.at.elapsed() < RENEW_INTERVAL;
            let inputs = Inputs::read(&settings, group);
            if !connection.sent.as_ref().is_some_and(|sent| is_current(sent) && sent.inputs == inputs) {
                let Some(topics) = self.table(&settings, group, &wanted, connection.sent.as_ref()) else {
                    return Ok(());
                };
                match &mut connection.sent {
                    Some(sent) if is_current(sent) && sent.topics == topics => sent.inputs = inputs,
                    _ => {
                        let next = Sent { registration: wanted, topics, inputs, at: Instant::now() };
                        return self.register(connection, next).await;
                    }
                }
            }
        }
        // Clients send heartbeats to every address of a route, and stall on a dead one.
        let is_obsolete = |id: u64| {
            settings.stable_addresses.contains_key(&group.name)
                || status.unreachable.contains_key(&id)
                || status.members.iter().all(|member| member.id != id)
        };
        for (&id, address) in &listed {
            if group.leads() && id != MASTER_ID && *address != self.address && is_obsolete(id) {
                call(&connection.peer, self.request(request::UNREGISTER_BROKER, &self.cluster, id, address))
                    .await?;
            }
        }
        Ok(())
    }

    /// Returns the topics of a registration, unless the group is not open.
    fn table(
        &self,
        settings: &Settings,
        group: &BrokerGroup,
        wanted: &Registration,
        sent: Option<&Sent>,
    ) -> Option<Table> {
        let mut table = topics::predefined(&self.cluster, &group.name);
        if wanted.id == MASTER_ID {
            table.extend(topics::published(settings, group, &group.open().ok()?.view));
            table.extend(wanted.template.clone());
            // A name server keeps a topic that a later table omits.
            for (name, queues) in sent.into_iter().flat_map(|sent| &sent.topics) {
                if !table.contains_key(name) {
                    table.insert(name.clone(), Queues { permission: 0, ..*queues });
                }
            }
        }
        Some(table)
    }

    async fn register(&self, connection: &mut Connection, next: Sent) -> Result<(), String> {
        call(&connection.peer, self.encode(&self.cluster, &next)).await?;
        let sent = connection.sent.insert(next);
        for alias in &sent.registration.aliases {
            let open = || Peer::new(connection.peer.address(), TIMEOUT, None);
            call(connection.alias_peers.entry(alias.clone()).or_insert_with(open), self.encode(alias, sent))
                .await?;
        }
        Ok(())
    }

    fn wanted(
        &self,
        settings: &Settings,
        group: &BrokerGroup,
        status: &GroupStatusView,
        listed: &BTreeMap<u64, String>,
    ) -> Option<Registration> {
        let (stable, leads) = (settings.stable_addresses.get(&group.name), group.leads());
        let (address, master) = (stable.unwrap_or(&self.address).clone(), listed.get(&MASTER_ID));
        // Every member forwards, so any can stand in until a leader replaces it. One without a quorum may have missed a stage.
        if leads || listed.is_empty() || master.is_none() && status.quorum != Quorum::Lost {
            group.open().ok()?;
            return Some(Registration {
                id: MASTER_ID,
                address,
                term: if leads { status.term.0 } else { 0 },
                template: None,
                aliases: BTreeSet::new(),
            });
        }
        let is_slave = stable.is_none() && master != Some(&address) && status.quorum == Quorum::Reached;
        is_slave.then_some(Registration {
            id: status.node_id,
            address,
            term: 0,
            template: None,
            aliases: BTreeSet::new(),
        })
    }

    fn request(&self, code: i32, cluster: &str, id: u64, address: &str) -> Frame {
        Frame::request(code)
            .with("clusterName", cluster)
            .with("brokerName", &self.broker_group)
            .with("brokerId", id)
            .with("brokerAddr", address)
    }

    fn encode(&self, cluster: &str, Sent { registration, topics, .. }: &Sent) -> Frame {
        let Registration { id, address, term, .. } = registration;
        let config = |(name, Queues { read, write, permission }): (&String, &Queues)| {
            (
                name.clone(),
                json!({ "topicName": name, "readQueueNums": read, "writeQueueNums": write, "perm": permission }),
            )
        };
        // A name server applies a table only if its version differs from the last one of that address.
        let version = json!({ "stateVersion": term, "timestamp": 0, "counter": random::u64() >> 1 });
        let table =
            json!({ "dataVersion": version, "topicConfigTable": Map::from_iter(topics.iter().map(config)) });
        self.request(request::REGISTER_BROKER, cluster, *id, address)
            .with("haServerAddr", address)
            .with("compressed", false)
            .with("bodyCrc32", 0)
            .with_json(&json!({ "filterServerList": [], "topicConfigSerializeWrapper": table }))
    }
}
