//! The library against stand-in nodes: who is asked, what is repeated, what an outcome says.

mod batching;
#[cfg(feature = "cli")]
mod cli;
#[cfg(feature = "cli")]
mod operator_input;
mod receive;
mod send;
mod mock;
