//! Finds the gateways and the brokers outside a group, because clients of the group's topics may be connected to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::published;
use crate::cluster::routes::NameServers;

const CACHE_TTL: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
const BROKERS_MAX: usize = 64;

/// A cache of the cluster's broker addresses, fetched from the name servers.
#[derive(Debug)]
pub struct OtherBrokers {
    servers: Arc<NameServers>,
    cached: Mutex<Option<(Instant, Vec<String>)>>,
}

impl OtherBrokers {
    /// Creates an empty cache that is filled on first use.
    pub fn new(servers: Arc<NameServers>) -> Self {
        Self { servers, cached: Mutex::new(None) }
    }

    /// Returns the API addresses of brokers not in `members`. Uses stale addresses while no name server
    /// responds.
    pub(crate) async fn except(&self, members: &BTreeSet<&str>) -> Vec<String> {
        let cached = self.cached.lock().clone();
        let all = match cached {
            Some((fetched, all)) if fetched.elapsed() < CACHE_TTL => all,
            cached => {
                let gateways = published::gateways(&self.servers, Instant::now() + LOOKUP_TIMEOUT);
                let known = || cached.iter().flat_map(|(_, all)| all.clone()).collect();
                let (cluster, gateways) = tokio::join!(self.servers.get_cluster(LOOKUP_TIMEOUT), gateways);
                let members = cluster.map(|cluster| {
                    cluster
                        .groups
                        .iter()
                        .flat_map(|group| group.data_members())
                        .map(|member| member.api_address.clone())
                        .collect()
                });
                let found: [Vec<_>; 2] =
                    [members.unwrap_or_else(|_| known()), gateways.unwrap_or_else(known)];
                let all = Vec::from_iter(found.into_iter().flatten().collect::<BTreeSet<_>>());
                *self.cached.lock() = Some((Instant::now(), all.clone()));
                all
            }
        };
        all.into_iter().filter(|address| !members.contains(address.as_str())).take(BROKERS_MAX).collect()
    }
}
