//! Whether the remoting consumers of a group pop or pull a topic.
//!
//! A mode is stored by topic name, so it outlives its topic. It is deleted with its consumer group.

use std::collections::BTreeMap;

use mq_protocol::cluster::RequestModeCommand;
use mq_store::{State, WriteBatch};
use prost::Message;

use super::keys::{GroupRef, META, REQUEST_MODE_PREFIX};
use super::types::{MachineError, load_prefix};
use super::view::StateView;

/// Maximum number of modes in a broker group.
pub(super) const MAX_REQUEST_MODES: usize = 100_000;

/// How the members that ask the broker for their queues read a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestMode {
    Pull,
    /// A member also pops the queues of this many others, or of all if it is 0.
    Pop {
        shared_members: u32,
    },
}

#[derive(Debug, Default)]
pub(crate) struct RequestModes(BTreeMap<(GroupRef, String), RequestMode>);

fn decode(command: &RequestModeCommand) -> ((GroupRef, String), RequestMode) {
    let &RequestModeCommand { group_id: id, group_incarnation: incarnation, shared_members, .. } = command;
    let mode = if command.pop { RequestMode::Pop { shared_members } } else { RequestMode::Pull };
    ((GroupRef { id, incarnation }, command.topic.clone()), mode)
}

fn row((group, topic): &(GroupRef, String)) -> Vec<u8> {
    [REQUEST_MODE_PREFIX, &group.id.to_be_bytes(), &group.incarnation.to_be_bytes(), topic.as_bytes()]
        .concat()
}

impl RequestModes {
    pub(super) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_prefix(state, META, REQUEST_MODE_PREFIX, |_, value| {
            loaded.0.extend([decode(&RequestModeCommand::decode(value).ok()?)]);
            Some(())
        })?;
        Ok(loaded)
    }

    pub(super) fn get(&self, group: GroupRef, topic: &str) -> Option<RequestMode> {
        self.0.get(&(group, topic.to_owned())).copied()
    }

    pub(super) fn set(&mut self, command: &RequestModeCommand, batch: &mut WriteBatch) -> Result<(), String> {
        let (key, mode) = decode(command);
        let is_new = !self.0.contains_key(&key);
        if is_new && mode == RequestMode::Pull {
            return Ok(());
        }
        if is_new && self.0.len() >= MAX_REQUEST_MODES {
            return Err(format!(
                "the broker group has reached the limit of {MAX_REQUEST_MODES} consume modes"
            ));
        }
        batch.put(META, &row(&key), &command.encode_to_vec());
        self.0.insert(key, mode);
        Ok(())
    }

    pub(super) fn remove_group(&mut self, group: GroupRef, batch: &mut WriteBatch) {
        for (key, _) in self.0.extract_if(.., |(owner, _), _| *owner == group) {
            batch.delete(META, &row(&key));
        }
    }
}

impl StateView {
    /// Returns a group's mode for a topic, or `None` if it has never been POP.
    pub(crate) fn request_mode(&self, group: GroupRef, topic: &str) -> Option<RequestMode> {
        self.shared().request_modes.read().get(group, topic)
    }

    /// Returns whether a group's members are told to read a topic in POP mode.
    pub(crate) fn pops(&self, group: &super::SubscriptionGroup, topic: &str) -> bool {
        matches!(self.request_mode(group.key(), topic), Some(RequestMode::Pop { .. }))
    }
}
