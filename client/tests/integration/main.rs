//! Tests the client library and `mqadmin` against mock brokers.

mod addresses;
mod api;
mod batching;
mod broker_groups;
#[cfg(feature = "cli")]
mod cli;
mod mock;
mod name_digest;
#[cfg(feature = "cli")]
mod operator_input;
mod producer_features;
mod pull;
mod receive;
#[cfg(feature = "cli")]
mod security;
mod send;
mod stream;
mod transactions;
