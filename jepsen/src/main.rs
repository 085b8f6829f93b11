//! `mqjepsen`: black-box fault tests for RaftMQ.
//!
//! Exit codes of `test` and `check`: 0 valid, 1 invalid, 2 unknown, 3 harness failure, 64 usage error. `demo`
//! exits with 1 if a message is lost, unexpected or reordered, or if replicas differ.

use std::path::PathBuf;
use std::process::{ExitCode, Stdio};

use anyhow::Context;
use clap::ValueEnum;
use clap::error::ErrorKind;
use mq_jepsen::script::power_cuts;
use mq_jepsen::sys::sandbox;
use mq_jepsen::{checker, demo, doctor, gaps, history, mutants, run, script, soak, verdict};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::signal::unix::SignalKind;

mod cli;
mod commands;
mod test_settings;

use cli::{Cli, ClusterArgs, Command, Demo, Fault, Gaps, Mutants, PowerCuts, Script, Soak};

fn main() -> ExitCode {
    let cli = match Cli::read() {
        Ok(cli) => cli,
        Err(error) => {
            let is_help = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
            let _ = error.print();
            return ExitCode::from(if is_help { verdict::VALID } else { verdict::USAGE_ERROR });
        }
    };
    match run_sandboxed_if_needed(cli.command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(verdict::HARNESS_FAILURE)
        }
    }
}

fn run_sandboxed_if_needed(command: Command) -> anyhow::Result<ExitCode> {
    let needs_sandbox = match &command {
        Command::Script(_) | Command::Doctor => true,
        Command::Test(test) => test.sandbox,
        _ => false,
    };
    if needs_sandbox {
        if !sandbox::inside() {
            return runtime()?.block_on(rerun_in_sandbox());
        }
        sandbox::set_up()?;
    }
    dispatch(command)
}

/// Runs this program again as PID 1 of a new sandbox, and passes SIGINT and SIGTERM on to it.
async fn rerun_in_sandbox() -> anyhow::Result<ExitCode> {
    let mut command = tokio::process::Command::from(sandbox::child_command(&std::env::current_exe()?)?);
    // `unshare` blocks both signals, so they go to its process group.
    command.args(std::env::args_os().skip(1)).stdin(Stdio::null()).process_group(0);
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let mut child = command.spawn().context("cannot run setpriv")?;
    let group =
        child.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("the sandbox has no pid")?;
    loop {
        let signal = tokio::select! {
            status = child.wait() => {
                let code = status?.code().and_then(|code| u8::try_from(code).ok());
                return Ok(ExitCode::from(code.unwrap_or(verdict::HARNESS_FAILURE)));
            }
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        };
        // The sandbox may have ended meanwhile.
        let _ = kill_process_group(group, signal);
    }
}

fn dispatch(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Check { file, json } => {
            let history = history::History::read(&file).map_err(|error| anyhow::anyhow!("{error}"))?;
            let report = checker::check(&history)?;
            if json {
                println!("{}", serde_json::to_string(&report)?);
            } else {
                println!("{}", verdict::summary(&history, &report));
            }
            Ok(verdict::exit_code(report.verdict))
        }
        Command::Report { file, out } => mq_jepsen::report::write_stored(&file, out.as_deref()),
        Command::Test(test) => {
            let settings = test.settings();
            let out = settings.as_ref().ok().map(|(settings, _)| settings.out.clone());
            verdict::supervise(out.as_deref(), || {
                run_with(settings, async |(settings, extras)| run::test_with(settings, extras).await)
            })
        }
        Command::Swarm(_) => unreachable!("parsed as a test"),
        Command::Doctor => block_on(doctor::run()),
        Command::Script(script) => {
            let settings = script_settings(script);
            let out = settings.as_ref().ok().map(|settings| settings.out.clone());
            verdict::supervise(out.as_deref(), || run_with(settings, script::run))
        }
        Command::Mutants(mutants) => run_with(mutants_settings(mutants), mutants::run),
        Command::Ledger(arguments) => arguments.run(),
        Command::List { what } => what.print(),
        Command::PowerCuts(PowerCuts { at, count, resume, seed, out }) => {
            let seed = seed.unwrap_or_else(mq_runtime::random::u64);
            let ClusterArgs { script, bin, timers, port_base: _ } = at;
            power_cuts::run(&power_cuts::Settings { script, bin, timers, count, resume, seed, out })
        }
        Command::Gaps(arguments) => block_on(gaps::run(gaps_settings(arguments))),
        Command::Soak(arguments) => {
            let settings = soak_settings(arguments)?;
            runtime()?.block_on(async { soak::run(settings, signal()?).await })
        }
        Command::Demo(demo) => {
            // Keep the default ports and timers, so that the demo shows default behavior.
            let options = demo.at.options(demo.dir, Vec::new());
            let Demo { file, rate, hold, json, .. } = demo;
            block_on(demo::run(demo::Settings { cluster: options, file, rate, hold, json }))
        }
    }
}

