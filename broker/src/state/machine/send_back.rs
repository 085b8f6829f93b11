//! Applies send-backs. Their pointers are applied like those of delayed messages.

use mq_protocol::cluster::consumer_registration::Style;
use mq_protocol::cluster::{ItemResult, SendBackCommand, item_result::Code};
use mq_protocol::feature_level;
use mq_store::item::ItemView;
use mq_store::{LogOffset, QueueId, Unit, WriteBatch};

use super::results::code_only;
use super::{Effects, Machine};
use crate::state::keys::{CorruptState, GroupRef, TIMERS};
use crate::state::pointers::PointerTarget;
use crate::state::schedule::Entry;
use crate::state::send_back::{self, MARK, SentBack};
use crate::state::types::{FrameHead, MachineError};

/// Fits the origin's topic and id twice.
const OVERLAY_MAX: usize = 2 << 10;

impl Machine {
    /// Schedules the pointer, unless the group has already given the message up.
    pub(super) fn send_back(
        &mut self,
        command: &SendBackCommand,
        head: FrameHead,
        item: &ItemView,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<ItemResult, MachineError> {
        let queue = command.queue.map(|queue| QueueId::new(queue.topic_id, queue.incarnation, queue.queue));
        let Some(queue) = queue.filter(|queue| self.topics.range(*queue).is_some()) else {
            return Ok(code_only(Code::UnknownTopic));
        };
        if command.source_offset.max(command.target_offset) >= head.offset.0
            || command.overlay.len() > OVERLAY_MAX
        {
            return Ok(code_only(Code::Invalid));
        }
        let source = self.progress_key(command.group_id, command.group_incarnation, command.source_queue);
        let source = source.ok().filter(|_| head.feature_level >= feature_level::SINGLE_DEAD_LETTER);
        let is_repeated = source.is_some_and(|key| {
            let may_seek = !self.has_only_push_consumers(key.group);
            self.deliveries.lock().is_given_up((key, command.source_position), may_seek)
        });
        if !is_repeated && !self.schedule_send_back(command, queue, head, item, batch, effects)? {
            return Ok(code_only(Code::SourceGone));
        }
        if let Some(key) = source
            && self.deliveries.lock().give_up((key, command.source_position), head.lease_time, batch)
        {
            // An ordered queue may have been blocked by it.
            effects.wake.insert(key.queue.topic_id);
        }
        Ok(ItemResult::default())
    }

    /// Returns whether the group has members, and only a reset can take them back to a committed message.
    fn has_only_push_consumers(&self, group: GroupRef) -> bool {
        let members = self.members.read();
        let mut styles = members.of(group).map(|member| member.registration.style()).peekable();
        styles.peek().is_some() && styles.all(|style| style != Style::Pull)
    }

    /// Pins the record until its pointer is due. Returns false if it was purged.
    fn schedule_send_back(
        &mut self,
        command: &SendBackCommand,
        queue: QueueId,
        head: FrameHead,
        item: &ItemView,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<bool, MachineError> {
        let id = send_back::id(command.source_offset, queue.topic_id);
        let mut replaced = None;
        if let Some(entry) = self.timers.get(id)? {
            let target = PointerTarget::decode(&entry.value).ok_or_else(|| CorruptState::new(TIMERS))?;
            // A re-created topic keeps its id, and the entry of the deleted one is about to be recalled.
            if target.queue.incarnation == queue.incarnation
                || head.feature_level < feature_level::SINGLE_DEAD_LETTER
            {
                return Ok(true);
            }
            replaced = Some((entry, target.unit.offset));
        }
        let unit = Unit {
            offset: LogOffset(command.target_offset),
            size: command.target_size,
            tag_hash: command.tag_hash,
        };
        let record = self.pins.resolve(unit.offset)?;
        // The record may have been purged since the leader read it. Below the floor, only its queue entry shows that it is kept.
        let source =
            command.source_queue.map(|queue| QueueId::new(queue.topic_id, queue.incarnation, queue.queue));
        let range = source.and_then(|queue| self.topics.range(queue));
        let is_queued = range.is_some_and(|(min, next)| (min..next).contains(&command.source_position));
        if self.is_purged(record) || !is_queued && record < self.retained.read().floor().offset {
            return Ok(false);
        }
        let holder = MARK | (head.offset.0 + u64::from(item.position));
        self.pins.pin_sent_back(unit.offset, record, holder, unit.size, batch);
        // After the new pin, so that a relocation of the record is not forgotten.
        if let Some((entry, original)) = replaced {
            self.unschedule(&entry, original, batch)?;
        }
        let target = PointerTarget { queue, unit };
        let value = SentBack { target, holder, attempt: command.attempt, overlay: &command.overlay }.encode();
        self.timers.insert(Entry { time: command.due_time, id, value }, batch);
        effects.timer =
            Some(effects.timer.map_or(command.due_time, |earliest| earliest.min(command.due_time)));
        Ok(true)
    }

    /// Removes a delayed message or a send-back from the schedule. Returns the current offset of its record.
    pub(super) fn unschedule(
        &mut self,
        entry: &Entry,
        original: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<LogOffset, MachineError> {
        self.timers.remove(entry, batch);
        match SentBack::from_entry(entry) {
            Some(sent_back) => self.pins.unpin_sent_back(original, sent_back.holder, batch),
            None => Ok(self.pins.unpin_pending(original, batch)?),
        }
    }
}
