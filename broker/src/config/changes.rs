//! The settings that can change at run time, under RaftMQ's and RocketMQ's keys.

use std::collections::BTreeMap;

use jiff::tz::Offset;
use mq_node::settings;
use mq_protocol::cluster::Setting;
use mq_protocol::names::TRACE_TOPIC;
use mq_runtime::config_file;
use mq_runtime::telemetry::LogLevel;
use serde::{Deserialize, Serialize};

use super::convert::Kind;
use super::{BrokerConfig, LimitsSection, RetentionSection, convert};

const CHANGEABLE: &str = "`logging.level`, `retention.*`, `permission`, `auto_create_*`, `default_topic_queues`, \
                          `delay_levels`, `dead_letter_reserved_s` and the `limits.*` on messages, receives and transactions";
const RETENTION: &str = "retention.";

/// The limits that requests read. The others size a listener, a buffer or a table at startup.
const CHANGEABLE_LIMITS: [&str; 14] = [
    "body_bytes_max",
    "properties_bytes_max",
    "properties_count_max",
    "receive_batch_max",
    "pull_batch_max",
    "pull_bytes_max",
    "poll_ms_max",
    "invisible_ms_min",
    "invisible_ms_max",
    "delay_ms_max",
    "transaction_check_after_ms",
    "transaction_check_interval_ms",
    "transaction_checks_max",
    "transaction_age_ms_max",
];

/// RocketMQ's settings that have only one value here.
pub(crate) const FIXED: [(&str, &str); 7] = [
    ("flushDiskType", "SYNC_FLUSH"),
    ("enablePropertyFilter", "true"),
    ("filterServerNums", "0"),
    ("slaveReadEnable", "true"),
    ("msgTraceTopicName", TRACE_TOPIC),
    ("traceOn", "true"),
    // In RocketMQ, whether the broker's own connections use TLS.
    ("useTLS", "false"),
];

/// A validated request to change settings.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    /// The inner `None` resets the level.
    pub level: Option<Option<LogLevel>>,
    /// What a broker group stores, with RaftMQ's keys and TOML values.
    pub stored: Vec<Setting>,
    /// RocketMQ's settings that ask for what RaftMQ does anyway.
    pub fixed: Vec<Setting>,
}

/// The part of [`BrokerConfig`] that a broker group can override, under the same dotted keys.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Root {
    auto_create_topics: bool,
    auto_create_groups: bool,
    default_topic_queues: u32,
    permission: u32,
    delay_levels: String,
    dead_letter_reserved_s: u64,
    limits: LimitsSection,
    retention: RetentionSection,
}

impl Changes {
    /// Checks the keys and types, and the ranges of retention. Limits depend on each other: see [`BrokerConfig::check_change`].
    pub(crate) fn parse(config: &BrokerConfig, requested: &[Setting]) -> Result<Self, String> {
        settings::check_size(requested)?;
        let mut changes = Self::default();
        for setting in requested {
            let Setting { key, value } = translate(setting)?;
            if key == LogLevel::KEY {
                changes.level = Some(settings::parse_level(setting)?);
            } else if is_changeable(&key) {
                let normalize = |value: String| {
                    let changed = config.with_value(&key, &value)?;
                    changed.validate_retention().map_err(|error| error.to_string())?;
                    Ok::<_, String>(changed.value(&key))
                };
                let value = value.map(normalize).transpose()?;
                changes.stored.push(Setting { key, value });
            } else if value.as_deref().is_some_and(|value| is_fixed_at(&key, value)) {
                changes.fixed.push(Setting { key, value });
            } else if convert::is_rocketmq_key(&key) {
                return Err(format!(
                    "`{key}` needs a restart, if RaftMQ has such a setting: see `mqbroker config convert`. Only \
                     {CHANGEABLE} can change at run time"
                ));
            } else {
                return Err(settings::not_changeable::<BrokerConfig>(&key, CHANGEABLE));
            }
        }
        Ok(changes)
    }
}

fn is_changeable(key: &str) -> bool {
    match key.split_once('.') {
        Some(("limits", name)) => CHANGEABLE_LIMITS.contains(&name),
        _ => config_file::check_key::<Root>(key).is_ok() && !["limits", "retention"].contains(&key),
    }
}

