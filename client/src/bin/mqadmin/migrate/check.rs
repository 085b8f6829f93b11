//! `migrate check`: finds what a RocketMQ cluster uses that would not work on RaftMQ.

mod access;
mod objects;
mod settings;

use std::collections::BTreeSet;
use std::fmt;

use clap::Args;
use mq_protocol::plan::{Contents, Inventory};
use mq_remoting::migration::Source;
use mq_runtime::host_port::split_list;
use serde::Serialize;
use serde_json::json;

use super::context::{Context, View};
use super::remote::SourceSecurity;
use super::rocketmq::{Pools, RocketMq};
use super::store::Store;
use crate::error::{CliError, CliResult};
use crate::options::{GlobalOptions, address_list};
use crate::progress::Progress;
use crate::{init, output, printable};

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// All of RocketMQ's name servers as host:port, separated by `,` or `;`
    #[arg(long, value_name = "ADDRESSES", value_parser = address_list)]
    from: String,
    /// Hosts of the new cluster, for the `init` command
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', default_value = "host1,host2,host3", value_parser = init::parse_host)]
    hosts: Vec<String>,
    #[command(flatten)]
    security: SourceSecurity,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    /// Keeps the migration from starting.
    Error,
    Warning,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Finding {
    severity: Severity,
    code: &'static str,
    subject: String,
    problem: String,
    remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { code, subject, problem, remedy, .. } = self;
        write!(
            f,
            "{} [{code}]\n  remedy: {}",
            printable::text(format!("{subject}: {problem}")),
            printable::text(remedy)
        )
    }
}

/// Without repetitions, errors first.
#[derive(Default)]
struct Findings(BTreeSet<Finding>);

impl Findings {
    fn add(&mut self, severity: Severity, code: &'static str, subject: &str, problem: &str, remedy: &str) {
        let [subject, problem, remedy] = [subject, problem, remedy].map(str::to_owned);
        self.0.insert(Finding { severity, code, subject, problem, remedy });
    }

    fn error(&mut self, code: &'static str, subject: &str, problem: &str, remedy: &str) {
        self.add(Severity::Error, code, subject, problem, remedy);
    }

    fn warn(&mut self, code: &'static str, subject: &str, problem: &str, remedy: &str) {
        self.add(Severity::Warning, code, subject, problem, remedy);
    }

    fn errors(&self) -> impl Iterator<Item = &Finding> {
        self.0.iter().filter(|finding| finding.severity == Severity::Error)
    }

    /// Examines RocketMQ alone. The import is planned for `new`.
    async fn of_source(old: &RocketMq, new: &Inventory) -> CliResult<Self> {
        let mut found = Self::default();
        found.servers(old);
        found.features(old);
        found.topics_and_groups(old, new).await?;
        found.clients(old).await?;
        found.unmeasured(old).await?;
        Ok(found)
    }

    async fn of_both(cx: &Context<'_>, view: &View) -> CliResult<Self> {
        let mut found = Self::of_source(&view.old, &view.new.inventory).await?;
        found.names(cx, view).await?;
        let mut configs = Vec::new();
        for (address, config) in cx.admin.broker_configs().await? {
            match config {
                Ok(text) => configs.push(toml::from_str(&text).map_err(CliError::failed)?),
                Err(error) => {
                    found.warn("unchecked", &address, &error.to_string(), "check again when it runs")
                }
            }
        }
        if configs.is_empty() {
            return Err(CliError::unavailable("no broker of RaftMQ returned its settings"));
        }
        configs.iter().for_each(|config| found.limits(&view.old, config));
        found.access(cx, &view.old, &configs).await?;
        Ok(found)
    }

    fn servers(&mut self, old: &RocketMq) {
        for (broker, error) in &old.failures {
            let remedy = match broker {
                Some(_) => "start it; if it enforces TLS, pass --from-tls-ca",
                None => {
                    "start it, or correct --from; if it enforces TLS, run it with -Dtls.server.mode=permissive"
                }
            };
            self.error("unreachable", broker.as_deref().unwrap_or("RocketMQ"), &error.to_string(), remedy);
        }
        for broker in &old.without_master {
            self.error("no-master", broker, "no master is registered", "start it");
        }
        if old.masters.is_empty() && self.0.is_empty() {
            self.error(
                "no-master",
                "RocketMQ",
                "its name servers list no broker",
                "start them, or correct --from",
            );
        }
        let asked =
            old.name_servers.len() + old.failures.iter().filter(|(broker, _)| broker.is_none()).count();
        for master in &old.masters {
            let listed = master.setting("namesrvAddr").unwrap_or("");
            if BTreeSet::from_iter(split_list(listed)).len() > asked {
                let problem = format!(
                    "it registers at {listed}; the clients of an omitted name server would not find RaftMQ"
                );
                self.error("name-servers", &master.name, &problem, "list all of them in --from");
            }
        }
    }
}

