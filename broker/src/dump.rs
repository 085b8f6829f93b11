//! Decodes a broker group's log items and state rows for `mqbroker dump`.

use bytes::Bytes;
use mq_protocol::cluster::{
    AckCommand, ChangeInvisibleCommand, CheckTransactionCommand, ClientGoneCommand, CommitOffsetCommand,
    ConsumerMemberCommand, DeliverCommand, DigestMarkCommand, EndTransactionCommand, FeatureLevelCommand,
    ProducerCommand, PullCommitCommand, QueueLockCommand, RecallCommand, RequestModeCommand,
    RetentionCommand, SendBackCommand, SettingsCommand, SkippingCommitCommand, SubscriptionCommand,
    SubscriptionGroupCommand, TimeCommand, TopicCommand,
};
use mq_protocol::command;
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::{MessageItem, MessagePointer, Record, Relocation};
use mq_store::dump::{Describe, Line, Value, hex};
use mq_store::item::ItemView;
use prost::Message;

use crate::state::{FAMILIES, describe_row};

/// Length of the body prefix that is printed by default.
const PREVIEW_BYTES: usize = 64;

/// Kinds that keep the field `bytes` beside their decoded fields, because released output has it.
const KINDS_WITH_BYTES: [u8; 6] = [
    command::RELOCATE,
    command::RESET_OFFSET,
    command::QUEUE_LOCK,
    command::CONSUMER_MEMBER,
    command::SEND_BACK,
    command::PULL_COMMIT,
];

/// Describes the log items and state rows of a broker group.
#[derive(Clone, Copy, Debug)]
pub struct Messages {
    /// Whether to print complete message bodies instead of a prefix.
    pub bodies: bool,
}

impl Describe for Messages {
    fn families(&self) -> &'static [&'static str] {
        FAMILIES
    }

    fn item(&self, item: &ItemView, line: Line) -> Line {
        let mut line =
            line.with("kind", command::kind_name(item.kind)).with("version", u32::from(item.version));
        let fields = match item.kind {
            command::MESSAGE => self.message(&item.body, item.flags),
            command::POINTER => pointer(item),
            command::RELOCATE => self.relocation(item),
            kind => Ok(Vec::from_iter(command_text(kind, item).map(|text| ("command", text.into())))),
        };
        let is_decoded = fields.as_ref().is_ok_and(|fields| !fields.is_empty());
        line.fields.extend(fields.unwrap_or_else(|problem| vec![("problem", problem.into())]));
        if is_decoded && !KINDS_WITH_BYTES.contains(&item.kind) {
            line
        } else {
            line.with("bytes", hex(&item.body))
        }
    }

    fn row(&self, family: usize, key: &[u8], value: &[u8], line: Line) -> Line {
        describe_row(family, key, value, line)
    }
}

impl Messages {
    fn message(&self, body: &Bytes, flags: u8) -> Result<Vec<(&'static str, Value)>, String> {
        let message = MessageItem::parse(body, flags).map_err(|error| error.to_string())?;
        let record = Record::parse(&message.record).map_err(|error| error.to_string())?;
        let properties = Properties::parse(record.properties).map_err(|error| error.to_string())?;
        let body_len = if self.bodies { record.body.len() } else { record.body.len().min(PREVIEW_BYTES) };
        let pairs: Vec<String> = properties.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let topic = record.topic.to_owned();
        Ok(vec![
            ("topic", topic.into()),
            ("topic_id", message.trailer.topic_id.into()),
            ("incarnation", message.trailer.incarnation.into()),
            ("queue", record.queue_id.into()),
            ("message_id", properties.get(name::UNIQ_KEY).unwrap_or_default().into()),
            ("origin", format!("{:?}", message.trailer.origin).into()),
            ("release", format!("{:?}", message.trailer.release).into()),
            ("properties", pairs.join(" ").into()),
            ("body_bytes", (record.body.len() as u64).into()),
            ("body", String::from_utf8_lossy(&record.body[..body_len]).into_owned().into()),
        ])
    }

    fn relocation(&self, item: &ItemView) -> Result<Vec<(&'static str, Value)>, String> {
        let relocation = Relocation::parse(&item.body).map_err(|error| error.to_string())?;
        let message = self.message(&relocation.body, relocation.flags)?;
        Ok([vec![("original_offset", relocation.name.into())], message].concat())
    }
}

fn pointer(item: &ItemView) -> Result<Vec<(&'static str, Value)>, String> {
    let pointer = MessagePointer::parse(&item.body).map_err(|error| error.to_string())?;
    let overlay = Properties::parse(pointer.overlay).map_err(|error| error.to_string())?;
    let pairs: Vec<String> = overlay.iter().map(|(key, value)| format!("{key}={value}")).collect();
    Ok(vec![
        ("topic_id", pointer.topic_id.into()),
        ("incarnation", pointer.incarnation.into()),
        ("queue", pointer.queue.into()),
        ("target_offset", pointer.target_offset.into()),
        ("target_size", pointer.target_size.into()),
        ("source", format!("{:?}", pointer.source).into()),
        ("source_key", hex(pointer.source_key).into()),
        ("attempts_before", pointer.attempt.into()),
        ("overlay", pairs.join(" ").into()),
    ])
}

fn command_text(kind: u8, item: &ItemView) -> Option<String> {
    fn text<C: Message + Default + std::fmt::Debug>(item: &ItemView) -> Option<String> {
        C::decode(item.body.clone()).ok().map(|command| format!("{command:?}"))
    }
    match kind {
        command::DELIVER => text::<DeliverCommand>(item),
        command::ACK => text::<AckCommand>(item),
        command::CHANGE_INVISIBLE => text::<ChangeInvisibleCommand>(item),
        command::CLIENT_GONE => text::<ClientGoneCommand>(item),
        command::END_TRANSACTION => text::<EndTransactionCommand>(item),
        command::CHECK_TRANSACTION => text::<CheckTransactionCommand>(item),
        command::RECALL => text::<RecallCommand>(item),
        command::TOPIC => text::<TopicCommand>(item),
        command::COMMIT_OFFSET | command::RESET_OFFSET => text::<CommitOffsetCommand>(item),
        command::QUEUE_LOCK => text::<QueueLockCommand>(item),
        command::CONSUMER_MEMBER => text::<ConsumerMemberCommand>(item),
        command::SEND_BACK => text::<SendBackCommand>(item),
        command::PULL_COMMIT => text::<PullCommitCommand>(item),
        command::SUBSCRIPTION_GROUP => text::<SubscriptionGroupCommand>(item),
        command::SUBSCRIPTION => text::<SubscriptionCommand>(item),
        command::SKIPPING_COMMIT => text::<SkippingCommitCommand>(item),
        command::REQUEST_MODE => text::<RequestModeCommand>(item),
        command::HANDOVER => text::<mq_protocol::cluster::HandoverCommand>(item),
        command::PRODUCER => text::<ProducerCommand>(item),
        command::RETENTION => text::<RetentionCommand>(item),
        command::TRIM => text::<mq_protocol::cluster::TrimCommand>(item),
        command::TRIM_ALL => text::<mq_protocol::cluster::TrimAllCommand>(item),
        command::THIN => text::<mq_protocol::cluster::ThinCommand>(item),
        command::PULL_HISTORY => text::<mq_protocol::cluster::PullHistoryCommand>(item),
        command::SETTINGS => text::<SettingsCommand>(item),
        command::TIME => text::<TimeCommand>(item),
        command::DIGEST_MARK => text::<DigestMarkCommand>(item),
        command::FEATURE_LEVEL => text::<FeatureLevelCommand>(item),
        _ => None,
    }
}
