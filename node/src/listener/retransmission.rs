//! Lets a peer learn promptly that its connection was closed during a network outage.
//!
//! Most gRPC clients send no pings. After an outage they would stay on the closed connection until their own next TCP
//! retransmission, up to 120 s later. The kernel therefore keeps retransmitting the close at short intervals.

use std::io;
use std::os::fd::AsRawFd as _;

use tokio::net::TcpStream;

/// From `linux/tcp.h`, since Linux 6.15.
const TCP_RTO_MAX_MS: libc::c_int = 44;
const INTERVAL_MAX_MS: libc::c_int = 5_000;
/// About the kernel's default for an open connection. Without it, the kernel abandons a closed connection as soon as the
/// interval reaches its maximum.
const TIMEOUT_MS: u32 = 15 * 60 * 1_000;

/// Limits the interval between retransmissions, if the kernel supports that.
pub(super) fn limit_backoff(stream: &TcpStream) -> io::Result<()> {
    let value = INTERVAL_MAX_MS;
    let (pointer, len) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    // SAFETY: the descriptor is open, and `pointer` is valid for `len` bytes.
    #[expect(unsafe_code, reason = "this socket option has no safe wrapper")]
    let status =
        unsafe { libc::setsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, TCP_RTO_MAX_MS, pointer, len) };
    if status != 0 {
        let error = io::Error::last_os_error();
        return if error.raw_os_error() == Some(libc::ENOPROTOOPT) { Ok(()) } else { Err(error) };
    }
    Ok(rustix::net::sockopt::set_tcp_user_timeout(stream, TIMEOUT_MS)?)
}
