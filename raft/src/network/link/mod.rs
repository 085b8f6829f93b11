//! A link: one connection that carries the heartbeats or the append streams of all groups to one peer.
//!
//! It exchanges the same messages as the gRPC services, at a fraction of the CPU time per message. The client starts
//! with [`PREFACE`] in place of HTTP/2's. Both sides then send packets, and the server's first is [`Kind::Hello`]:
//!
//! ```text
//! payload length u32 | stream u32 | kind u8 | payload        big-endian
//! ```
//!
//! Invariants:
//! - Reading never waits for a group, so a slow group delays no other.
//! - A stream has at most one request in the write queue, so streams take turns.
//! - A link that has been silent for two to three seconds is closed.

mod client;
mod server;
mod socket;

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::{Code, Status};

pub(crate) use self::client::Link;
pub(crate) use self::server::{Requests, Responses, Service, serve};

/// Releases without links close a connection that starts with this, and are then reached through gRPC.
pub(crate) const PREFACE: &[u8] = b"RaftMQ link 1\n";
const HEADER_LEN: usize = 9;
/// Open streams of a link, including heartbeats that await their response.
const STREAMS_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// From the server: it speaks this protocol.
    Hello = 1,
    /// From either side, every second.
    Alive = 2,
    /// An `AppendRequest` that is a stream of its own. One `Response` or `End` follows.
    Heartbeat = 3,
    /// Opens an append stream.
    Open = 4,
    /// An `AppendRequest` of an append stream.
    Request = 5,
    /// No further request follows.
    Finish = 6,
    /// The client has dropped the stream.
    Cancel = 7,
    /// An `AppendResponse`.
    Response = 8,
    /// No further response follows. The payload is a gRPC status code in one byte, and its message.
    End = 9,
}

#[derive(Debug)]
struct Packet {
    stream: u32,
    kind: Kind,
    payload: Bytes,
}

impl Kind {
    fn parse(number: u8) -> Option<Self> {
        use Kind::{Alive, Cancel, End, Finish, Heartbeat, Hello, Open, Request, Response};
        [Hello, Alive, Heartbeat, Open, Request, Finish, Cancel, Response, End]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }

    fn header(self, stream: u32, payload_len: usize) -> Vec<u8> {
        let mut packet = Vec::with_capacity(HEADER_LEN + payload_len);
        packet.put_u32(u32::try_from(payload_len).unwrap_or(u32::MAX));
        packet.put_u32(stream);
        packet.put_u8(self as u8);
        packet
    }

    fn empty(self, stream: u32) -> Bytes {
        self.header(stream, 0).into()
    }

    fn with(self, stream: u32, message: &impl Message) -> Bytes {
        let mut packet = self.header(stream, message.encoded_len());
        // A vector grows, so encoding cannot fail.
        let _ = message.encode(&mut packet);
        packet.into()
    }
}

fn encode_end(stream: u32, status: &Status) -> Bytes {
    let mut packet = Kind::End.header(stream, 1 + status.message().len());
    packet.put_u8(status.code() as u8);
    packet.put_slice(status.message().as_bytes());
    packet.into()
}

fn decode_end(mut payload: Bytes) -> Status {
    let code = payload.try_get_u8().map_or(Code::Unknown, |code| Code::from_i32(code.into()));
    Status::new(code, String::from_utf8_lossy(&payload))
}

fn decode<M: Message + Default>(payload: Bytes) -> Result<M, Status> {
    M::decode(payload).map_err(|error| Status::invalid_argument(error.to_string()))
}

#[cfg(test)]
mod tests;
