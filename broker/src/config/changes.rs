//! The settings that can change at run time, under RaftMQ's and RocketMQ's keys.

use std::collections::BTreeMap;

use mq_node::settings;
use mq_protocol::cluster::Setting;
use mq_runtime::config_file;
use mq_runtime::telemetry::LogLevel;
use serde::{Deserialize, Serialize};

use super::{Config, RetentionSection, convert};

const CHANGEABLE: &str = "`logging.level` and `retention.*` (fileReservedTime, deleteWhen)";

/// A validated request to change settings.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    /// The inner `None` resets the level.
    pub level: Option<Option<LogLevel>>,
    /// With RaftMQ's keys and TOML values.
    pub retention: Vec<Setting>,
}

/// Gives the section the dotted keys that it has in [`Config`].
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Root {
    retention: RetentionSection,
}

impl Changes {
    pub(crate) fn parse(config: &Config, requested: &[Setting]) -> Result<Self, String> {
        settings::check_size(requested)?;
        let mut changes = Self::default();
        for setting in requested {
            let Setting { key, value } = translate(setting)?;
            if key == LogLevel::KEY {
                changes.level = Some(settings::parse_level(setting)?);
            } else if config_file::check_key::<Root>(&key).is_ok() {
                let normalize = |value: String| {
                    let section = config.retention.with_value(&key, &value)?;
                    section.validate(config.log.segment_size).map_err(|error| error.to_string())?;
                    Ok::<_, String>(section.value(&key))
                };
                let value = value.map(normalize).transpose()?;
                changes.retention.push(Setting { key, value });
            } else if convert::is_rocketmq_key(&key) {
                return Err(format!(
                    "`{key}` needs a restart, if RaftMQ has such a setting: see `mqbroker config convert`. Only \
                     {CHANGEABLE} can change at run time"
                ));
            } else {
                return Err(settings::not_changeable::<Config>(&key, CHANGEABLE));
            }
        }
        Ok(changes)
    }
}

/// Converts RocketMQ's keys and notations. `deleteWhen` is in UTC here, as `getBrokerConfig` reports it.
fn translate(Setting { key, value }: &Setting) -> Result<Setting, String> {
    type Convert = fn(&str) -> Result<String, String>;
    let same = |value: &str| Ok(value.to_owned());
    let (own_key, convert): (&str, Convert) = match key.trim().trim_start_matches("raftmq.") {
        "fileReservedTime" => ("retention.file_reserved_s", |value| {
            Ok(if value.parse::<i64>().is_ok() { format!("{value}h") } else { value.to_owned() })
        }),
        "deleteWhen" | "retention.delete_when" => ("retention.delete_when", |value| match value {
            _ if value.starts_with('[') => Ok(value.to_owned()),
            _ => convert::parse_hours(value).map(|hours| format!("{hours:?}")),
        }),
        "cleanResourceInterval" => ("retention.clean_interval_ms", same),
        "cleanFileForciblyEnable" => ("retention.when_full", |value| {
            Ok(if convert::parse_flag(value)? { "delete" } else { "refuse" }.to_owned())
        }),
        other => (other, same),
    };
    let value = value.as_deref().map(str::trim).map(convert).transpose();
    Ok(Setting { key: own_key.to_owned(), value: value.map_err(|problem| format!("`{key}`: {problem}"))? })
}

impl RetentionSection {
    fn with_value(&self, key: &str, value: &str) -> Result<Self, String> {
        config_file::with_value(&Root { retention: self.clone() }, key, value).map(|root| root.retention)
    }

    /// Returns these settings, overridden by those that a broker group stores.
    pub(crate) fn with_stored(&self, stored: &BTreeMap<String, String>) -> Result<Self, String> {
        stored.iter().try_fold(self.clone(), |section, (key, value)| section.with_value(key, value))
    }

    /// Returns the value of a dotted key as TOML, or an empty string if it has none.
    pub(crate) fn value(&self, key: &str) -> String {
        let section = toml::Value::try_from(self).ok();
        let value = section.as_ref().and_then(|section| section.get(key.strip_prefix("retention.")?));
        value.map(ToString::to_string).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, value: &str) -> Result<String, String> {
        let setting = Setting { key: key.to_owned(), value: Some(value.to_owned()) };
        let Changes { retention, .. } = Changes::parse(&Config::default(), &[setting])?;
        Ok(format!("{}={}", retention[0].key, retention[0].value()))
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
            ("limits.poll_ms_max", "1s", "needs a restart"),
            ("maxMessageSize", "1", "needs a restart"),
            ("logging.level", "trace", "not a log level"),
        ] {
            let error = parse(key, value).expect_err(key);
            assert!(error.contains(problem), "{error}");
        }
    }
}
