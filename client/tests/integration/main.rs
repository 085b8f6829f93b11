//! Tests the client library and `mqadmin` against mock brokers.

mod api;
mod batching;
#[cfg(feature = "cli")]
mod cli;
mod mock;
#[cfg(feature = "cli")]
mod operator_input;
mod receive;
mod send;
