//! Connections to the Raft port.

use std::time::Duration;

use mq_raft::Transport;
use mq_timing::speed_bound;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

#[tokio::test]
async fn silent_connections_do_not_keep_a_node_out() {
    let transport = Transport::bind("127.0.0.1:0").await.expect("a free port");
    let connect = async || TcpStream::connect(transport.local_addr()).await.expect("listens");
    let mut silent = Vec::new();
    // More than the port's limit, in rounds that fit the listen backlog.
    for _ in 0..3 {
        for _ in 0..100 {
            silent.push(connect().await);
        }
        let mut node = connect().await;
        node.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("writes");
        let served = tokio::time::timeout(speed_bound(Duration::from_secs(3)), node.read_u8()).await;
        served.expect("before the silent ones time out").expect("the server's settings");
    }
    let closed = tokio::time::timeout(speed_bound(Duration::from_secs(1)), silent[0].read_u8()).await;
    closed.expect("the oldest made room").expect_err("closed");
    transport.stop().await;
}
