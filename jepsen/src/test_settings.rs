//! Turns the options of `mqjepsen test` into the settings of a run.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mq_jepsen::cluster::Options;
use mq_jepsen::nemesis::schedule::Class;
use mq_jepsen::run::{Extras, Protocol, Settings};
use mq_jepsen::snapshots;
use mq_jepsen::sys::sandbox;

use crate::cli::Test;

const DEFAULT_INVISIBLE: Duration = Duration::from_secs(4);

impl Test {
    pub(crate) fn settings(self) -> Result<(Settings, Extras), String> {
        let classes = self.nemesis.iter().filter(|name| !name.is_empty());
        let faults: Vec<Class> = classes.map(|name| name.parse()).collect::<Result<_, _>>()?;
        if let Some(class) = faults.iter().find(|class| class.needs_sandbox() && !self.sandbox) {
            return Err(format!("fault {} requires --sandbox", class.name()));
        }
        let (workload, seed) = (self.workload[0], self.seed.unwrap_or_else(mq_runtime::random::u64));
        let out = self.out.clone().unwrap_or_else(|| {
            format!("jepsen-store/{}-{seed}-{}", workload.name, std::process::id()).into()
        });
        if out.join("history.jsonl").exists() {
            return Err(format!("{} already contains a run", out.display()));
        }
        if self.invisible.is_some() && !self.receives() {
            return Err(format!("--invisible does not apply to the {} workload", workload.name));
        }
        let (out, snapshots) = (absolute(&out)?, self.forces_snapshots(&faults));
        let settings = Settings {
            workload,
            cluster: self.cluster(&out, faults.contains(&Class::Clock), snapshots),
            out,
            faults,
            time_limit: self.time_limit,
            rate: self.rate,
            seed,
            interval: self.interval,
            invisible: self.invisible.unwrap_or(DEFAULT_INVISIBLE),
            command: self.command(seed),
            keep_data: self.keep_data,
            snapshots,
        };
        let mut extras = Extras::default();
        (extras.workloads, extras.actions, extras.protocol) =
            (self.workload[1..].to_vec(), self.actions, self.protocol);
        (extras.stream_rate, extras.trace_requests) = (self.stream_rate, self.trace_requests);
        extras.upgrade_to = self.upgrade_to.as_deref().map(absolute).transpose()?;
        extras.validate(&settings)?;
        Ok((settings, extras))
    }

    fn receives(&self) -> bool {
        self.workload.iter().any(|workload| workload.receives)
    }

    fn overrides(&self) -> impl Iterator<Item = String> {
        let of_workloads = self.workload.iter().flat_map(|workload| workload.settings);
        of_workloads.map(ToString::to_string).chain(self.set.clone())
    }

    /// Returns whether a run wipes members, and can let segments expire without losing its own messages to retention.
    fn forces_snapshots(&self, faults: &[Class]) -> bool {
        // A full disk deletes expired segments at any hour.
        self.sandbox
            && faults.contains(&Class::Member)
            && !faults.contains(&Class::Full)
            && !self.overrides().any(|setting| setting.starts_with("retention."))
            && self.time_limit <= snapshots::TIME_LIMIT_MAX
    }

    fn cluster(&self, out: &Path, clocks: bool, snapshots: bool) -> Options {
        let lowest = self.invisible.unwrap_or(DEFAULT_INVISIBLE).as_millis().min(10_000);
        let mut settings = vec![format!("limits.invisible_ms_min={lowest}")];
        if self.protocol != Protocol::Grpc {
            settings.push("remoting.stop_grace_ms=0".into());
        }
        let mut dir = out.join("cluster");
        if self.sandbox {
            settings.extend(crate::sandbox_settings());
            dir = PathBuf::from(sandbox::RUN).join("cluster");
        }
        settings.extend(snapshots::settings().into_iter().filter(|_| snapshots));
        settings.extend(
            self.workload
                .iter()
                .filter(|_| clocks)
                .flat_map(|workload| workload.clock_settings)
                .map(ToString::to_string),
        );
        settings.extend(self.overrides());
        let mut cluster =
            Options { sandbox: self.sandbox, clocks, ..self.layout.apply(self.at.options(dir, settings)) };
        // Avoid port conflicts with other clusters on this machine.
        cluster.port_base.get_or_insert_with(|| "auto".into());
        cluster.timers.get_or_insert_with(|| "test".into());
        cluster
    }

    /// Returns the command that repeats the run.
    fn command(&self, seed: u64) -> String {
        let short = |time| humantime::format_duration(time).to_string().replace(' ', "");
        let (nemesis, actions) =
            (self.nemesis.join(","), Vec::from_iter(self.actions.iter().map(|action| action.name())));
        let command = format!(
            "mqjepsen test --workload {} --nemesis{}{nemesis} --time-limit {} --rate {} --interval {} --seed {seed}{}{}{}",
            Vec::from_iter(self.workload.iter().map(|workload| workload.name)).join(","),
            if nemesis.is_empty() { "=" } else { " " },
            short(self.time_limit),
            self.rate,
            short(self.interval),
            if self.sandbox { " --sandbox" } else { "" },
            self.layout.command_options(),
            self.at.timers_option(),
        );
        let options = [
            ("invisible", self.receives().then(|| short(self.invisible.unwrap_or(DEFAULT_INVISIBLE)))),
            (
                "protocol",
                (self.protocol != Protocol::Grpc).then(|| format!("{:?}", self.protocol).to_lowercase()),
            ),
            ("actions", (!actions.is_empty()).then(|| actions.join(","))),
            ("upgrade-to", self.upgrade_to.as_ref().map(|dir| dir.display().to_string())),
            ("stream-rate", self.stream_rate.map(|rate| rate.to_string())),
        ];
        let options = options.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let options = options.chain(self.set.iter().map(|setting| ("set", setting.clone())));
        options.fold(command, |command, (name, value)| format!("{command} --{name} {}", quote(&value)))
    }
}

fn absolute(path: &Path) -> Result<PathBuf, String> {
    std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Quotes a word for the shell if it needs that.
fn quote(word: &str) -> String {
    match word.chars().all(|c| c.is_ascii_alphanumeric() || "=.,_-/".contains(c)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', "'\\''")),
    }
}