pub(super) async fn run(options: &GlobalOptions, arguments: &Check, is_standalone: bool) -> CliResult {
    let (name_servers, progress) = (split_list(&arguments.from), Progress::start("checking"));
    let (found, old) = if is_standalone {
        let pools = Pools::new(options, &arguments.security)?;
        let old = RocketMq::read(&pools, &Source { name_servers, ..Source::default() }).await?;
        let group = |name: &str| (name.to_owned(), Contents::new(name, Vec::new(), Vec::new()));
        let mut found = Findings::of_source(&old, &Inventory::new(["a", "b", "c"].map(group))).await?;
        found.users_to_create(&old).await?;
        found.limits(&old, &settings::maxima());
        (found, old)
    } else {
        let cx = &Context::new(options, &arguments.security, true)?;
        let view = cx.view_of(&Source { name_servers, ..Store::read(&cx.admin).await?.source }).await?;
        (Findings::of_both(cx, &view).await?, view.old)
    };
    let (init, errors) =
        (settings::init_command(options, &old, &arguments.hosts).await, found.errors().count());
    drop(progress);
    if options.json {
        output::json(&json!({ "ready": errors == 0, "findings": found.0, "init": init }))?;
    } else {
        for finding in &found.0 {
            output::line(format!(
                "{}: {finding}",
                if finding.severity == Severity::Error { "error" } else { "warning" }
            ))?;
        }
        let (masters, topics, groups) = (old.masters.len(), old.topics().len(), old.groups().len());
        let warnings = found.0.len() - errors;
        output::line(format!(
            "masters: {masters}, topics: {topics}, consumer groups: {groups}, errors: {errors}, warnings: {warnings}"
        ))?;
        if masters > 0 && (is_standalone || errors > 0) {
            let word = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
            output::line(format!(
                "\nA fitting cluster:\n  {}",
                Vec::from_iter(init.iter().map(word)).join(" ")
            ))?;
        }
        if is_standalone {
            output::note(
                "no RaftMQ cluster was compared; once it runs, repeat the check with -n, as NAMESRV_ADDR is not used",
            );
        }
    }
    if errors == 0 {
        Ok(())
    } else {
        Err(CliError::rejected("the migration cannot start until the errors are corrected"))
    }
}

fn reject<'a>(errors: impl Iterator<Item = &'a Finding>) -> CliResult {
    let text = String::from_iter(errors.map(|finding| format!("\n{finding}")));
    if text.is_empty() {
        Ok(())
    } else {
        Err(CliError::rejected(format!("nothing was changed, because of:{text}")))
    }
}

/// Fails if the check finds an error.
pub(super) async fn require_ready(cx: &Context<'_>, view: &View) -> CliResult {
    let found = Findings::of_both(cx, view).await?;
    reject(found.errors())
        .map_err(|error| if view.unknown().is_empty() { error } else { CliError::unavailable(error) })?;
    if !found.0.is_empty() {
        output::warning(format!("`mqadmin migrate check` has warnings: {}", found.0.len()));
    }
    Ok(())
}

/// Fails if one of `topics` has an error, which it may have gained since the start.
pub(super) async fn require_movable(view: &View, topics: &[&str]) -> CliResult {
    let mut found = Findings::default();
    found.topics_and_groups(&view.old, &view.new.inventory).await?;
    reject(found.errors().filter(|finding| {
        finding.subject.strip_prefix("topic ").is_some_and(|topic| topics.contains(&topic))
    }))
}

/// Returns a warning for each kind of stored messages whose consumption no offset shows.
pub(super) async fn unmeasured(old: &RocketMq) -> CliResult<BTreeSet<Finding>> {
    let mut found = Findings::default();
    found.unmeasured(old).await?;
    Ok(found.0)
}
