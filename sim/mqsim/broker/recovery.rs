//! Lost disks under running clients: replaced members, forced recoveries, and restored backups.

use std::sync::Arc;

use mq_client::admin::{Admin, AdminError, MemberGroup};
use mq_model::{Checked, Log, Model, violation};
use mq_protocol::backup;
use mq_protocol::cluster::{BackupGroup, BackupManifest};
use mq_store::OsFileSystem;
use mq_store::fs::{OpenMode, write_file};

use super::plan::{Layout, Style};
use super::produce::Producer;
use super::retention::Rules;
use super::servers::Server;
use super::{Outcome, PATIENCE, Patience, Run, note, servers};
use crate::node::End;

type BackupFile = (BackupGroup, Vec<u8>);

#[derive(Default)]
pub struct Recovery {
    backup: Option<(Moment, Vec<BackupFile>)>,
    /// What the stopped member has.
    pub stopped_at: Option<Moment>,
    pub has_happened: bool,
}

/// The state that a backup or a stopped member has.
#[derive(Clone)]
pub struct Moment {
    model: Model,
    producer: Producer,
    styles: Vec<Style>,
    rules: Rules,
    logs: Vec<Log>,
    changes: u64,
}

impl Run {
    pub(super) async fn moment(&mut self) -> Checked<Moment> {
        self.audit(true).await?;
        Ok(Moment {
            model: self.model.clone(),
            producer: self.producer.clone(),
            styles: self.consumers.iter().map(|consumer| consumer.plan.style).collect(),
            rules: self.retention.rules,
            logs: self.retention.logs.clone(),
            changes: self.changes,
        })
    }

    /// Returns a moment if no queue has changed since. Otherwise the model cannot know what a copy has.
    pub(super) async fn confirm(&mut self, moment: Moment) -> Checked<Option<Moment>> {
        self.observe().await?;
        Ok((moment.changes == self.changes && self.has_all_broker_groups()).then_some(moment))
    }

    fn has_all_broker_groups(&self) -> bool {
        self.broker_groups == self.plan.broker_groups
    }

    pub(super) async fn back_up(&mut self) -> Outcome {
        if self.plan.layout == Layout::Pair || !self.has_all_broker_groups() {
            return Ok(None);
        }
        self.faults.cancel();
        let (moment, mut files) = (self.moment().await?, Vec::new());
        for group in self.plan.broker_groups {
            files.push(self.copy_group(group).await?);
        }
        if let Some(moment) = self.confirm(moment).await? {
            self.recovery.backup = Some((moment, files));
        }
        Ok(Some(String::new()))
    }

    async fn copy_group(&mut self, group: &str) -> Checked<BackupFile> {
        let address = self.dice.choose(&self.cluster.brokers).expect("a broker").address(10_911);
        let copy = async |admin: &Admin| {
            let (mut copy, mut bytes) = (admin.copy_group(&address, Some(group)).await?, Vec::new());
            loop {
                let response = copy.next_response().await?;
                bytes.extend_from_slice(&response.data);
                if let Some(done) = response.done {
                    return Ok((done, bytes));
                }
            }
        };
        let patience = Patience::new();
        loop {
            // A member that has just lost its leader fails, and `mqadmin` tries another.
            match copy(&self.admin).await {
                Ok(copy) => return Ok(copy),
                Err::<_, AdminError>(error) => {
                    patience.wait(violation!(Progress, "failed to back up: {error}")).await?
                }
            }
        }
    }

    /// Restores one broker, and starts empty name servers.
    pub(super) async fn restore(&mut self) -> Outcome {
        let Some((moment, files)) = self.recovery.backup.clone() else { return Ok(None) };
        self.prepare_recovery().await?;
        for server in self.cluster.all() {
            server.crash(End::Kill);
        }
        self.cluster.brokers.extend(self.cluster.stopped.take());
        self.cluster.all().for_each(|server| server.wipe(false));
        let (dir, broker) =
            (tempfile::tempdir().expect("a temporary directory"), self.cluster.brokers[0].clone());
        let write = |name: &str, bytes: &[u8]| {
            write_file(&OsFileSystem, &dir.path().join(name), OpenMode::Create, bytes)
                .expect("a writable directory")
        };
        files.iter().for_each(|(group, bytes)| {
            write(&backup::file_name(&group.name, false).expect("a valid name"), bytes)
        });
        let groups = files.into_iter().map(|(group, _)| group).collect();
        write(backup::MANIFEST, &backup::encode(&BackupManifest { started_ms: servers::now(), groups }));
        let restored = mq_broker::restore::restore_with(&broker.broker_config(), dir.path(), broker.deps());
        drop(dir);
        restored.map_err(|error| violation!(Progress, "failed to restore: {error}"))?;
        self.cluster.name_servers.iter().for_each(|server| server.start());
        (self.admin, self.broker_groups) = (self.cluster.admin(), self.plan.broker_groups.to_vec());
        self.return_to(&moment, &broker).await
    }

