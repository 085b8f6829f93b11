//! Encoding and decoding errors.

/// Malformed input, or a value that does not fit the format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The input ends in the middle of a field.
    #[error("truncated {what}: need {need} bytes, have {have}")]
    Truncated {
        /// The field or structure.
        what: &'static str,
        /// Bytes needed.
        need: usize,
        /// Bytes remaining.
        have: usize,
    },
    /// Trailing bytes follow the last field.
    #[error("{count} trailing bytes after {what}")]
    LeftOver {
        /// The structure.
        what: &'static str,
        /// Number of trailing bytes.
        count: usize,
    },
    /// A field has an invalid value.
    #[error("invalid {what}: found {found}, expected {expected}")]
    Value {
        /// The field.
        what: &'static str,
        /// The value found.
        found: u64,
        /// The allowed values.
        expected: &'static str,
    },
    /// A string is not valid UTF-8.
    #[error("invalid UTF-8 in {what}")]
    Text {
        /// The field.
        what: &'static str,
    },
    /// A field exceeds its maximum length.
    #[error("{what}: {value} bytes, at most {limit} allowed")]
    TooLong {
        /// The field.
        what: &'static str,
        /// Its length.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// A property key or value contains a separator.
    #[error("property `{key}` contains a separator character")]
    Separator {
        /// Key of the property.
        key: String,
    },
    /// Checksum mismatch.
    #[error("checksum mismatch in {what}: found {found:08x}, expected {expected:08x}")]
    Checksum {
        /// The checksummed structure.
        what: &'static str,
        /// As stored.
        found: u32,
        /// As computed.
        expected: u32,
    },
}
