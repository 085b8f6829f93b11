//! Decodes commands and builds item results.

use mq_protocol::cluster::{FeatureLevelCommand, ItemRef, ItemResult, MessageResult, item_result::Code};
use mq_protocol::{command, feature_level};
use mq_store::QueueOffset;
use mq_store::item::ItemView;
use prost::Message;

use crate::state::pointers::NO_OFFSET;
use crate::state::types::{MachineError, StoredLocation};

/// Decodes a command and applies it.
pub(super) fn decoded<C: Message + Default>(
    item: &ItemView,
    run: impl FnOnce(C) -> ItemResult,
) -> Result<ItemResult, MachineError> {
    try_decoded(item, |command| Ok(run(command)))
}

/// Like [`decoded`], for a command that reads the store.
pub(super) fn try_decoded<C: Message + Default>(
    item: &ItemView,
    run: impl FnOnce(C) -> Result<ItemResult, MachineError>,
) -> Result<ItemResult, MachineError> {
    run(C::decode(item.body.clone()).map_err(|error| undecodable(item, error))?)
}

pub(super) fn undecodable(item: &ItemView, error: impl std::fmt::Display) -> MachineError {
    let detail = format!("undecodable {} command: {error}", command::kind_name(item.kind));
    MachineError::BadCommand { code: Code::Invalid, detail }
}

pub(super) fn unknown(item: &ItemView) -> MachineError {
    let detail = format!("unknown command: kind {}, version {}", item.kind, item.version);
    MachineError::BadCommand { code: Code::UnsupportedKind, detail }
}

/// The first release accepts this command for the base level only, without effect. It replays the same way.
pub(super) fn legacy_feature_level(command: FeatureLevelCommand) -> ItemResult {
    code_only(if command.level > feature_level::BASE { Code::UnsupportedKind } else { Code::Ok })
}

pub(super) fn code_only(code: Code) -> ItemResult {
    ItemResult { code: code as i32, ..ItemResult::default() }
}

pub(super) fn rejected(code: Code, detail: String) -> ItemResult {
    ItemResult { code: code as i32, detail, ..ItemResult::default() }
}

pub(super) fn stored(location: StoredLocation, repeat: bool) -> ItemResult {
    let message = MessageResult {
        topic_id: location.queue.topic_id,
        incarnation: location.queue.incarnation,
        queue: location.queue.queue,
        queue_offset: location.queue_offset.0,
        item_offset: location.item_offset.0,
        store_time: location.store_time,
        repeat,
        item: Some(ItemRef { index: location.at.index, item: location.at.item }),
        held: location.queue_offset == QueueOffset(NO_OFFSET),
    };
    ItemResult { message: Some(message), ..ItemResult::default() }
}
