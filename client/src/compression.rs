//! Compresses message bodies with gzip, the only encoding of the gRPC protocol.

use std::io::{self, Read as _, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use flate2::write::GzEncoder;

/// Bodies of up to this size are sent as they are.
const THRESHOLD: usize = 4 * 1024;
/// Maximum size of an inflated body. Brokers apply the same limit when they inflate one.
const INFLATED_MAX: usize = 15 << 20;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A sample consists of runs of bytes that are spread evenly over the body.
const SAMPLE_RUNS: usize = 8;
const RUN_BYTES: usize = 48;
/// A body is worth compressing if its bytes repeat more often than random ones from an alphabet of this size. Text is
/// near 16. Base64 is at 64 and would shrink by a quarter at best.
const ALPHABET_MAX: usize = 48;

/// Estimates from a small sample whether [`deflate`] is worth its time.
pub(crate) fn looks_compressible(body: &[u8]) -> bool {
    if body.len() <= THRESHOLD {
        return false;
    }
    let mut seen = [0_u16; 256];
    let mut equal_pairs = 0;
    for part in body.chunks_exact(body.len() / SAMPLE_RUNS) {
        for byte in &part[..RUN_BYTES] {
            let count = &mut seen[usize::from(*byte)];
            equal_pairs += usize::from(*count);
            *count += 1;
        }
    }
    let sampled = SAMPLE_RUNS * RUN_BYTES;
    equal_pairs * ALPHABET_MAX > sampled * (sampled - 1) / 2
}

/// Compresses a body. Returns `None` unless that saves an eighth, because every consumer pays for inflating it.
pub(crate) fn deflate(body: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 2), Compression::fast());
    encoder.write_all(body).ok()?;
    let compressed = encoder.finish().ok()?;
    (compressed.len() <= body.len() - body.len() / 8).then(|| compressed.into())
}

/// Inflates a body that is marked as gzip. Some Java clients send zlib under that name.
pub(crate) fn inflate(body: &[u8]) -> io::Result<Bytes> {
    let (mut inflated, limit) = (Vec::new(), INFLATED_MAX as u64 + 1);
    if body.starts_with(&GZIP_MAGIC) {
        MultiGzDecoder::new(body).take(limit).read_to_end(&mut inflated)?;
    } else {
        ZlibDecoder::new(body).take(limit).read_to_end(&mut inflated)?;
    }
    if inflated.len() > INFLATED_MAX {
        return Err(io::Error::other(format!("the body inflates to more than {INFLATED_MAX} bytes")));
    }
    Ok(inflated.into())
}

#[cfg(test)]
mod tests {
    use flate2::write::ZlibEncoder;

    use super::*;

    fn random(size: usize, alphabet: u64) -> Vec<u8> {
        (0..size).map(|_| (mq_runtime::random::u64() % alphabet).to_le_bytes()[0]).collect()
    }

    #[test]
    fn sample_selects_text_above_the_threshold() {
        let json: String = (0..500).map(|n| format!(r#"{{"order":{n},"state":"paid"}},"#)).collect();
        assert!(looks_compressible(&json.as_bytes()[..=THRESHOLD]));
        assert!(!looks_compressible(&json.as_bytes()[..THRESHOLD]));
        assert!(looks_compressible(&[0; THRESHOLD + 7]));
        assert!(!looks_compressible(&random(16 << 10, 256)));
        assert!(!looks_compressible(&random(16 << 10, 64)));
        let with_header = [b"content-type: image/png\n".as_slice(), &random(16 << 10, 256)].concat();
        assert!(!looks_compressible(&with_header));
    }

    #[test]
    fn body_that_does_not_shrink_is_left_alone() {
        assert_eq!(deflate(&random(8 << 10, 256)), None);
    }

    #[test]
    fn gzip_and_zlib_are_inflated_and_corrupt_bodies_are_not() {
        let body = b"compressible ".repeat(1_000);
        let gzip = deflate(&body).expect("shrinks");
        let mut zlib = ZlibEncoder::new(Vec::new(), Compression::fast());
        zlib.write_all(&body).expect("writes to memory");
        for compressed in [gzip.to_vec(), zlib.finish().expect("writes to memory")] {
            assert_eq!(inflate(&compressed).expect("valid"), body);
            assert!(inflate(&compressed[..compressed.len() / 2]).is_err());
        }
        assert!(inflate(b"not compressed").is_err());
    }

    #[test]
    fn inflation_is_bounded() {
        let mebibyte = deflate(&vec![0; 1 << 20]).expect("shrinks");
        assert_eq!(inflate(&mebibyte.repeat(15)).expect("at the limit").len(), INFLATED_MAX);
        let error = inflate(&mebibyte.repeat(16)).expect_err("above the limit");
        assert!(error.to_string().contains("15728640"), "{error}");
    }
}
