//! `mqbench`: generates load for RaftMQ, RocketMQ and the bare replicated log, and runs that log's members.

#![expect(
    clippy::disallowed_methods,
    reason = "a load generator uses Tokio and the clock as an application does"
)]

mod connection;
mod grpc;
mod native;
mod remoting;
mod resources;
mod security;
mod shared;

use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Parser, ValueEnum, value_parser};
use mq_bench::bare;
use mq_bench::load::{self, Bodies, Sender, Window};
use mq_bench::meter::Report;

const BARE_LOG_MEBIBYTES: u64 = 256;
const TIME_MAX: Duration = Duration::from_secs(3600);

/// Load generator for RaftMQ's benchmarks. A workload prints `begin`, `end` and a JSON result.
#[derive(Debug, Parser)]
enum Command {
    /// Send messages, in a closed loop or with --rate in an open loop
    Send(Options),
    /// Store a backlog, then receive and acknowledge it
    Drain(Options),
    /// Send at --rate and measure the latency until a consumer has each message
    EndToEnd(Options),
    /// Begin and commit transactions, in a closed loop or with --rate in an open loop
    Transact(Options),
    /// Run push consumers with the Java clients' requests. Prints `ready`, then measures once for each line of input:
    /// `poll` or `send --rate N`, with --warm-up and --duration
    Shared(Options),
    /// Run a member of the bare replicated log. It prints its address when it is ready
    BareLog {
        /// The log file, which must not exist
        file: PathBuf,
        /// The addresses of the two followers, if this is the leader
        #[arg(long, num_args = 2)]
        followers: Vec<String>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Protocol {
    /// mq-client with its default settings
    Native,
    /// One message or one ack per gRPC request, like the official clients
    Grpc,
    /// One message per remoting request, like the classic clients
    Remoting,
    /// The bare replicated log
    Bare,
}

#[derive(Debug, Args)]
struct Options {
    /// Name servers, separated by commas, or the leader of the bare log
    #[arg(long, value_delimiter = ',', required = true)]
    address: Vec<String>,
    #[arg(long, value_enum, default_value = "native")]
    protocol: Protocol,
    /// Prefix of the topics and consumer groups that the run creates [default: unique]
    #[arg(long, default_value_t = format!("bench-{:X}", resources::run_id()), hide_default_value = true)]
    name: String,
    /// Body size in bytes
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u32).range(8..=bare::BODY_MAX as i64))]
    size: u32,
    /// Messages in flight in a closed loop
    #[arg(long, default_value_t = 128, conflicts_with = "rate", value_parser = value_parser!(u32).range(1..=65_536))]
    in_flight: u32,
    /// Messages per second in an open loop
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Load before the measured interval
    #[arg(long, default_value = "1s", value_parser = time)]
    warm_up: Duration,
    /// The measured interval
    #[arg(long, default_value = "3s", value_parser = time)]
    duration: Duration,
    /// Connections; not for the native protocol, whose client decides
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Topics to send to in turn (native send, shared)
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=100_000))]
    topics: u32,
    /// Consumer groups that drain the topic at the same time, or that are divided among the topics (shared)
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=10_000))]
    groups: u32,
    /// Messages that each consumer group drains
    #[arg(long, default_value_t = 40_000, value_parser = value_parser!(u64).range(1..=100_000_000))]
    messages: u64,
    /// Messages to store before a drain [default: --messages]
    #[arg(long, value_parser = value_parser!(u64).range(1..=100_000_000))]
    backlog: Option<u64>,
    /// Store a message in every queue first (shared)
    #[arg(long)]
    fill: bool,
    #[command(flatten)]
    security: security::Security,
}

fn time(text: &str) -> Result<Duration> {
    let time = humantime::parse_duration(text)?;
    ensure!(time <= TIME_MAX, "the limit is {} s", TIME_MAX.as_secs());
    Ok(time)
}

impl Options {
    fn window(&self) -> Window {
        Window::starting_now(self.warm_up, self.duration)
    }

    fn bodies(&self, numbered: bool) -> Bodies {
        Bodies::new(self.size as usize, numbered)
    }

