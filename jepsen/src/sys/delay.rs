//! Delays packets between sites without netem. A slow link is routed into a TUN device of the sending site;
//! this process holds each packet and then writes it to the TUN device of the receiving site.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use rustix::fs::{Mode, OFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::switch::{self, NETWORK};
use super::tool;
use crate::generator::stream;

const DEVICE: &str = "delay0";
/// `_IOW('T', 202, int)`.
const TUNSETIFF: rustix::ioctl::Opcode = 0x4004_54ca;
/// `IFF_TUN | IFF_NO_PI`: bare IP packets.
const TUN_FLAGS: u16 = 0x1001;
const MTU: usize = 1_500;
/// Packets in flight per site. Further ones wait in the device's queue or are dropped, as by a router.
const IN_FLIGHT: usize = 16_384;

type Devices = BTreeMap<u8, AsyncFd<File>>;

/// Slow links. They bypass partitions. Dropping this removes the devices, and with them their routes and the
/// packets in flight.
#[derive(Debug)]
pub struct SlowLinks {
    tasks: JoinSet<std::io::Result<()>>,
}

impl SlowLinks {
    /// Holds each packet on the directed `links` for a random time within `delay`, without reordering.
    pub fn start(links: &[(u8, u8)], delay: &RangeInclusive<Duration>, seed: u64) -> anyhow::Result<Self> {
        let mut devices = Devices::new();
        for site in links.iter().flat_map(|(from, to)| [*from, *to]) {
            if let std::collections::btree_map::Entry::Vacant(entry) = devices.entry(site) {
                let device = switch::at_site(site, open_device)?;
                #[expect(unsafe_code, reason = "tokio has no safe constructor")]
                // SAFETY: a `File` owns its descriptor and always returns the same one.
                let device = unsafe { AsyncFd::register(device) };
                entry.insert(device.map_err(std::io::Error::from)?);
                tool("ip", &["-n", &switch::name(site), "link", "set", DEVICE, "up", "txqueuelen", "4096"])?;
            }
        }
        let (devices, mut tasks) = (Arc::new(devices), JoinSet::new());
        for site in devices.keys() {
            let random = stream(seed, &format!("jitter-{site}"));
            tasks.spawn(forward(Arc::clone(&devices), *site, delay.clone(), random));
        }
        for (from, to) in links {
            let (source, target) = (format!("{NETWORK}.{from}"), format!("{NETWORK}.{to}/32"));
            tool(
                "ip",
                &["-n", &switch::name(*from), "route", "add", &target, "dev", DEVICE, "src", &source],
            )?;
        }
        Ok(Self { tasks })
    }

    /// Restores the links. Fails if forwarding had stopped.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended?.context("cannot forward delayed packets")?;
        }
        self.tasks.shutdown().await;
        Ok(())
    }
}

/// Creates the device in the calling thread's network namespace.
fn open_device() -> anyhow::Result<File> {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let device = rustix::fs::open("/dev/net/tun", flags, Mode::empty()).context("/dev/net/tun")?;
    // A `struct ifreq`: 16 bytes of name, then the flags.
    let mut request = [0u8; 40];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request[16..18].copy_from_slice(&TUN_FLAGS.to_ne_bytes());
    #[expect(unsafe_code, reason = "this ioctl has no safe wrapper")]
    // SAFETY: this opcode reads and writes one `struct ifreq`, which has at most 40 bytes.
    let result =
        unsafe { rustix::ioctl::ioctl(&device, rustix::ioctl::Updater::<TUNSETIFF, _>::new(&mut request)) };
    result.with_context(|| format!("cannot create {DEVICE}"))?;
    // With one slow direction, packets arrive on another device than the one that responses leave by.
    for name in ["all", "eth0", DEVICE] {
        let path = format!("/proc/sys/net/ipv4/conf/{name}/rp_filter");
        File::options().write(true).open(&path).and_then(|mut file| file.write_all(b"0")).context(path)?;
    }
    Ok(device.into())
}

/// Forwards the packets that `site` sends into its device.
async fn forward(
    devices: Arc<Devices>,
    site: u8,
    delay: RangeInclusive<Duration>,
    mut random: ChaCha8Rng,
) -> std::io::Result<()> {
    let (sender, mut held) = mpsc::channel::<(Instant, Vec<u8>)>(IN_FLIGHT);
    let hold = async {
        let mut buffer = [0; MTU];
        loop {
            let length =
                devices[&site].async_io(Interest::READABLE, |mut file| file.read(&mut buffer)).await?;
            let due = Instant::now() + random.random_range(delay.clone());
            if sender.send((due, buffer[..length].to_vec())).await.is_err() {
                return Ok(());
            }
        }
    };
    let release = async {
        while let Some((due, packet)) = held.recv().await {
            if let Some(device) = destination(&packet).and_then(|site| devices.get(&site)) {
                tokio::time::sleep_until(due).await;
                device.async_io(Interest::WRITABLE, |mut file| file.write(&packet)).await?;
            }
        }
        Ok(())
    };
    tokio::select! {
        failed = hold => failed,
        failed = release => failed,
    }
}

/// Returns the site that an IPv4 packet goes to, which is the last byte of its destination address.
fn destination(packet: &[u8]) -> Option<u8> {
    packet.get(19).copied().filter(|_| packet[0] >> 4 == 4)
}
