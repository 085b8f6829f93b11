//! Messages that outlast their segments in kept files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mq_client::admin::Scope;
use mq_model::{Cause, Checked, Place, require, violation};
use mq_protocol::MessageType;
use mq_protocol::cluster::FindMessagesRequest;
use mq_protocol::cluster::find_messages_request::By;
use mq_store::FileSystem as _;
use mq_store::fs::OpenMode;

use super::consume::Consumer;
use super::plan::{GroupPlan, TopicPlan};
use super::servers::{DATA, Server};
use super::{Outcome, Patience, Run, note, servers, verify_body};

static BULK: TopicPlan = TopicPlan { name: "bulk", kind: MessageType::Normal };
const BULK_READER: &str = "bulk-reader";
const BULK_BYTES: u64 = 8_000;
/// With this much free space, a member rejects appends.
const EXHAUSTED_FREE_BYTES: u64 = 3 << 19;

/// Returns the complete kept files of a member.
pub fn kept_files(server: &Server, broker_group: &str) -> Vec<PathBuf> {
    let dir = Path::new(DATA).join(broker_group).join("kept");
    let names = server.fs().read_dir(&dir).unwrap_or_default();
    names.into_iter().map(|name| dir.join(name)).filter(|path| path.extension().is_none()).collect()
}

/// Returns whether a path is that of a kept file which is being written.
pub fn is_temporary(path: &Path) -> bool {
    path.parent().is_some_and(|dir| dir.ends_with("kept")) && path.extension().is_some()
}

/// Returns the offsets of the segments that a member has, whole or as a kept file.
fn stored_segments(server: &Server, broker_group: &str) -> BTreeSet<u64> {
    let whole =
        server.fs().read_dir(&Path::new(DATA).join(broker_group).join("commitlog")).unwrap_or_default();
    let kept = kept_files(server, broker_group);
    let kept = kept.iter().filter_map(|path| Some(path.file_name()?.to_str()?.split_once('-')?.0));
    whole.iter().map(String::as_str).chain(kept).filter_map(|name| name.parse().ok()).collect()
}

fn contents(server: &Server, path: &Path) -> Option<Vec<u8>> {
    let mut bytes = vec![0; server.fs().len(path).ok()? as usize];
    server.fs().open(path, OpenMode::Read).ok()?.read_at(&mut bytes, 0).ok()?;
    Some(bytes)
}

impl Run {
    /// Returns the retained entries below the start of their leader's log.
    pub(super) fn kept_places(&self) -> impl Iterator<Item = Place> {
        self.model.topics.values().flat_map(|topic| &topic.queues).flat_map(|(id, queue)| {
            let log = self.retention.logs.iter().find(|log| log.broker_group == id.broker_group);
            let is_kept = move |at: &usize| log.is_some_and(|log| queue.entries[*at].log_offset < log.start);
            (queue.min..queue.entries.len()).take_while(is_kept).map(|at| (id.clone(), at))
        })
    }

    /// Scatters the applications' messages over segments of another topic, and then frees those.
    pub(super) async fn bury(&mut self) -> Outcome {
        let segments = match self.plan.segment_size {
            ..=0x1_0000 => self.dice.pick([4, 6, 12]),
            0x10_0000 if self.dice.percent(20) => 4,
            _ => return Ok(None),
        };
        self.fill_to(0).await?;
        if !self.model.topics.contains_key(BULK.name) {
            let used = self.dice.choose(self.copies.keys()).map_or(self.broker_groups[0], |(_, name)| *name);
            self.create_copy(&BULK, Scope::Named(vec![used.to_owned()])).await?;
            self.observe().await?;
        }
        for round in 0..segments / 2 {
            self.send().await?;
            // Retries and dead letters come to point into earlier segments.
            match self.dice.below(4) {
                _ if round + 1 == segments / 2 => None,
                0 => self.catch_up().await?,
                1 => self.consume().await?,
                _ => None,
            };
            self.send_until_full(&BULK, 2 * self.plan.segment_size / BULK_BYTES, BULK_BYTES).await?;
        }
        self.audit(true).await?;
        let how = self.free_bulk().await?;
        if self.dice.coin() {
            self.empty_caches().await?;
        }
        Ok(Some(how.to_owned()))
    }

