//! The bare replicated log: the least work that stores a message on two of three disks before acknowledging it.
//!
//! It has a fixed leader and no index, recovery or consumers. A client sends `length, body`. The leader adds a
//! checksum and streams the records `length, checksum, body` to its followers while it syncs them itself. A follower
//! responds with the number of bytes that it has synced, and the leader with the number of the client's messages that
//! have been committed since its last response. Lengths and counts are big-endian `u32`, positions `u64`.

mod client;
mod follower;
mod leader;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

pub use client::Client;
pub use follower::follow;
pub use leader::lead;

/// The largest body.
pub const BODY_MAX: usize = 4 << 20;
/// Clients write and the leader reads in pieces of this size, so that copying overlaps with syncing.
const CHUNK: usize = 128 << 10;

/// A file that is written in advance and then overwritten in a circle, so that a sync never updates metadata.
#[derive(Debug)]
pub struct Log {
    file: File,
    capacity: u64,
    position: u64,
}

impl Log {
    /// Creates a file of `mebibytes` MiB.
    pub fn create(path: &Path, mebibytes: u64) -> io::Result<Self> {
        let (file, zeros, capacity) = (File::create_new(path)?, vec![0; 1 << 20], mebibytes << 20);
        for offset in (0..capacity).step_by(zeros.len()) {
            file.write_all_at(&zeros, offset)?;
        }
        file.sync_all()?;
        Ok(Self { file, capacity, position: 0 })
    }

    /// Writes and syncs `bytes`, and returns the number of bytes appended so far.
    fn append(&mut self, mut bytes: &[u8]) -> io::Result<u64> {
        while !bytes.is_empty() {
            let offset = self.position % self.capacity;
            let (part, rest) = bytes.split_at(bytes.len().min((self.capacity - offset) as usize));
            self.file.write_all_at(part, offset)?;
            self.position += part.len() as u64;
            bytes = rest;
        }
        self.file.sync_data()?;
        Ok(self.position)
    }
}

/// Splits a stream into frames that start with the length of their body.
struct Frames {
    header: usize,
    read_max: usize,
    buffer: Vec<u8>,
    complete: usize,
    filled: usize,
}

impl Frames {
    fn new(header: usize, read_max: usize) -> Self {
        Self { header, read_max, buffer: vec![0; 2 * BODY_MAX], complete: 0, filled: 0 }
    }

    /// Waits for a frame, calls `visit` for all that have arrived and returns their bytes. Returns `None` at the end.
    fn read(
        &mut self,
        source: &mut impl Read,
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<Option<&[u8]>> {
        self.buffer.copy_within(self.complete..self.filled, 0);
        (self.filled, self.complete) = (self.filled - self.complete, 0);
        while self.complete == 0 {
            let limit = self.buffer.len().min(self.filled + self.read_max);
            match source.read(&mut self.buffer[self.filled..limit])? {
                0 => return Ok(None),
                count => self.filled += count,
            }
            while let Some(length) = self.buffer[self.complete..self.filled].first_chunk() {
                let length = u32::from_be_bytes(*length) as usize;
                if length > BODY_MAX {
                    return Err(io::Error::other(format!("a body of {length} bytes exceeds {BODY_MAX}")));
                }
                let end = self.complete + self.header + length;
                if end > self.filled {
                    break;
                }
                let (header, body) = self.buffer[self.complete..end].split_at(self.header);
                visit(header, body)?;
                self.complete = end;
            }
        }
        Ok(Some(&self.buffer[..self.complete]))
    }
}
