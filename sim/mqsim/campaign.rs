//! Runs many seeds, each in its own process.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::num::{NonZeroU8, NonZeroU64};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::process::Command;

use crate::{Target, broker, command_hint, print_line, shrink};

/// Real time after which a run counts as an endless loop.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);
/// A short search misses most pairs of operations, so a longer list says nothing.
const PAIRS_LISTED: usize = 100;

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("limit").required(true).multiple(true)))]
pub struct Options {
    /// Runs brokers and name servers against the model of their clients, instead of one Raft group.
    #[arg(long)]
    broker: bool,
    /// Reports a failed run whole, instead of dropping steps for up to a minute.
    #[arg(long, requires = "broker")]
    no_shrink: bool,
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
            let began = Instant::now();
            let outcome = check(first.wrapping_add(number), cpu, options).await;
            let outcome = outcome.map(|report| {
                report.replacen(
                    " passed: ",
                    &format!(" passed: {:.1} s real, ", began.elapsed().as_secs_f64()),
                    1,
                )
            });
            free_cpus.borrow_mut().push(cpu);
            outcome
        });
    let mut outcomes = futures::stream::iter(seeds).buffer_unordered(jobs);
    let (mut passed, mut failed, mut pairs) = (0, 0, BTreeSet::new());
    while (failed == 0 || options.keep_going)
        && let Some(outcome) = outcomes.next().await
    {
        *(if outcome.is_ok() { &mut passed } else { &mut failed }) += 1;
        let report = outcome.unwrap_or_else(|report| report);
        let (report, operations) =
            report.trim_end().split_once("; operations ").unwrap_or((report.trim_end(), ""));
        let operations = || operations.split(',').map(str::to_owned);
        pairs.extend(operations().flat_map(|one| operations().map(move |other| [one.clone(), other])));
        print_line(report);
    }
    if options.broker && options.time_limit.is_some() {
        let names = broker::operation_names();
        let all = names.iter().flat_map(|one| names.range(*one..).map(move |other| [*one, *other]));
        let apart = Vec::from_iter(
            all.filter(|pair| !pairs.contains(&pair.map(str::to_owned))).map(|pair| pair.join("+")),
        );
        let names = if (1..=PAIRS_LISTED).contains(&apart.len()) {
            format!(": {}", apart.join(" "))
        } else {
            String::new()
        };
        print_line(&format!("{} pairs of operations never met{names}", apart.len()));
    }
    print_line(&format!(
        "seeds from {first}: {passed} passed, {failed} failed in {} s",
        started.elapsed().as_secs()
    ));
    ExitCode::from(u8::from(failed > 0))
}

/// Returns the report of a seed.
async fn check(seed: u64, cpu: usize, options: &Options) -> Result<String, String> {
    let target = Target { seed, broker: options.broker, steps: None };
    let first = match run(&target, cpu, None).await {
        Err(report) if options.broker && !options.no_shrink => {
            let some = async |steps: &[usize]| {
                run(&Target { steps: Some(steps.to_vec()), ..target }, cpu, None).await
            };
            return Err(shrink::shrink(report, some).await);
        }
        outcome => outcome?,
    };
    if options.twice {
        let second = run(&target, cpu, Some("--trace")).await.unwrap_or_else(|report| report);
        if first != second {
            let broker = if options.broker { " --broker" } else { "" };
            return Err(format!(
                "seed {seed} is not deterministic:\n  {first}  {second}{}",
                command_hint(&format!("search{broker} --from {seed} --count 1 --twice"))
            ));
        }
    }
    Ok(first)
}

/// Returns the output of a run from its verdict on.
async fn run(target: &Target, cpu: usize, option: Option<&str>) -> Result<String, String> {
    let seed = target.seed;
    let broken = |reason: String| format!("seed {seed} did not finish: {reason}\n{}", target.replay_hint());
    let mut cpus = CpuSet::new();
    cpus.set(cpu);
    sched_setaffinity(None, &cpus).map_err(|error| broken(format!("failed to select CPU {cpu}: {error}")))?;
    // This path survives a rebuild.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(std::env::args().next().unwrap_or_default()).args(target.arguments()).args(option);
    let output = tokio::time::timeout(RUN_TIMEOUT, command.kill_on_drop(true).output())
        .await
        .map_err(|_| broken(format!("still running after {RUN_TIMEOUT:?}")))?
        .map_err(|error| broken(error.to_string()))?;
    let mut report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    report.drain(..report.rfind(&format!("\nseed {seed} ")).map_or(0, |at| at + 1));
    match output.status.code() {
        Some(0) => Ok(report),
        Some(1) => Err(report),
        _ => Err(broken(format!("{}: {report}", output.status))),
    }
}
