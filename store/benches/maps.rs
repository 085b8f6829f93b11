//! Compares mapped and ordinary reads of cached files: `cargo bench -p mq-store --bench maps -- DIR`.
//!
//! Prints nanoseconds per operation, in three alternating rounds. An index lookup is a binary search over the 4 KiB blocks
//! of a 16 MiB file, which is opened for it unless it is mapped. A ConsumeQueue read takes 256 units from an open file.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::error::Error;
use std::io::IoSlice;
use std::time::Instant;

use mq_store::fs::{File, FileSystem, OpenMode, OsFileSystem};

const BLOCK: usize = 4_096;
const BLOCKS: u64 = 4_096;
const OPERATIONS: u64 = 20_000;

fn search(file: &dyn File, wanted: u64) -> mq_store::Result<()> {
    let (mut low, mut high) = (0, BLOCKS);
    while low < high {
        let middle = low + (high - low) / 2;
        file.read_at(&mut [0; BLOCK], middle * BLOCK as u64)?;
        if middle < wanted { low = middle + 1 } else { high = middle }
    }
    Ok(())
}

fn read_units(file: &dyn File, block: u64) -> mq_store::Result<()> {
    file.read_at(&mut [0; 256 * 20], block * BLOCK as u64).map(drop)
}

/// Runs `operation` for scattered blocks, and returns the nanoseconds of one run.
fn time(operation: impl Fn(u64) -> mq_store::Result<()>) -> mq_store::Result<u128> {
    let started = Instant::now();
    (0..OPERATIONS).try_for_each(|run| operation(run * 1_237 % BLOCKS))?;
    Ok(started.elapsed().as_nanos() / u128::from(OPERATIONS))
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::args().skip(1).find(|arg| arg != "--bench").ok_or("usage: maps DIR")?;
    let dir = tempfile::tempdir_in(dir)?;
    let path = dir.path().join("file");
    let file = OsFileSystem.open(&path, OpenMode::CreateNew)?;
    file.write_at(&[IoSlice::new(&vec![0x5A; BLOCKS as usize * BLOCK])], 0)?;
    println!("index, read | index, mapped | queue, read | queue, mapped");
    for _ in 0..3 {
        let map = OsFileSystem.map(&path).ok_or("this system cannot map files safely")?;
        let queue_mapped = time(|block| read_units(&*map, block))?;
        let index_read = time(|block| search(&*OsFileSystem.open(&path, OpenMode::Read)?, block))?;
        let index_mapped = time(|block| search(&*map, block))?;
        let queue_read = time(|block| read_units(&*file, block))?;
        println!("{index_read:11} | {index_mapped:13} | {queue_read:11} | {queue_mapped:13}");
    }
    Ok(())
}
