//! Simulated TCP.
//!
//! A socket is one end of a Unix socket pair, so reads, writes, shutdowns and epoll need no simulation. The network owns
//! the other end, the wire, and moves bytes between wires. Linux completes all of that within the system call.

mod transit;

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash as _, Hasher};
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, IntoRawFd as _, OwnedFd, RawFd};
use std::time::Duration;

use rand::seq::IteratorRandom as _;
use rand_chacha::ChaCha8Rng;
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::{Errno, Result};
use rustix::net::{self, AddressFamily, SendFlags, Shutdown, SocketFlags, SocketType};

pub use self::transit::LinkQuality;
use self::transit::{Packet, Transit};
use crate::process::{Host, Process};

const SEND_BUFFER_BYTES: usize = 64 << 10;
/// A socket is not writable while this much is unread.
static BLOCKER: [u8; SEND_BUFFER_BYTES] = [0; SEND_BUFFER_BYTES];
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The two ends of a connection differ in the lowest bit.
type SocketId = u64;

struct Socket {
    process: Process,
    wire: OwnedFd,
    state: State,
}

enum State {
    New,
    Listening(SocketAddrV4, VecDeque<(OwnedFd, Descriptor)>),
    Connecting(RawFd),
    Connected(Host),
}

/// What a program can ask about its socket, also after the connection has ended.
#[derive(Clone, Copy)]
pub(crate) struct Descriptor {
    id: SocketId,
    pub local: SocketAddrV4,
    pub peer: Option<SocketAddrV4>,
    pub refused: bool,
}

pub(crate) struct Network {
    sockets: BTreeMap<SocketId, Socket>,
    descriptors: BTreeMap<RawFd, Descriptor>,
    last_id: SocketId,
    /// An epoll instance with all wires.
    wires: OwnedFd,
    transit: Transit,
}

/// Readable if there is something to [collect](Network::collect).
impl AsFd for Network {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wires.as_fd()
    }
}

/// System calls.
impl Network {
    pub(crate) fn socket(&mut self, process: Process) -> RawFd {
        self.last_id += 2;
        let (id, port) = (self.last_id, FIRST_EPHEMERAL_PORT | self.last_id as u16);
        let fd = self.open(id, process).into_raw_fd();
        let local = SocketAddrV4::new(process.host.0, port);
        self.descriptors.insert(fd, Descriptor { id, local, peer: None, refused: false });
        fd
    }

    pub(crate) fn descriptor(&mut self, fd: RawFd) -> Result<&mut Descriptor> {
        self.descriptors.get_mut(&fd).ok_or(Errno::NOTSOCK)
    }

    pub(crate) fn bind(&mut self, fd: RawFd, port: u16) -> Result<()> {
        let descriptor = self.descriptor(fd)?;
        if port != 0 {
            descriptor.local.set_port(port);
        }
        Ok(())
    }

    pub(crate) fn listen(&mut self, fd: RawFd, now: Duration) -> Result<()> {
        // The previous listener may have been closed in this step.
        self.collect(now);
        let Descriptor { id, local, .. } = *self.descriptor(fd)?;
        if self.listener(local).is_some() {
            return Err(Errno::ADDRINUSE);
        }
        self.sockets.get_mut(&id).ok_or(Errno::INVAL)?.state = State::Listening(local, VecDeque::new());
        Ok(())
    }

    /// The listener has one byte to read for each waiting connection.
    pub(crate) fn accept(&mut self, fd: BorrowedFd<'_>) -> Result<RawFd> {
        let id = self.descriptor(fd.as_raw_fd())?.id;
        rustix::io::read(fd, &mut [0])?;
        let Some(Socket { state: State::Listening(_, backlog), .. }) = self.sockets.get_mut(&id) else {
            return Err(Errno::INVAL);
        };
        let (accepted, descriptor) = backlog.pop_front().ok_or(Errno::INVAL)?;
        self.descriptors.insert(accepted.as_raw_fd(), descriptor);
        Ok(accepted.into_raw_fd())
    }

    pub(crate) fn connect(&mut self, fd: BorrowedFd<'_>, to: SocketAddrV4, now: Duration) -> Result<()> {
        let descriptor = self.descriptor(fd.as_raw_fd())?;
        descriptor.peer = Some(to);
        let Descriptor { id, local: from, .. } = *descriptor;
        rustix::io::write(fd, &BLOCKER)?;
        self.sockets.get_mut(&id).ok_or(Errno::INVAL)?.state = State::Connecting(fd.as_raw_fd());
        self.transit.send(id, (Host(*from.ip()), Host(*to.ip())), Packet::Syn { from, to }, now);
        Err(Errno::INPROGRESS)
    }
}

/// Faults.
impl Network {
    pub(crate) fn set_link(&mut self, from: Host, to: Host, link: LinkQuality) {
        self.transit.links.insert((from, to), link);
    }

    pub(crate) fn reset_connection(&mut self, host: Host) {
        let own = self.sockets.iter().filter(|(_, socket)| socket.process.host == host);
        let connected = own.filter(|(_, socket)| matches!(socket.state, State::Connected(_)));
        if let Some(id) = connected.map(|(id, _)| *id).choose(&mut self.transit.random) {
            self.sockets.retain(|other, _| other | 1 != id | 1);
        }
    }

    pub(crate) fn close_sockets(&mut self, process: Process, now: Duration) {
        for (id, socket) in self.sockets.extract_if(.., |_, socket| socket.process == process) {
            match socket.state {
                State::Connected(peer) => self.transit.send(id, (process.host, peer), Packet::Fin, now),
                _ => self.transit.abandon(id),
            }
        }
    }

    pub(crate) fn power_off(&mut self, host: Host) {
        self.sockets.retain(|_, socket| socket.process.host != host);
        self.transit.power_off(host);
    }

