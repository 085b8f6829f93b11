//! Integration tests of the checkers and the sandbox, in one binary to save compile time.

mod corpus;
mod corpus_json;
mod history_format;
mod sandbox;
mod simulated_log;
mod simulated_pending;
mod simulated_queue;
mod support;
