//! Connections to the other processes, shared by all groups and purposes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mq_node::tls::NodeTls;
use mq_protocol::cluster::raft_append_client::RaftAppendClient;
use mq_protocol::cluster::raft_bulk_client::RaftBulkClient;
use mq_protocol::cluster::raft_control_client::RaftControlClient;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

use super::{CONNECTION_WINDOW, FRAME_SIZE, MAX_MESSAGE, STREAM_WINDOW};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The connections to one process.
#[derive(Debug)]
pub(crate) struct Peer {
    control: Channel,
    append: Channel,
    bulk: Channel,
}

impl Peer {
    pub(crate) fn control(&self) -> RaftControlClient<Channel> {
        RaftControlClient::new(self.control.clone()).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn bulk(&self) -> RaftBulkClient<Channel> {
        RaftBulkClient::new(self.bulk.clone()).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn append(&self) -> RaftAppendClient<Channel> {
        RaftAppendClient::new(self.append.clone())
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE)
    }
}

/// Connections by address, for every address that a membership has named.
#[derive(Debug)]
pub(crate) struct Peers {
    runtime: Handle,
    tls: NodeTls,
    by_address: Mutex<BTreeMap<String, Arc<Peer>>>,
}

impl Peers {
    pub(crate) fn new(runtime: Handle, tls: NodeTls) -> Self {
        Self { runtime, tls, by_address: Mutex::default() }
    }

    /// Returns the cached connections to `address`. They connect on first use and reconnect after a failure.
    pub(crate) fn get(&self, address: &str) -> Result<Arc<Peer>, String> {
        let mut by_address = self.by_address.lock();
        if let Some(peer) = by_address.get(address) {
            return Ok(peer.clone());
        }
        let peer = self.connect_uncached(address)?;
        by_address.insert(address.to_owned(), peer.clone());
        Ok(peer)
    }

    /// Returns uncached connections, for a process that is not yet a member.
    pub(crate) fn connect_uncached(&self, address: &str) -> Result<Arc<Peer>, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| format!("invalid address {address:?}: {e}"))?
            // Without keepalives, TCP retransmission backoff would delay recovery by about the length of a
            // partition.
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(2))
            .keep_alive_while_idle(true);
        let append = endpoint
            .clone()
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(FRAME_SIZE);
        let _entered = self.runtime.enter();
        let [control, bulk, append] =
            [endpoint, append.clone(), append].map(|endpoint| self.tls.channel(endpoint, CONNECT_TIMEOUT));
        Ok(Arc::new(Peer { control, append, bulk }))
    }
}
