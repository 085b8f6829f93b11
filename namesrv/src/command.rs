//! The commands in the name servers' log, and their encoding.
//!
//! A kind number is stored in every item's header, so it must never change or be reused. The body is the
//! named protobuf message from `proto/cluster/v1/name_command.proto` or `acl.proto`.

use mq_protocol::cluster::{ChangeAclRequest, NameDigestMark, NameForget, NameKv, NameLost, NameReport};
use mq_protocol::feature_level;
use mq_store::{EncodedItem, ItemView};
use prost::Message;

/// `NameReport`: a broker group's leader reports its members and topics.
pub const REPORT: u8 = 1;
/// `NameLost`: a broker group's heartbeats timed out.
pub const LOST: u8 = 2;
/// `NameKv`: a key is written or deleted.
pub const KV: u8 = 3;
/// `NameForget`: the registration of a broker group is deleted.
pub const FORGET: u8 = 4;
/// `ChangeAclRequest`: users or their rules are changed.
pub const ACL: u8 = 5;
/// `NameDigestMark`: every member computes digests at this log position.
pub const DIGEST_MARK: u8 = 30;

const VERSION: u16 = 1;

/// Returns the feature level that introduced a kind and version, or `None` if this build does not know them.
#[must_use]
pub fn required_level(kind: u8, version: u16) -> Option<u32> {
    match (kind, version) {
        (REPORT | LOST | KV | DIGEST_MARK, 1) => Some(feature_level::BASE),
        (FORGET, 1) => Some(feature_level::FORGET_BROKER_GROUP),
        (ACL, 1) => Some(feature_level::ACL),
        _ => None,
    }
}

/// A replicated command.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Registration of a broker group.
    Report(NameReport),
    /// Expiry of a broker group.
    Lost(NameLost),
    /// Deletion of a broker group's registration.
    Forget(NameForget),
    /// Write or deletion of a key.
    Kv(NameKv),
    /// Change of users or rules.
    Acl(ChangeAclRequest),
    /// Request to compute digests.
    DigestMark(NameDigestMark),
}

impl Command {
    /// Encodes the command as a log item.
    #[must_use]
    pub fn encode(&self) -> EncodedItem {
        let (kind, body) = match self {
            Self::Report(report) => (REPORT, report.encode_to_vec()),
            Self::Lost(lost) => (LOST, lost.encode_to_vec()),
            Self::Forget(forget) => (FORGET, forget.encode_to_vec()),
            Self::Kv(kv) => (KV, kv.encode_to_vec()),
            Self::Acl(request) => (ACL, request.encode_to_vec()),
            Self::DigestMark(mark) => (DIGEST_MARK, mark.encode_to_vec()),
        };
        EncodedItem::new(kind, 0, VERSION, &[&body])
    }

    /// Decodes a log item. Returns `None` for an unknown kind or version, or a malformed body.
    #[must_use]
    pub fn decode(item: &ItemView) -> Option<Self> {
        if item.version != VERSION {
            return None;
        }
        match item.kind {
            REPORT => NameReport::decode(item.body.clone()).ok().map(Self::Report),
            LOST => NameLost::decode(item.body.clone()).ok().map(Self::Lost),
            FORGET => NameForget::decode(item.body.clone()).ok().map(Self::Forget),
            KV => NameKv::decode(item.body.clone()).ok().map(Self::Kv),
            ACL => ChangeAclRequest::decode(item.body.clone()).ok().map(Self::Acl),
            DIGEST_MARK => NameDigestMark::decode(item.body.clone()).ok().map(Self::DigestMark),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use mq_store::{BodyBuilder, items};

    use super::*;

    fn round_trip(item: &EncodedItem) -> Option<Command> {
        let mut body = BodyBuilder::new();
        body.push(item);
        let body = body.finish();
        let item = items(&body.body).next().expect("one item").expect("intact");
        Command::decode(&item)
    }

    #[test]
    fn commands_round_trip_through_a_frame() {
        let report = NameReport { broker_group: "broker-a".into(), term: 7, ..NameReport::default() };
        for command in [
            Command::Report(report),
            Command::Lost(NameLost { broker_group: "broker-a".into(), ..NameLost::default() }),
            Command::DigestMark(NameDigestMark { mark: 9 }),
            Command::Kv(NameKv { namespace: "ns".into(), key: "k".into(), value: None, expected: Some(0) }),
        ] {
            assert_eq!(round_trip(&command.encode()), Some(command));
        }
    }

    #[test]
    fn unknown_or_malformed_items_are_not_decoded() {
        assert_eq!(round_trip(&EncodedItem::new(99, 0, VERSION, &[])), None);
        assert_eq!(round_trip(&EncodedItem::new(REPORT, 0, VERSION + 1, &[])), None);
        assert_eq!(round_trip(&EncodedItem::new(REPORT, 0, VERSION, &[&[0xff; 3]])), None);
    }
}