fn is_fixed_at(key: &str, value: &str) -> bool {
    FIXED.contains(&(key, value)) || convert::is_always_on(key) && value.eq_ignore_ascii_case("true")
}

pub(crate) fn is_retention(key: &str) -> bool {
    key.starts_with(RETENTION)
}

/// Converts RocketMQ's keys and notations. `deleteWhen` is in UTC here, as `getBrokerConfig` reports it.
fn translate(Setting { key, value }: &Setting) -> Result<Setting, String> {
    let name = key.trim().trim_start_matches("raftmq.");
    let (own_key, kind) = match convert::setting_of(name) {
        _ if name == "retention.delete_when" => (name, Some(Kind::LocalHours)),
        Some((own_key, kind)) if is_changeable(own_key) => (own_key, Some(kind)),
        _ => (name, None),
    };
    let convert = |text: &str| match kind {
        // RaftMQ's notations are accepted too.
        Some(Kind::Duration(_)) if text.parse::<i64>().is_err() => Ok(text.to_owned()),
        Some(Kind::LocalHours) if text.starts_with('[') => Ok(text.to_owned()),
        None | Some(Kind::Number) => Ok(text.to_owned()),
        Some(kind) => kind.convert(text, Offset::UTC).map(|value| value.to_string()),
    };
    let value = value.as_deref().map(str::trim).map(convert).transpose();
    Ok(Setting { key: own_key.to_owned(), value: value.map_err(|problem| format!("`{key}`: {problem}"))? })
}

impl BrokerConfig {
    fn root(&self) -> Root {
        Root {
            auto_create_topics: self.auto_create_topics,
            auto_create_groups: self.auto_create_groups,
            default_topic_queues: self.default_topic_queues,
            permission: self.permission,
            delay_levels: self.delay_levels.clone(),
            dead_letter_reserved_s: self.dead_letter_reserved_s,
            limits: self.limits.clone(),
            retention: self.retention.clone(),
        }
    }

    fn with_value(&self, key: &str, value: &str) -> Result<Self, String> {
        let Root {
            auto_create_topics,
            auto_create_groups,
            default_topic_queues,
            permission,
            delay_levels,
            dead_letter_reserved_s,
            limits,
            retention,
        } = config_file::with_value(&self.root(), key, value)?;
        Ok(Self {
            auto_create_topics,
            auto_create_groups,
            default_topic_queues,
            permission,
            delay_levels,
            dead_letter_reserved_s,
            limits,
            retention,
            ..self.clone()
        })
    }

    /// Returns these settings, overridden by those that a broker group stores and this release can read.
    pub(crate) fn with_stored(&self, stored: &BTreeMap<String, String>) -> Self {
        stored
            .iter()
            .fold(self.clone(), |config, (key, value)| config.with_value(key, value).unwrap_or(config))
    }

    /// Returns the retention in effect. Fails if a later release stored a setting for it that this one cannot read, since
    /// ignoring that could delete messages early.
    pub(crate) fn retention_with(
        &self,
        stored: &BTreeMap<String, String>,
    ) -> Result<RetentionSection, String> {
        let mut retention = stored.iter().filter(|(key, _)| is_retention(key));
        Ok(retention.try_fold(self.clone(), |config, (key, value)| config.with_value(key, value))?.retention)
    }

    /// Checks and returns the limits that result if a broker group that has `stored` commits `changes`.
    pub(crate) fn check_change(
        &self,
        mut stored: BTreeMap<String, String>,
        changes: &[Setting],
    ) -> Result<LimitsSection, String> {
        for Setting { key, value } in changes {
            match value {
                Some(value) => stored.insert(key.clone(), value.clone()),
                None => stored.remove(key),
            };
        }
        let changed = self.with_stored(&stored);
        if !changes.iter().all(|change| is_retention(&change.key)) {
            changed.validate_limits().map_err(|error| error.to_string())?;
        }
        Ok(changed.limits)
    }

