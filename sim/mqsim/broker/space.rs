//! Full disks, and the checks that space is freed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mq_model::{Checked, Holder, Log, Millis, Usage, require};
use mq_protocol::cluster::{PutSubscriptionGroupRequest, TopicInfo, topic_usage};
use mq_store::FileSystem as _;
use mq_store::fs::OpenMode;

use super::faults::DAY;
use super::kept::kept_files;
use super::retention::CLEAN_PERCENT;
use super::servers::{DATA, Server};
use super::{Outcome, Patience, Run, servers};

/// Returns the number of zeros at the end of a segment.
fn unused_bytes(server: &Server, path: &Path, segment_size: u64) -> u64 {
    let (Ok(file), mut block) = (server.fs().open(path, OpenMode::Read), vec![0; 4 << 10]) else { return 0 };
    for start in (0..segment_size / block.len() as u64).rev().map(|number| number * (4 << 10)) {
        let count = file.read_at(&mut block, start).unwrap_or(0);
        if let Some(last) = block[..count].iter().rposition(|byte| *byte != 0) {
            return segment_size - start - last as u64 - 1;
        }
    }
    segment_size
}

fn usage_of(info: &TopicInfo) -> Usage {
    let usage = info.usage.clone().unwrap_or_default();
    let holder = match usage.holder() {
        topic_usage::Holder::Retention => Holder::Retention,
        topic_usage::Holder::ConsumerGroup => Holder::Group(usage.consumer_group),
        topic_usage::Holder::DeadLetters => Holder::DeadLetters,
        topic_usage::Holder::NoSubscriber => Holder::NoSubscriber,
    };
    Usage { bytes: usage.bytes, needed_messages: usage.needed_messages, holder }
}

/// Patience that lasts while the members free space.
struct Cleaning {
    patience: Patience,
    seen: Vec<(u64, u64)>,
}

impl Cleaning {
    fn new() -> Self {
        Self { patience: Patience::new(), seen: Vec::new() }
    }

    async fn wait(&mut self, logs: &[Log], violation: mq_model::Violation) -> Checked {
        let seen = Vec::from_iter(logs.iter().map(|log| (log.start, log.kept_bytes)));
        if std::mem::replace(&mut self.seen, seen) != self.seen {
            self.patience.extend();
        }
        self.patience.wait(violation).await
    }
}

impl Run {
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

    /// Returns what each running member has of each broker group.
    async fn measure_members(&mut self) -> Checked<Vec<Log>> {
        let status = self.must("get the status", async |admin| admin.cluster_status().await).await?;
        let mut logs = Vec::new();
        for leader in &self.retention.logs {
            let group = status.broker_groups.iter().filter(|group| group.name == leader.broker_group);
            for view in group.flat_map(|group| &group.members) {
                let server = self.cluster.brokers.iter().find(|server| server.name == view.member.node);
                let Some((server, status)) = server.zip(view.status.as_ref().ok()) else { continue };
                let (start, end, size) = (status.log_start, status.log_end, leader.segment_size);
                let path =
                    |base| PathBuf::from(format!("{DATA}/{}/commitlog/{base:020}", leader.broker_group));
                let unused =
                    (start / size..end / size).map(|number| unused_bytes(server, &path(number * size), size));
                // Otherwise the segment had no room for the next frame.
                let gaps = unused.filter(|unused| *unused >= self.plan.frame_limit).sum();
                let kept_files = kept_files(server, leader.broker_group).len() as u64;
                logs.push(Log { start, end, gaps, kept_bytes: status.kept_bytes, kept_files, ..*leader });
            }
        }
        Ok(logs)
    }

    /// Returns the wait for an absent member, if the operator has set one.
    fn member_wait(&self) -> Option<Millis> {
        let setting = self.plan.settings.iter().find(|(key, _)| *key == "retention.wait_for_member_s");
        setting.map(|(_, seconds)| 1_000 * seconds)
    }

