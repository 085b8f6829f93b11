//! Sends at full speed, so that the leader dies with a backlog, and times the first receive afterwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::bail;
use mq_client::{Client, FilterExpression, Message};
use tokio::task::JoinSet;

/// Number of concurrent sends.
const SENDERS: usize = 64;
const BODY: usize = 1_024;
const SEND_TIMEOUT: Duration = Duration::from_secs(15);
const BATCH: usize = 32;
const INVISIBLE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_secs(1);
/// Timeout of the first receive.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// A running load.
#[derive(Debug)]
pub(super) struct FullLoad {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    tasks: JoinSet<Option<String>>,
    began: Instant,
}

impl FullLoad {
    /// Starts the senders.
    pub(super) fn start(client: &Client, topic: &str) -> anyhow::Result<Self> {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let producer = client.producer().timeout(SEND_TIMEOUT).build()?;
        let mut tasks = JoinSet::new();
        for _ in 0..SENDERS {
            let (producer, topic) = (producer.clone(), topic.to_owned());
            let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
            tasks.spawn(async move {
                let mut problem = None;
                while !stop.load(Ordering::Relaxed) {
                    match producer.send(Message::new(&topic, vec![b'x'; BODY])).await {
                        Ok(_) => {
                            acknowledged.fetch_add(1, Ordering::Relaxed);
                        }
                        // Overloaded or leaderless; the paced sender measures the outage.
                        Err(error) => {
                            problem = Some(error.to_string());
                            tokio::time::sleep(Duration::from_millis(20)).await;
                        }
                    }
                }
                problem
            });
        }
        Ok(Self { stop, acknowledged, tasks, began: Instant::now() })
    }

    /// Stops the senders and returns a summary.
    pub(super) async fn stop(mut self) -> anyhow::Result<String> {
        let time = self.began.elapsed();
        self.stop.store(true, Ordering::Relaxed);
        let mut problem = None;
        while let Some(ended) = self.tasks.join_next().await {
            problem = ended?.or(problem);
        }
        if let Some(problem) = problem {
            println!("load     some sends failed: {problem}");
        }
        let acknowledged = self.acknowledged.load(Ordering::Relaxed);
        anyhow::ensure!(acknowledged > 0, "no send of the load was acknowledged");
        Ok(format!("{acknowledged} sends of {BODY} bytes acknowledged in {time:.1?}"))
    }
}

/// Measures the time until a new consumer of `group` receives a message.
pub(super) async fn first_receive(client: &Client, topic: &str, group: &str) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let consumer = client.simple_consumer(group).subscribe(topic, FilterExpression::all()).build()?;
    while began.elapsed() < RECEIVE_TIMEOUT {
        // Errors count as unavailability, so retry.
        if let Ok(messages) = consumer.receive(BATCH, INVISIBLE, POLL).await
            && !messages.is_empty()
        {
            let took = began.elapsed();
            consumer.close().await;
            return Ok(took);
        }
    }
    bail!("nothing was received for {RECEIVE_TIMEOUT:?}")
}
