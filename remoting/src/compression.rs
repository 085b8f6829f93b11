//! Compressed message bodies.
//!
//! Bodies are stored as sent. Bit 0 of the system flag marks one as compressed, and bits 8 to 10 name the codec.
//! Remoting sends always name it, so a body without a codec came from gRPC.

use std::io::{self, Read};

use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use mq_protocol::message::record::FLAG_COMPRESSED;

use crate::{Frame, version};

/// The bits of the system flag that describe compression.
pub const FLAGS: u32 = FLAG_COMPRESSED | 7 << CODEC_SHIFT;
/// Maximum size of an inflated body. A message of this size still fits in one frame.
pub const INFLATED_MAX: usize = 15 << 20;

/// The flags of a body that [`deflate`] has compressed.
#[doc(hidden)]
pub const ZLIB_FLAGS: u32 = FLAG_COMPRESSED | 3 << CODEC_SHIFT;

const CODEC_SHIFT: u32 = 8;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The format of a compressed body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Codec {
    /// What gRPC calls GZIP. Some Java clients send zlib under that name.
    Gzip,
    /// LZ4 frames.
    Lz4,
    /// Zstandard frames.
    Zstd,
    /// Zlib, the default of remoting clients.
    Zlib,
    /// A number that RocketMQ has not assigned.
    Unknown,
}

/// What a consumer can inflate by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// A gRPC client: gzip.
    Grpc,
    /// Every remoting client: zlib.
    Zlib,
    /// A Java client from 4.9.4: zlib, LZ4 and Zstandard.
    Java,
}

impl Reader {
    /// Returns the abilities of the client that sent `request`.
    pub fn of(request: &Frame) -> Self {
        if request.language == "JAVA" && request.version >= version::V4_9_4 { Self::Java } else { Self::Zlib }
    }

    /// Returns the codec of a body that the broker must inflate for this reader.
    pub fn unreadable(self, system_flag: u32) -> Option<Codec> {
        let codec = match (system_flag & FLAGS) >> CODEC_SHIFT {
            _ if system_flag & FLAG_COMPRESSED == 0 => return None,
            0 => Codec::Gzip,
            1 => Codec::Lz4,
            2 => Codec::Zstd,
            3 => Codec::Zlib,
            _ => Codec::Unknown,
        };
        match (self, codec) {
            (Self::Grpc, Codec::Gzip)
            | (Self::Zlib, Codec::Zlib)
            | (Self::Java, Codec::Zlib | Codec::Lz4 | Codec::Zstd) => None,
            _ => Some(codec),
        }
    }
}

impl Codec {
    /// Inflates a body. Fails if it is malformed or inflates to more than `limit` bytes.
    pub fn inflate(self, mut body: &[u8], limit: usize) -> io::Result<Vec<u8>> {
        let mut inflated = Vec::new();
        let mut append = |decoder: &mut dyn Read| {
            decoder.take((limit + 1 - inflated.len()) as u64).read_to_end(&mut inflated)?;
            match inflated.len() > limit {
                true => Err(io::Error::other(format!("the body inflates to more than {limit} bytes"))),
                false => Ok(()),
            }
        };
        match self {
            Self::Gzip if body.starts_with(&GZIP_MAGIC) => append(&mut MultiGzDecoder::new(body))?,
            Self::Gzip | Self::Zlib => append(&mut ZlibDecoder::new(body))?,
            // These decoders stop at the end of a frame.
            Self::Lz4 => {
                while !body.is_empty() {
                    append(&mut lz4_flex::frame::FrameDecoder::new(&mut body))?;
                }
            }
            Self::Zstd => {
                while !body.is_empty() {
                    append(
                        &mut ruzstd::decoding::StreamingDecoder::new(&mut body).map_err(io::Error::other)?,
                    )?;
                }
            }
            Self::Unknown => return Err(io::Error::other("unknown compression type")),
        }
        Ok(inflated)
    }
}

