//! Compares the names and settings of the two clusters, and derives an `init` command from RocketMQ's.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use mq_protocol::feature_level::REMOTING_POP;
use mq_protocol::internal::{
    BODY_BYTES_LIMIT_MAX, DEFAULT_DELAY_MS_MAX, DELAY_MS_LIMIT_MAX, RETENTION_S_MAX,
};
use mq_protocol::message::record::PROPERTIES_LIMIT;
use mq_remoting::delay_levels;
use serde_json::{Value, json};

use super::{Findings, Severity, access};
use crate::error::CliResult;
use crate::migrate::context::{Context, View};
use crate::migrate::pending::HIDDEN_STORES;
use crate::migrate::rocketmq::{Master, RocketMq};
use crate::options::GlobalOptions;

const DEFAULT_BODY_BYTES: u64 = 4 << 20;
const BODY_BYTES_MAX: u64 = BODY_BYTES_LIMIT_MAX as u64;
const RECREATE: &str = "create the cluster with the `init` command that `migrate check` prints";
/// RocketMQ's limits: the finding, the key, the factor to RaftMQ's unit, and the setting that must not be lower.
const LIMITS: [(Severity, &str, &str, u64, [&str; 2]); 4] = [
    (Severity::Error, "message-size", "maxMessageSize", 1, ["limits", "body_bytes_max"]),
    (Severity::Warning, "lower-limit", "timerMaxDelaySec", 1_000, ["limits", "delay_ms_max"]),
    (Severity::Warning, "lower-limit", "transactionCheckMax", 1, ["limits", "transaction_checks_max"]),
    (Severity::Warning, "lower-limit", "fileReservedTime", 3_600, ["retention", "file_reserved_s"]),
];

/// The settings that a new cluster adopts: the key, the factor to RaftMQ's unit, RaftMQ's setting, its default, and the values
/// to which it may change.
const ADOPTED: [(&str, u64, &str, u64, RangeInclusive<u64>); 7] = [
    ("maxMessageSize", 1, "limits.body_bytes_max", DEFAULT_BODY_BYTES, DEFAULT_BODY_BYTES..=BODY_BYTES_MAX),
    (
        "timerMaxDelaySec",
        1_000,
        "limits.delay_ms_max",
        DEFAULT_DELAY_MS_MAX,
        DEFAULT_DELAY_MS_MAX..=DELAY_MS_LIMIT_MAX,
    ),
    ("transactionCheckMax", 1, "limits.transaction_checks_max", 15, 1..=1_000),
    ("transactionCheckInterval", 1, "limits.transaction_check_interval_ms", 30_000, 100..=3_600_000),
    ("transactionTimeOut", 1, "limits.transaction_check_after_ms", 6_000, 1_000..=3_600_000),
    ("fileReservedTime", 3_600, "retention.file_reserved_s", 259_200, 3_600..=RETENTION_S_MAX),
    ("defaultTopicQueueNums", 1, "default_topic_queues", 8, 1..=1_024),
];

/// Returns the limits that no RaftMQ cluster exceeds.
pub(super) fn maxima() -> Value {
    json!({ "limits": { "body_bytes_max": BODY_BYTES_MAX } })
}

/// Returns the names that a new cluster or broker group must not have. Each also publishes a topic of its name.
fn taken(old: &RocketMq) -> BTreeSet<&str> {
    let brokers =
        old.masters.iter().flat_map(|master| [&master.name, &master.cluster]).chain(&old.without_master);
    brokers.map(String::as_str).chain(old.topics()).collect()
}

impl Findings {
    pub(super) fn features(&mut self, old: &RocketMq) {
        for master in &old.masters {
            let subject = &master.name;

            if master.is_enabled("enableLmq") {
                let remedy = "move their applications to ordinary topics, and set enableLmq=false";
                self.error("lmq", subject, "light message queues are not supported", remedy);
            }
            for key in HIDDEN_STORES.into_iter().filter(|key| master.is_enabled(key)) {
                let problem = format!("with {key}, no request shows whether messages are pending");
                self.error(
                    "unmeasurable",
                    subject,
                    &problem,
                    "return to the file-based store, or migrate manually",
                );
            }
            if master.setting("defaultMessageRequestMode") == Some("POP") {
                let remedy = "set the mode of each group with setConsumeMode, and the default to PULL";
                self.error("default-pop", subject, "defaultMessageRequestMode=POP is not supported", remedy);
            }
            let first = &old.masters[0];
            if master.cluster != first.cluster {
                let problem =
                    format!("it shares the name servers of {}, and `finish` waits for both", first.cluster);
                self.warn(
                    "several-clusters",
                    &format!("cluster {}", master.cluster),
                    &problem,
                    "migrate both, or separate them first",
                );
            }
            if delay_levels::parse(master.delay_levels()) != delay_levels::parse(first.delay_levels()) {
                let problem = format!("its messageDelayLevel differs from that of {}", first.name);
                self.error("delay-levels", subject, &problem, "give all masters the same levels");
            }
        }
    }

