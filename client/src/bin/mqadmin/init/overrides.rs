//! The brokers' settings that are not part of the layout: those that options imply, and those of `--set`.

use std::collections::BTreeMap;

use mq_protocol::internal::{DEFAULT_DELAY_MS_MAX, ROCKETMQ_RECEIVE_BATCH_MAX};
use mq_remoting::delay_levels;
use toml::Value;

use super::Init;
use crate::error::{CliError, CliResult};

const CONSOLE: &str = "console.enabled";
const DELAY_LIMIT: &str = "limits.delay_ms_max";

/// The keys and tables that `--set` must not change, each with what to do instead.
const RESERVED: [(&str, &str); 8] = [
    ("cluster", "use -c"),
    ("data", "use --data-dir"),
    ("delay_levels", "use --delay-levels"),
    ("timers.profile", "use --timers"),
    ("name", "use --name-servers"),
    ("broker remoting.port", "use --groups and --group-prefix"),
    ("tls node_tls auth allow_anonymous", "use --allow-plaintext, --allow-anonymous or --insecure"),
    (
        "node advertise join client_listen api_listen raft_listen metrics_listen admin_listen",
        "edit each host's broker.toml afterwards",
    ),
];

/// An argument of `--set`.
#[derive(Debug, Clone)]
pub(super) struct Override {
    key: String,
    value: Value,
}

/// Returns whether the keys are equal, or one is a table that contains the other.
fn overlap(one: &str, other: &str) -> bool {
    one.split('.').zip(other.split('.')).all(|(one, other)| one == other)
}

pub(super) fn parse(text: &str) -> Result<Override, String> {
    let (key, value) = text.split_once('=').map_or((text, ""), |(key, value)| (key.trim(), value.trim()));
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
    };
    if value.is_empty() || !key.split('.').all(is_name) {
        return Err(
            "expected KEY=VALUE with a key of broker.toml, such as limits.body_bytes_max=8MiB".to_owned()
        );
    }
    if let Some((_, remedy)) = RESERVED.iter().find(|(keys, _)| keys.split(' ').any(|own| overlap(own, key)))
    {
        return Err(format!("init decides {key}; {remedy}"));
    }
    let value = match value.parse::<Value>() {
        Ok(Value::Table(_)) => return Err(format!("{key} is given a table; set each of its keys")),
        Ok(value) => value,
        Err(error) if value.starts_with(['"', '\'', '[', '{']) => {
            return Err(format!("the value is not valid TOML: {}", error.message()));
        }
        // As with `mqbroker --set`, text such as `72h` needs no quotes.
        Err(_) => value.into(),
    };
    Ok(Override { key: key.to_owned(), value })
}

/// Values by dotted key.
#[derive(Debug)]
pub(super) struct Overrides {
    values: BTreeMap<String, Value>,
    /// Says that a value of `--set` was changed.
    pub warning: Option<String>,
}

impl Overrides {
    /// `--set` overrides what other options imply, and its last value for a key counts.
    pub(super) fn new(arguments: &Init) -> CliResult<Self> {
        let mut implied = vec![("timers.profile", Value::from(arguments.timers.as_str()))];
        implied.extend(arguments.delay_levels.as_deref().map(|levels| ("delay_levels", levels.into())));
        // Without access control, the console would let any browser that reaches it change the cluster.
        implied.extend((!arguments.insecure).then(|| (CONSOLE, true.into())));
        if arguments.rocketmq_defaults {
            let flags = ["auto_create_topics", "ignore_namespaces", "remoting.vip_channel"];
            implied.extend(flags.map(|key| (key, true.into())));
            implied.push(("limits.receive_batch_max", ROCKETMQ_RECEIVE_BATCH_MAX.into()));
        }
        let implied = implied.into_iter().map(|(key, value)| (key.to_owned(), value));
        let given = arguments.set.iter().cloned().map(|Override { key, value }| (key, value));
        let mut all = Self { values: implied.chain(given).collect(), warning: None };
        all.raise_delay_limit(arguments.delay_levels.as_deref().unwrap_or(delay_levels::DEFAULT));
        for Override { key, .. } in &arguments.set {
            if let Some(other) = all.values.keys().find(|other| *other != key && overlap(other, key)) {
                return Err(CliError::usage(format!("--set {key} conflicts with the setting {other}")));
            }
        }
        Ok(all)
    }

    /// Raises the delay limit to the longest delay level. RocketMQ has no such dependency.
    fn raise_delay_limit(&mut self, levels: &str) {
        let longest_ms = delay_levels::parse(levels).into_iter().flatten().max().unwrap_or(0);
        let given = self.values.get(DELAY_LIMIT);
        let limit_ms = match given {
            None => Some(DEFAULT_DELAY_MS_MAX.into()),
            Some(Value::String(text)) => humantime::parse_duration(text).ok().map(|limit| limit.as_millis()),
            Some(value) => value.as_integer().and_then(|ms| u128::try_from(ms).ok()),
        };
        if limit_ms.is_some_and(|limit| limit < u128::from(longest_ms)) {
            let longest = format!("{}s", longest_ms / 1_000);
            self.warning = given.map(|given| {
                format!("raised {DELAY_LIMIT} from {given} to the longest delay level, {longest}")
            });
            self.values.insert(DELAY_LIMIT.to_owned(), longest.into());
        }
    }

    pub(super) fn enables_console(&self) -> bool {
        self.values.get(CONSOLE).and_then(Value::as_bool) == Some(true)
    }

    /// Returns the keys of the root table, and then each other table, as TOML.
    pub(super) fn tables(&self) -> impl Iterator<Item = String> {
        let mut tables = BTreeMap::new();
        for (key, value) in &self.values {
            let (table, name) = key.split_once('.').unwrap_or(("", key));
            let heading = || if table.is_empty() { String::new() } else { format!("[{table}]\n") };
            tables.entry(table).or_insert_with(heading).push_str(&format!("{name} = {value}\n"));
        }
        tables.into_values()
    }
}
