//! Applies the pointers that redrive dead letters.

use mq_protocol::cluster::item_result::Code;
use mq_protocol::message::MessagePointer;
use mq_protocol::message::tag::addressee;
use mq_store::{LogOffset, QueueId, WriteBatch};

use super::Machine;
use crate::state::dead_letters::dead_letter_topic;
use crate::state::keys::ProgressKey;
use crate::state::redrive::Redrive;

impl Machine {
    /// Marks the dead letter of a pointer that is about to be appended. `record` is the current offset of its target.
    /// Changes nothing on error.
    pub(super) fn redrive(
        &mut self,
        pointer: &MessagePointer<'_>,
        record: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        let queue = QueueId::new(pointer.topic_id, pointer.incarnation, pointer.queue);
        let (_, next) = self.topics.range(queue).ok_or(Code::UnknownTopic)?;
        let Redrive { key, queue_offset } = Redrive::decode(pointer.source_key).ok_or(Code::Invalid)?;
        let group = self.groups.get(key.group).ok_or(Code::UnknownGroup)?;
        let from = self.topics.get(key.queue.topic_id, key.queue.incarnation).ok_or(Code::SourceGone)?;
        if from.namespace != group.namespace
            || from.name != dead_letter_topic(group)
            || addressee(pointer.tag_hash) != Some(group.id)
        {
            return Err(Code::Invalid);
        }
        let (min, end) = self.topics.range(key.queue).unwrap_or_default();
        // The minimum offset follows a floor that this frame has raised only after the frame.
        if !(min..end).contains(&queue_offset) || self.is_purged(record) {
            return Err(Code::SourceGone);
        }
        let mut redriven = self.redriven.write();
        if redriven.contains(key.queue, queue_offset) {
            return Err(Code::Exists);
        }
        redriven.insert(key.queue, queue_offset, batch);
        let mut deliveries = self.deliveries.lock();
        let others = deliveries.subscriptions_of(queue.topic_id).filter(|other| other.group.id != group.id);
        for other in Vec::from_iter(others) {
            deliveries.skip_if_next(ProgressKey { group: other.group, queue }, next, batch);
        }
        Ok(())
    }
}