/// Runs a subcommand, or reports invalid settings as a usage error.
fn run_with<S>(
    settings: Result<S, String>,
    run: impl AsyncFnOnce(S) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    match settings {
        Ok(settings) => block_on(run(settings)),
        Err(error) => {
            eprintln!("error: {error}");
            Ok(ExitCode::from(verdict::USAGE_ERROR))
        }
    }
}

/// Returns broker settings for a sandbox: segments small enough that a run fills several.
fn sandbox_settings() -> Vec<String> {
    ["log.segment_size=4194304", "log.frame_limit=2097152"].map(str::to_owned).to_vec()
}

fn mutants_settings(arguments: Mutants) -> Result<mutants::Settings, String> {
    let Mutants { bin, script, only, seed, seeds, out } = arguments;
    let only: Vec<String> = only.into_iter().filter(|name| !name.is_empty()).collect();
    let mutants = mutants::list(&only)?;
    let seed = seed.unwrap_or_else(|| u64::from(mq_runtime::random::u64() as u32));
    let out = out.unwrap_or_else(|| format!("jepsen-store/mutants-{seed}").into());
    let absolute =
        |path: PathBuf| std::path::absolute(&path).map_err(|error| format!("{}: {error}", path.display()));
    Ok(mutants::Settings { mutants, bin: absolute(bin)?, script, seed, seeds, out: absolute(out)? })
}

fn script_settings(script: Script) -> Result<script::Settings, String> {
    let seed = script.seed.unwrap_or_else(mq_runtime::random::u64);
    let text = script::text(&script.name, seed)?;
    let out = script.out.unwrap_or_else(|| format!("jepsen-store/{}-{seed}", script.name).into());
    if out.join("history.jsonl").exists() {
        return Err(format!("{} already contains a run", out.display()));
    }
    let out = std::path::absolute(&out).map_err(|error| format!("{}: {error}", out.display()))?;
    let mut cluster = script.at.options(PathBuf::from(sandbox::RUN).join("cluster"), sandbox_settings());
    cluster.sandbox = true;
    cluster.secure = script.secure;
    cluster.timers.get_or_insert_with(|| "test".into());
    let secure = if script.secure { " --secure" } else { "" };
    let command =
        format!("mqjepsen script {} --seed {seed}{secure}{}", script.name, script.at.timers_option());
    Ok(script::Settings { name: script.name, text, cluster, out, seed, command, keep_data: script.keep_data })
}

fn gaps_settings(arguments: Gaps) -> gaps::Settings {
    let Gaps { at, layout, fault, victim, count, rate, median_max, longest_max, full_load, receive_max, dir } =
        arguments;
    let fault = match fault {
        Fault::Kill => gaps::Fault::Kill,
        Fault::Stop => gaps::Fault::Stop,
        Fault::Term => gaps::Fault::Terminate,
    };
    let victims = if layout.pair { or_all(&victim) } else { vec![gaps::Victim::Master] };
    let cluster = layout.apply(at.options(dir, Vec::new()));
    gaps::Settings { cluster, fault, victims, count, rate, median_max, longest_max, full_load, receive_max }
}

fn soak_settings(arguments: Soak) -> anyhow::Result<soak::Settings> {
    let Soak {
        bin,
        script,
        hours,
        leader_changes,
        power_cuts,
        show: _,
        jobs,
        workload,
        layout,
        time_limit,
        rate,
        interval,
        timers,
        seed,
        out,
    } = arguments;
    Ok(soak::Settings {
        script,
        bin: std::path::absolute(bin)?,
        timers,
        workloads: or_all(&workload).iter().map(|workload| workload.name.to_owned()).collect(),
        layouts: or_all(&layout),
        goal: hours.map(|time| soak::Goal { time, leader_changes, power_cuts }),
        jobs: jobs.into(),
        time_limit,
        rate: rate.unwrap_or(0),
        interval,
        seed: seed.unwrap_or_else(|| u64::from(mq_runtime::random::u64() as u32)),
        out: std::path::absolute(out)?,
    })
}

/// Returns the chosen values once each, or all values if none was chosen.
fn or_all<T: ValueEnum>(chosen: &[T]) -> Vec<T> {
    let is_chosen =
        |value: &&T| chosen.iter().any(|other| other.to_possible_value() == value.to_possible_value());
    T::value_variants().iter().filter(|value| chosen.is_empty() || is_chosen(value)).cloned().collect()
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()
}

fn listen(kind: SignalKind) -> anyhow::Result<tokio::signal::unix::Signal> {
    tokio::signal::unix::signal(kind).context("cannot listen for signals")
}

/// Starts listening for SIGINT and SIGTERM. The future names the first that arrives.
fn signal() -> anyhow::Result<impl Future<Output = &'static str>> {
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => "interrupted",
            _ = terminate.recv() => "terminated",
        }
    })
}

/// Runs `work` until it completes or a signal arrives. Dropping it drops the cluster, which kills the
/// servers.
fn block_on(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let signal = signal()?;
        tokio::select! {
            done = work => done,
            reason = signal => anyhow::bail!(reason),
        }
    })
}
