//! This node's part in a live migration from RocketMQ: it follows the state that `mqadmin migrate` stores, and registers
//! its broker groups in RocketMQ's name servers.

mod pauses;
pub(crate) mod registration;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::health::Finding;
use mq_protocol::names::RETRY_PREFIX;
use mq_remoting::listings::Route;
use mq_remoting::migration::{Migration, Move, STATE, topic_key};
use mq_remoting::peer::Peer;
use mq_remoting::routes::{READ_ONLY_GROUPS, STABLE_ADDRESSES};
use mq_remoting::{Frame, fastjson, request, response};
use mq_runtime::{host_port, ticks};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::pauses::Pauses;
use crate::cluster::kv::{self, list};
use crate::cluster::routes::NameServers;

const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Sends to an ordered topic fail until its next stage is published.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(250);
/// A client waits 3 s for its assignment.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// The entries of the key-value store that decide a registration.
#[derive(Debug, Default, PartialEq, Eq)]
struct Settings {
    migration: Migration,
    stable_addresses: BTreeMap<String, String>,
    read_only_groups: BTreeSet<String>,
}

/// The last known state of the migration. It stays in effect while the name servers have no quorum.
#[derive(Debug, Default)]
pub(crate) struct MigrationView {
    settings: watch::Sender<Option<Arc<Settings>>>,
    /// RocketMQ's name servers, in the order in which route queries try them.
    peers: Mutex<Vec<Arc<Peer>>>,
    pauses: Mutex<Pauses>,
}

impl MigrationView {
    /// Follows the key-value store until `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, servers: Arc<NameServers>, stop: CancellationToken) {
        let follow = async {
            let mut revision = None;
            loop {
                if let Err(error) = self.refresh(&servers, &mut revision).await {
                    tracing::debug!(error, "failed to read the state of the migration");
                }
                ticks::next(if self.is_active() { ACTIVE_INTERVAL } else { IDLE_INTERVAL }).await;
            }
        };
        stop.run_until_cancelled(follow).await;
    }

    pub(crate) fn is_active(&self) -> bool {
        self.settings.borrow().is_some()
    }

    /// Returns whether RaftMQ's copy of a topic must stay unreadable, by the last known state.
    pub(crate) fn holds(&self, namespace: &str, topic: &str) -> bool {
        let settings = self.current().filter(|_| namespace.is_empty());
        settings.is_some_and(|settings| settings.migration.topics.get(topic).is_some_and(Move::holds_raftmq))
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.pauses.lock().findings(Instant::now())
    }

    fn current(&self) -> Option<Arc<Settings>> {
        self.settings.borrow().clone()
    }

    async fn refresh(&self, servers: &NameServers, revision: &mut Option<u64>) -> Result<(), String> {
        let latest = Some(kv::revision(servers, STATE).await?);
        if latest == *revision {
            return Ok(());
        }
        match Migration::decode(&list(servers, STATE).await?) {
            Ok(None) => self.adopt(None),
            Ok(Some(migration)) => {
                let (stable, read_only) =
                    tokio::try_join!(list(servers, STABLE_ADDRESSES), list(servers, READ_ONLY_GROUPS))?;
                let stable = stable
                    .into_iter()
                    .map(|entry| (entry.key, String::from_utf8_lossy(&entry.value).into_owned()));
                self.adopt(Some(Settings {
                    migration,
                    stable_addresses: stable
                        .filter(|(_, address)| host_port::check(address).is_ok())
                        .collect(),
                    read_only_groups: read_only.into_iter().map(|entry| entry.key).collect(),
                }));
            }
            Err(error) => tracing::warn!(error, "ignoring a change of the migration"),
        }
        *revision = latest;
        Ok(())
    }

    fn adopt(&self, new: Option<Settings>) {
        let old = self.current();
        if name_servers(old.as_deref()) != name_servers(new.as_ref()) {
            let addresses = name_servers(new.as_ref());
            tracing::info!(name_servers = ?addresses, "the source of the migration changed");
            *self.peers.lock() =
                addresses.iter().map(|address| Arc::new(Peer::new(address, ROUTE_TIMEOUT, None))).collect();
        }
        if old.as_deref() != new.as_ref() {
            self.pauses.lock().update(new.as_ref().map(|settings| &settings.migration), Instant::now());
            self.settings.send_replace(new.map(Arc::new));
        }
    }

    /// Returns a topic's route in RocketMQ's name servers, or `None` if RaftMQ's own route applies.
    pub(crate) async fn shared_route(&self, topic: &str) -> Result<Option<Route>, String> {
        let is_shared = |Migration { source, topics }: &Migration| {
            !source.name_servers.is_empty() && (topics.contains_key(topic) || topic.starts_with(RETRY_PREFIX))
        };
        let Some(settings) = self.current().filter(|settings| is_shared(&settings.migration)) else {
            return Ok(None);
        };
        let (peers, mut errors) = (self.peers.lock().clone(), Vec::new());
        for peer in peers {
            match query(&peer, Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", topic)).await {
                Ok(route) => return Ok(Some(route)),
                Err(error) => errors.push(format!("{}: {error}", peer.address())),
            }
            self.peers.lock().sort_by_key(|other| Arc::ptr_eq(other, &peer));
        }
        if settings.migration.source.finished { Ok(None) } else { Err(errors.join("; ")) }
    }
}

/// Like [`MigrationView::holds`], but asks the name servers.
pub(crate) async fn holds_now(servers: &NameServers, topic: &str) -> Result<bool, String> {
    if servers.is_empty() {
        return Ok(false);
    }
    let Some(entry) = kv::get(servers, STATE, &topic_key(topic)).await? else { return Ok(false) };
    serde_json::from_slice(&entry.value)
        .map(|state: Move| state.holds_raftmq())
        .map_err(|error| error.to_string())
}

fn name_servers(settings: Option<&Settings>) -> &[String] {
    settings.map_or(&[], |settings| &settings.migration.source.name_servers)
}

async fn call(peer: &Peer, request: Frame) -> Result<Frame, String> {
    match peer.call(request).await.map_err(|error| error.to_string())? {
        frame if frame.code == response::SUCCESS => Ok(frame),
        Frame { code, remark, .. } => Err(format!("response code {code}: {remark}")),
    }
}

async fn query<T: DeserializeOwned>(peer: &Peer, request: Frame) -> Result<T, String> {
    fastjson::parse(&String::from_utf8_lossy(&call(peer, request).await?.body))
}
