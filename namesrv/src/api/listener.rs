//! The API port: a bounded number of connections, each watched for signs of life.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use mq_runtime::sockets::Sockets;
use mq_runtime::tasks::{OnError, Tasks};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

/// A silent connection is asked for a sign of life this often, and closed when none comes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Calls at the same time on one connection.
const STREAMS_MAX: u32 = 1_024;
/// Open calls have this long to end when the port closes.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// The port while it serves.
#[derive(Debug)]
pub struct Api {
    address: SocketAddr,
    stop: CancellationToken,
    tasks: Tasks,
}

impl Api {
    /// Serves until [`Api::stop`].
    pub(crate) fn serve(
        listener: TcpListener,
        routes: Routes,
        connections_max: u32,
        tasks: Tasks,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let stop = CancellationToken::new();
        let asked = stop.clone();
        let server = Server::builder()
            .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
            .max_concurrent_streams(STREAMS_MAX)
            .http2_max_pending_accept_reset_streams(Some(mq_raft::PENDING_RESETS_MAX))
            .add_routes(routes);
        let serve = async move {
            let drained = asked.clone();
            let serving = server.serve_with_incoming_shutdown(
                mq_raft::connections(Sockets::new().listener(listener), connections_max as usize),
                async move { asked.cancelled().await },
            );
            let too_late = async {
                drained.cancelled().await;
                tokio::time::sleep(DRAIN_MAX).await;
            };
            tokio::select! {
                served = serving => served,
                () = too_late => Ok(()),
            }
        };
        tasks.spawn("api", OnError::StopProcess, serve);
        Ok(Self { address, stop, tasks })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts nothing more, lets open calls end, closes.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.wait(DRAIN_MAX + Duration::from_secs(1)).await;
    }
}
