//! Encodes and decodes frames.
//!
//! ```text
//! length 4            of the rest of the frame
//! serialization 1     0 = JSON, 1 = binary
//! header length 3
//! header, body
//!
//! binary header       code 2 | language 1 | version 2 | opaque 4 | flag 4 | remark length 4, remark
//!                     | length of the fields 4 | { key length 2, key | value length 4, value }*
//! ```
//! Big-endian. In `flag`, bit 0 marks a response and bit 1 a one-way request.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Frame, Serialization};

/// Length of the prefix that holds a frame's length.
pub const PREFIX_LEN: usize = 4;
/// Maximum length of a frame, including its prefix. RocketMQ's clients have the same limit.
pub const FRAME_MAX: usize = 16 << 20;
/// Maximum length of a header that a server accepts. It fits the largest message properties with every byte escaped.
pub const HEADER_MAX: usize = 256 << 10;
/// Maximum length of the header of a server's response. It fits the ids of the largest batch.
const RESPONSE_HEADER_MAX: usize = 4 << 20;
/// Maximum number of header fields.
pub const FIELDS_MAX: usize = 128;

const RESPONSE: i32 = 1;
const ONE_WAY: i32 = 2;
/// Indexed by the number in a binary header.
const LANGUAGES: [&str; 14] = [
    "JAVA", "CPP", "DOTNET", "PYTHON", "DELPHI", "ERLANG", "RUBY", "OTHER", "HTTP", "GO", "PHP", "OMS",
    "RUST", "NODE_JS",
];
const OTHER_LANGUAGE: usize = 7;

/// A frame that cannot be decoded or encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// A limit is exceeded.
    #[error("{what} is {value}; the limit is {limit}")]
    TooLarge {
        /// The limited quantity.
        what: &'static str,
        /// Its value.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// The input ends within a field.
    #[error("the frame is truncated")]
    Truncated,
    /// The header's encoding is unknown.
    #[error("serialization type {0} is unknown; expected 0 (JSON) or 1 (binary)")]
    Serialization(u8),
    /// The header is not valid in its encoding.
    #[error("invalid header: {0}")]
    Header(String),
}

impl From<bytes::TryGetError> for CodecError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Truncated
    }
}

fn check(what: &'static str, value: usize, limit: usize) -> Result<usize, CodecError> {
    if value > limit { Err(CodecError::TooLarge { what, value, limit }) } else { Ok(value) }
}

/// Returns the length, including the prefix, of the frame that starts with `prefix`.
pub fn frame_len(prefix: [u8; PREFIX_LEN]) -> Result<usize, CodecError> {
    check("the frame length", (u32::from_be_bytes(prefix) as usize).saturating_add(PREFIX_LEN), FRAME_MAX)
}

/// Decodes exactly one frame. Its body shares `bytes`.
pub fn decode(bytes: Bytes) -> Result<Frame, CodecError> {
    decode_within(bytes, HEADER_MAX)
}

/// Like [`decode`], for a frame that a server sent.
pub(crate) fn decode_from_server(bytes: Bytes) -> Result<Frame, CodecError> {
    decode_within(bytes, RESPONSE_HEADER_MAX)
}

fn decode_within(mut bytes: Bytes, header_max: usize) -> Result<Frame, CodecError> {
    if frame_len(bytes.try_get_u32()?.to_be_bytes())? != PREFIX_LEN + bytes.len() {
        return Err(CodecError::Truncated);
    }
    let serialization = bytes.try_get_u8()?;
    let header_len = check("the header length", bytes.try_get_uint(3)? as usize, header_max)?;
    let header = bytes.get(..header_len).ok_or(CodecError::Truncated)?;
    let frame = match serialization {
        0 => decode_json(header)?,
        1 => decode_binary(header)?,
        other => return Err(CodecError::Serialization(other)),
    };
    Ok(frame.with_body(bytes.slice(header_len..)))
}

/// Encodes a frame.
pub fn encode(frame: &Frame) -> Result<Bytes, CodecError> {
    let mut out = encode_head(frame)?;
    out.reserve_exact(frame.body.len());
    out.put_slice(&frame.body);
    Ok(out.into())
}

/// Encodes all of a frame but its body.
pub(crate) fn encode_head(frame: &Frame) -> Result<Vec<u8>, CodecError> {
    const FIXED_LEN: usize = PREFIX_LEN + 4;
    let flag = i32::from(frame.is_response) * RESPONSE + i32::from(frame.one_way) * ONE_WAY;
    // Enough for the response to a send or a pull.
    let mut out = Vec::with_capacity(384);
    out.resize(FIXED_LEN, 0);
    let serialization = match frame.serialization {
        Serialization::Json => encode_json(frame, flag, &mut out).map(|()| 0)?,
        Serialization::Binary => encode_binary(frame, flag, &mut out).map(|()| 1)?,
    };
    let header_max = if frame.is_response { RESPONSE_HEADER_MAX } else { HEADER_MAX };
    let header_len = check("the header length", out.len() - FIXED_LEN, header_max)?;
    let len = check("the frame length", out.len() + frame.body.len(), FRAME_MAX)?;
    let mut fixed = &mut out[..FIXED_LEN];
    fixed.put_u32((len - PREFIX_LEN) as u32);
    fixed.put_u8(serialization);
    fixed.put_uint(header_len as u64, 3);
    Ok(out)
}

