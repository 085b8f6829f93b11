//! Converts the keys that correspond to one setting each, and those that turn on access control.

use jiff::tz::Offset;
use mq_runtime::config_file;
use toml::Value;

use super::draft::{Draft, shown};
use crate::config::{BrokerConfig, GroupSection, LimitsSection, MemberSection, delay_levels};

const TLS_DIRECTORY: &str = "/etc/raftmq/tls";

#[derive(Clone, Copy)]
pub(in crate::config) enum Kind {
    Flag,
    Number,
    Text,
    /// A number that is lowered to this, because clients handle smaller responses anyway.
    Capped(i64),
    /// A number in this unit.
    Duration(&'static str),
    /// A percentage that RocketMQ clamps to this range.
    Percent(i64, i64),
    LocalHours,
    WhenFull,
}

/// RocketMQ's key, its default if that differs from RaftMQ's, the setting and the conversion.
const SETTINGS: [(&str, Option<&str>, &str, Kind); 20] = [
    ("autoCreateTopicEnable", Some("true"), "auto_create_topics", Kind::Flag),
    ("autoCreateSubscriptionGroup", None, "auto_create_groups", Kind::Flag),
    ("fileReservedTime", None, "retention.file_reserved_s", Kind::Duration("h")),
    ("deleteWhen", Some("04"), "retention.delete_when", Kind::LocalHours),
    ("cleanResourceInterval", None, "retention.clean_interval_ms", Kind::Number),
    // RocketMQ's default deletes unconsumed messages, so it carries over only if the file asks for it.
    ("cleanFileForciblyEnable", None, "retention.when_full", Kind::WhenFull),
    ("diskMaxUsedSpaceRatio", None, "disk.clean_percent", Kind::Percent(10, 95)),
    ("diskSpaceCleanForciblyRatio", None, "disk.clean_forcibly_percent", Kind::Percent(30, 85)),
    ("diskSpaceWarningLevelRatio", None, "disk.refuse_percent", Kind::Percent(35, 90)),
    ("mappedFileSizeCommitLog", None, "log.segment_size", Kind::Number),
    ("maxMessageSize", None, "limits.body_bytes_max", Kind::Number),
    ("transactionTimeOut", None, "limits.transaction_check_after_ms", Kind::Number),
    ("transactionCheckInterval", None, "limits.transaction_check_interval_ms", Kind::Number),
    ("transactionCheckMax", None, "limits.transaction_checks_max", Kind::Number),
    ("timerMaxDelaySec", None, "limits.delay_ms_max", Kind::Duration("s")),
    ("messageDelayLevel", None, "delay_levels", Kind::Text),
    ("brokerPermission", None, "permission", Kind::Number),
    ("defaultTopicQueueNums", None, "default_topic_queues", Kind::Number),
    ("maxTransferCountOnMessageInMemory", None, "limits.pull_batch_max", Kind::Capped(1_024)),
    ("maxTransferBytesOnMessageInMemory", None, "limits.pull_bytes_max", Kind::Capped(4 << 20)),
];

/// Returns the setting for one of RocketMQ's keys, and its conversion.
pub(in crate::config) fn setting_of(source: &str) -> Option<(&'static str, Kind)> {
    SETTINGS.into_iter().find(|setting| setting.0 == source).map(|(_, _, key, kind)| (key, kind))
}

pub(super) fn convert(draft: &mut Draft, offset: Option<Offset>) {
    if draft.peek("cleanFileForciblyEnable").is_none() {
        let comment = "On a full disk, RocketMQ by default deletes unconsumed messages (\"delete\"). This rejects sends.";
        draft.set("retention.when_full", "refuse", comment);
    }
    draft.set("ignore_namespaces", true, "RocketMQ ignores the namespaces of gRPC clients.");
    raise_delay_limit(draft);
    for (mut source, default, key, kind) in SETTINGS {
        // The spelling of early 4.x releases.
        if source == "mappedFileSizeCommitLog" && draft.peek(source).is_none() {
            source = "mapedFileSizeCommitLog";
        }
        let given = draft.take(source);
        let Some(text) = given.as_deref().or(default) else { continue };
        let mut comment =
            format!("{source} = {}{}", shown(text), if given.is_none() { " by default" } else { "" });
        if let Kind::LocalHours = kind {
            comment += &format!(
                " in local time, taken to be UTC{}. These hours are UTC.",
                offset.unwrap_or(Offset::UTC)
            );
            if offset.is_none() {
                draft.tasks.push(format!("convert {key} to UTC: the time zone is unknown; set TZ"));
            }
        }
        let value = kind.convert(text, offset.unwrap_or(Offset::UTC));
        let checked = value.as_ref().map_err(Clone::clone).and_then(|value| validate(key, value));
        if let Err(problem) = checked {
            draft.tasks.push(format!("correct {key}, from {source}: {problem}"));
        }
        draft.set(key, value.unwrap_or_else(|_| format!("<{source}>").into()), &comment);
    }
    access_control(draft);
}

/// Raises the delay limit if it is below the longest delay level. RocketMQ has no such dependency.
fn raise_delay_limit(draft: &mut Draft) {
    let seconds = draft.peek("timerMaxDelaySec").and_then(|text| text.parse::<u64>().ok());
    let limit_ms =
        seconds.map_or(LimitsSection::default().delay_ms_max, |seconds| seconds.saturating_mul(1_000));
    let table = draft.peek("messageDelayLevel").unwrap_or(delay_levels::DEFAULT);
    if let Some(longest_ms) = delay_levels::longest_ms(table).ok().filter(|ms| *ms > limit_ms) {
        draft.take("timerMaxDelaySec");
        let (key, value) = ("limits.delay_ms_max", Value::from(format!("{}s", longest_ms / 1_000)));
        draft.tasks.extend(validate(key, &value).err().map(|problem| format!("correct {key}: {problem}")));
        draft.set(
            key,
            value,
            "The longest delay level. Unlike timerMaxDelaySec, this limit also applies to levels.",
        );
    }
}

impl Kind {
    pub(in crate::config) fn convert(self, text: &str, offset: Offset) -> Result<Value, String> {
        let number = || text.parse::<i64>().map_err(|_| format!("`{}` is not a whole number", shown(text)));
        Ok(match self {
            Self::Flag => parse_flag(text)?.into(),
            Self::Number => number()?.into(),
            Self::Text => text.into(),
            Self::Capped(max) => number()?.min(max).into(),
            Self::Duration(unit) => format!("{}{unit}", number()?).into(),
            Self::Percent(min, max) => number()?.clamp(min, max).into(),
            Self::WhenFull => if parse_flag(text)? { "delete" } else { "refuse" }.into(),
            Self::LocalHours => {
                let to_utc =
                    |hour| (i32::from(hour) * 3_600 - offset.seconds()).div_euclid(3_600).rem_euclid(24);
                parse_hours(text)?.into_iter().map(to_utc).collect::<Vec<_>>().into()
            }
        })
    }
}

/// Checks one value, in settings that are otherwise valid.
fn validate(key: &str, value: &Value) -> Result<(), String> {
    if let ("delay_levels", Some(table)) = (key, value.as_str()) {
        return delay_levels::longest_ms(table).map(drop);
    }
    let (name, address) = (|| "x".to_owned(), || "x:1".to_owned());
    let mut config =
        BrokerConfig { cluster: name(), node: name(), data: name().into(), ..BrokerConfig::default() };
    let member = MemberSection { node: name(), raft: address(), api: address(), client: address() };
    config.broker.group.push(GroupSection { name: name(), members: vec![member] });
    config_file::with_value(&config, key, &value.to_string())?.validate().map_err(|error| error.problem)
}

/// Any value but `false` counts as on, so that a protected broker never becomes an open one.
fn access_control(draft: &mut Draft) {
    let mut sources = vec!["aclEnable", "authenticationEnabled", "authorizationEnabled"];
    sources.retain(|key| draft.peek(key).is_some());
    let mut is_on = false;
    for key in &sources {
        is_on |= draft.take(key).is_some_and(|value| parse_flag(&value) != Ok(false));
    }
    if !sources.is_empty() {
        draft.set("auth.mode", if is_on { "required" } else { "off" }, &sources.join(", "));
    }
    if !is_on {
        return;
    }
    draft.set("node_tls.mode", "required", "With access control, nodes identify each other by certificate.");
    for (key, file) in
        [("node_tls.ca", "ca.pem"), ("node_tls.certificate", "node.pem"), ("node_tls.key", "node.key")]
    {
        draft.set(key, format!("{TLS_DIRECTORY}/{file}"), "");
    }
    draft.tasks.push(
        "access control is on: create the files under [node_tls] with `mqadmin createCa` and `createCertificate`, give \
         the name servers the same [auth] and [node_tls], and add the users with `mqadmin importAcl` or `createUser`"
            .to_owned(),
    );
}

pub(super) fn parse_flag(text: &str) -> Result<bool, String> {
    text.to_lowercase().parse().map_err(|_| format!("`{}` is not true or false", shown(text)))
}

/// Parses hours of the day that are separated by `;`, as in `deleteWhen`, or by `,`.
fn parse_hours(text: &str) -> Result<Vec<u8>, String> {
    let parse = |hour: &str| {
        let number = hour.trim().parse().ok().filter(|hour| *hour < 24);
        number.ok_or_else(|| format!("`{}` is not an hour from 0 to 23", shown(hour)))
    };
    text.trim_end_matches(';').split([';', ',']).map(parse).collect()
}