    pub(crate) fn power_on(&mut self, host: Host) {
        self.transit.power_on(host);
    }
}

impl Network {
    pub(crate) fn new(random: ChaCha8Rng) -> Self {
        let wires = epoll::create(epoll::CreateFlags::CLOEXEC).expect("failed to create an epoll instance");
        Self {
            sockets: BTreeMap::new(),
            descriptors: BTreeMap::new(),
            last_id: 0,
            wires,
            transit: Transit::new(random),
        }
    }

    /// Creates a socket and returns the program's end.
    fn open(&mut self, id: SocketId, process: Process) -> OwnedFd {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (end, wire) = net::socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)
            .expect("failed to create a socket pair");
        for fd in [&end, &wire] {
            net::sockopt::set_socket_send_buffer_size(fd, SEND_BUFFER_BYTES)
                .expect("failed to size a buffer");
        }
        // A hang-up is always reported.
        epoll::add(&self.wires, &wire, EventData::new_u64(id), EventFlags::empty())
            .expect("failed to watch a socket");
        self.sockets.insert(id, Socket { process, wire, state: State::New });
        end
    }

    fn listener(&mut self, address: SocketAddrV4) -> Option<&mut Socket> {
        self.sockets
            .values_mut()
            .find(|socket| matches!(socket.state, State::Listening(at, _) if at == address))
    }

    fn watch(&self, id: SocketId, flags: EventFlags) {
        epoll::modify(&self.wires, &self.sockets[&id].wire, EventData::new_u64(id), flags)
            .expect("failed to watch a socket");
    }

    fn establish(&mut self, id: SocketId, peer: Host) {
        self.sockets.entry(id).and_modify(|socket| socket.state = State::Connected(peer));
        self.watch(id, EventFlags::IN);
    }

    /// Sends what programs have written, and removes the sockets that they have closed.
    pub(crate) fn collect(&mut self, now: Duration) {
        let mut events = Vec::with_capacity(self.sockets.len() + 1);
        epoll::wait(&self.wires, spare_capacity(&mut events), Some(&Timespec::default()))
            .expect("epoll failed");
        for (id, flags) in BTreeMap::from_iter(events.iter().map(|event| (event.data.u64(), event.flags))) {
            let socket = &self.sockets[&id];
            if let State::Connected(peer) = socket.state {
                let (path, (bytes, ended)) = ((socket.process.host, peer), drain(&socket.wire));
                if !bytes.is_empty() {
                    self.transit.send(id, path, Packet::Data(bytes), now);
                }
                if ended {
                    self.transit.send(id, path, Packet::Fin, now);
                    self.watch(id, EventFlags::empty());
                }
            } else {
                self.transit.abandon(id);
            }
            if flags.contains(EventFlags::HUP) {
                self.sockets.remove(&id);
            }
        }
    }

    /// Returns the arrival time and the sender of the next packet.
    pub(crate) fn next(&self) -> Option<(Duration, SocketId)> {
        self.transit.next()
    }

    /// Delivers the oldest packet of `sender`, unless it is lost.
    pub(crate) fn deliver(&mut self, sender: SocketId, now: Duration, digest: &mut impl Hasher) {
        let Some(((source, target), packet)) = self.transit.receive(sender, now) else { return };
        packet.hash(digest);
        let id = sender ^ 1;
        match (packet, self.sockets.get(&id)) {
            (Packet::Syn { from, to }, _) => {
                let response = self.admit(id, from, to).map_or(Packet::Reset, |()| Packet::SynAck);
                self.transit.send(id, (target, source), response, now);
            }
            (Packet::SynAck, Some(socket)) => {
                drain(&socket.wire);
                self.establish(id, source);
            }
            (Packet::Data(mut bytes), Some(socket)) => {
                match net::send(&socket.wire, &bytes, SendFlags::NOSIGNAL) {
                    Ok(len) if len < bytes.len() => {
                        self.transit.defer(sender, (source, target), bytes.split_off(len), now)
                    }
                    Err(Errno::AGAIN) => self.transit.defer(sender, (source, target), bytes, now),
                    _ => {}
                }
            }
            (Packet::Fin, Some(socket)) => drop(net::shutdown(&socket.wire, Shutdown::Write)),
            (Packet::Reset, Some(socket)) => {
                if let State::Connecting(fd) = socket.state {
                    self.descriptors.entry(fd).and_modify(|descriptor| descriptor.refused = true);
                }
                self.sockets.remove(&id);
            }
            (Packet::SynAck | Packet::Data(_), None) => {
                self.transit.send(id, (target, source), Packet::Reset, now)
            }
            (Packet::Fin | Packet::Reset, None) => {}
        }
    }

    /// Adds a connection to the backlog of its listener, if there is one.
    fn admit(&mut self, id: SocketId, from: SocketAddrV4, to: SocketAddrV4) -> Option<()> {
        let listener = self.listener(to)?;
        net::send(&listener.wire, &[0], SendFlags::NOSIGNAL).ok()?;
        let process = listener.process;
        let end = self.open(id, process);
        self.establish(id, Host(*from.ip()));
        if let State::Listening(_, backlog) = &mut self.listener(to)?.state {
            backlog.push_back((end, Descriptor { id, local: to, peer: Some(from), refused: false }));
        }
        Some(())
    }
}

/// Returns the available bytes, and whether the stream has ended.
fn drain(wire: &OwnedFd) -> (Vec<u8>, bool) {
    let mut bytes = Vec::new();
    loop {
        bytes.reserve(4 << 10);
        match rustix::io::read(wire, spare_capacity(&mut bytes)) {
            Ok(1..) => {}
            result => return (bytes, result != Err(Errno::AGAIN)),
        }
    }
}
