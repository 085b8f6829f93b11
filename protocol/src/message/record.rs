//! RocketMQ's message record layout.
//!
//! ```text
//!   0  total size 4                  whole record, this field included
//!   4  magic 4                       0xDAA320A7, or 0xDAA320AB when the topic's length takes 2 bytes
//!   8  body CRC 4                    CRC-32 of the body, sign bit cleared
//!  12  queue id 4
//!  16  flag 4                        application-defined
//!  20  queue offset 8                stored as 0, filled in on read
//!  28  physical offset 8             stored as 0, filled in on read
//!  36  system flag 4
//!  40  born timestamp 8              producer's clock, ms
//!  48  born host 4 or 16, port 4     by system flag bit 4
//!   +  store timestamp 8             stored as 0, filled in on read
//!   +  store host 4 or 16, port 4    by system flag bit 5
//!   +  reconsume times 4
//!   +  prepared transaction offset 8
//!   +  body length 4, body
//!   +  topic length 1 or 2, topic
//!   +  properties length 2, properties
//! ```
//! Big-endian. With two IPv4 hosts and a short topic the fixed part is 91 bytes. The total size is the sum of
//! the parts. The magic determines the width of the topic length; the system flag determines the width of the
//! hosts, and thereby where the fields filled in on read are.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::Buf;

use super::digest::body_crc;
use crate::FormatError;
use crate::decode::{expect_end, take, take_str, truncated};

/// Magic of a record whose topic length takes one byte.
pub const MAGIC_V1: u32 = 0xDAA3_20A7;
/// Magic of a record whose topic length takes two bytes.
pub const MAGIC_V2: u32 = 0xDAA3_20AB;
/// Maximum length of the encoded properties.
pub const PROPERTIES_LIMIT: usize = 32_767;
/// Maximum topic length with [`MAGIC_V1`].
pub const SHORT_TOPIC_LIMIT: usize = 127;
/// Maximum topic length.
pub const TOPIC_LIMIT: usize = 32_767;
/// Record size excluding body, topic and properties, given two IPv4 hosts and a short topic.
pub const FIXED_LEN: usize = 91;

/// System flag: the body is compressed.
pub const FLAG_COMPRESSED: u32 = 1;
/// System flag: half message of a transaction (bits 2 and 3).
pub const FLAG_TRANSACTION_PREPARED: u32 = 0x4;
/// System flag: the born host is an IPv6 address.
pub const FLAG_BORN_HOST_V6: u32 = 1 << 4;
/// System flag: the store host is an IPv6 address.
pub const FLAG_STORE_HOST_V6: u32 = 1 << 5;

const QUEUE_OFFSET_AT: usize = 20;
const PHYSICAL_OFFSET_AT: usize = 28;
const SYSTEM_FLAG_AT: usize = 36;
const BORN_HOST_AT: usize = 48;

const _: () = assert!(FIXED_LEN == BORN_HOST_AT + 8 + 8 + 8 + 4 + 8 + 4 + 1 + 2);
const _: () = assert!(SYSTEM_FLAG_AT == PHYSICAL_OFFSET_AT + 8 && PHYSICAL_OFFSET_AT == QUEUE_OFFSET_AT + 8);

/// The fields of a new record. Offsets and store time are encoded as zero.
#[derive(Debug, Clone, Copy)]
pub struct RecordBuilder<'a> {
    /// Queue of the topic.
    pub queue_id: u32,
    /// Application-defined flag.
    pub flag: i32,
    /// System flag. The IPv6 bits are derived from the hosts.
    pub system_flag: u32,
    /// Producer's clock, ms.
    pub born_timestamp: i64,
    /// Address of the producer.
    pub born_host: SocketAddr,
    /// Node that encodes the record.
    pub store_host: SocketAddr,
    /// Earlier deliveries by send-back.
    pub reconsume_times: i32,
    /// The request id of a remoting send, otherwise 0. RocketMQ has the offset of a half message here.
    pub prepared_offset: i64,
    /// Body as transported.
    pub body: &'a [u8],
    /// Topic, prefixed with its namespace if any.
    pub topic: &'a str,
    /// Encoded by [`super::properties::PropertiesBuilder`].
    pub properties: &'a [u8],
}

