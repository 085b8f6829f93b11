//! Decodes the name servers' log items and state rows for `mqnamesrv dump`.

use mq_protocol::cluster::{
    NameAclRecord, NameFull, NameGroupRecord, NameKvCounter, NameKvRecord, NameTopic, User,
};
use mq_store::ItemView;
use mq_store::dump::{Describe, Line, hex};
use prost::Message;

use crate::acl::{RECORD_KEY, USER_PREFIX};
use crate::command::{self, Command};
use crate::state_machine::{COUNTERS, FAMILIES, GROUPS, KV, STAGED, TOPICS};

const UNDECODABLE: &str = "undecodable; the bytes are omitted because they may contain secrets";

/// Describes the log items and state rows of a name server.
#[derive(Clone, Copy, Debug)]
pub struct Names;

impl Describe for Names {
    fn families(&self) -> &'static [&'static str] {
        FAMILIES
    }

    fn item(&self, item: &ItemView, line: Line) -> Line {
        let kind = match item.kind {
            command::REPORT => "report",
            command::LOST => "lost",
            command::FORGET => "forget",
            command::KV => "kv",
            command::ACL => "acl",
            command::DIGEST_MARK => "digest_mark",
            _ => "unknown",
        };
        let line = line.with("kind", kind).with("version", u32::from(item.version));
        match Command::decode(item) {
            Some(Command::Report(report)) => line.with("command", format!("{report:?}")),
            Some(Command::Lost(lost)) => line.with("command", format!("{lost:?}")),
            Some(Command::Forget(forget)) => line.with("command", format!("{forget:?}")),
            Some(Command::Kv(kv)) => line.with("command", format!("{kv:?}")),
            Some(Command::DigestMark(mark)) => line.with("command", format!("{mark:?}")),
            Some(Command::Acl(request)) => line.with("command", format!("{request:?}")),
            None if item.kind == command::ACL => line.with("problem", UNDECODABLE),
            None => line.with("bytes", hex(&item.body)),
        }
    }

    fn row(&self, family: usize, key: &[u8], value: &[u8], line: Line) -> Line {
        let mut parts =
            key.splitn(3, |byte| *byte == 0).map(|part| String::from_utf8_lossy(part).into_owned());
        let mut part = || parts.next().unwrap_or_default();
        match family {
            GROUPS => record::<NameGroupRecord>(line.with("broker_group", part()), value),
            TOPICS => {
                let line = line.with("broker_group", part()).with("namespace", part()).with("topic", part());
                record::<NameTopic>(line, value)
            }
            STAGED => {
                let line = line.with("broker_group", part());
                // The part number may contain zero bytes, so it cannot be found by splitting the key.
                match key.last_chunk::<4>() {
                    Some(number) => record::<NameFull>(line.with("part", u32::from_be_bytes(*number)), value),
                    None => line.with("key", hex(key)).with("bytes", hex(value)),
                }
            }
            KV => record::<NameKvRecord>(line.with("namespace", part()).with("key", part()), value),
            COUNTERS if key.starts_with(USER_PREFIX) => {
                let line = line.with("counter", part()).with("user", part());
                match User::decode(value) {
                    Ok(user) => line.with("record", format!("{user:?}")),
                    Err(_) => line.with("problem", UNDECODABLE),
                }
            }
            COUNTERS if key == RECORD_KEY => record::<NameAclRecord>(line.with("counter", part()), value),
            COUNTERS => record::<NameKvCounter>(line.with("counter", part()), value),
            _ => line.with("key", hex(key)).with("bytes", hex(value)),
        }
    }
}

fn record<T: Message + Default + std::fmt::Debug>(line: Line, value: &[u8]) -> Line {
    match T::decode(value) {
        Ok(record) => line.with("record", format!("{record:?}")),
        Err(error) => line.with("problem", error.to_string()).with("bytes", hex(value)),
    }
}
