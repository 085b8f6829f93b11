//! Retention settings, and what they and the disks' usage permit a broker to delete.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_model::{Ages, Checked, Log, Millis, Permits, violation};
use mq_protocol::cluster::{PutTopicRequest, Setting, UpdateSettingsRequest};

use super::servers::Cluster;
use super::{Outcome, Patience, Run, note, servers};

/// The default watermarks.
pub const CLEAN_PERCENT: u64 = 85;
const REFUSE_PERCENT: u64 = 90;
/// How long a broker may act on an earlier setting or disk usage.
const LAG: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub reserved_s: u64,
    dead_letter_reserved_s: u64,
    pub bytes_max: u64,
    pub deletes_when_full: bool,
}

impl Default for Rules {
    fn default() -> Self {
        Self { reserved_s: 72 * 3_600, dead_letter_reserved_s: 0, bytes_max: 0, deletes_when_full: false }
    }
}

impl Rules {
    pub fn ages(self) -> Ages {
        Ages { reserved: 1_000 * self.reserved_s, dead_letters: 1_000 * self.dead_letter_reserved_s }
    }
}

#[derive(Default)]
pub struct Retention {
    pub rules: Rules,
    /// Earlier rules, retentions of topics, disk usages and logs, with the time until which each applied.
    old_rules: Vec<(Instant, Rules)>,
    old_topics: Vec<(Instant, (String, &'static str, Millis))>,
    usages: BTreeMap<u64, Instant>,
    old_logs: Vec<(Instant, Log)>,
    /// Those of the leaders, without their gaps and the number of their kept files.
    pub logs: Vec<Log>,
    /// When a member was last stopped, and the logs just after that.
    pub at_stop: (Millis, Vec<Log>),
    /// Where each log ended at earlier times.
    history: Vec<(Millis, Log)>,
    terms: Vec<u64>,
    /// What each restore has added to the physical offsets that a broker group reports, by their highest bits.
    shifts: BTreeMap<(&'static str, u64), u64>,
    /// Whether entries were purged since all the others were last read.
    pub has_purged: bool,
}

impl Retention {
    /// Returns the position in the log of a reported physical offset. After a restore, the result is slightly too low.
    pub fn position_of(&mut self, broker_group: &'static str, offset: u64) -> u64 {
        let (epoch, end) = (
            offset >> 52,
            self.logs.iter().find(|log| log.broker_group == broker_group).map_or(0, |log| log.end),
        );
        if epoch == 0 {
            offset
        } else {
            offset.saturating_sub(*self.shifts.entry((broker_group, epoch)).or_insert(offset - end))
        }
    }

    /// Forgets the logs that a restore has replaced.
    pub fn restored(&mut self, rules: Rules, logs: &[Log]) {
        (self.rules, self.logs, self.history, self.shifts) =
            (rules, logs.to_vec(), Vec::new(), BTreeMap::new());
    }

    /// Returns an offset that a log had reached before `time`.
    pub fn end_at(&self, broker_group: &str, time: Millis) -> u64 {
        let last = self.history.iter().rfind(|(at, log)| *at < time && log.broker_group == broker_group);
        last.map_or(0, |(_, log)| log.end)
    }

    pub fn sample(&mut self, cluster: &Cluster) {
        self.usages.insert(cluster.fullest_percent(), Instant::now());
    }

    pub fn may_refuse(&mut self, cluster: &Cluster) -> bool {
        self.sample(cluster);
        self.has_reached(REFUSE_PERCENT)
    }

    /// Usage can peak between two samples.
    fn has_reached(&self, percent: u64) -> bool {
        self.usages.range(percent - 1..).next().is_some()
    }

    pub fn forget_old_rules(&mut self) {
        self.old_rules.retain(|(until, _)| until.elapsed() < LAG);
        self.old_topics.retain(|(until, _)| until.elapsed() < LAG);
        self.old_logs.retain(|(until, _)| until.elapsed() < LAG);
        self.usages.retain(|_, until| until.elapsed() < LAG);
    }

    fn permits(&self) -> Permits {
        let all = || self.old_rules.iter().map(|(_, rules)| rules).chain([&self.rules]);
        let bytes_max = all().map(|rules| rules.bytes_max).filter(|bytes| *bytes > 0).min();
        let oversize = |log: &Log| {
            let earlier = self.old_logs.iter().filter(|(_, old)| old.broker_group == log.broker_group);
            let peak =
                earlier.map(|(_, old)| old.bytes() + log.end.saturating_sub(old.end)).max().unwrap_or(0);
            let limit = bytes_max.filter(|limit| peak.max(log.bytes()) + log.segment_size > *limit)?;
            Some((log.broker_group, (log.end + log.segment_size).saturating_sub(limit)))
        };
        Permits {
            ages: all().map(|rules| rules.ages()).collect(),
            former: self.old_topics.iter().map(|(_, former)| former.clone()).collect(),
            oversize: self.logs.iter().filter_map(oversize).collect(),
            is_disk_full: self.has_reached(CLEAN_PERCENT),
            deletes_when_full: all().any(|rules| rules.deletes_when_full),
        }
    }
}

impl Run {
    /// Reads the bounds of the logs, and gives the model the purges that the last listing has shown.
    pub(super) async fn book_purges(&mut self) -> Checked {
        let patience = Patience::new();
        let leaders = loop {
            let status = self.must("get the status", async |admin| admin.cluster_status().await).await?;
            let leader = |name: &&'static str| {
                Some((
                    *name,
                    status
                        .broker_groups
                        .iter()
                        .find(|group| group.name == *name)?
                        .leader()?
                        .status
                        .clone()
                        .ok()?,
                ))
            };
            match self.broker_groups.iter().map(leader).collect::<Option<Vec<_>>>() {
                Some(leaders) => break leaders,
                None => {
                    patience.wait(violation!(Progress, "without a fault, {:?}", status.problems())).await?
                }
            }
        };
        let terms = Vec::from_iter(leaders.iter().map(|(_, status)| status.term));
        if std::mem::replace(&mut self.retention.terms, terms) != self.retention.terms {
            self.model().disturbed();
        }
        let segment_size = self.plan.segment_size;
        let offset_error = if self.recovery.has_happened { segment_size } else { 0 };
        let logs = leaders.iter().map(|(broker_group, status)| Log {
            broker_group,
            start: status.log_start,
            end: status.log_end,
            segment_size,
            kept_bytes: status.kept_bytes,
            offset_error,
            ..Log::default()
        });
        let old = std::mem::replace(&mut self.retention.logs, logs.collect());
        self.retention.old_logs.extend(old.into_iter().map(|log| (Instant::now(), log)));
        self.retention.history.extend(self.retention.logs.iter().map(|log| (servers::now(), *log)));
        let permits = self.retention.permits();
        self.retention.has_purged |= self.model().book_purges(&permits)? > 0;
        Ok(())
    }

    pub(super) async fn change_retention(&mut self) -> Outcome {
        let mut rules = self.retention.rules;
        match self.dice.below(4) {
            0 => rules.reserved_s = self.dice.scale(1, 10 * 86_400),
            1 => rules.bytes_max = self.plan.segment_size * self.dice.scale(3, 100),
            2 => rules.deletes_when_full = true,
            _ => rules = Rules::default(),
        }
        note(&format!("{rules:?}"));
        self.set_rules(rules).await.map(|()| Some(String::new()))
    }

    /// Returns a retention in seconds that is shorter or longer than the broker's, or 0.
    fn any_retention_s(&self) -> u64 {
        self.dice.pick([
            0,
            self.dice.scale(1, 600),
            self.dice.scale(600, 3 * 86_400),
            self.dice.scale(3 * 86_400, 400 * 86_400),
        ])
    }

    pub(super) async fn set_dead_letter_retention(&mut self) -> Outcome {
        let rules = Rules { dead_letter_reserved_s: self.any_retention_s(), ..self.retention.rules };
        note(&format!("{} s", rules.dead_letter_reserved_s));
        self.set_rules(rules).await.map(|()| Some(String::new()))
    }

    pub(super) async fn set_topic_retention(&mut self) -> Outcome {
        let Some(topic) = self.dice.choose(self.model.topics.keys()).cloned() else { return Ok(None) };
        let seconds = self.any_retention_s();
        note(&format!("{topic} to {seconds} s"));
        self.retain_topic(&topic, seconds).await.map(|()| Some(String::new()))
    }

    /// Sets the own retention of all copies of a topic.
    pub(super) async fn retain_topic(&mut self, topic: &str, seconds: u64) -> Checked {
        self.observe().await?;
        for (broker_group, old) in self.model.topics[topic].retention.clone() {
            let (group, name, retention_s) = (broker_group.to_owned(), topic.to_owned(), Some(seconds));
            let request = PutTopicRequest { group, name, retention_s, ..Default::default() };
            self.must("set a retention", async |admin| admin.put_topic(request.clone()).await).await?;
            self.retention.old_topics.push((Instant::now(), (topic.to_owned(), broker_group, old)));
            let topic = self.model.topics.get_mut(topic).expect("it was listed");
            topic.retention.insert(broker_group, 1_000 * seconds);
        }
        Ok(())
    }

    pub(super) async fn set_rules(&mut self, rules: Rules) -> Checked {
        let when_full = if rules.deletes_when_full { "delete" } else { "refuse" };
        let values = [
            ("retention.file_reserved_s", rules.reserved_s.to_string()),
            ("dead_letter_reserved_s", rules.dead_letter_reserved_s.to_string()),
            ("retention.log_bytes_max", rules.bytes_max.to_string()),
            ("retention.when_full", when_full.to_owned()),
        ];
        let settings =
            values.map(|(key, value)| Setting { key: key.to_owned(), value: Some(value) }).to_vec();
        let (request, address) = (
            UpdateSettingsRequest { settings, ..Default::default() },
            self.cluster.brokers[0].address(10_911),
        );
        self.must("change settings", async |admin| admin.update_settings(&address, request.clone()).await)
            .await?;
        self.retention.old_rules.push((Instant::now(), std::mem::replace(&mut self.retention.rules, rules)));
        Ok(())
    }
}