fn language_number(name: &str) -> usize {
    LANGUAGES.iter().position(|known| *known == name).unwrap_or(OTHER_LANGUAGE)
}

fn language(number: usize) -> &'static str {
    LANGUAGES.get(number).unwrap_or(&LANGUAGES[OTHER_LANGUAGE])
}

#[derive(Deserialize)]
struct JsonHeader {
    code: i32,
    language: Option<Scalar>,
    version: Option<i32>,
    opaque: Option<i32>,
    flag: Option<i32>,
    remark: Option<String>,
    #[serde(rename = "extFields")]
    fields: Option<Fields>,
}

/// A JSON scalar as text. Some clients write numbers and booleans without quotes.
struct Scalar(String);

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor).map(Self)
    }
}

struct ScalarVisitor;

impl Visitor<'_> for ScalarVisitor {
    type Value = String;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a string, a number or a boolean")
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_bool<E>(self, value: bool) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_i64<E>(self, number: i64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_u64<E>(self, number: u64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_f64<E>(self, number: f64) -> Result<String, E> {
        Ok(serde_json::Value::from(number).to_string())
    }
}

#[derive(Default)]
struct Fields(BTreeMap<String, String>);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an object of header fields")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = map.next_entry::<String, Option<Scalar>>()? {
            self.0.extend(value.map(|value| (key, value.0)));
            check("the number of header fields", self.0.len(), FIELDS_MAX).map_err(A::Error::custom)?;
        }
        Ok(self)
    }
}

fn invalid_header(error: impl ToString) -> CodecError {
    let text = error.to_string();
    CodecError::Header(text[..text.floor_char_boundary(256)].to_owned())
}

fn decode_json(header: &[u8]) -> Result<Frame, CodecError> {
    let header: JsonHeader = serde_json::from_slice(header).map_err(invalid_header)?;
    let flag = header.flag.unwrap_or(0);
    let name = header.language.map(|name| name.0).unwrap_or_default();
    Ok(Frame {
        language: language(name.parse().unwrap_or_else(|_| language_number(&name))),
        version: header.version.unwrap_or(0),
        opaque: header.opaque.unwrap_or(0),
        is_response: flag & RESPONSE != 0,
        one_way: flag & ONE_WAY != 0,
        remark: header.remark.unwrap_or_default(),
        fields: header.fields.unwrap_or_default().0,
        ..Frame::request(header.code)
    })
}

fn encode_json(frame: &Frame, flag: i32, out: &mut Vec<u8>) -> Result<(), CodecError> {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Header<'a> {
        code: i32,
        language: &'a str,
        version: i32,
        opaque: i32,
        flag: i32,
        #[serde(skip_serializing_if = "str::is_empty")]
        remark: &'a str,
        ext_fields: &'a BTreeMap<String, String>,
    }
    let &Frame { code, language, version, opaque, .. } = frame;
    let header =
        Header { code, language, version, opaque, flag, remark: &frame.remark, ext_fields: &frame.fields };
    serde_json::to_writer(out, &header).map_err(invalid_header)
}

fn take<'a>(buf: &mut &'a [u8], len: usize) -> Result<&'a [u8], CodecError> {
    buf.split_off(..len).ok_or(CodecError::Truncated)
}

/// Reads text after its length, which takes `width` bytes.
fn take_text(buf: &mut &[u8], width: usize) -> Result<String, CodecError> {
    let len = buf.try_get_uint(width)? as usize;
    Ok(str::from_utf8(take(buf, len)?).map_err(invalid_header)?.to_owned())
}

fn decode_binary(mut buf: &[u8]) -> Result<Frame, CodecError> {
    let mut frame = Frame::request(buf.try_get_i16()?.into());
    frame.serialization = Serialization::Binary;
    frame.language = language(buf.try_get_u8()?.into());
    frame.version = buf.try_get_i16()?.into();
    frame.opaque = buf.try_get_i32()?;
    let flag = buf.try_get_i32()?;
    (frame.is_response, frame.one_way) = (flag & RESPONSE != 0, flag & ONE_WAY != 0);
    frame.remark = take_text(&mut buf, 4)?;
    let len = buf.try_get_u32()? as usize;
    let mut fields = take(&mut buf, len)?;
    while !fields.is_empty() {
        frame.fields.insert(take_text(&mut fields, 2)?, take_text(&mut fields, 4)?);
        check("the number of header fields", frame.fields.len(), FIELDS_MAX)?;
    }
    Ok(frame)
}

fn encode_binary(frame: &Frame, flag: i32, out: &mut Vec<u8>) -> Result<(), CodecError> {
    // RocketMQ also keeps the low 16 bits of larger codes.
    out.put_i16(frame.code as i16);
    out.put_u8(language_number(frame.language) as u8);
    out.put_i16(frame.version as i16);
    out.put_i32(frame.opaque);
    out.put_i32(flag);
    out.put_u32(frame.remark.len() as u32);
    out.put_slice(frame.remark.as_bytes());
    out.put_u32(frame.fields.iter().map(|(key, value)| 6 + key.len() + value.len()).sum::<usize>() as u32);
    for (key, value) in &frame.fields {
        out.put_u16(check("the length of a field name", key.len(), u16::MAX.into())? as u16);
        out.put_slice(key.as_bytes());
        out.put_u32(value.len() as u32);
        out.put_slice(value.as_bytes());
    }
    Ok(())
}
