//! Ports for servers that tests start.
//!
//! Test processes run concurrently, and a port must stay reserved while its server is down. A process
//! therefore claims a block of TCP ports by binding the UDP port with the block's first number. The
//! kernel grants that to one process and releases it when the process exits.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// The blocks lie below the ephemeral ports and below the ranges of `deploy/cluster.sh`.
const FIRST: u16 = 12_000;
const BLOCKS: u16 = 160;
const BLOCK_SIZE: u16 = 50;

struct Allocator {
    claims: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Allocator {
    const fn new() -> Self {
        Self { claims: Vec::new(), unused: 0..0 }
    }

    fn allocate(&mut self) -> u16 {
        loop {
            match self.unused.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()) {
                Some(port) => return port,
                None => self.claim_block(),
            }
        }
    }

    fn claim_block(&mut self) {
        let (start, claim) = (0..BLOCKS)
            .map(|block| FIRST + block * BLOCK_SIZE)
            .find_map(|start| Some((start, UdpSocket::bind((Ipv4Addr::LOCALHOST, start)).ok()?)))
            .unwrap_or_else(|| panic!("all {BLOCKS} blocks of test ports from {FIRST} are in use"));
        self.claims.push(claim);
        self.unused = start..start + BLOCK_SIZE;
    }
}

/// Returns free loopback ports. No other call, in any process, gets them while this process lives.
///
/// # Panics
/// When all test ports are in use.
#[must_use]
pub fn free_ports<const N: usize>() -> [u16; N] {
    static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());
    let mut allocator = ALLOCATOR.lock();
    [(); N].map(|()| allocator.allocate())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn independent_allocators_never_share_a_port() {
        let mut allocators = [Allocator::new(), Allocator::new()];
        let ports: BTreeSet<u16> = (0..240).map(|turn| allocators[turn % 2].allocate()).collect();
        assert_eq!(ports.len(), 240);
    }
}
