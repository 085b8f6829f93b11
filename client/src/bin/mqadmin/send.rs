//! `send`: sends each input line as a message, with several in flight.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mq_client::{Cause, Message, NotStored, SendError, SendReceipt};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::error::{CliError, CliResult};
use crate::input::Lines;
use crate::options::GlobalOptions;
use crate::output;
use crate::progress::Progress;

/// Lines buffered between the reader thread and the sender.
const READ_AHEAD: usize = 16;
/// How much lost time `--rate` makes up for: enough for timer jitter, too little for a burst after idle input.
const CATCH_UP_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(crate) struct SendArguments {
    /// Topic name
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// Input files; standard input if omitted or `-`
    files: Vec<PathBuf>,
    /// Send this text instead of reading lines
    #[arg(long, conflicts_with = "files", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    body: Option<String>,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    namespace: String,
    /// Tag of every message
    #[arg(long)]
    tag: Option<String>,
    /// Key of every message
    #[arg(long)]
    key: Option<String>,
    /// Message group for a FIFO topic; messages are stored in input order
    #[arg(long)]
    message_group: Option<String>,
    /// Property of every message, name=value; may be repeated
    #[arg(long = "property", value_parser = property)]
    properties: Vec<(String, String)>,
    /// Maximum messages in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    in_flight: u32,
    /// Maximum messages per second
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Timeout per message, including retries; overrides --timeout [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = crate::options::time_limit)]
    send_timeout: Option<Duration>,
}

fn property(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("`{text}` is not name=value"))?;
    Ok((name.to_owned(), value.to_owned()))
}

#[derive(Debug, Default)]
struct Summary {
    acknowledged: u64,
    not_stored: u64,
    unknown: u64,
    empty: u64,
    first_failure: Option<SendError>,
}

pub(crate) async fn run(options: &GlobalOptions, arguments: SendArguments) -> CliResult {
    arguments.validate()?;
    let timeout = arguments.send_timeout.unwrap_or(options.message_timeout());
    // Operators expect the stored body to be the one that they gave.
    let producer = options.producer()?.timeout(timeout).preserve_order(true).build()?;
    let started = Instant::now();
    let mut summary = Summary::default();
    let mut lines = spawn_reader(&arguments);
    let mut running = FuturesUnordered::new();
    let (mut number, mut due, mut input_error) = (0, started, None);
    // A report would overwrite what the operator is typing.
    let progress = (!arguments.reads_terminal()).then(|| Progress::start("sending messages"));
    loop {
        let next_line = async {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            lines.recv().await
        };
        let accepts_input = running.len() < arguments.in_flight as usize && !summary.topic_is_missing();
        tokio::select! {
            Some((number, outcome)) = running.next() => {
                summary.count(options, number, outcome)?;
                progress.iter().for_each(|progress| progress.add(1));
            }
            Some(line) = next_line, if accepts_input => {
                match line {
                    Ok(line) if line.is_empty() => summary.empty += 1,
                    Ok(line) => {
                        let send = producer.send(message(&arguments, line));
                        running.push(async move { (number, send.await) });
                        if let Some(rate) = arguments.rate {
                            due += due.elapsed().saturating_sub(CATCH_UP_MAX) + Duration::from_secs(1) / rate;
                        }
                    }
                    Err(error) => input_error = Some(error),
                }
                number += 1;
            }
            else => break,
        }
    }
    drop(progress);
    let note = format!("{} messages before it were sent, none after it", summary.acknowledged);
    let outcome = summary.finish(options, started.elapsed());
    input_error.map_or(outcome, |error| Err(error.with_note(&note)))
}

impl SendArguments {
    fn reads_terminal(&self) -> bool {
        let reads_stdin = self.files.is_empty() || self.files.iter().any(|path| path == Path::new("-"));
        self.body.is_none() && reads_stdin && std::io::stdin().is_terminal()
    }

    /// Checks the arguments before the first message is sent.
    fn validate(&self) -> CliResult {
        for (name, value) in &self.properties {
            if self.properties.iter().any(|other| other.0 == *name && other.1 != *value) {
                return Err(CliError::usage(format!(
                    "--property {name} is given twice with different values"
                )));
            }
        }
        for path in self.files.iter().filter(|path| *path != Path::new("-")) {
            let reason = match path.metadata() {
                Ok(metadata) if metadata.is_dir() => "is a directory".to_owned(),
                Ok(_) => continue,
                Err(error) => error.to_string(),
            };
            return Err(CliError::usage(format!("{}: {reason}", path.display())));
        }
        Ok(())
    }
}

