//! Rust client for RaftMQ: producers, consumers and cluster administration.
//!
//! The client speaks the RocketMQ 5 gRPC protocol, tracks the leader of each broker group and retries across
//! failovers. Sends are idempotent, and a [`SendError`] tells whether the message may have been stored.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use mq_client::{Client, FilterExpression, Message};
//! use std::time::Duration;
//!
//! let client = Client::builder().brokers(["127.0.0.1:8081"]).build()?;
//! let receipt = client.producer().build()?.send(Message::new("demo", "hello")).await?;
//! println!("stored at offset {}", receipt.offset);
//!
//! let consumer = client.simple_consumer("readers").subscribe("demo", FilterExpression::all()).build()?;
//! for message in consumer.receive(16, Duration::from_secs(30), Duration::from_secs(5)).await? {
//!     consumer.ack(&message).await?;
//! }
//! # Ok(())
//! # }
//! ```

mod access;
pub mod admin;
mod broker_group;
mod client;
mod compat;
mod compression;
mod connection;
mod consumer;
mod core;
mod credentials;
mod error;
mod identity;
mod interceptor;
mod latency;
mod leader_request;
mod message;
mod outage;
mod producer;
pub mod raw;
mod response;
mod route;
mod tls;

pub use client::{Client, ClientBuilder};
pub use consumer::{
    Delivery, MessageStream, PullConsumer, PullConsumerBuilder, PullError, PushConsumer, PushConsumerBuilder,
    RECEIVE_BATCH_MAX, SeekTo, Settled, ShutdownTimeout, SimpleConsumer, SimpleConsumerBuilder,
    StreamConsumerBuilder,
};
pub use credentials::Credentials;
pub use error::{
    AckError, Cause, ConfigError, InvalidMessage, NotStored, ReceiveError, RequestError, SecurityError,
    SendError,
};
pub use interceptor::Interceptor;
pub use message::{
    BODY_BYTES_MAX, FilterExpression, Message, MessageQueue, MessageView, PROPERTIES_MAX, PROPERTY_BYTES_MAX,
};
pub use producer::{
    BATCH_MESSAGES_MAX, DelayedReceipt, InvalidRecallHandle, Producer, ProducerBuilder, RecallHandle,
    Resolution, SendReceipt, Transaction, TransactionProducer, TransactionProducerBuilder,
};
pub use tls::Tls;

/// Spawns a detached task. Its owner observes completion through the channels and guards that the task holds.
fn spawn(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    mq_runtime::tasks::spawn(name, task);
}