impl RecordBuilder<'_> {
    /// Encodes the record.
    pub fn encode(&self) -> Result<Vec<u8>, FormatError> {
        let mut out = Vec::new();
        self.encode_into(&mut out)?;
        Ok(out)
    }

    /// Appends the record to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) -> Result<(), FormatError> {
        check_len("topic", self.topic.len(), TOPIC_LIMIT)?;
        check_len("properties", self.properties.len(), PROPERTIES_LIMIT)?;
        let long_topic = self.topic.len() > SHORT_TOPIC_LIMIT;
        let size = self.size();
        check_len("record", size, i32::MAX as usize)?;

        let start = out.len();
        out.reserve_exact(size);
        out.extend_from_slice(&(size as u32).to_be_bytes());
        out.extend_from_slice(&(if long_topic { MAGIC_V2 } else { MAGIC_V1 }).to_be_bytes());
        out.extend_from_slice(&body_crc(self.body).to_be_bytes());
        out.extend_from_slice(&self.queue_id.to_be_bytes());
        out.extend_from_slice(&self.flag.to_be_bytes());
        out.extend_from_slice(&[0; 16]);
        out.extend_from_slice(&self.flags_with_hosts().to_be_bytes());
        out.extend_from_slice(&self.born_timestamp.to_be_bytes());
        put_host(out, self.born_host);
        out.extend_from_slice(&[0; 8]);
        put_host(out, self.store_host);
        out.extend_from_slice(&self.reconsume_times.to_be_bytes());
        out.extend_from_slice(&self.prepared_offset.to_be_bytes());
        out.extend_from_slice(&(self.body.len() as u32).to_be_bytes());
        out.extend_from_slice(self.body);
        if long_topic {
            out.extend_from_slice(&(self.topic.len() as u16).to_be_bytes());
        } else {
            out.push(self.topic.len() as u8);
        }
        out.extend_from_slice(self.topic.as_bytes());
        out.extend_from_slice(&(self.properties.len() as u16).to_be_bytes());
        out.extend_from_slice(self.properties);
        debug_assert_eq!(out.len() - start, size, "record size mismatch");
        Ok(())
    }

    /// Returns the encoded size.
    #[must_use]
    pub fn size(&self) -> usize {
        let hosts = [self.born_host, self.store_host].iter().filter(|host| host.is_ipv6()).count();
        let topic_length = usize::from(self.topic.len() > SHORT_TOPIC_LIMIT);
        FIXED_LEN + 12 * hosts + topic_length + self.body.len() + self.topic.len() + self.properties.len()
    }

    fn flags_with_hosts(&self) -> u32 {
        let mut flags = self.system_flag & !(FLAG_BORN_HOST_V6 | FLAG_STORE_HOST_V6);
        if self.born_host.is_ipv6() {
            flags |= FLAG_BORN_HOST_V6;
        }
        if self.store_host.is_ipv6() {
            flags |= FLAG_STORE_HOST_V6;
        }
        flags
    }
}

/// A parsed record that borrows its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// Stored CRC of the body.
    pub body_crc: u32,
    /// Queue of the topic.
    pub queue_id: u32,
    /// Application-defined flag.
    pub flag: i32,
    /// Queue offset; 0 as stored.
    pub queue_offset: u64,
    /// Physical offset; 0 as stored.
    pub physical_offset: u64,
    /// System flag.
    pub system_flag: u32,
    /// Producer's clock, ms.
    pub born_timestamp: i64,
    /// Address of the producer.
    pub born_host: SocketAddr,
    /// Store time, ms; 0 as stored.
    pub store_timestamp: u64,
    /// Node that encoded the record.
    pub store_host: SocketAddr,
    /// Earlier deliveries by send-back.
    pub reconsume_times: i32,
    /// See [`RecordBuilder::prepared_offset`].
    pub prepared_offset: i64,
    /// Body as transported.
    pub body: &'a [u8],
    /// Topic, prefixed with its namespace if any.
    pub topic: &'a str,
    /// Undecoded; see [`super::properties::Properties`].
    pub properties: &'a [u8],
}

