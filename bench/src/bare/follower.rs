//! A follower of the bare log.

use std::io::{self, Read, Write};

use super::{BODY_MAX, Frames, Log};

/// Serves the leader until it disconnects. Everything that arrives during one sync shares the next.
pub fn follow(mut leader: impl Read + Write, mut log: Log) -> io::Result<()> {
    let verify = |header: &[u8], body: &[u8]| {
        let intact = header[4..] == crc32c::crc32c(body).to_be_bytes();
        if intact { Ok(()) } else { Err(io::Error::other("a record has a wrong checksum")) }
    };
    let mut frames = Frames::new(8, 2 * BODY_MAX);
    while let Some(records) = frames.read(&mut leader, verify)? {
        leader.write_all(&log.append(records)?.to_be_bytes())?;
    }
    Ok(())
}
