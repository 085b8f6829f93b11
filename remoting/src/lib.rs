//! RocketMQ's remoting protocol: frames, their codec, and the server side of a connection.
//!
//! The broker and the name server share this crate. It knows nothing about their state. Decoders treat input as
//! untrusted and never panic.

pub mod batch;
#[doc(hidden)]
pub mod batch_ack;
mod client;
pub mod codec;
mod codes;
pub mod compression;
#[doc(hidden)]
pub mod delay_levels;
#[doc(hidden)]
pub mod fastjson;
mod frame;
#[doc(hidden)]
pub mod listings;
#[doc(hidden)]
pub mod migration;
#[doc(hidden)]
pub mod peer;
pub mod recall_handle;
pub mod routes;
pub mod server;

pub use client::Client;
pub use codes::{request, response, version};
pub use frame::{Frame, Rejection, Serialization};

/// The largest JSON body of a consumer's request that the guard and the handlers parse; parsing multiplies the size. It is
/// enough for about 10,000 subscriptions or 25,000 queues.
#[doc(hidden)]
pub const JSON_BODY_BYTES_MAX: usize = 2 << 20;