impl<'a> Record<'a> {
    /// Parses exactly one record. Does not verify the body's CRC.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, FormatError> {
        let size = total_size(bytes)?;
        expect_end(&bytes[size..], "record")?;
        let (mut buf, eof) = (&bytes[4..], truncated("record"));
        let magic = buf.try_get_u32().map_err(eof)?;
        let body_crc = buf.try_get_u32().map_err(eof)?;
        let queue_id = buf.try_get_u32().map_err(eof)?;
        let flag = buf.try_get_i32().map_err(eof)?;
        let queue_offset = buf.try_get_u64().map_err(eof)?;
        let physical_offset = buf.try_get_u64().map_err(eof)?;
        let system_flag = buf.try_get_u32().map_err(eof)?;
        let born_timestamp = buf.try_get_i64().map_err(eof)?;
        let born_host = get_host(&mut buf, system_flag & FLAG_BORN_HOST_V6 != 0, "born host")?;
        let store_timestamp = buf.try_get_u64().map_err(eof)?;
        let store_host = get_host(&mut buf, system_flag & FLAG_STORE_HOST_V6 != 0, "store host")?;
        let reconsume_times = buf.try_get_i32().map_err(eof)?;
        let prepared_offset = buf.try_get_i64().map_err(eof)?;
        let body_len = buf.try_get_u32().map_err(eof)? as usize;
        let body = take(&mut buf, body_len, "body")?;
        let topic_len = if magic == MAGIC_V1 { buf.try_get_u8().map(u16::from) } else { buf.try_get_u16() };
        let topic = take_str(&mut buf, topic_len.map_err(eof)?.into(), "topic")?;
        let properties_len = buf.try_get_u16().map_err(eof)?.into();
        let properties = take(&mut buf, properties_len, "properties")?;
        expect_end(buf, "record")?;
        Ok(Self {
            body_crc,
            queue_id,
            flag,
            queue_offset,
            physical_offset,
            system_flag,
            born_timestamp,
            born_host,
            store_timestamp,
            store_host,
            reconsume_times,
            prepared_offset,
            body,
            topic,
            properties,
        })
    }

    /// Verifies the body against its CRC.
    pub fn check_body(&self) -> Result<(), FormatError> {
        let expected = body_crc(self.body);
        if self.body_crc == expected {
            return Ok(());
        }
        Err(FormatError::Checksum { what: "record body", found: self.body_crc, expected })
    }
}

/// Returns the size of the record at the start of `bytes`, checking its magic and that it is complete.
pub fn total_size(bytes: &[u8]) -> Result<usize, FormatError> {
    let (mut buf, eof) = (bytes, truncated("record"));
    let size = buf.try_get_u32().map_err(eof)? as usize;
    let magic = buf.try_get_u32().map_err(eof)?;
    if magic != MAGIC_V1 && magic != MAGIC_V2 {
        let expected = "0xDAA320A7 or 0xDAA320AB";
        return Err(FormatError::Value { what: "record magic", found: magic.into(), expected });
    }
    if size < FIXED_LEN {
        return Err(FormatError::Value { what: "total size", found: size as u64, expected: "at least 91" });
    }
    if size > bytes.len() {
        return Err(FormatError::Truncated { what: "record", need: size, have: bytes.len() });
    }
    Ok(size)
}

/// Fills in the three fields that are stored as zero, in a copy of a record that is being read.
pub fn fill_positions(
    record: &mut [u8],
    queue_offset: u64,
    physical_offset: u64,
    store_time: u64,
) -> Result<(), FormatError> {
    total_size(record)?;
    put_u64(record, QUEUE_OFFSET_AT, queue_offset);
    put_u64(record, PHYSICAL_OFFSET_AT, physical_offset);
    let flags = (&record[SYSTEM_FLAG_AT..]).try_get_u32().map_err(truncated("record"))?;
    let born_host = if flags & FLAG_BORN_HOST_V6 == 0 { 8 } else { 20 };
    put_u64(record, BORN_HOST_AT + born_host, store_time);
    Ok(())
}

fn put_u64(record: &mut [u8], at: usize, value: u64) {
    record[at..at + 8].copy_from_slice(&value.to_be_bytes());
}

pub(super) fn check_len(what: &'static str, value: usize, limit: usize) -> Result<(), FormatError> {
    if value > limit { Err(FormatError::TooLong { what, value, limit }) } else { Ok(()) }
}

pub(crate) fn put_host(out: &mut Vec<u8>, host: SocketAddr) {
    match host.ip() {
        IpAddr::V4(ip) => out.extend_from_slice(&ip.octets()),
        IpAddr::V6(ip) => out.extend_from_slice(&ip.octets()),
    }
    out.extend_from_slice(&u32::from(host.port()).to_be_bytes());
}

fn get_host(buf: &mut &[u8], v6: bool, what: &'static str) -> Result<SocketAddr, FormatError> {
    let eof = truncated(what);
    let ip = if v6 {
        IpAddr::V6(Ipv6Addr::from_bits(buf.try_get_u128().map_err(eof)?))
    } else {
        IpAddr::V4(Ipv4Addr::from_bits(buf.try_get_u32().map_err(eof)?))
    };
    let port = buf.try_get_u32().map_err(eof)?;
    let invalid = |_| FormatError::Value { what, found: port.into(), expected: "a port up to 65535" };
    Ok(SocketAddr::new(ip, port.try_into().map_err(invalid)?))
}

#[cfg(test)]
mod tests;
