//! Runs many seeds, each in its own process.

use std::cell::RefCell;
use std::num::{NonZeroU8, NonZeroU64};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::process::Command;

use crate::{command_hint, print_line, replay_hint};

/// Real time after which a run counts as an endless loop.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("limit").required(true).multiple(true)))]
pub struct Options {
    /// The first of consecutive seeds [default: random]
    #[arg(long, value_name = "SEED")]
    from: Option<u64>,
    /// The number of seeds.
    #[arg(long, group = "limit")]
    count: Option<NonZeroU64>,
    /// Starts no further seed after this time, such as `10m`.
    #[arg(long, value_name = "TIME", group = "limit", value_parser = humantime::parse_duration)]
    time_limit: Option<Duration>,
    /// Runs each seed twice, with and without its log, and fails if the traces differ.
    #[arg(long)]
    twice: bool,
    /// Continues after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Concurrent runs [default: the number of CPUs]
    #[arg(long)]
    jobs: Option<NonZeroU8>,
}

#[tokio::main(flavor = "current_thread")]
pub async fn search(options: &Options) -> ExitCode {
    let (started, first) = (Instant::now(), options.from.unwrap_or_else(|| mq_runtime::random::u64() >> 24));
    let allowed = sched_getaffinity(None).expect("failed to read the CPU affinity");
    let jobs = options.jobs.map_or(allowed.count() as usize, |jobs| jobs.get().into());
    // A simulation stays on the CPU on which it starts.
    let cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let free_cpus = RefCell::new(Vec::from_iter(cpus.cycle().take(jobs)));
    let seeds = (0..options.count.map_or(u64::MAX, NonZeroU64::get))
        .take_while(|number| *number == 0 || options.time_limit.is_none_or(|limit| started.elapsed() < limit))
        .map(async |number| {
            let cpu = free_cpus.borrow_mut().pop().expect("one for each job");
            let outcome = check(first.wrapping_add(number), cpu, options.twice).await;
            free_cpus.borrow_mut().push(cpu);
            outcome
        });
    let mut outcomes = futures::stream::iter(seeds).buffer_unordered(jobs);
    let (mut passed, mut failed) = (0, 0);
    while (failed == 0 || options.keep_going)
        && let Some(outcome) = outcomes.next().await
    {
        *(if outcome.is_ok() { &mut passed } else { &mut failed }) += 1;
        print_line(outcome.unwrap_or_else(|report| report).trim_end());
    }
    print_line(&format!(
        "seeds from {first}: {passed} passed, {failed} failed in {} s",
        started.elapsed().as_secs()
    ));
    ExitCode::from(u8::from(failed > 0))
}

/// Returns the report of a seed.
async fn check(seed: u64, cpu: usize, twice: bool) -> Result<String, String> {
    let first = run(seed, cpu, None).await?;
    if twice {
        let log = run(seed, cpu, Some("--trace")).await.unwrap_or_else(|report| report);
        let second = &log[log.rfind(&format!("\nseed {seed} ")).map_or(0, |at| at + 1)..];
        if first != second {
            return Err(format!(
                "seed {seed} is not deterministic:\n  {first}  {second}{}",
                command_hint(&format!("search --from {seed} --count 1 --twice"))
            ));
        }
    }
    Ok(first)
}

async fn run(seed: u64, cpu: usize, option: Option<&str>) -> Result<String, String> {
    let broken = |reason: String| format!("seed {seed} did not finish: {reason}\n{}", replay_hint(seed));
    let mut cpus = CpuSet::new();
    cpus.set(cpu);
    sched_setaffinity(None, &cpus).map_err(|error| broken(format!("failed to select CPU {cpu}: {error}")))?;
    // This path survives a rebuild.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0(std::env::args().next().unwrap_or_default())
        .args(["run", "--seed", &seed.to_string()])
        .args(option);
    let output = tokio::time::timeout(RUN_TIMEOUT, command.kill_on_drop(true).output())
        .await
        .map_err(|_| broken(format!("still running after {RUN_TIMEOUT:?}")))?
        .map_err(|error| broken(error.to_string()))?;
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.code() {
        Some(0) => Ok(report),
        Some(1) => Err(report),
        _ => Err(broken(format!("{}: {report}", output.status))),
    }
}
