//! Applies topic, subscription group, retention, relocation and producer commands.

use std::ops::Range;

use mq_protocol::cluster::{
    ItemResult, ProducerCommand, RetentionCommand, RetentionResult, SubscriptionGroupCommand, TopicCommand,
    TopicResult, item_result::Code, subscription_group_command::Action,
};
use mq_protocol::feature_level::{KEPT_OFFSETS, TOPIC_RETENTION, TRIM};
use mq_protocol::internal::owner_of;
use mq_protocol::message::Relocation;
use mq_protocol::names::resource_key;
use mq_store::item::{ITEM_HEADER_LEN, ItemView};
use mq_store::seeded::{self, Bug, ThinBug};
use mq_store::{LogOffset, QueueId, WriteBatch};

use super::results::{code_only, rejected, undecodable};
use super::{Effects, Machine};
use crate::state::keys::GroupRef;
use crate::state::retention::LogFloor;
use crate::state::topics;
use crate::state::types::{FrameHead, ItemId, MachineError};
use crate::state::{epochs, groups, needs};

impl Machine {
    pub(super) fn topic(
        &mut self,
        command: &TopicCommand,
        head: FrameHead,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> ItemResult {
        let (mut result, changed) = match self.topics.command(command, head.feature_level, batch) {
            Ok(done) => done,
            Err((code, detail)) => return rejected(code, detail),
        };
        let is_deleted = matches!(changed, topics::Changed::Deleted(_));
        if let Some(seconds) = if is_deleted { Some(0) } else { command.retention_s }
            && head.feature_level >= TOPIC_RETENTION
        {
            result.changed |= self.retained.write().set_topic_retention(result.id, seconds, batch);
        }
        if let topics::Changed::Put(topic) | topics::Changed::Deleted(topic) = &changed {
            effects.topics_changed = true;
            effects.wake.insert(topic.id);
            if let Some(old) = self.catalog.read().topic_by_id(topic.id) {
                effects
                    .changed_queues
                    .extend((0..old.queues).map(|queue| QueueId::new(old.id, old.incarnation, queue)));
            }
        }
        match changed {
            topics::Changed::Nothing => {}
            topics::Changed::Put(topic) => {
                if topic.placement.is_empty() {
                    self.handovers.write().remove_topic(topic.id, batch);
                }
                self.stale_routes.insert(topic.id);
                self.catalog.write().put_topic(topic, head.index);
            }
            topics::Changed::Deleted(topic) => {
                if !seeded::has(Bug::DeletedTopicVisible) {
                    // Drop the topic's units that are not yet published.
                    effects.units.retain(|(queue, ..)| queue.topic_id != topic.id);
                    effects.removed.push((topic.id, topic.incarnation));
                }
                self.deliveries.lock().remove_topic(topic.id, batch);
                let owner =
                    owner_of(&topic.name).and_then(|name| self.catalog.read().group(&topic.namespace, name));
                if let Some(owner) = owner {
                    self.deliveries.lock().forget_given_up(owner.key(), batch);
                }
                self.redriven.write().forget(|queue, _| queue.topic_id == topic.id, batch);
                self.retained.write().released.remove_topic((topic.id, topic.incarnation), batch);
                self.handovers.write().remove_topic(topic.id, batch);
                self.dedup.remove_topic(topic.id, batch);
                self.locks.forget(|key| key.queue.topic_id == topic.id, batch);
                self.catalog.write().remove_topic(&topic, head.index);
            }
        }
        ItemResult { topic: Some(result), ..ItemResult::default() }
    }

    pub(super) fn group(
        &mut self,
        command: &SubscriptionGroupCommand,
        head: FrameHead,
        batch: &mut WriteBatch,
    ) -> ItemResult {
        self.remember_deleted(command, head, batch);
        let keeps_offsets = command.keep_offsets && head.feature_level >= KEPT_OFFSETS;
        // Offsets that an earlier deletion has kept go too, even if the group has not returned.
        let dropped_offsets = command.action() == Action::Delete
            && !keeps_offsets
            && self
                .deliveries
                .lock()
                .drop_kept_offsets(&resource_key(&command.namespace, &command.name), batch);
        let (result, changed) = match self.groups.command(command, head.offset, batch) {
            Ok(done) => done,
            Err((Code::UnknownGroup, _)) if dropped_offsets => {
                (TopicResult { changed: true, ..TopicResult::default() }, groups::Changed::Nothing)
            }
            Err((code, detail)) => return rejected(code, detail),
        };
        match changed {
            groups::Changed::Nothing => {}
            groups::Changed::Put(group) => {
                let group_ref = GroupRef { id: group.id, incarnation: group.incarnation };
                self.deliveries.lock().set_max_attempts(group_ref, group.max_attempts, batch);
                self.catalog.write().put_group(group);
            }
            groups::Changed::Deleted(group) => {
                let group_ref = GroupRef { id: group.id, incarnation: group.incarnation };
                if head.feature_level >= TRIM {
                    self.release_topics_of(&group, batch);
                }
                if keeps_offsets {
                    self.deliveries.lock().keep_offsets(&group, batch);
                }
                self.deliveries.lock().remove_group(group_ref, batch);
                self.handovers.write().remove_group(group_ref, batch);
                self.members.write().remove_group(group_ref, batch);
                self.request_modes.write().remove_group(group_ref, batch);
                self.locks.forget(|key| key.group == group_ref, batch);
                let name = resource_key(&group.namespace, &group.name);
                self.deliveries.lock().record_group_deletion(name, head.store_time, batch);
                if epochs::is_marker(&group) {
                    self.deliveries.lock().recover(head.index, batch);
                }
                self.catalog.write().remove_group(&group);
            }
        }
        ItemResult { topic: Some(result), ..ItemResult::default() }
    }

    pub(super) fn retention(
        &mut self,
        command: &RetentionCommand,
        head: FrameHead,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<ItemResult, MachineError> {
        if self.retained.read().is_thinned() {
            return Ok(rejected(
                Code::Rejected,
                "only `thin` raises the floor of a log that has been thinned".to_owned(),
            ));
        }
        let before = self.retained.read().floor().offset.0;
        if command.offset > before && self.is_pinned_below(LogOffset(command.offset))? {
            return Ok(code_only(Code::StillNeeded));
        }
        let mut retained = self.retained.write();
        let Ok(raised) = retained.command(command, batch) else { return Ok(not_a_boundary(command)) };
        effects.floor = raised.or(effects.floor);
        let LogFloor { offset, index } = retained.floor();
        drop(retained);
        if self.passes_recovery(LogOffset(before)..offset) {
            self.deliveries.lock().record_recovery_purge(head.store_time, batch);
        }
        let result = RetentionResult { changed: raised.is_some(), offset: offset.0, index: index.0 };
        Ok(ItemResult { retention: Some(result), ..ItemResult::default() })
    }

    /// Returns whether the last recovery epoch begins in a range whose last queue entries have just been dropped.
    pub(super) fn passes_recovery(&self, purged: Range<LogOffset>) -> bool {
        self.groups
            .epochs
            .last_recovery()
            .is_some_and(|epoch| purged.contains(&LogOffset(epoch.first_offset)))
    }

    /// Returns whether a record is gone even if a queue entry refers to it.
    pub(super) fn is_purged(&self, record: LogOffset) -> bool {
        let retained = self.retained.read();
        record
            < if ThinBug::FloorHidesRecords.is_enabled() {
                retained.floor().offset
            } else {
                retained.purged()
            }
    }

    pub(super) fn producer(&mut self, command: ProducerCommand, batch: &mut WriteBatch) -> ItemResult {
        match self.producers.open_epoch(command.producer_id, command.epoch, batch) {
            Ok(()) => ItemResult::default(),
            Err(code) => code_only(code),
        }
    }

    /// Returns whether a pin prevents raising the retention floor to `floor`.
    pub(super) fn is_pinned_below(&mut self, floor: LogOffset) -> Result<bool, MachineError> {
        let bound = self.retained.read().floor().offset;
        let exists = |queue| self.topics.range(queue).is_some();
        self.pins.any_below(bound, floor, |pin| needs::is_held(pin, &self.retained, exists))
    }

    /// Applies a relocation: the record's original offset now resolves to this item.
    pub(super) fn relocate(
        &mut self,
        head: FrameHead,
        item: &ItemView,
        batch: &mut WriteBatch,
    ) -> Result<ItemResult, MachineError> {
        let Relocation { name: original, from, .. } =
            Relocation::parse(&item.body).map_err(|error| undecodable(item, error))?;
        let to = LogOffset(head.offset.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
        let bound = self.retained.read().floor().offset;
        if !self.pins.relocate(LogOffset(original), LogOffset(from), to, bound, batch)? {
            return Ok(code_only(Code::SourceGone));
        }
        // Count the record as new, so that it is relocated at most once per retention period.
        self.retained.write().stored(head.store_time);
        Ok(ItemResult::default())
    }

    /// Drops the pins below a new retention floor. All changes up to the retention command must be in the
    /// store.
    pub(crate) fn drop_below(
        &mut self,
        floor: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<(), MachineError> {
        let expired = self.pins.drop_below(floor, batch)?;
        self.forget_expired(expired, batch)
    }

    /// Drops the expired transactions whose records are purged.
    pub(super) fn forget_expired(
        &mut self,
        expired: Vec<ItemId>,
        batch: &mut WriteBatch,
    ) -> Result<(), MachineError> {
        for at in expired {
            if let Some(entry) = self.expired.get(at)? {
                self.expired.remove(&entry, batch);
            }
        }
        self.expired.flush(batch);
        Ok(())
    }
}

pub(super) fn not_a_boundary(RetentionCommand { offset, index }: &RetentionCommand) -> ItemResult {
    rejected(Code::Invalid, format!("offset {offset} with log index {index} is not a segment boundary"))
}
