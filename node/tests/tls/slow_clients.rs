//! Clients that stall before their first request, as a JVM does that starts with little CPU time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mq_node::listener::{Bound, Limits, Listener, Port, Remoting, RemotingConnection, RemotingHandler};
use mq_timing::DEADLINE;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

use crate::support::{Ca, Files, NODE, connect};

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const REMOTING_LENGTH: &[u8] = &[0, 0, 0, 4];

/// A port that writes to each connection as soon as it knows the protocol.
struct Server {
    address: SocketAddr,
    client: Arc<ClientConfig>,
    _listener: Listener,
    _files: Files,
}

impl Server {
    async fn start(with_remoting: bool) -> Self {
        let ca = Ca::new("ca");
        let files = Files::new(&ca, &ca.issue(NODE));
        let security = files.load().clients().clone();
        let mut bound = Bound::bind("listen", "127.0.0.1:0", Port::Client).await.expect("a free port");
        if with_remoting {
            let greet: RemotingHandler = Arc::new(|mut connection: RemotingConnection| {
                Box::pin(async move {
                    connection.stream.write_u8(0).await.expect("written");
                    connection.stream.flush().await.expect("flushed");
                    connection.stop.cancelled().await;
                })
            });
            bound = bound.with_remoting(Remoting::new(security.clone(), Arc::new(Semaphore::new(8)), greet));
        }
        let (address, handler) =
            (bound.address(), |_| std::future::ready(Ok(tonic::Status::ok("").into_http())));
        let listener = bound.serve_with(Limits::new(Port::Client, 64), security, handler);
        Self { address, client: ca.client(None, &[]), _listener: listener, _files: files }
    }

    /// Advances the clock, after another client's handshake has let the server read all earlier input.
    async fn stall(&self, seconds: u64) {
        connect(self.address, NODE, Arc::clone(&self.client)).await.expect("a handshake");
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    }
}

#[tokio::test]
async fn a_client_may_stall_at_every_step_before_its_first_request() {
    for (with_remoting, request) in [(false, HTTP2_PREFACE), (true, HTTP2_PREFACE), (true, REMOTING_LENGTH)] {
        let server = Server::start(with_remoting).await;
        let socket = TcpStream::connect(server.address).await.expect("connected");
        socket.set_nodelay(true).expect("an open socket");
        server.stall(11).await;
        let name = ServerName::try_from(NODE).expect("a name");
        let mut handshake = TlsConnector::from(Arc::clone(&server.client)).connect(name, socket);
        tokio::select! {
            biased;
            result = &mut handshake => panic!("the handshake ended at the ClientHello: {:?}", result.err()),
            () = std::future::ready(()) => server.stall(11).await,
        }
        let mut stream = handshake.await.expect("a handshake");
        for part in [&request[..1], &request[1..]] {
            server.stall(11).await;
            stream.write_all(part).await.expect("written");
            stream.flush().await.expect("flushed");
        }
        tokio::time::timeout(DEADLINE, stream.read_u8()).await.expect("a response").expect("still open");
    }
}

#[tokio::test]
async fn a_connection_without_a_request_is_closed_after_two_minutes() {
    let partial_client_hello: &[u8] = &[22, 3, 1, 2, 0];
    for with_remoting in [false, true] {
        for input in [&[], partial_client_hello] {
            let server = Server::start(with_remoting).await;
            let mut socket = TcpStream::connect(server.address).await.expect("connected");
            socket.write_all(input).await.expect("written");
            server.stall(121).await;
            tokio::time::timeout(DEADLINE, socket.read_u8()).await.expect("closed").expect_err("no response");
        }
    }
}
