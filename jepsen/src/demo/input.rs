//! Turns the demo's input file into messages.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use mq_protocol::message::BODY_LIMIT;

/// Both kills must happen while sends are in flight. At the default rate, this many messages leave
/// two thirds of a second for each.
const MESSAGES_MIN: usize = 2_000;
/// Limits the memory that repeating a few long lines can take.
const REPEATED_BYTES_MAX: usize = 256 << 20;

#[derive(Debug)]
pub(super) struct Input {
    /// Message bodies: a running number, a tab and a line of the file.
    pub(super) messages: Vec<Vec<u8>>,
    /// How many times the file is sent to reach [`MESSAGES_MIN`].
    pub(super) copies: usize,
}

impl Input {
    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        let bytes = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        Self::from_bytes(&bytes).with_context(|| format!("cannot use {}", file.display()))
    }

    fn from_bytes(bytes: &[u8]) -> anyhow::Result<Self> {
        ensure!(!bytes.is_empty(), "the file is empty; the demo needs at least one line");
        let text = bytes.strip_suffix(b"\n").unwrap_or(bytes);
        let lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').collect();
        let copies = MESSAGES_MIN.div_ceil(lines.len());
        let total = bytes.len().saturating_mul(copies);
        ensure!(
            copies == 1 || total <= REPEATED_BYTES_MAX,
            "its lines are too long: repeating them to {MESSAGES_MIN} messages takes {total} bytes, \
             and the limit is {REPEATED_BYTES_MAX}"
        );
        let messages: Vec<_> = (1u64..)
            .zip(lines.repeat(copies))
            .map(|(number, line)| [format!("{number}\t").as_bytes(), line].concat())
            .collect();
        if let Some((number, long)) = (1..).zip(&messages).find(|(_, message)| message.len() > BODY_LIMIT) {
            bail!("line {number} makes a message of {} bytes, and the limit is {BODY_LIMIT}", long.len());
        }
        Ok(Self { messages, copies })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_file_is_repeated_whole_with_running_numbers() {
        for text in ["a\n\nc", "a\n\nc\n"] {
            let input = Input::from_bytes(text.as_bytes()).expect("three lines");
            assert_eq!((input.copies, input.messages.len()), (667, 2_001));
            assert_eq!(input.messages[..4], ["1\ta", "2\t", "3\tc", "4\ta"].map(str::as_bytes));
            assert_eq!(input.messages[2_000], b"2001\tc");
        }
    }

    #[test]
    fn a_long_file_is_sent_once() {
        let input = Input::from_bytes(&b"x\n".repeat(MESSAGES_MIN)).expect("enough lines");
        assert_eq!((input.copies, input.messages.len()), (1, MESSAGES_MIN));
    }

    #[test]
    fn an_empty_file_and_one_huge_line_are_rejected() {
        let error = |bytes: &[u8]| Input::from_bytes(bytes).expect_err("rejected").to_string();
        assert!(error(b"").contains("is empty"));
        assert!(error(&vec![b'x'; 1 << 20]).contains("the limit is 268435456"));
        assert!(error(&[b"x\n".repeat(MESSAGES_MIN), vec![b'x'; BODY_LIMIT]].concat()).contains("line 2001"));
    }
}
