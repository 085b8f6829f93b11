//! Receives and acknowledges all messages with one consumer, one request at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mq_client::{Client, FilterExpression, MessageView};
use tokio::task::JoinSet;

use super::checker::{Delivery, Outcome, Sent};
use crate::speed;

const BATCH: usize = 32;
const INVISIBLE: Duration = Duration::from_secs(30);
/// Long-polling timeout. The final poll must return no messages.
const LAST_POLL: Duration = Duration::from_millis(1_500);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of ack batches in flight.
const PENDING_ACKS_MAX: usize = 8;

/// All deliveries.
#[derive(Debug, Default)]
pub struct Received {
    /// Deliveries in arrival order.
    pub delivered: Vec<Delivery>,
    /// Number of deliveries whose ack failed.
    pub failed_acks: u64,
    /// Number of receive requests that failed and were retried.
    pub retries: u64,
}

/// Receives until every acknowledged line has arrived and a further poll is empty, or until the timeout.
pub async fn drain(
    client: &Client,
    topic: &str,
    group: &str,
    lines: &[Vec<u8>],
    sent: &[Sent],
) -> anyhow::Result<Received> {
    let consumer = client
        .simple_consumer(group)
        .subscribe(topic, FilterExpression::all())
        .timeout(speed::DEADLINE)
        .build()?;
    let known: BTreeMap<&[u8], u64> =
        (1u64..).zip(lines).map(|(line, text)| (text.as_slice(), line)).collect();
    let mut missing: BTreeSet<u64> = sent
        .iter()
        .filter(|sent| matches!(sent.outcome, Outcome::Acknowledged { .. }))
        .map(|sent| sent.line)
        .collect();
    let end = Instant::now() + 2 * speed::DEADLINE + Duration::from_millis(5) * u32::try_from(lines.len())?;
    let mut received = Received::default();
    let mut acks: JoinSet<u64> = JoinSet::new();
    while Instant::now() < end {
        let messages = match consumer.receive(BATCH, INVISIBLE, LAST_POLL).await {
            Ok(messages) => messages,
            Err(error) if received.retries < 20 => {
                tracing::debug!(%error, "retrying receive");
                received.retries += 1;
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        if messages.is_empty() && missing.is_empty() {
            break;
        }
        for message in &messages {
            let line = known.get(&message.body()[..]).copied();
            if let Some(line) = line {
                missing.remove(&line);
            }
            received.delivered.push(to_delivery(message, line));
        }
        while acks.len() >= PENDING_ACKS_MAX {
            received.failed_acks += acks.join_next().await.transpose()?.unwrap_or(0);
        }
        if !messages.is_empty() {
            let consumer = consumer.clone();
            acks.spawn(async move {
                let outcomes = consumer.ack_all(&messages).await;
                outcomes.iter().filter(|outcome| outcome.is_err()).count() as u64
            });
        }
    }
    while let Some(failed_acks) = acks.join_next().await {
        received.failed_acks += failed_acks?;
    }
    consumer.close().await;
    Ok(received)
}

fn to_delivery(message: &MessageView, line: Option<u64>) -> Delivery {
    Delivery {
        line,
        queue: message.queue(),
        offset: message.queue_offset(),
        attempt: message.delivery_attempt(),
    }
}

#[doc(hidden)]
pub use self::drain as everything;
