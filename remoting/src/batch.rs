//! The body of a batch send.
//!
//! ```text
//! { size 4 | magic 4 | body CRC 4 | flag 4 | body length 4, body | properties length 2, properties }*
//! ```
//! Big-endian. Clients leave the magic and the CRC zero.

use bytes::{Buf, BufMut, Bytes};

use crate::{Rejection, response};

const FIXED_LEN: usize = 22;

/// One message of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Defined by the application.
    pub flag: i32,
    /// The payload.
    pub body: Bytes,
    /// The encoded properties.
    pub properties: Bytes,
}

/// Decodes at most `limit` messages, which share `bytes`.
pub fn decode(mut bytes: Bytes, limit: usize) -> Result<Vec<Entry>, Rejection> {
    let illegal = |remark| Rejection::new(response::MESSAGE_ILLEGAL, remark);
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        if entries.len() == limit {
            return Err(illegal(format!("the batch has more than {limit} messages")));
        }
        let malformed = || illegal(format!("message {} of the batch is malformed", entries.len() + 1));
        entries.push(decode_entry(&mut bytes).ok_or_else(malformed)?);
    }
    Ok(entries)
}

fn take(bytes: &mut Bytes, len: usize) -> Option<Bytes> {
    (len <= bytes.len()).then(|| bytes.split_to(len))
}

fn decode_entry(bytes: &mut Bytes) -> Option<Entry> {
    // RocketMQ ignores the size too.
    take(bytes, 12)?;
    let flag = bytes.try_get_i32().ok()?;
    let len = bytes.try_get_u32().ok()? as usize;
    let body = take(bytes, len)?;
    let len = bytes.try_get_u16().ok()?.into();
    Some(Entry { flag, body, properties: take(bytes, len)? })
}

/// Encodes messages as a client does.
pub fn encode(entries: &[Entry]) -> Bytes {
    let mut out = Vec::new();
    for Entry { flag, body, properties } in entries {
        out.put_u32((FIXED_LEN + body.len() + properties.len()) as u32);
        out.put_u64(0);
        out.put_i32(*flag);
        out.put_u32(body.len() as u32);
        out.put_slice(body);
        out.put_u16(properties.len() as u16);
        out.put_slice(properties);
    }
    out.into()
}
