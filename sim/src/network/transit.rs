//! Packets on their way: latency, loss and retransmission. Those of one socket arrive in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddrV4;
use std::time::Duration;

use rand::Rng as _;
use rand_chacha::ChaCha8Rng;

use super::SocketId;
use crate::process::Host;

/// Linux's minimum. It doubles with each attempt.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
const DOUBLINGS_MAX: u32 = 5;
const FULL_BUFFER_DELAY: Duration = Duration::from_millis(1);

/// The path from one host to another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkQuality {
    /// A packet takes between half of this and all of it.
    pub latency: Duration,
    /// The probability that a packet must be retransmitted; 1 is a partition.
    pub loss: f64,
}

impl Default for LinkQuality {
    fn default() -> Self {
        Self { latency: Duration::from_micros(100), loss: 0.0 }
    }
}

#[derive(Hash)]
pub(super) enum Packet {
    Syn { from: SocketAddrV4, to: SocketAddrV4 },
    SynAck,
    Data(Vec<u8>),
    Fin,
    Reset,
}

/// Source and target.
type Path = (Host, Host);

/// The packets of one socket, with their earliest arrival. Never empty.
struct Flow {
    path: Path,
    packets: VecDeque<(Duration, Packet)>,
    losses: u32,
    retransmits: bool,
}

pub(super) struct Transit {
    pub random: ChaCha8Rng,
    pub links: BTreeMap<Path, LinkQuality>,
    powered_off: BTreeSet<Host>,
    flows: BTreeMap<SocketId, Flow>,
}

impl Transit {
    pub(super) fn new(random: ChaCha8Rng) -> Self {
        Self { random, links: BTreeMap::new(), powered_off: BTreeSet::new(), flows: BTreeMap::new() }
    }

    fn flow(&mut self, sender: SocketId, path: Path) -> &mut Flow {
        self.flows.entry(sender).or_insert(Flow {
            path,
            packets: VecDeque::new(),
            losses: 0,
            retransmits: true,
        })
    }

    pub(super) fn send(&mut self, sender: SocketId, path: Path, packet: Packet, now: Duration) {
        let latency = self.links.get(&path).copied().unwrap_or_default().latency;
        let arrival = now + self.random.random_range(latency / 2..=latency);
        self.flow(sender, path).packets.push_back((arrival, packet));
    }

    /// Takes back the bytes for which the receiver had no space.
    pub(super) fn defer(&mut self, sender: SocketId, path: Path, bytes: Vec<u8>, now: Duration) {
        self.flow(sender, path).packets.push_front((now + FULL_BUFFER_DELAY, Packet::Data(bytes)));
    }

    pub(super) fn next(&self) -> Option<(Duration, SocketId)> {
        self.flows.iter().map(|(sender, flow)| (flow.packets[0].0, *sender)).min()
    }

    /// Returns the oldest packet of `sender`, or schedules its retransmission.
    pub(super) fn receive(&mut self, sender: SocketId, now: Duration) -> Option<(Path, Packet)> {
        let mut flow = self.flows.remove(&sender)?;
        let (path, loss) = (flow.path, self.links.get(&flow.path).map_or(0.0, |link| link.loss));
        if self.powered_off.contains(&path.1) || self.random.random_bool(loss) {
            flow.packets[0].0 = now + RETRANSMISSION_TIMEOUT * (1 << flow.losses.min(DOUBLINGS_MAX));
            flow.losses += 1;
            self.flows.extend(flow.retransmits.then_some((sender, flow)));
            return None;
        }
        let (_, packet) = flow.packets.pop_front()?;
        if !flow.packets.is_empty() {
            self.flows.insert(sender, Flow { losses: 0, ..flow });
        }
        Some((path, packet))
    }

    /// Ends an attempt to connect.
    pub(super) fn abandon(&mut self, sender: SocketId) {
        self.flows.remove(&sender);
    }

    /// Packets that have left the host can still arrive.
    pub(super) fn power_off(&mut self, host: Host) {
        self.powered_off.insert(host);
        self.flows.retain(|_, flow| {
            flow.retransmits &= flow.path.0 != host;
            flow.retransmits || flow.losses == 0
        });
    }

    pub(super) fn power_on(&mut self, host: Host) {
        self.powered_off.remove(&host);
    }
}