    /// Fails if a log has lost what the stopped member needs, before the wait that the operator has set is over.
    pub(super) fn check_wait_for_member(&self) -> Checked {
        let (time, before) = &self.retention.at_stop;
        if self.cluster.stopped.is_none() || servers::now() + DAY > time + self.member_wait().unwrap_or(0) {
            return Ok(());
        }
        for log in &self.retention.logs {
            let is_kept = |old: &Log| old.broker_group != log.broker_group || log.start <= old.end;
            require!(
                Space,
                before.iter().all(is_kept),
                "{log:?} has not waited for a member that has {before:?}"
            );
        }
        Ok(())
    }

    /// On a nearly full disk, waits until every running member is within the rule, and expects `status` to name what holds the most.
    pub(super) async fn check_cleaning(&mut self) -> Checked {
        let is_held_back = self.cluster.stopped.is_some() && self.member_wait().is_some_and(|wait| wait > 0);
        let (mut cleaning, deletes) = (Cleaning::new(), self.retention.rules.deletes_when_full);
        while self.cluster.fullest_percent() > CLEAN_PERCENT && !is_held_back {
            let logs = self.measure_members().await?;
            let mut result = logs.iter().try_for_each(|log| self.model.check_cleaned(*log, deletes));
            if result.is_ok() && !deletes {
                let findings = self.findings().await?;
                result = logs.iter().try_for_each(|log| self.model.check_holder(*log, &findings));
            }
            let Err(violation) = result else { break };
            cleaning.wait(&logs, violation).await?;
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
        let hour = 4 * 3_600_000 + 10_000;
        self.start_member().await?;
        self.audit(false).await?;
        self.skip_to((servers::now() + age + 1_000 - hour).next_multiple_of(DAY) + hour).await?;
        let (time, bytes_max, mut cleaning) =
            (servers::now(), self.retention.rules.bytes_max, Cleaning::new());
        for round in 0.. {
            self.audit(true).await?;
            let logs = self.measure_members().await?;
            let check = |log: &Log| {
                self.check_expired(*log, time, true)?;
                if bytes_max > 0 { self.model.check_size(*log, bytes_max) } else { Ok(()) }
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
            cleaning.wait(&logs, violation).await?;
        }
        Ok(())
    }

    fn check_expired(&self, log: Log, time: Millis, is_hour: bool) -> Checked {
        let end_at = |time| self.retention.end_at(log.broker_group, time);
        self.model.check_expired(log, (self.retention.rules.ages(), is_hour), end_at, time)
    }

    /// Waits until the retention of topics and dead letters has been applied, which needs no hour and no other write.
    pub(super) async fn check_own_retention(&mut self) -> Checked {
        let (time, ages, mut cleaning) = (servers::now(), self.retention.rules.ages(), Cleaning::new());
        let has_own = |info: &TopicInfo| ages.replacement(&info.name, info.retention_s).is_some();
        // Below the watermark, retention waits for an absent member.
        while self.copies.values().any(has_own) && self.cluster.stopped.is_none() {
            let logs = self.measure_members().await?;
            let Err(violation) = logs.iter().try_for_each(|log| self.check_expired(*log, time, false)) else {
                break;
            };
            cleaning.wait(&logs, violation).await?;
            self.audit(true).await?;
        }
        Ok(())
    }

    /// Checks the usage that one broker group reports of its topics.
    pub(super) async fn check_usage(&mut self) -> Checked {
        let (group, patience) =
            (*self.dice.choose(&self.broker_groups).expect("a broker group"), Patience::new());
        loop {
            let list = async |admin: &mq_client::admin::Admin| {
                admin.topics_with_usage(group, &Default::default()).await
            };
            let topics = self.must("list topics", list).await?;
            let check = |info: &TopicInfo| self.model.check_usage(&info.name, group, &usage_of(info));
            let Err(violation) = topics.iter().try_for_each(check) else { return Ok(()) };
            patience.wait(violation).await?;
            self.audit(true).await?;
        }
    }
}
