//! The IP address that records and message ids carry for one of this node's advertised addresses.
//!
//! A name is resolved repeatedly, because the DNS record of a new container is often missing or stale at first.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use mq_runtime::tasks::{OnError, Tasks};
use mq_runtime::ticks;
use parking_lot::RwLock;

const INTERVAL: Duration = Duration::from_secs(5);

/// Clones share the address.
#[derive(Clone, Debug)]
pub(crate) struct StoreHost(Arc<RwLock<SocketAddr>>);

impl StoreHost {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self(Arc::new(RwLock::new(address)))
    }

    /// Resolves `host:port`, or falls back to the unspecified address. Blocks.
    pub(crate) fn resolve(address: &str) -> Self {
        let host = Self::new(([0; 4], 0).into());
        host.update(address.to_socket_addrs().into_iter().flatten());
        host
    }

    pub(crate) fn get(&self) -> SocketAddr {
        *self.0.read()
    }

    /// Follows the DNS record of `address` until `tasks` is shut down.
    pub(crate) fn keep_resolving(&self, address: &str, tasks: &Tasks) {
        if address.parse::<SocketAddr>().is_ok() {
            return;
        }
        let (host, address, stop) = (self.clone(), address.to_owned(), tasks.token());
        tasks.spawn("own address", OnError::Log, async move {
            while let Some(found) = stop.run_until_cancelled(tokio::net::lookup_host(&address)).await {
                host.update(found.into_iter().flatten());
                ticks::until_stopped(INTERVAL, &stop).await;
            }
        });
    }

    /// Prefers IPv4, and then the current address, which also outlasts a failed lookup.
    fn update(&self, found: impl Iterator<Item = SocketAddr>) {
        let current = self.get();
        if let Some(best) = found.min_by_key(|address| (address.is_ipv6(), *address != current)) {
            *self.0.write() = best;
        }
    }
}

#[cfg(test)]
mod tests {
    use mq_runtime::shutdown::Shutdown;

    use super::*;

    #[tokio::test]
    async fn a_stale_address_is_replaced_and_a_valid_one_is_kept() {
        let [current, stale] = [1, 9].map(|last| SocketAddr::from(([127, 0, 0, last], 1)));
        let (host, tasks) = (StoreHost::new(stale), Tasks::new(Shutdown::new()));
        host.keep_resolving("localhost:1", &tasks);
        let replaced = async {
            while host.get() != current {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(mq_timing::DEADLINE, replaced).await.expect("resolved again");
        for found in [vec![], vec![stale, current]] {
            host.update(found.into_iter());
            assert_eq!(host.get(), current);
        }
    }
}