    /// Returns how many messages a drain stores and how many it consumes.
    fn drain_counts(&self) -> (u64, u64) {
        (self.backlog.unwrap_or(self.messages), self.messages)
    }

    async fn measure(&self, sender: impl Sender) -> Result<Report> {
        let (sender, bodies) = (Arc::new(sender), self.bodies(false));
        match self.rate {
            Some(rate) => load::open_loop(sender, &bodies, self.window(), rate).await,
            None => load::closed_loop(sender, &bodies, self.window(), self.in_flight).await,
        }
    }

    fn check(&self, command: &Command) -> Result<()> {
        let native = self.protocol == Protocol::Native;
        let (send, drain) = (matches!(command, Command::Send(_)), matches!(command, Command::Drain(_)));
        let (stored, wanted) = self.drain_counts();
        ensure!(!self.duration.is_zero(), "--duration must be above 0");
        ensure!(self.connections == 1 || !native, "--connections does not apply to the native protocol");
        ensure!(
            self.security.is_off() || self.protocol != Protocol::Bare,
            "--tls-ca and --access-key do not apply to the bare log"
        );
        if matches!(command, Command::Shared(_)) {
            let is_official = matches!(self.protocol, Protocol::Grpc | Protocol::Remoting);
            ensure!(is_official, "shared needs --protocol remoting or grpc");
            ensure!(
                self.rate.is_none() && self.backlog.is_none(),
                "--rate and --backlog do not apply to shared"
            );
            return Ok(());
        }
        ensure!(!self.fill, "--fill applies only to shared");
        ensure!(self.topics == 1 || native && send, "--topics applies only to a native send");
        ensure!(
            drain || self.groups == 1 && self.backlog.is_none(),
            "--groups and --backlog apply only to a drain"
        );
        ensure!(!drain || self.rate.is_none(), "--rate does not apply to a drain");
        ensure!(stored >= wanted, "--backlog {stored} is less than --messages {wanted}");
        Ok(())
    }
}

async fn run(command: &Command, options: &Options) -> Result<Report> {
    match (command, options.protocol) {
        (Command::Send(_), Protocol::Native) => native::send(options).await,
        (Command::Send(_), Protocol::Grpc) => grpc::send(options).await,
        (Command::Send(_), Protocol::Remoting) => remoting::send(options).await,
        (Command::Send(_), Protocol::Bare) => {
            options.measure(bare::Client::connect(&options.address[0], options.connections).await?).await
        }
        (Command::Drain(_), Protocol::Native) => native::drain(options).await,
        (Command::Drain(_), Protocol::Grpc) => grpc::drain(options).await,
        (Command::EndToEnd(_), Protocol::Native) => native::end_to_end(options).await,
        (Command::Transact(_), Protocol::Native) => native::transact(options).await,
        (_, protocol) => bail!("this workload is not available with the protocol {protocol:?}"),
    }
}

fn run_bare_log(file: &std::path::Path, followers: &[String]) -> Result<()> {
    let log = bare::Log::create(file, BARE_LOG_MEBIBYTES)
        .with_context(|| format!("cannot create {}", file.display()))?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("listening on {}", listener.local_addr()?);
    if let [first, second] = followers {
        return Ok(bare::lead(listener, [TcpStream::connect(first)?, TcpStream::connect(second)?], log)?);
    }
    let (leader, _) = listener.accept()?;
    leader.set_nodelay(true)?;
    Ok(bare::follow(leader, log)?)
}

fn main() -> Result<()> {
    let command = Command::parse();
    let options = match &command {
        Command::BareLog { file, followers } => return run_bare_log(file, followers),
        Command::Send(options)
        | Command::Drain(options)
        | Command::EndToEnd(options)
        | Command::Transact(options)
        | Command::Shared(options) => options,
    };
    options.check(&command)?;
    // What #[tokio::main] gives an application; TOKIO_WORKER_THREADS changes the number of threads.
    let runtime = tokio::runtime::Runtime::new()?;
    let outcome = runtime.block_on(async {
        if matches!(command, Command::Shared(_)) {
            return shared::serve(options).await;
        }
        println!("{}", serde_json::to_string(&run(&command, options).await?)?);
        Ok(())
    });
    runtime.shutdown_background();
    outcome
}
