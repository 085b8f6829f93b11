//! Retention settings and full disks, and the checks that space is freed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_model::{CLOCK_TOLERANCE, Checked, Log, Millis, Permits, violation};
use mq_protocol::cluster::{PutSubscriptionGroupRequest, Setting, UpdateSettingsRequest};

use super::faults::DAY;
use super::servers::Cluster;
use super::{Outcome, Patience, Run, note, servers};

/// The default watermarks.
const CLEAN_PERCENT: u64 = 85;
const REFUSE_PERCENT: u64 = 90;
/// How long a broker may act on an earlier setting or disk usage.
const LAG: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    reserved_s: u64,
    bytes_max: u64,
    deletes_when_full: bool,
}

impl Default for Rules {
    fn default() -> Self {
        Self { reserved_s: 72 * 3_600, bytes_max: 0, deletes_when_full: false }
    }
}

#[derive(Default)]
pub struct Retention {
    pub rules: Rules,
    /// Earlier rules and disk usages, with the time until which each applied.
    old_rules: Vec<(Instant, Rules)>,
    usages: BTreeMap<u64, Instant>,
    pub logs: Vec<Log>,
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
        self.usages.retain(|_, until| until.elapsed() < LAG);
    }

    fn permits(&self) -> Permits {
        let all = || self.old_rules.iter().map(|(_, rules)| rules).chain([&self.rules]);
        let bytes_max = all().map(|rules| rules.bytes_max).filter(|bytes| *bytes > 0).min();
        let oversize =
            |log: &Log| Some((log.broker_group, (log.end + log.segment_size).saturating_sub(bytes_max?)));
        Permits {
            reserved: 1_000 * all().map(|rules| rules.reserved_s).min().unwrap_or(0),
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
        let logs = leaders.iter().map(|(broker_group, status)| Log {
            broker_group,
            start: status.log_start,
            end: status.log_end,
            segment_size,
        });
        self.retention.logs = logs.collect();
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

    pub(super) async fn set_rules(&mut self, rules: Rules) -> Checked {
        let when_full = if rules.deletes_when_full { "delete" } else { "refuse" };
        let values = [
            ("file_reserved_s", rules.reserved_s.to_string()),
            ("log_bytes_max", rules.bytes_max.to_string()),
            ("when_full", when_full.to_owned()),
        ];
        let settings = values
            .map(|(key, value)| Setting { key: format!("retention.{key}"), value: Some(value) })
            .to_vec();
        let (request, address) = (
            UpdateSettingsRequest { settings, ..Default::default() },
            self.cluster.brokers[0].address(10_911),
        );
        self.must("change settings", async |admin| admin.update_settings(&address, request.clone()).await)
            .await?;
        self.retention.old_rules.push((Instant::now(), std::mem::replace(&mut self.retention.rules, rules)));
        Ok(())
    }

    /// Lets another program fill or free the disks.
    pub(super) async fn fill_disk(&mut self) -> Outcome {
        let percent = self.dice.pick([0, 0, 76, 84, 86, 86, 88, 91]);
        self.fill_to(percent).await.map(|()| Some(format!("{percent} %")))
    }

    pub(super) async fn fill_to(&mut self, percent: u64) -> Checked {
        self.retention.sample(&self.cluster);
        for broker in self
            .dice
            .shuffled(&self.cluster.brokers)
            .into_iter()
            .take(if percent == 0 || self.dice.percent(70) { 3 } else { 1 })
        {
            broker.fs().set_capacity(self.plan.disk_bytes, 0);
            broker.fs().set_capacity(
                self.plan.disk_bytes,
                (self.plan.disk_bytes / 100 * percent).saturating_sub(broker.space().used),
            );
        }
        self.retention.sample(&self.cluster);
        // The brokers measure once a second.
        tokio::time::sleep(Duration::from_millis(self.dice.scale(1, 3_000))).await;
        Ok(())
    }

    /// On a nearly full disk, waits until all that nobody needs is freed, and expects `status` to name what holds the rest.
    pub(super) async fn check_cleaning(&mut self) -> Checked {
        let (mut patience, mut starts) = (Patience::new(), Vec::new());
        // Retention waits for an absent member.
        while self.cluster.fullest_percent() > CLEAN_PERCENT && self.cluster.stopped.is_none() {
            let (logs, deletes) = (self.retention.logs.clone(), self.retention.rules.deletes_when_full);
            if std::mem::replace(&mut starts, Vec::from_iter(logs.iter().map(|log| log.start))) != starts {
                patience.extend();
            }
            let violation = match logs
                .iter()
                .map(|log| self.model.check_cleaned(*log, deletes))
                .collect::<Checked<Vec<_>>>()
            {
                Ok(holders) if holders.iter().flatten().next().is_none() => break,
                Ok(holders) => match self.findings().await? {
                    findings
                        if findings
                            .iter()
                            .any(|text| self.model.topics.keys().any(|topic| text.contains(topic))) =>
                    {
                        break;
                    }
                    findings => {
                        violation!(Space, "{holders:?} keep the disk full, but the status is {findings:?}")
                    }
                },
                Err(violation) => violation,
            };
            patience.wait(violation).await?;
            self.audit(true).await?;
        }
        Ok(())
    }

    async fn findings(&mut self) -> Checked<Vec<String>> {
        let status = self.must("get the status", async |admin| admin.cluster_status().await).await?;
        Ok(self.admin.node_warnings(&status).await.into_iter().map(|(_, text)| text).collect())
    }

    /// Consumes everything that is not pending, and then fills the disks.
    pub(super) async fn clean_all(&mut self) -> Outcome {
        self.consume_everything(None).await?;
        for consumer in 0..self.consumers.len() {
            self.consumers[consumer].failures_left = 0;
            self.redrive_all(consumer).await?;
        }
        self.consume_everything(None).await?;
        self.fill_to(88).await?;
        self.check_cleaning().await?;
        self.fill_to(0).await.map(|()| Some(String::new()))
    }

    /// Skips to the next hour of deletion, today or after all has expired, and waits until the age and size rules have been applied.
    pub(super) async fn expire(&mut self) -> Outcome {
        let age = self.dice.pick([0, 1_000 * self.retention.rules.reserved_s]);
        self.expire_after(age).await.map(|()| Some(format!("after {} s", age / 1_000)))
    }

    pub(super) async fn expire_after(&mut self, age: Millis) -> Checked {
        let (hour, rules) = (4 * 3_600_000 + 10_000, self.retention.rules);
        self.start_member().await?;
        self.audit(false).await?;
        self.skip_to((servers::now() + age + 1_000 - hour).next_multiple_of(DAY) + hour).await?;
        let expired = servers::now() - 1_000 * rules.reserved_s - CLOCK_TOLERANCE;
        let (mut patience, mut starts) = (Patience::new(), Vec::new());
        for round in 0.. {
            self.audit(true).await?;
            let Retention { logs, history, .. } = &self.retention;
            if std::mem::replace(&mut starts, Vec::from_iter(logs.iter().map(|log| log.start))) != starts {
                patience.extend();
            }
            let check = |log: &Log| {
                let old = history
                    .iter()
                    .rfind(|(time, earlier)| *time < expired && earlier.broker_group == log.broker_group);
                let oversize = (rules.bytes_max > 0).then(|| log.end.saturating_sub(rules.bytes_max));
                self.model.check_expired(*log, old.map(|(_, earlier)| earlier.end).max(oversize).unwrap_or(0))
            };
            let Err(violation) = logs.iter().try_for_each(check) else { break };
            // Only a checkpoint lets the log go, and only a write causes one.
            for group in self.broker_groups.clone() {
                let write = PutSubscriptionGroupRequest {
                    group: group.to_owned(),
                    name: "clerk".to_owned(),
                    max_attempts: Some(1 + round % 2),
                    ..Default::default()
                };
                self.must("write", async |admin| admin.put_subscription_group(write.clone()).await).await?;
            }
            patience.wait(violation).await?;
        }
        Ok(())
    }
}
