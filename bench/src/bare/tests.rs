use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Result;

use super::*;
use crate::load::{self, Bodies, GRACE};

fn record(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes(), &crc32c::crc32c(body).to_be_bytes(), body].concat()
}

fn connected_pair() -> Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    near.set_read_timeout(Some(GRACE))?;
    Ok((near, listener.accept()?.0))
}

/// Returns the leader's address and the followers' ends of its connections.
fn start_leader(dir: &Path) -> Result<(String, [TcpStream; 2])> {
    let ((first, to_first), (second, to_second)) = (connected_pair()?, connected_pair()?);
    let (listener, log) = (TcpListener::bind("127.0.0.1:0")?, Log::create(&dir.join("leader"), 1)?);
    let address = listener.local_addr()?.to_string();
    thread::spawn(move || lead(listener, [to_first, to_second], log));
    Ok((address, [first, second]))
}

/// A leader whose reads return the given chunks.
struct Script(Vec<Vec<u8>>, Vec<u8>);

impl Read for Script {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.is_empty() { Ok(0) } else { self.0.remove(0).as_slice().read(buffer) }
    }
}

impl Write for Script {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_follower_syncs_all_complete_records_at_once_and_rejects_corrupt_ones() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let records = record(b"12").repeat(4);
    let mut corrupt = record(b"12");
    corrupt[9] ^= 1;
    let mut leader = Script(vec![records[..35].to_vec(), records[35..].to_vec(), corrupt], Vec::new());
    let outcome = follow(&mut leader, Log::create(&dir.path().join("log"), 1)?);
    assert!(outcome.is_err_and(|error| error.to_string().contains("checksum")));
    assert_eq!(leader.1, [30u64.to_be_bytes(), 40u64.to_be_bytes()].concat());
    assert_eq!(std::fs::read(dir.path().join("log"))?[..50], [records, vec![0; 10]].concat());
    Ok(())
}

#[test]
fn the_log_wraps_without_growing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut log = Log::create(&dir.path().join("log"), 1)?;
    log.append(&vec![1; (1 << 20) - 1])?;
    assert_eq!(log.append(&[2, 3])?, (1 << 20) + 1);
    let bytes = std::fs::read(dir.path().join("log"))?;
    assert_eq!((bytes.len(), &bytes[..2], bytes.last()), (1 << 20, &[3, 1][..], Some(&2)));
    Ok(())
}

#[test]
fn the_leader_pipelines_and_acknowledges_only_what_a_follower_has_synced() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (address, [mut follower, _silent]) = start_leader(dir.path())?;
    let mut client = TcpStream::connect(address)?;
    for body in [b"a", b"b"] {
        client.write_all(&[0, 0, 0, 1, body[0]])?;
        let mut replicated = [0; 9];
        follower.read_exact(&mut replicated)?;
        assert_eq!(replicated[..], record(body));
    }
    let mut count = [0; 4];
    for position in [9u64, 18] {
        client.set_read_timeout(Some(Duration::from_millis(50)))?;
        assert!(client.read(&mut count).is_err(), "acknowledged without a majority");
        follower.write_all(&position.to_be_bytes())?;
        client.set_read_timeout(Some(GRACE))?;
        client.read_exact(&mut count)?;
        assert_eq!(u32::from_be_bytes(count), 1);
    }
    Ok(())
}

#[tokio::test]
async fn acknowledged_messages_are_in_two_files() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (address, [follower, _silent]) = start_leader(dir.path())?;
    let log = Log::create(&dir.path().join("follower"), 1)?;
    thread::spawn(move || follow(follower, log));
    let bodies = Bodies::new(100, true);
    load::fill(Arc::new(Client::connect(&address, 3).await?), &bodies, 200, 50).await?;
    for member in ["leader", "follower"] {
        let bytes = std::fs::read(dir.path().join(member))?;
        let mut numbers: Vec<_> =
            bytes.chunks(108).take(200).map(|record| bodies.number_of(&record[8..])).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, (0..200).map(Some).collect::<Vec<_>>());
    }
    Ok(())
}
