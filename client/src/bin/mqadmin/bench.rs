//! `bench`: a closed-loop send benchmark, in which each sender has one message in flight.

use std::cell::RefCell;
use std::time::Duration;

use clap::Args;
use hdrhistogram::Histogram;
use mq_client::admin::Scope;
use mq_client::{Message, Producer};
use mq_protocol::cluster;
use mq_protocol::internal::BODY_BYTES_LIMIT_MAX;
use serde_json::json;
use tokio::time::Instant;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{output, topics};

const WARM_UP_MAX: Duration = Duration::from_secs(86_400);
/// Latencies are recorded in microseconds up to a minute.
const LATENCY_MAX_US: u64 = 60_000_000;

#[derive(Debug, Args)]
pub(crate) struct BenchArguments {
    /// Topic to send to; created if it does not exist
    #[arg(short = 't', long = "topic", default_value = "bench")]
    topic: String,
    /// Message body size in bytes
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=BODY_BYTES_LIMIT_MAX as i64))]
    size: u32,
    /// Messages in flight; each value of a comma-separated list is a separate run
    #[arg(long, value_delimiter = ',', default_value = "1,16,128,1024",
          value_parser = clap::value_parser!(u32).range(1..=16_384))]
    in_flight: Vec<u32>,
    /// Duration of each run
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = crate::options::time_limit)]
    duration: Duration,
    /// Warm-up time before each run
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    warm_up: Duration,
    /// Maximum concurrent requests
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    requests: u32,
    /// Do not create the topic
    #[arg(long)]
    no_create: bool,
}

struct Measurement {
    in_flight: u32,
    seconds: f64,
    latencies: Histogram<u64>,
    not_stored: u64,
    unknown: u64,
    last_error: Option<String>,
}

pub(crate) async fn run(options: &GlobalOptions, arguments: BenchArguments) -> CliResult {
    if arguments.warm_up > WARM_UP_MAX {
        let (value, limit) = (arguments.warm_up.as_secs(), WARM_UP_MAX.as_secs());
        return Err(CliError::usage(format!("--warm-up of {value} s exceeds the limit of {limit} s")));
    }
    let client = options.client()?;
    if !arguments.no_create {
        create(options, &arguments.topic).await?;
    }
    let producer = client
        .producer()
        .timeout(options.message_timeout())
        // The bodies are repetitive, and the cluster must store the size that is reported.
        .compression(false)
        .body_bytes_max(BODY_BYTES_LIMIT_MAX)
        .requests_in_flight(arguments.requests as usize)
        .build()?;
    let mut rows = Vec::new();
    let mut failed = None;
    for in_flight in &arguments.in_flight {
        let measured = measure(&producer, &arguments, *in_flight).await?;
        if options.json {
            output::json(&measured.as_json(arguments.size))?;
        }
        rows.push(measured.row(arguments.size));
        failed = failed.or(measured.last_error);
    }
    if !options.json {
        let heading = [
            "IN FLIGHT",
            "MSGS/S",
            "MB/S",
            "P50 MS",
            "P99 MS",
            "P99.9 MS",
            "MAX MS",
            "NOT STORED",
            "UNKNOWN",
        ];
        output::table(&heading, rows)?;
    }
    failed.map_or(Ok(()), |error| Err(CliError::failed(error)))
}

/// Creates the topic in the available broker groups, unless it exists.
async fn create(options: &GlobalOptions, topic: &str) -> CliResult {
    let groups = options.broker_groups(&[]).await?;
    let existing = topics::copies(&groups, "", topic).await;
    if let Err(gap) = existing.gaps.check("no result from") {
        output::warning(gap);
    }
    if !existing.found.is_empty() {
        return Ok(());
    }
    existing.gaps.for_topic(&groups.admin, "", topic).await.check(&format!("topic {topic} may exist in"))?;
    let spec = cluster::PutTopicRequest { name: topic.to_owned(), ..Default::default() }.into();
    Ok(groups.without(&existing.gaps).put_topics(&[spec], &Scope::Default, &|| {}).await?.check("topic")?)
}

async fn measure(producer: &Producer, arguments: &BenchArguments, in_flight: u32) -> CliResult<Measurement> {
    let latencies = Histogram::new_with_bounds(1, LATENCY_MAX_US, 3).map_err(CliError::failed)?;
    let body: Vec<u8> = (0..arguments.size).map(|i| b'a' + u8::try_from(i % 26).unwrap_or(0)).collect();
    let message = Message::new(arguments.topic.clone(), body);
    let begin = Instant::now() + arguments.warm_up;
    let end = begin + arguments.duration;
    let measured = RefCell::new(Measurement {
        in_flight,
        seconds: arguments.duration.as_secs_f64(),
        latencies,
        not_stored: 0,
        unknown: 0,
        last_error: None,
    });
    let senders = (0..in_flight).map(|_| async {
        while Instant::now() < end {
            let sent = Instant::now();
            let outcome = producer.send(message.clone()).await;
            let now = Instant::now();
            let mut measured = measured.borrow_mut();
            match outcome {
                // Only sends acknowledged within the measurement interval count.
                Ok(_) if now >= begin && now < end => {
                    let micros = u64::try_from((now - sent).as_micros()).unwrap_or(LATENCY_MAX_US);
                    measured.latencies.saturating_record(micros);
                }
                Ok(_) => {}
                Err(error) => {
                    *(if error.is_unknown() { &mut measured.unknown } else { &mut measured.not_stored }) += 1;
                    measured.last_error = Some(error.to_string());
                }
            }
        }
    });
    futures::future::join_all(senders).await;
    Ok(measured.into_inner())
}

impl Measurement {
    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.seconds
    }

    fn quantile_ms(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1000.0
    }

    fn row(&self, size: u32) -> Vec<String> {
        let ms = |value: f64| format!("{value:.2}");
        vec![
            self.in_flight.to_string(),
            format!("{:.0}", self.rate()),
            format!("{:.1}", self.rate() * f64::from(size) / 1e6),
            ms(self.quantile_ms(0.5)),
            ms(self.quantile_ms(0.99)),
            ms(self.quantile_ms(0.999)),
            ms(self.latencies.max() as f64 / 1000.0),
            self.not_stored.to_string(),
            self.unknown.to_string(),
        ]
    }

    fn as_json(&self, size: u32) -> serde_json::Value {
        json!({
            "in_flight": self.in_flight, "size": size, "seconds": self.seconds, "confirmed": self.latencies.len(),
            "messages_per_second": self.rate(), "p50_ms": self.quantile_ms(0.5), "p99_ms": self.quantile_ms(0.99),
            "p999_ms": self.quantile_ms(0.999), "max_ms": self.latencies.max() as f64 / 1000.0,
            "not_stored": self.not_stored, "unknown": self.unknown,
        })
    }
}
