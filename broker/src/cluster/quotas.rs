//! Follows the quotas in the name servers' key-value store, and changes them. The last ones stay in effect in an outage.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{DeleteKvRequest, PutKvRequest};
use mq_protocol::names::resource_key;
use mq_protocol::quota::{self, Kind, NAMESPACE, Quota, Subject};
use mq_runtime::ticks;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio_util::sync::CancellationToken;

use super::admin::check;
use super::kv;
use super::routes::NameServers;
use crate::group::rate::Limiter;
use crate::model::{Error, ErrorCode, Result};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Entry {
    quota: Quota,
    /// By broker group.
    limiters: Mutex<Vec<(String, Arc<Limiter>)>>,
}

#[derive(Debug, Default)]
pub(crate) struct Quotas(ArcSwap<FxHashMap<Subject, Arc<Entry>>>);

impl Quotas {
    /// Follows the key-value store until `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, servers: Arc<NameServers>, stop: CancellationToken) {
        let follow = async {
            let mut known = None;
            while !servers.is_empty() {
                if let Err(error) = self.refresh(&servers, &mut known).await {
                    tracing::debug!(error, "failed to read the quotas");
                }
                ticks::next(POLL_INTERVAL).await;
            }
            std::future::pending::<()>().await;
        };
        stop.run_until_cancelled(follow).await;
    }

    async fn refresh(&self, servers: &NameServers, known: &mut Option<u64>) -> Result<(), String> {
        let revision = Some(kv::revision(servers, NAMESPACE).await?);
        if revision != *known {
            self.install(list(servers).await?);
            *known = revision;
        }
        Ok(())
    }

    /// Replaces all quotas. Those that are unchanged keep their tokens.
    fn install(&self, quotas: Vec<(Subject, Quota)>) {
        let old = self.0.load();
        let entry = |(subject, quota): (Subject, Quota)| {
            let entry =
                old.get(&subject).filter(|entry| entry.quota == quota).cloned().unwrap_or_else(|| {
                    tracing::info!(%subject, quota = quota.encode(), "received a quota");
                    Arc::new(Entry { quota, limiters: Mutex::default() })
                });
            (subject, entry)
        };
        self.0.store(Arc::new(quotas.into_iter().map(entry).collect()));
    }

    /// Returns the quota of a topic or user without a namespace.
    pub(crate) fn get(&self, kind: Kind, name: &str) -> Option<Quota> {
        let all = Some(self.0.load()).filter(|all| !all.is_empty())?;
        all.get(&Subject { kind, name: name.to_owned() }).map(|entry| entry.quota)
    }

    /// Returns the limiter of a topic, user or consumer group in a broker group, if it has a quota.
    pub(crate) fn limiter(
        &self,
        broker_group: &str,
        kind: Kind,
        (namespace, name): (&str, &str),
    ) -> Option<Arc<Limiter>> {
        let all = Some(self.0.load()).filter(|all| !all.is_empty())?;
        let entry = all.get(&Subject { kind, name: resource_key(namespace, name) })?;
        let mut limiters = entry.limiters.lock();
        if let Some((_, limiter)) = limiters.iter().find(|(name, _)| name == broker_group) {
            return Some(Arc::clone(limiter));
        }
        let limiter = Arc::new(Limiter::new(entry.quota));
        limiters.push((broker_group.to_owned(), Arc::clone(&limiter)));
        Some(limiter)
    }

    /// Calls `each` for the limiters that this node has used, with their broker groups.
    pub(crate) fn visit(&self, mut each: impl FnMut(&str, &Subject, &Limiter)) {
        for (subject, entry) in self.0.load().iter() {
            entry.limiters.lock().iter().for_each(|(group, limiter)| each(group, subject, limiter));
        }
    }
}

/// Reads all quotas. Only a name server of an earlier release can have accepted an invalid one.
pub(crate) async fn list(servers: &NameServers) -> Result<Vec<(Subject, Quota)>, String> {
    let entries = kv::list(servers, NAMESPACE).await?.into_iter().filter_map(|entry| {
        let decoded = quota::decode(&entry.key, &entry.value);
        decoded.inspect_err(|error| tracing::warn!(key = entry.key, error, "ignoring an invalid quota")).ok()
    });
    Ok(entries.collect())
}

/// Stores a quota, or without one, deletes it.
pub(crate) async fn store(
    servers: &NameServers,
    subject: &Subject,
    quota: Option<Quota>,
    deadline: Instant,
) -> Result<()> {
    let send = |channel| async move {
        let (namespace, key, mut client) = (NAMESPACE.to_owned(), subject.key(), KvClient::new(channel));
        match quota.map(|quota| quota.encode().into()) {
            Some(value) => client.put_kv(PutKvRequest { namespace, key, value, expected: None }).await,
            None => client.delete_kv(DeleteKvRequest { namespace, key, expected: None }).await,
        }
    };
    let response = servers.try_request(deadline, send).await.map_err(|reason| {
        Error::new(ErrorCode::HaNotAvailable, format!("the quota may not have been changed: {reason}"))
    })?;
    let result = response.result.unwrap_or_default();
    let was_missing = quota.is_none() && !result.changed;
    check(result)?;
    if was_missing { Err(Error::new(ErrorCode::NotFound, format!("{subject} has no quota"))) } else { Ok(()) }
}
