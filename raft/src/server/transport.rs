//! The Raft port of a process: one listener, the runtime that all its groups' Raft work runs on, and the
//! connections to other processes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mq_node::tls::NodeTls;
use mq_protocol::cluster::raft_append_server::RaftAppendServer;
use mq_protocol::cluster::raft_bulk_server::RaftBulkServer;
use mq_protocol::cluster::raft_control_server::RaftControlServer;
use mq_runtime::sockets::{Listener, Sockets};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Server;

use super::Handlers;
use super::connections::{PENDING_RESETS_MAX, accept};
use crate::endpoint::Endpoint;
use crate::error::StartError;
use crate::network::faults::Faults;
use crate::network::link;
use crate::network::peers::Peers;
use crate::network::{CONNECTION_WINDOW, FRAME_SIZE, MAX_MESSAGE, STREAM_WINDOW};

/// A group of nine members with five connections per peer needs 40. Further connections wait.
const CONNECTIONS_MAX: usize = 256;
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the number of Raft threads. With few cores, waking a second one costs more than it takes over.
fn workers() -> usize {
    if std::thread::available_parallelism().is_ok_and(|cores| cores.get() >= 4) { 2 } else { 1 }
}

/// Groups of this process by name.
pub(crate) type Groups = RwLock<BTreeMap<String, Arc<Endpoint>>>;

/// One per process and Raft port; serves all groups.
pub struct Transport {
    handle: Handle,
    address: SocketAddr,
    groups: Arc<Groups>,
    sockets: Sockets,
    pub(crate) peers: Arc<Peers>,
    pub(crate) faults: Arc<Faults>,
    running: Mutex<Option<Running>>,
}

struct Running {
    runtime: OwnedRuntime,
    server: JoinHandle<()>,
    stop: oneshot::Sender<()>,
}

/// Shuts the runtime down on drop without waiting. Dropping a plain [`Runtime`] in async code panics.
struct OwnedRuntime(Option<Runtime>);

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Transport {
    /// Listens on `listen` (`host:port`, port 0 = any free one), and connects to peers, in plaintext.
    ///
    /// # Errors
    /// The address is invalid or in use.
    pub async fn bind(listen: &str) -> Result<Arc<Self>, StartError> {
        Self::bind_with_tls(listen, NodeTls::default()).await
    }

    /// Like [`Self::bind`], but accepts and opens connections as `tls` prescribes.
    ///
    /// # Errors
    /// The address is invalid or in use.
    #[expect(clippy::unused_async, reason = "binding is a start-up step of an async server")]
    pub async fn bind_with_tls(listen: &str, tls: NodeTls) -> Result<Arc<Self>, StartError> {
        let failed = |e: std::io::Error| StartError::Transport(format!("Raft port {listen}: {e}"));
        let listener = std::net::TcpListener::bind(listen).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers())
            .thread_name("raft")
            .enable_all()
            .build()
            .map_err(failed)?;
        let handle = runtime.handle().clone();
        let runtime = OwnedRuntime(Some(runtime));
        let groups = Arc::new(Groups::default());
        let handlers = Handlers { groups: groups.clone() };
        let (stop, stopping) = oneshot::channel::<()>();
        let listener = {
            let _entered = handle.enter();
            tokio::net::TcpListener::from_std(listener).map_err(failed)?
        };
        let sockets = Sockets::new();
        let listener = sockets.listener(listener);
        let server =
            handle.spawn(serve(listener, tls.clone(), handlers, async move { drop(stopping.await) }));
        Ok(Arc::new(Self {
            peers: Arc::new(Peers::new(handle.clone(), tls)),
            faults: Arc::default(),
            handle,
            address,
            groups,
            sockets,
            running: Mutex::new(Some(Running { runtime, server, stop })),
        }))
    }

    /// Returns the listen address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the fault injector for outgoing messages.
    #[cfg(feature = "testkit")]
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Returns the log from which a group serves its peers, which may begin before its start has returned.
    #[cfg(feature = "testkit")]
    #[doc(hidden)]
    #[must_use]
    pub fn log(&self, group: &str) -> Option<mq_store::CommitLog> {
        self.groups.read().get(group)?.log()
    }

    /// Permanently closes the listener and its connections, so that peers see a dead process.
    pub(crate) fn leave(&self) {
        self.sockets.end();
    }

    /// Returns the runtime for all Raft tasks.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    pub(crate) fn register(&self, endpoint: Arc<Endpoint>) -> Result<(), StartError> {
        let name = endpoint.local.group.clone();
        let mut by_name = self.groups.write();
        if by_name.contains_key(&name) {
            return Err(StartError::Transport(format!("group {name} is already registered")));
        }
        by_name.insert(name, endpoint);
        Ok(())
    }

    pub(crate) fn deregister(&self, endpoint: &Arc<Endpoint>) {
        endpoint.close();
        self.groups.write().remove(&endpoint.local.group);
    }

    /// Stops the listener, all connections and the runtime. Shut down the groups first.
    pub async fn stop(&self) {
        // This cancels any remaining tasks.
        drop(self.stop_server().await);
    }

    /// Like [`Self::stop`], but waits up to `timeout` for the runtime's threads. Unlike those of a process that has
    /// exited, they could still write to the files that the next start opens.
    #[cfg(feature = "testkit")]
    pub(crate) async fn stop_and_join(&self, timeout: Duration) {
        let Some(mut runtime) = self.stop_server().await else { return };
        let join = move || {
            if let Some(runtime) = runtime.0.take() {
                runtime.shutdown_timeout(timeout);
            }
        };
        drop(tokio::task::spawn_blocking(join).await);
    }

    /// Stops the listener and returns the runtime, unless an earlier call has done so.
    async fn stop_server(&self) -> Option<OwnedRuntime> {
        let Running { runtime, server, stop } = self.running.lock().take()?;
        for endpoint in self.groups.read().values() {
            endpoint.close();
        }
        // An error means that the server has already stopped.
        stop.send(()).ok();
        drop(tokio::time::timeout(STOP_TIMEOUT, server).await);
        Some(runtime)
    }
}

async fn serve(listener: Listener, tls: NodeTls, handlers: Handlers, stopping: impl Future<Output = ()>) {
    let control = RaftControlServer::new(handlers.clone()).max_decoding_message_size(MAX_MESSAGE);
    let bulk = RaftBulkServer::new(handlers.clone()).max_encoding_message_size(MAX_MESSAGE);
    let append = RaftAppendServer::new(handlers.clone())
        .max_decoding_message_size(MAX_MESSAGE)
        .max_encoding_message_size(MAX_MESSAGE);
    let serve_link = move |connection| {
        drop(mq_runtime::tasks::spawn("serve a link", link::serve(Box::new(connection), handlers.clone())))
    };
    let served = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_SIZE)
        .http2_keepalive_interval(Some(Duration::from_secs(1)))
        .http2_keepalive_timeout(Some(Duration::from_secs(2)))
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .add_service(control)
        .add_service(append)
        .add_service(bulk)
        .serve_with_incoming_shutdown(accept(listener, CONNECTIONS_MAX, tls, serve_link), stopping)
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "Raft server failed");
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn cancelled_stop_shuts_down_the_runtime() {
        let transport = Transport::bind("127.0.0.1:0").await.expect("a free port");
        let idle = transport.handle().spawn(std::future::pending::<()>());
        let hung_server = transport.handle().spawn(std::future::pending());
        transport.running.lock().as_mut().expect("running").server = hung_server;
        assert!(transport.stop().now_or_never().is_none());
        assert!(idle.await.is_err_and(|error| error.is_cancelled()));
    }
}