    /// Returns the value of a changeable key as TOML, or an empty string if it has none.
    pub(crate) fn value(&self, key: &str) -> String {
        let root = toml::Value::try_from(self.root()).ok();
        let value =
            root.as_ref().and_then(|root| key.split('.').try_fold(root, |table, name| table.get(name)));
        value.map(ToString::to_string).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, value: &str) -> Result<String, String> {
        let setting = Setting { key: key.to_owned(), value: Some(value.to_owned()) };
        let Changes { stored, .. } = Changes::parse(&BrokerConfig::default(), &[setting])?;
        BrokerConfig::default().check_change(BTreeMap::new(), &stored)?;
        Ok(format!("{}={}", stored[0].key, stored[0].value()))
    }

    #[test]
    fn limits_and_switches_change_under_both_names() {
        for (key, value, stored) in [
            ("maxMessageSize", "8388608", "limits.body_bytes_max=8388608"),
            ("limits.poll_ms_max", "1s", "limits.poll_ms_max=1000"),
            ("timerMaxDelaySec", "60", "limits.delay_ms_max=60000"),
            ("transactionCheckMax", "3", "limits.transaction_checks_max=3"),
            ("autoCreateTopicEnable", "TRUE", "auto_create_topics=true"),
            ("auto_create_groups", "false", "auto_create_groups=false"),
            ("brokerPermission", "4", "permission=4"),
            ("messageDelayLevel", "1s 1h 1d", "delay_levels=\"1s 1h 1d\""),
            ("delay_levels", "5s", "delay_levels=\"5s\""),
        ] {
            assert_eq!(parse(key, value).as_deref(), Ok(stored));
        }
        for name in CHANGEABLE_LIMITS {
            assert_ne!(
                BrokerConfig::default().value(&format!("limits.{name}")),
                "",
                "{name} is not a setting"
            );
        }
    }

    #[test]
    fn change_is_checked_together_with_the_stored_settings() {
        let stored = BTreeMap::from([("limits.delay_ms_max".to_owned(), "60000".to_owned())]);
        let levels = Setting { key: "delay_levels".to_owned(), value: Some("\"1s 1h\"".to_owned()) };
        let reset = Setting { key: "limits.delay_ms_max".to_owned(), value: None };
        let check = |changes: &[Setting]| BrokerConfig::default().check_change(stored.clone(), changes);
        assert!(check(std::slice::from_ref(&levels)).expect_err("too long").contains("(60000)"));
        check(&[levels, reset]).expect("valid");
    }

    #[test]
    fn values_are_stored_under_own_keys_in_base_units() {
        for (key, value, stored) in [
            ("fileReservedTime", "48", "file_reserved_s=172800"),
            ("fileReservedTime", "90m", "file_reserved_s=5400"),
            ("raftmq.retention.file_reserved_s", "7d", "file_reserved_s=604800"),
            ("retention.log_bytes_max", "4GiB", "log_bytes_max=4294967296"),
            ("deleteWhen", "04;08", "delete_when=[4, 8]"),
            ("retention.delete_when", "[]", "delete_when=[]"),
            ("cleanFileForciblyEnable", "TRUE", "when_full=\"delete\""),
        ] {
            assert_eq!(parse(key, value), Ok(format!("retention.{stored}")));
        }
    }

    #[test]
    fn rejections_say_why() {
        for (key, value, problem) in [
            ("fileReservedTime", "0", "0 is out of range"),
            ("fileReservedTime", "-1", "not a duration"),
            ("retention.log_bytes_max", "1GiB", "expected 3221225472"),
            ("retention.file_reserved_s", "1\nlog_bytes_max=1", "not a duration"),
            ("deleteWhen", "", "not an hour"),
            ("retention.file_reserved", "1", "did you mean `retention.file_reserved_s`?"),
            ("limits.connections_max", "1", "needs a restart"),
            ("listenPort", "1", "needs a restart"),
            ("diskMaxUsedSpaceRatio", "80", "needs a restart"),
            ("maxMessageSize", "8388609", "expected 1 to 8388608"),
            ("enablePropertyFilter", "false", "needs a restart"),
            ("brokerPermission", "8", "expected 0 to 7"),
            ("messageDelayLevel", "1s 41d", "exceeds limits.delay_ms_max"),
            ("limits.invisible_ms_max", "5s", "limits.invisible_ms_min"),
            ("logging.level", "trace", "not a log level"),
        ] {
            let error = parse(key, value).expect_err(key);
            assert!(error.contains(problem), "{error}");
        }
    }
}