    async fn free_bulk(&mut self) -> Checked<&'static str> {
        let how = match self.dice.below(4) {
            0 => {
                let seconds = self.dice.scale(1, 60);
                self.retain_topic(BULK.name, seconds).await?;
                self.skip_to(servers::now() + 1_000 * seconds + 1_000).await?;
                self.audit(true).await?;
                return self.check_own_retention().await.map(|()| "expired");
            }
            1 => self.delete_topic(BULK.name).await.map(|()| "deleted")?,
            _ => {
                let plan = GroupPlan::reliable(BULK_READER.to_owned(), vec![BULK.name.to_owned()]);
                self.consumers.push(Consumer::new(&plan));
                self.consume_all(self.consumers.len() - 1).await?;
                self.consumers.pop();
                "consumed"
            }
        };
        if self.plan.exhausts_disks && self.cluster.stopped.is_none() && !self.recovery.has_happened {
            self.exhaust_member().await?;
        }
        self.fill_to(86).await?;
        // The fault of this step can fall into the thinning.
        self.audit(true).await?;
        self.check_cleaning().await?;
        if self.dice.percent(70) {
            self.fill_to(0).await?;
        }
        Ok(how)
    }

    /// Takes nearly all free space from one member while the others thin. It may delete segments early, but no message's second copy.
    async fn exhaust_member(&mut self) -> Checked {
        self.faults.cancel();
        self.audit(true).await?;
        // A follower may be a moment behind.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let (victim, size) =
            (self.dice.choose(&self.cluster.brokers).expect("a broker").clone(), self.plan.disk_bytes);
        note(&format!("{victim:?} runs out of space"));
        victim.fs().set_capacity(size, size - victim.space().used - EXHAUSTED_FREE_BYTES);
        self.note_server_fault();
        tokio::time::sleep(Duration::from_secs(self.dice.scale(10, 60))).await;

        // Read before the queues' minimums, which only rise.
        let members = self.cluster.brokers.iter().flat_map(|server| {
            self.broker_groups.iter().map(move |name| (*name, stored_segments(server, name)))
        });
        let members = Vec::from_iter(members);
        self.observe().await?;
        self.book_purges().await?;
        for (id, at) in self.kept_places() {
            let offset = self.model.queue(&id).expect("it was listed").entries[at].log_offset;
            let segment = offset - offset % self.plan.segment_size;
            let copies =
                members.iter().filter(|(name, stored)| *name == id.broker_group && stored.contains(&segment));
            let copies = copies.count();
            require!(
                Balance,
                copies >= 2,
                "only {copies} members have entry {at} of {id:?}, in segment {segment}"
            );
        }
        self.fill_to(0).await?;
        self.recovered().await
    }

    /// Looks up a kept message by its key and by its offset id, and a purged one by its key.
    pub(super) async fn find_kept(&mut self) -> Checked {
        let Some((id, at)) = self.dice.choose(self.kept_places()) else { return Ok(()) };
        let queue = self.model.queue(&id).expect("it was listed");
        let (entry, purged) = (queue.entries[at].clone(), self.dice.choose(0..queue.min));
        let purged =
            purged.map(|at| (at, queue.entries[at].clone())).filter(|(_, old)| old.cause == Cause::Send);
        let (place, patience) = ((id.clone(), at), Patience::new());
        for by in [By::Key(entry.number.unwrap_or(0).to_string()), By::LogOffset(entry.offset_id)] {
            // A member indexes a kept file in the background.
            while self.find(&place, by.clone(), entry.number).await? == Some(false) {
                self.observe().await?;
                if self.model.queue(&id).is_some_and(|queue| at < queue.min) {
                    return Ok(());
                }
                patience.wait(violation!(Balance, "{entry:?} at {place:?} is not found by {by:?}")).await?;
            }
        }
        let Some((at, number)) = purged.and_then(|(at, old)| Some((at, old.number?))) else { return Ok(()) };
        let is_found = self.find(&(id.clone(), at), By::Key(number.to_string()), Some(number)).await?;
        require!(
            Balance,
            is_found != Some(true),
            "message {number} is found at {at} in {id:?} after its purge"
        );
        Ok(())
    }

    /// Returns whether a search finds a message at a place, or `None` if it has too many results.
    async fn find(&mut self, (id, at): &Place, by: By, number: Option<u64>) -> Checked<Option<bool>> {
        let (group, topic) = (id.broker_group.to_owned(), id.topic.clone());
        let request = FindMessagesRequest { group, topic, by: Some(by), max: 64, ..Default::default() };
        let found =
            self.must("find a message", async |admin| admin.find_messages(request.clone()).await).await?;
        let in_queue =
            found.messages.iter().filter(|message| (&message.topic, message.queue) == (&id.topic, id.number));
        let mut records = in_queue.filter_map(|message| message.record.as_ref());
        let is_own = |body: &[u8]| verify_body(&self.model, body).ok() == number;
        let is_found = records.any(|record| record.offset == *at as u64 && is_own(&record.body));
        Ok((is_found || !found.more).then_some(is_found))
    }

    /// Corrupts or deletes a kept file of which another member has a copy, uses the cluster, and expects a repair.
    pub(super) async fn damage_kept_file(&mut self) -> Outcome {
        let brokers = self.dice.shuffled(self.cluster.brokers.clone());
        let ([victim, other, ..], None) = (&brokers[..], &self.cluster.stopped) else { return Ok(None) };
        let files =
            self.broker_groups.iter().flat_map(|name| std::iter::repeat(*name).zip(kept_files(victim, name)));
        let shared = files.filter(|(_, path)| other.fs().exists(path).is_ok_and(|exists| exists));
        let Some((group, path)) = self.dice.choose(shared) else { return Ok(None) };
        self.faults.cancel();
        if self.dice.percent(70) {
            self.empty_caches().await?;
            self.lead(group, victim).await?;
        }
        let Some(intact) = contents(victim, &path) else { return Ok(Some("it is gone".to_owned())) };
        let byte = self.dice.percent(60).then(|| self.dice.below(intact.len() as u64));
        note(&format!("{} on {victim:?}, at byte {byte:?}", path.display()));
        match byte {
            Some(byte) => victim.fs().flip_bit(&path, byte, self.dice.below(8) as u8),
            None => victim.fs().remove_file(&path).expect("it was just read"),
        }
        self.use_damaged().await?;
        self.recovered().await?;
        self.verify(group).await?;
        let patience = Patience::new();
        // A file that has been replaced meanwhile needs no repair.
        while contents(victim, &path).as_ref() != Some(&intact) && contents(other, &path).is_some() {
            patience.wait(violation!(Progress, "{victim:?} does not repair {}", path.display())).await?;
        }
        self.faults.is_damaged = false;
        Ok(Some(String::new()))
    }

    async fn lead(&mut self, group: &str, server: &Server) -> Checked {
        let status = self.must("get the status", async |admin| admin.cluster_status().await).await?;
        let views =
            status.broker_groups.iter().filter(|view| view.name == group).flat_map(|view| &view.members);
        for status in views.filter(|view| view.member.node == server.name).flat_map(|view| &view.status) {
            self.admin.transfer_leadership(group, status.node_id).await.ok();
        }
        self.faults.is_disturbed = true;
        self.recovered().await
    }

    /// Runs something that may be the first to read a damaged file. Such a read fails until the file is repaired.
    async fn use_damaged(&mut self) -> Checked {
        self.faults.is_damaged = true;
        match self.dice.below(7) {
            0 | 1 => self.read_back_all().await,
            2 => self.catch_up().await.map(drop),
            3 => self.redrive().await.map(drop),
            4 => self.back_up().await.map(drop),
            5 => self.crash().await.map(drop),
            _ => Ok(()),
        }
    }
}
