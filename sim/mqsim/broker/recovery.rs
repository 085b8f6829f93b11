//! Backups, and their restore under running clients.

use mq_model::{Checked, Log, Model, violation};
use mq_protocol::backup;
use mq_protocol::cluster::{BackupGroup, BackupManifest};
use mq_store::OsFileSystem;
use mq_store::fs::{OpenMode, write_file};

use super::plan::Layout;
use super::produce::Producer;
use super::space::Rules;
use super::{Outcome, Run, servers};
use crate::node::End;

pub struct Backup {
    files: Vec<(BackupGroup, Vec<u8>)>,
    model: Model,
    producer: Producer,
    rules: Rules,
    logs: Vec<Log>,
}

impl Run {
    pub(super) async fn back_up(&mut self) -> Outcome {
        if self.plan.layout != Layout::One || self.broker_groups != self.plan.broker_groups {
            return Ok(None);
        }
        self.faults.cancel();
        self.audit(true).await?;
        let (model, changes, mut files) = (self.model.clone(), self.changes, Vec::new());
        for group in self.plan.broker_groups {
            files.push(self.copy_group(group).await?);
        }
        // The model must know what the backup has.
        self.observe().await?;
        if changes == self.changes {
            self.backup = Some(Backup {
                files,
                model,
                producer: self.producer.clone(),
                rules: self.retention.rules,
                logs: self.retention.logs.clone(),
            });
        }
        Ok(Some(String::new()))
    }

    async fn copy_group(&mut self, group: &str) -> Checked<(BackupGroup, Vec<u8>)> {
        let address = self.cluster.brokers[0].address(10_911);
        let copy = async |admin: &mq_client::admin::Admin| {
            let (mut copy, mut bytes) = (admin.copy_group(&address, Some(group)).await?, Vec::new());
            loop {
                let response = copy.next_response().await?;
                bytes.extend_from_slice(&response.data);
                if let Some(done) = response.done {
                    return Ok((done, bytes));
                }
            }
        };
        self.must("back up", copy).await
    }

    /// Restores the brokers, and starts empty name servers.
    pub(super) async fn restore(&mut self) -> Outcome {
        let Some(backup) = self.backup.take() else { return Ok(None) };
        self.faults.cancel();
        for server in self.cluster.all() {
            server.crash(End::Kill);
            server.wipe();
        }
        let (dir, broker) = (tempfile::tempdir().expect("a temporary directory"), &self.cluster.brokers[0]);
        let write = |name: &str, bytes: &[u8]| {
            write_file(&OsFileSystem, &dir.path().join(name), OpenMode::Create, bytes)
                .expect("a writable directory")
        };
        backup.files.iter().for_each(|(group, bytes)| {
            write(&backup::file_name(&group.name, false).expect("a valid name"), bytes)
        });
        let groups = backup.files.iter().map(|(group, _)| group.clone()).collect();
        write(backup::MANIFEST, &backup::encode(&BackupManifest { started_ms: servers::now(), groups }));
        let restored = mq_broker::restore::restore_with(&broker.broker_config(), dir.path(), broker.deps());
        drop(dir);
        restored.map_err(|error| violation!(Progress, "failed to restore: {error}"))?;
        self.cluster.all().for_each(|server| server.start());
        (self.admin, self.broker_groups, self.faults.is_disturbed) =
            (self.cluster.admin(), self.plan.broker_groups.to_vec(), true);
        self.model().restored(&backup.model);
        self.retention.restored(backup.rules, &backup.logs);
        self.producer.pending.clone_from(&backup.producer.pending);
        // Handles from before a restore are void.
        self.producer.pending.iter_mut().for_each(|pending| pending.valid_until = 0);
        self.recovered().await?;
        self.set_rules(backup.rules).await?;
        for consumer in &mut self.consumers {
            // The model has no fate for the replay of a consumer that is behind the backup.
            let is_kept = |id: &_, next| {
                self.model.queue(id).is_some_and(|queue| !queue.has_passed(&consumer.plan.name, next))
            };
            consumer.positions.retain(|id, position| is_kept(id, position.next));
            consumer.outdate(|_| true);
        }
        self.backup = Some(backup);
        Ok(Some(String::new()))
    }
}
