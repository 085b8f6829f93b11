//! Brokers that are no members of a group: producers of its topics may be connected there.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::GetClusterRequest;
use mq_protocol::cluster::registry_client::RegistryClient;
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::cluster::routes::NameServers;

/// What the name servers said is as good as new for so long.
const KEPT: Duration = Duration::from_secs(5);
const ASK_MAX: Duration = Duration::from_secs(1);
/// Brokers of one answer.
const MAX: usize = 64;

/// The brokers of the cluster, as the name servers list them.
#[derive(Debug)]
pub struct OtherBrokers {
    servers: Arc<NameServers>,
    known: Mutex<Option<(Instant, Vec<String>)>>,
}

impl OtherBrokers {
    /// Nobody is asked before somebody wants to know.
    pub fn new(servers: Arc<NameServers>) -> Self {
        Self { servers, known: Mutex::new(None) }
    }

    /// API addresses of brokers that are not among `members`. What was known before stays while no name server answers.
    pub(crate) async fn except(&self, members: &BTreeSet<&str>) -> Vec<String> {
        let known = self.known.lock().clone();
        let all = match known {
            Some((at, all)) if at.elapsed() < KEPT => all,
            known => {
                let ask = |mut client: RegistryClient<Channel>| async move {
                    client.get_cluster(GetClusterRequest {}).await
                };
                let answer = self.servers.ask(Instant::now() + ASK_MAX, ask).await;
                let all = answer.map_or_else(
                    || known.map(|(_, all)| all).unwrap_or_default(),
                    |answer| {
                        let members = answer.groups.into_iter().flat_map(|group| group.members);
                        let all: BTreeSet<String> = members.map(|member| member.api_address).collect();
                        all.into_iter().collect()
                    },
                );
                *self.known.lock() = Some((Instant::now(), all.clone()));
                all
            }
        };
        all.into_iter().filter(|address| !members.contains(address.as_str())).take(MAX).collect()
    }
}
