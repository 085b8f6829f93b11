//! RocketMQ's remoting protocol: frames, their codec, and the server side of a connection.
//!
//! The broker and the name server share this crate. It knows nothing about their state. Decoders treat input as
//! untrusted and never panic.

pub mod batch;
mod client;
pub mod codec;
mod codes;
pub mod compression;
mod frame;
pub mod recall_handle;
pub mod routes;
pub mod server;

pub use client::Client;
pub use codes::{request, response, version};
pub use frame::{Frame, Rejection, Serialization};
