//! Applies the commands for consumer lists, request modes and queue locks.

use mq_protocol::cluster::{
    ConsumerMemberCommand, ItemResult, QueueLockCommand, RequestModeCommand, item_result::Code,
};
use mq_store::WriteBatch;

use super::Machine;
use super::results::{code_only, rejected};
use crate::state::keys::GroupRef;
use crate::state::types::FrameHead;

impl Machine {
    pub(super) fn consumer_member(
        &mut self,
        command: ConsumerMemberCommand,
        head: FrameHead,
        batch: &mut WriteBatch,
    ) -> ItemResult {
        let ConsumerMemberCommand { group_id: id, group_incarnation: incarnation, client_id, registration } =
            command;
        if !self.groups.exists(id, incarnation) {
            return code_only(Code::UnknownGroup);
        }
        let (group, mut members) = (GroupRef { id, incarnation }, self.members.write());
        let Some(registration) = registration else {
            members.leave(group, &client_id, batch);
            return ItemResult::default();
        };
        match members.join(group, client_id, registration, head, batch) {
            Ok(()) => ItemResult::default(),
            Err(detail) => rejected(Code::Invalid, detail),
        }
    }

    pub(super) fn request_mode(
        &mut self,
        command: &RequestModeCommand,
        batch: &mut WriteBatch,
    ) -> ItemResult {
        if !self.groups.exists(command.group_id, command.group_incarnation) {
            return code_only(Code::UnknownGroup);
        }
        match self.request_modes.write().set(command, batch) {
            Ok(()) => ItemResult::default(),
            Err(detail) => rejected(Code::Invalid, detail),
        }
    }

    pub(super) fn queue_lock(
        &mut self,
        command: QueueLockCommand,
        head: FrameHead,
        batch: &mut WriteBatch,
    ) -> ItemResult {
        let key = match self.progress_key(command.group_id, command.group_incarnation, command.queue) {
            Ok(key) => key,
            Err(code) => return code_only(code),
        };
        if command.lease_ms == 0 {
            self.locks.release(key, &command, head.lease_time, batch);
            return ItemResult::default();
        }
        match self.locks.lock(key, command, head.lease_time, batch) {
            Ok(()) => ItemResult::default(),
            Err((code, detail)) => rejected(code, detail),
        }
    }
}
