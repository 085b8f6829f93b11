//! Checks the stable addresses that replace the members' addresses in the routes of remoting clients.

use std::time::Duration;

use mq_client::admin::{Admin, AdminError, ClusterStatus, GroupView};
use mq_protocol::kv_namespaces::STABLE_ADDRESSES;
use tokio::net::TcpStream;

use crate::error::{CliError, CliResult};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns pairs of broker group and warning. They are no failures, because this machine may be outside the clients' network.
pub(crate) async fn warnings(admin: &Admin, status: &ClusterStatus) -> Vec<(String, String)> {
    if status.name_group.as_ref().and_then(GroupView::leader).is_none() {
        return Vec::new();
    }
    let entries = match admin.list_kv(STABLE_ADDRESSES).await {
        Ok(listing) => listing.entries,
        // A user may be allowed to see the status but not the key-value store.
        Err(AdminError::Refused(_)) => return Vec::new(),
        Err(error) => return vec![("stable addresses were not checked".to_owned(), error.to_string())],
    };
    let entry = |group: &GroupView| entries.iter().find(|entry| entry.key == group.name);
    let is_used = status.broker_groups.iter().any(|group| entry(group).is_some());
    let checks = status.broker_groups.iter().filter(|_| is_used).map(|group| async move {
        let text = match entry(group).map(|entry| String::from_utf8_lossy(&entry.value)) {
            Some(address) => {
                let error = connect(&address).await.err()?;
                format!("its stable address {address} is unreachable from this machine: {error}")
            }
            None => "it has no stable address, unlike other broker groups".to_owned(),
        };
        Some((group.name.clone(), text))
    });
    futures::future::join_all(checks).await.into_iter().flatten().collect()
}

pub(crate) async fn connect(address: &str) -> CliResult {
    let result = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = result.map_err(|_| CliError::unavailable("no response"))?.map_err(CliError::unavailable)?;
    // A broker waits for a request, whereas a load balancer without a backend closes the connection.
    match tokio::time::timeout(CLOSE_TIMEOUT, stream.peek(&mut [0])).await {
        Ok(_) => Err(CliError::unavailable("the connection does not reach a broker")),
        Err(_) => Ok(()),
    }
}
