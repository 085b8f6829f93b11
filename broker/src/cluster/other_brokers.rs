//! Finds the brokers outside a group, because producers of the group's topics may be connected to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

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
                let all = match self.servers.get_cluster(LOOKUP_TIMEOUT).await {
                    Ok(cluster) => {
                        let members = cluster.groups.into_iter().flat_map(|group| group.members);
                        Vec::from_iter(members.map(|member| member.api_address).collect::<BTreeSet<_>>())
                    }
                    Err(_) => cached.map(|(_, all)| all).unwrap_or_default(),
                };
                *self.cached.lock() = Some((Instant::now(), all.clone()));
                all
            }
        };
        all.into_iter().filter(|address| !members.contains(address.as_str())).take(BROKERS_MAX).collect()
    }
}
