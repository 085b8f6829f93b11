//! Reads text input line by line: UTF-8, or UTF-16 with a byte order mark (BOM); LF or CRLF.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use crate::error::{CliError, CliResult};
use crate::output;

/// Bounds memory on input without line breaks. Larger than any valid message body in either encoding.
const LINE_BYTES_MAX: usize = 17 << 20;

#[derive(Clone, Copy)]
enum Encoding {
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

/// The lines of one input, without their terminators. An error names the input and the line.
pub(crate) struct Lines {
    name: String,
    reader: BufReader<Box<dyn Read>>,
    encoding: Encoding,
    number: usize,
    seen_text: bool,
}

impl Lines {
    /// Opens a file, or standard input for `-`.
    pub(crate) fn open(path: &Path) -> CliResult<Self> {
        let opened = if path == Path::new("-") {
            Self::new("standard input".to_owned(), io::stdin().lock())
        } else {
            File::open(path).and_then(|file| Self::new(path.display().to_string(), file))
        };
        opened.map_err(|error| CliError::usage(format!("{}: {error}", path.display())))
    }

    fn new(name: String, mut reader: impl Read + 'static) -> io::Result<Self> {
        let mut start = Vec::new();
        reader.by_ref().take(2).read_to_end(&mut start)?;
        let encoding = match start[..] {
            [0xFF, 0xFE] => Encoding::Utf16(u16::from_le_bytes),
            [0xFE, 0xFF] => Encoding::Utf16(u16::from_be_bytes),
            _ => Encoding::Utf8,
        };
        Ok(Self {
            name,
            reader: BufReader::new(Box::new(Cursor::new(start).chain(reader))),
            encoding,
            number: 0,
            seen_text: false,
        })
    }

    /// Decodes the next line, including its terminator; empty at the end of the input.
    fn decode_line(&mut self) -> io::Result<String> {
        let mut reader = self.reader.by_ref().take(LINE_BYTES_MAX as u64);
        let decoded = match self.encoding {
            Encoding::Utf8 => {
                let mut bytes = Vec::new();
                reader.read_until(b'\n', &mut bytes)?;
                String::from_utf8(bytes).map_err(|_| "invalid UTF-8 (a legacy encoding, or UTF-16 without a BOM?); convert the input to UTF-8")
            }
            Encoding::Utf16(code_unit) => {
                let mut units = Vec::new();
                while units.last() != Some(&u16::from(b'\n')) && !reader.fill_buf()?.is_empty() {
                    let mut pair = [0; 2];
                    reader
                        .read_exact(&mut pair)
                        .map_err(|error| io::Error::other(format!("truncated UTF-16: {error}")))?;
                    units.push(code_unit(pair));
                }
                String::from_utf16(&units).map_err(|_| "invalid UTF-16")
            }
        };
        if reader.limit() == 0 {
            return Err(io::Error::other(format!("the line exceeds the limit of {LINE_BYTES_MAX} bytes")));
        }
        decoded.map_err(io::Error::other)
    }

    /// UTF-16 is often valid UTF-8 too, but has a NUL by each line feed and in every other Latin text byte.
    /// Looks ahead only as far as the buffer, so that a slow pipe does not delay the line.
    fn looks_like_utf16(&self, raw: &str, line: &str) -> bool {
        let bytes = [raw.as_bytes(), self.reader.buffer()].concat();
        let wide_line_feed = bytes.windows(2).any(|pair| matches!(pair, b"\n\0" | b"\0\n"));
        (matches!(self.encoding, Encoding::Utf8) && wide_line_feed)
            || line.matches('\0').count() * 2 >= line.len()
    }

    fn read_line(&mut self) -> io::Result<Option<String>> {
        let decoded = self.decode_line()?;
        let raw = decoded.strip_prefix('\u{FEFF}').filter(|_| self.number == 1).unwrap_or(&decoded);
        let Some(line) = raw.lines().next() else { return Ok(None) };
        if !self.seen_text && !line.is_empty() {
            self.seen_text = true;
            if self.looks_like_utf16(raw, line) {
                return Err(io::Error::other(
                    "this looks like UTF-32, or UTF-16 without a BOM; convert it to UTF-8",
                ));
            }
            if line.contains('\r') && !raw.ends_with('\n') {
                output::warning(format!("{}: a carriage return alone does not end a line", self.name));
            }
        }
        Ok(Some(line.to_owned()))
    }
}

/// Reads a whole file of at most `limit` bytes, with LF line ends.
pub(crate) fn read_text(path: &Path, limit: usize) -> CliResult<String> {
    let mut text = String::new();
    for line in Lines::open(path)? {
        text.extend([line.map_err(CliError::usage)?.as_str(), "\n"]);
        if text.len() > limit {
            return Err(CliError::usage(format!(
                "{}: the file exceeds the limit of {limit} bytes",
                path.display()
            )));
        }
    }
    Ok(text)
}

impl Iterator for Lines {
    type Item = CliResult<String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.number += 1;
        let line = self.read_line();
        line.map_err(|error| CliError::failed(format!("{}: line {}: {error}", self.name, self.number)))
            .transpose()
    }
}
