//! Workloads that use mq-client with its default settings.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use mq_bench::deliveries::{self, Deliveries};
use mq_bench::load::{self, Sender};
use mq_bench::meter::Report;
use mq_client::{
    Client, Delivery, FilterExpression, Message, Producer, ReceiveError, Resolution, TransactionProducer,
};
use mq_protocol::v2::MessageType;

use crate::{Options, resources};

const FILL_IN_FLIGHT: u32 = 1024;
/// The NATS consumer has the same limit.
const ACKS_PENDING_MAX: usize = 65_536;

struct Sends {
    producer: Producer,
    topics: Vec<String>,
}

impl Sends {
    fn new(client: &Client, options: &Options) -> Result<Self> {
        let topics = (0..options.topics).map(|index| resources::name(options, index)).collect();
        Ok(Self { producer: client.producer().build()?, topics })
    }
}

impl Sender for Sends {
    async fn send(&self, number: u64, body: Bytes) -> Result<()> {
        self.producer.send(Message::new(&self.topics[number as usize % self.topics.len()], body)).await?;
        Ok(())
    }
}

struct Transactions {
    producer: TransactionProducer,
    topic: String,
}

impl Sender for Transactions {
    async fn send(&self, _: u64, body: Bytes) -> Result<()> {
        Ok(self.producer.prepare(Message::new(&self.topic, body)).await?.commit().await?)
    }
}

pub(crate) async fn transact(options: &Options) -> Result<Report> {
    let (client, topic) =
        (resources::create(options, MessageType::Transaction, 0).await?, resources::name(options, 0));
    let producer =
        client.producer().transactional(|_| async { Resolution::Commit }).topic(&topic).start().await?;
    options.measure(Transactions { producer, topic }).await
}

pub(crate) async fn send(options: &Options) -> Result<Report> {
    let client = resources::create(options, MessageType::Normal, 0).await?;
    options.measure(Sends::new(&client, options)?).await
}

pub(crate) async fn drain(options: &Options) -> Result<Report> {
    let client = resources::create(options, MessageType::Normal, options.groups).await?;
    let (bodies, counts) = (options.bodies(true), options.drain_counts());
    load::fill(Arc::new(Sends::new(&client, options)?), &bodies, counts.0, FILL_IN_FLIGHT).await?;
    let consume = |group, deliveries| consume(options, group, deliveries);
    deliveries::drain(&bodies, counts, options.groups, consume).await
}

pub(crate) async fn end_to_end(options: &Options) -> Result<Report> {
    let rate = options.rate.context("end-to-end needs --rate")?;
    let client = resources::create(options, MessageType::Normal, 1).await?;
    let (sender, bodies) = (Arc::new(Sends::new(&client, options)?), options.bodies(true));
    let consume = |deliveries| consume(options, 0, deliveries);
    deliveries::end_to_end(sender, &bodies, options.window(), rate, consume).await
}

/// Starts one consumer with its own connections, as in a separate application.
fn consume(options: &Options, group: u32, deliveries: Arc<Deliveries>) -> Result<()> {
    let client = options.security.client(&options.address)?;
    let consumer = client.stream_consumer(resources::name(options, group));
    let messages = consumer.subscribe(resources::name(options, 0), FilterExpression::all()).messages()?;
    tokio::spawn(async move {
        let handle = async |delivery: Result<Delivery, ReceiveError>| {
            let delivery = delivery?;
            deliveries.received(delivery.body());
            anyhow::Ok(delivery.ack().await?)
        };
        let count = |outcome: Result<()>| {
            outcome.map_or_else(|error| deliveries.failed(error), |()| deliveries.acked())
        };
        messages.for_each_concurrent(ACKS_PENDING_MAX, |delivery| handle(delivery).map(count)).await;
    });
    Ok(())
}