    pub(super) async fn names(&mut self, cx: &Context<'_>, view: &View) -> CliResult {
        let (taken, cluster) = (taken(&view.old), cx.cluster_name().await?);
        if taken.contains(cluster.as_str()) {
            let problem = "RocketMQ uses this name, so its tools would change both clusters";
            self.error("cluster-name", &format!("cluster {cluster}"), problem, RECREATE);
        }
        for group in view.new.inventory.groups.keys().filter(|group| taken.contains(group.as_str())) {
            let problem = "RocketMQ uses this name, so a registration would replace its routes";
            self.error("broker-name", &format!("broker group {group}"), problem, RECREATE);
        }
        if !view.new.groups.have_level(REMOTING_POP).await {
            let problem = format!("a migration needs feature level {REMOTING_POP}");
            self.error(
                "feature-level",
                "RaftMQ",
                &problem,
                "upgrade all nodes and run `mqadmin feature-level raise`",
            );
        }
        Ok(())
    }

    /// No request to RocketMQ shows whether an application depends on these.
    fn switches(&mut self, config: &Value) {
        if config["remoting"]["vip_channel"] == false {
            let problem = "it has no VIP ports, which clients with vipChannelEnabled use";
            self.warn("vip-port", "RaftMQ", problem, "set remoting.vip_channel = true");
        }
        if config["ignore_namespaces"] == false {
            let problem = "it keeps gRPC namespaces apart, which RocketMQ ignores";
            self.warn("namespaces", "RaftMQ", problem, "set ignore_namespaces = true");
        }
    }

    /// Compares with the settings of a RaftMQ broker. One that `config` lacks is not compared.
    pub(super) fn limits(&mut self, old: &RocketMq, config: &Value) {
        for master in &old.masters {
            for (severity, code, key, factor, [section, setting]) in LIMITS {
                let theirs = master.number(key).unwrap_or(0);
                let needed = theirs.saturating_mul(factor);
                let Some(ours) = config[section][setting].as_u64().filter(|ours| *ours < needed) else {
                    continue;
                };
                let remedy = match setting {
                    "body_bytes_max" if needed > BODY_BYTES_MAX => {
                        format!("lower it to {BODY_BYTES_MAX}, once no producer needs more")
                    }
                    _ => format!("set {section}.{setting} = {needed}"),
                };
                self.add(
                    severity,
                    code,
                    key,
                    &format!("it is {theirs}, above RaftMQ's {section}.{setting} = {ours}"),
                    &remedy,
                );
            }
            let theirs = master.delay_levels();
            if let Some(ours) = config["delay_levels"]
                .as_str()
                .filter(|ours| delay_levels::parse(ours) != delay_levels::parse(theirs))
            {
                let problem = format!("it is {theirs:?}, but RaftMQ has {ours:?}");
                self.error(
                    "delay-levels",
                    "messageDelayLevel",
                    &problem,
                    &format!("set delay_levels = {theirs:?}"),
                );
            }
            for (key, setting) in [
                ("autoCreateTopicEnable", "auto_create_topics"),
                ("autoCreateSubscriptionGroup", "auto_create_groups"),
            ] {
                if master.is_enabled(key) && config[setting] == false {
                    self.warn(
                        "auto-create",
                        key,
                        "it is on, but off in RaftMQ",
                        &format!("set {setting} = true if applications rely on it"),
                    );
                }
            }
        }
        self.switches(config);
        if let Some(ours) =
            config["limits"]["properties_bytes_max"].as_u64().filter(|ours| *ours < PROPERTIES_LIMIT as u64)
        {
            let problem =
                format!("it is {ours}, but RocketMQ accepts {PROPERTIES_LIMIT} bytes of properties");
            self.error("message-size", "limits.properties_bytes_max", &problem, "remove the setting");
        }
    }
}

pub(super) async fn init_command(options: &GlobalOptions, old: &RocketMq, hosts: &[String]) -> Vec<String> {
    let taken = taken(old);
    let names = std::iter::once("raftmq".to_owned()).chain((2..).map(|number| format!("raftmq{number}")));
    let is_free =
        |name: &String| !taken.iter().any(|other| other == name || other.starts_with(&format!("{name}-")));
    let (name, hosts) = (names.take(taken.len() + 1).find(is_free).unwrap_or_default(), hosts.join(","));
    let mut words = vec!["mqadmin", "init", &hosts, "-c", &name, "--group-prefix", &name];
    if !access::authenticates(old) {
        words.push("--allow-anonymous");
    } else if access::accepts_plaintext(options, old).await {
        words.push("--allow-plaintext");
    }
    let is_custom = |table: &&str| {
        delay_levels::parse(table)
            .is_ok_and(|delays| Ok(delays) != delay_levels::parse(delay_levels::DEFAULT))
    };
    words.extend(
        old.masters
            .first()
            .map(Master::delay_levels)
            .filter(is_custom)
            .into_iter()
            .flat_map(|table| ["--delay-levels", table]),
    );
    words.push("--rocketmq-defaults");
    let settings = adopted(old).flat_map(|setting| ["--set".to_owned(), setting]);
    words.into_iter().map(str::to_owned).chain(settings).collect()
}

/// Returns the settings in which RocketMQ differs from `--rocketmq-defaults`. They include changes at run time.
fn adopted(old: &RocketMq) -> impl Iterator<Item = String> {
    let numbers = ADOPTED.into_iter().filter_map(|(key, factor, setting, default, range)| {
        let theirs = old.masters.iter().filter_map(|master| master.number(key)).max()?;
        let value = theirs.saturating_mul(factor).clamp(*range.start(), *range.end());
        (value != default).then(|| format!("{setting}={value}"))
    });
    let creates_topics = old.masters.iter().any(|master| master.is_enabled("autoCreateTopicEnable"));
    numbers.chain((!creates_topics).then(|| "auto_create_topics=false".to_owned()))
}