    /// Loses the disks of two brokers, and recovers from the one that was stopped earlier. Without one, stops one and runs some traffic first.
    pub(super) async fn force_recover(&mut self) -> Outcome {
        if self.plan.layout != Layout::Three || !self.has_all_broker_groups() {
            return Ok(None);
        }
        if self.cluster.stopped.is_none() && self.wrong_clock().is_none() {
            let patience = Patience::new();
            while self.stop_or_start_member().await.map(|_| self.recovery.stopped_at.is_none())? {
                self.start_member().await?;
                patience.wait(violation!(Progress, "the queues keep changing without requests")).await?;
            }
            self.send().await?;
            self.consume().await?;
            self.audit(true).await?;
        }
        let Some((moment, survivor)) = self.recovery.stopped_at.take().zip(self.cluster.stopped.clone())
        else {
            return Ok(None);
        };
        note(&format!("from {survivor:?}"));
        self.prepare_recovery().await?;
        self.cluster.brokers.iter().for_each(|broker| broker.crash(End::PowerCut));
        self.cluster.brokers.extend(self.cluster.stopped.take());
        mq_broker::recovery::force_recover_with(&survivor.broker_config(), &survivor.deps())
            .map_err(|error| violation!(Progress, "failed to recover: {error}"))?;
        self.return_to(&moment, &survivor).await
    }

    async fn prepare_recovery(&mut self) -> Checked {
        self.faults.cancel();
        // A group of one follows its only clock.
        if self.wrong_clock().is_some() {
            self.set_clock().await?;
        }
        Ok(())
    }

    /// Starts the only member, adds the other brokers with empty disks, and takes the model back.
    async fn return_to(&mut self, moment: &Moment, member: &Arc<Server>) -> Outcome {
        member.start();
        (self.faults.is_disturbed, self.recovery.has_happened) = (true, true);
        for broker in self.cluster.brokers.clone().iter().filter(|broker| broker.name != member.name) {
            self.rejoin(broker).await?;
        }
        self.model().restored(&moment.model);
        self.retention.restored(moment.rules, &moment.logs);
        self.producer.pending.clone_from(&moment.producer.pending);
        // Handles from before a restore are void.
        self.producer.pending.iter_mut().for_each(|pending| pending.valid_until = 0);
        self.recovered().await?;
        self.set_rules(moment.rules).await?;
        for consumer in &mut self.consumers {
            // The model has no fate for the replay of a consumer that is behind the backup.
            let is_kept = |id: &_, next| {
                self.model.queue(id).is_some_and(|queue| !queue.has_passed(&consumer.plan.name, next))
            };
            consumer.positions.retain(|id, position| is_kept(id, position.next));
            consumer.outdate(|_| true);
        }
        for (consumer, style) in moment.styles.iter().enumerate() {
            let current = self.consumers[consumer].plan.style;
            if current != *style {
                // The deliveries of the former kind of consumer are back, and must expire first.
                self.begin_style(consumer, current).await?;
            }
        }
        Ok(Some(String::new()))
    }

    /// Loses the disk of one of three brokers.
    pub(super) async fn replace_member(&mut self) -> Outcome {
        if self.plan.layout != Layout::Three
            || self.cluster.stopped.is_some()
            || !self.has_all_broker_groups()
        {
            return Ok(None);
        }
        self.prepare_recovery().await?;
        let broker = self.dice.choose(&self.cluster.brokers).expect("a broker").clone();
        note(&broker.name);
        self.retention.sample(&self.cluster);
        broker.crash(End::PowerCut);
        self.faults.is_disturbed = true;
        self.rejoin(&broker).await.map(|()| Some(String::new()))
    }

    /// Starts a broker with an empty disk, and adds it as `mqadmin joinNode` does.
    async fn rejoin(&mut self, broker: &Arc<Server>) -> Checked {
        broker.wipe(true);
        broker.start();
        for name in self.broker_groups.clone() {
            let (group, address) = (MemberGroup::Broker(name.to_owned()), broker.address(10_912));
            let join = async |admin: &Admin| {
                admin.join_member(&group, &broker.name, &address, PATIENCE, |step| tracing::info!(step)).await
            };
            let patience = Patience::new();
            // An unsafe change is rejected, as while the group elects a leader.
            while let Err(error) = join(&self.admin).await {
                patience.wait(violation!(Progress, "failed to add {broker:?} to {name}: {error}")).await?;
            }
        }
        Ok(())
    }
}