/// Compresses a body with zlib, which every remoting client reads.
#[doc(hidden)]
pub fn deflate(body: &[u8]) -> io::Result<Vec<u8>> {
    let mut deflated = Vec::new();
    flate2::bufread::ZlibEncoder::new(body, flate2::Compression::default()).read_to_end(&mut deflated)?;
    Ok(deflated)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::{GzEncoder, ZlibEncoder};
    use proptest::prelude::*;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    const CODECS: [Codec; 4] = [Codec::Gzip, Codec::Lz4, Codec::Zstd, Codec::Zlib];

    fn compress(codec: Codec, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        match codec {
            Codec::Gzip => GzEncoder::new(&mut out, Compression::fast()).write_all(body),
            Codec::Zlib => ZlibEncoder::new(&mut out, Compression::fast()).write_all(body),
            Codec::Lz4 => lz4_flex::frame::FrameEncoder::new(&mut out).auto_finish().write_all(body),
            Codec::Zstd | Codec::Unknown => return compress_to_vec(body, CompressionLevel::Fastest),
        }
        .expect("writes to memory");
        out
    }

    #[test]
    fn inflates_up_to_the_limit() {
        let body = b"compressible ".repeat(10_000);
        for codec in CODECS {
            let compressed = compress(codec, &body);
            assert_eq!(codec.inflate(&compressed, body.len()).expect("within the limit"), body, "{codec:?}");
            let error = codec.inflate(&compressed, body.len() - 1).expect_err("above the limit");
            assert!(error.to_string().contains("129999"), "{codec:?}: {error}");
        }
    }

    #[test]
    fn rejects_truncated_and_foreign_bodies() {
        let body: Vec<u8> = (0..5_000u32).flat_map(u32::to_le_bytes).collect();
        for codec in CODECS {
            let compressed = compress(codec, &body);
            assert!(codec.inflate(&compressed[..compressed.len() / 2], INFLATED_MAX).is_err(), "{codec:?}");
            assert!(codec.inflate(b"not compressed", INFLATED_MAX).is_err(), "{codec:?}");
        }
        assert!(Codec::Unknown.inflate(&compress(Codec::Zlib, &body), INFLATED_MAX).is_err());
    }

    #[test]
    fn inflates_all_concatenated_frames() {
        for codec in [Codec::Gzip, Codec::Lz4, Codec::Zstd] {
            let compressed = [compress(codec, b"first "), compress(codec, b"second")].concat();
            assert_eq!(codec.inflate(&compressed, 100).expect("two frames"), b"first second", "{codec:?}");
        }
    }

    #[test]
    fn gzip_from_grpc_may_be_zlib() {
        assert_eq!(Codec::Gzip.inflate(&compress(Codec::Zlib, b"body"), 100).expect("zlib"), b"body");
    }

    #[test]
    fn readers_get_only_the_codecs_that_they_know() {
        let inflated = |reader: Reader| {
            [0x001, 0x101, 0x201, 0x301, 0x401, 0x300].map(|flag| reader.unreadable(flag).is_some())
        };
        assert_eq!(inflated(Reader::Grpc), [false, true, true, true, true, false]);
        assert_eq!(inflated(Reader::Zlib), [true, true, true, false, true, false]);
        assert_eq!(inflated(Reader::Java), [true, false, false, false, true, false]);
        let reader = |language, version| Reader::of(&Frame { language, version, ..Frame::request(11) });
        assert_eq!(
            [reader("JAVA", 401), reader("JAVA", 399), reader("GO", 479)],
            [Reader::Java, Reader::Zlib, Reader::Zlib]
        );
    }

    proptest! {
        #[test]
        fn corrupt_bodies_stay_within_the_limit(codec in 0..CODECS.len(), at: prop::sample::Index, byte: u8) {
            let mut compressed = compress(CODECS[codec], &b"some compressible text ".repeat(40));
            *at.get_mut(&mut compressed) = byte;
            prop_assert!(CODECS[codec].inflate(&compressed, 1_000).map_or(0, |body| body.len()) <= 1_000);
        }
    }
}