/// Reads the input on its own thread, so that an idle pipe does not stall the sends in flight. Stops at the first error.
fn spawn_reader(arguments: &SendArguments) -> mpsc::Receiver<CliResult<String>> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    let body = arguments.body.clone();
    let files = if arguments.files.is_empty() { vec![PathBuf::from("-")] } else { arguments.files.clone() };
    tokio::task::spawn_blocking(move || {
        let forward = |line: CliResult<String>| sender.blocking_send(Ok(line?)).map_err(CliError::failed);
        let result = match body {
            Some(body) => forward(Ok(body)),
            None => files.iter().try_for_each(|path| Lines::open(path)?.try_for_each(forward)),
        };
        if let Err(error) = result {
            // Fails only if the command has already ended.
            let _ = sender.blocking_send(Err(error));
        }
    });
    receiver
}

fn message(arguments: &SendArguments, body: String) -> Message {
    let mut message = Message::new(arguments.topic.clone(), body).namespace(arguments.namespace.clone());
    if let Some(tag) = &arguments.tag {
        message = message.tag(tag.clone());
    }
    if let Some(message_group) = &arguments.message_group {
        message = message.message_group(message_group.clone());
    }
    if let Some(key) = &arguments.key {
        message = message.key(key.clone());
    }
    arguments
        .properties
        .iter()
        .fold(message, |message, (name, value)| message.property(name.clone(), value.clone()))
}

impl Summary {
    /// Every further line would fail too, each after its own route lookup.
    fn topic_is_missing(&self) -> bool {
        let Some(SendError::NotStored { why: NotStored::Refused(cause), .. }) = &self.first_failure else {
            return false;
        };
        self.acknowledged == 0 && cause.code() == Some(mq_protocol::v2::Code::TopicNotFound as i32)
    }

    fn count(
        &mut self,
        options: &GlobalOptions,
        number: usize,
        outcome: Result<SendReceipt, SendError>,
    ) -> CliResult {
        let line = number + 1;
        match outcome {
            Ok(receipt) => {
                self.acknowledged += 1;
                if options.json {
                    output::json(&json!({
                        "line": line, "outcome": "confirmed", "message_id": receipt.message_id,
                        "topic": receipt.topic, "broker_group": receipt.broker_group, "queue": receipt.queue,
                        "offset": receipt.offset, "attempts": receipt.attempts,
                    }))?;
                }
            }
            Err(error) => {
                let unknown = error.is_unknown();
                *(if unknown { &mut self.unknown } else { &mut self.not_stored }) += 1;
                if options.json {
                    let outcome = if unknown { "unknown" } else { "not stored" };
                    output::json(&json!({ "line": line, "outcome": outcome, "error": error.to_string() }))?;
                } else {
                    output::note(format!("line {line}: {error}"));
                }
                self.first_failure.get_or_insert(error);
            }
        }
        Ok(())
    }

    fn finish(self, options: &GlobalOptions, elapsed: Duration) -> CliResult {
        let Self { acknowledged, not_stored, unknown, empty, first_failure } = self;
        if options.json {
            output::json(&json!({
                "confirmed": acknowledged, "not_stored": not_stored, "unknown": unknown, "empty_lines": empty,
                "seconds": elapsed.as_secs_f64(),
            }))?;
        } else {
            let skipped = if empty > 0 { format!(", {empty} empty lines skipped") } else { String::new() };
            let failed = if not_stored + unknown > 0 {
                format!(", {not_stored} not stored, {unknown} with an unknown outcome")
            } else {
                String::new()
            };
            output::line(format!(
                "{acknowledged} acknowledged{failed}{skipped} in {:.2} s",
                elapsed.as_secs_f64()
            ))?;
        }
        match first_failure {
            None => Ok(()),
            Some(error @ SendError::Unknown { cause: Cause::Transport { .. }, .. }) if acknowledged == 0 => {
                Err(CliError::from(error)
                    .with_note("note that mqadmin cannot send to brokers that require TLS"))
            }
            Some(error) if acknowledged == 0 => Err(error.into()),
            Some(_) => {
                Err(CliError::failed(format!("{not_stored} not stored, {unknown} with an unknown outcome")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn property_is_split_at_the_first_equals_sign() {
        assert_eq!(property("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(property("a").is_err());
    }
}
