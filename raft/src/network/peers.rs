//! Connections to the other processes, shared by all groups and purposes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use mq_node::tls::NodeTls;
use mq_protocol::cluster::raft_append_client::RaftAppendClient;
use mq_protocol::cluster::raft_bulk_client::RaftBulkClient;
use mq_protocol::cluster::raft_control_client::RaftControlClient;
use mq_runtime::dns_watch::DnsWatch;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

use super::link::Link;
use super::{CONNECTION_WINDOW, FRAME_SIZE, MAX_MESSAGE, STREAM_WINDOW};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Limits the rate of reconnects while an address leads to the wrong node.
const DISCARD_AGE_MIN: Duration = Duration::from_secs(2);

/// Limits the rate of attempts to open a link to a peer that is down or has none.
const LINK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The connections to one process. Heartbeats and appends have separate ones, so that no entry delays a heartbeat.
#[derive(Debug)]
pub(crate) struct Peer {
    control: Channel,
    append: Channel,
    bulk: Channel,
    watch: DnsWatch,
    created: Instant,
    address: String,
    runtime: Handle,
    tls: NodeTls,
    heartbeat_link: LinkSlot,
    append_link: LinkSlot,
    /// Bytes of the append requests of all groups that await their response.
    pub unacknowledged: Arc<AtomicU64>,
}

/// A link, and the time at which it was opened.
type LinkSlot = Mutex<Option<(Link, Instant)>>;

impl Peer {
    /// Returns the link for heartbeats once it works. Until then they use gRPC.
    pub(crate) fn heartbeat_link(&self) -> Option<Link> {
        self.link(&self.heartbeat_link)
    }

    /// Like [`Self::heartbeat_link`], for append streams.
    pub(crate) fn append_link(&self) -> Option<Link> {
        self.link(&self.append_link)
    }

    fn link(&self, slot: &LinkSlot) -> Option<Link> {
        let mut slot = slot.lock();
        slot.take_if(|(link, opened)| link.is_closed() && opened.elapsed() >= LINK_RETRY_INTERVAL);
        let (link, _) = slot.get_or_insert_with(|| (self.connect_link(), Instant::now()));
        link.is_confirmed().then(|| link.clone())
    }

    fn connect_link(&self) -> Link {
        let (tls, address, watch) = (self.tls.clone(), self.address.clone(), self.watch.clone());
        Link::connect(&self.runtime, async move { tls.connect(&address, CONNECT_TIMEOUT, &watch).await })
    }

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
    /// They are replaced once the address no longer resolves to their peer.
    pub(crate) fn get(&self, address: &str) -> Result<Arc<Peer>, String> {
        let mut by_address = self.by_address.lock();
        if let Some(peer) = by_address.get(address).filter(|peer| !peer.watch.is_stale()) {
            return Ok(peer.clone());
        }
        let peer = self.connect_uncached(address)?;
        by_address.insert(address.to_owned(), peer.clone());
        Ok(peer)
    }

    /// Discards connections that have reached the wrong node. Behind a proxy, DNS would not show that.
    pub(crate) fn discard(&self, wrong: &Arc<Peer>) {
        if wrong.created.elapsed() >= DISCARD_AGE_MIN {
            self.by_address.lock().retain(|_, peer| !Arc::ptr_eq(peer, wrong));
        }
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
        let watch = DnsWatch::new(address);
        let [control, bulk, append] = [endpoint, append.clone(), append]
            .map(|endpoint| self.tls.watched_channel(endpoint, CONNECT_TIMEOUT, watch.clone()));
        Ok(Arc::new(Peer {
            control,
            append,
            bulk,
            watch,
            created: Instant::now(),
            address: address.to_owned(),
            runtime: self.runtime.clone(),
            tls: self.tls.clone(),
            heartbeat_link: Mutex::default(),
            append_link: Mutex::default(),
            unacknowledged: Arc::default(),
        }))
    }
}
