//! The `doctor` subcommand: probes each sandbox primitive from inside a sandbox and prints a table.
//!
//! A missing primitive disables the faults that need it, and a run that requests one of them does not start.

use std::fs::File;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use mq_runtime::clock::SystemClock;

use crate::generator::stream;
use crate::sys::clock::Clocks;
use crate::sys::delay::SlowLinks;
use crate::sys::disk::{Disk, lost_bytes};
use crate::sys::switch::{NETWORK, Switch, at_site};
use crate::sys::tool;
use crate::sys::trace::{SyncFault, Trace};
use crate::verdict;

const PORT: u16 = 4_000;
const DISK_MIB: u64 = 64;
const DELAY: Duration = Duration::from_millis(100);
const CLOCK_STEP_MS: u64 = 90_250;
/// Timeout for a connection to succeed or a sync fault to trigger.
const LIMIT: Duration = Duration::from_secs(10);

/// Runs all probes. Exits with the `unknown` code if a primitive is missing.
pub async fn run() -> anyhow::Result<ExitCode> {
    let disk = Disk::create(Path::new("/run/doctor-image"), Path::new("/run/doctor"), DISK_MIB);
    let switch = Switch::create(2);
    let probes = [
        ("namespaces, mounts", "all", Ok(format!("pid {} in a new namespace", std::process::id()))),
        ("bridge, nftables", "cut", partition(&switch).await),
        ("TUN devices", "delay", delay(&switch).await),
        ("libfaketime", "clock", clock()),
        (
            "loop ext4",
            "power, torn, full, stall",
            with_disk(&disk, |_| Ok(format!("{DISK_MIB} MiB mounted"))),
        ),
        ("shutdown ioctl", "power, torn", with_disk(&disk, power)),
        ("freeze", "stall", with_disk(&disk, freeze)),
        ("ballast", "full", with_disk(&disk, fill)),
        ("strace, failing syncs", "sync-error", syncs(SyncFault::Fail).await),
        ("strace, late syncs", "power, torn", syncs(SyncFault::Late).await),
    ];
    let mut missing = 0;
    println!("{:24} {:26} probe", "primitive", "faults");
    for (primitive, faults, probe) in &probes {
        match probe {
            Ok(text) => println!("{primitive:24} {faults:26} ok: {text}"),
            Err(error) => {
                missing += 1;
                println!("{primitive:24} {faults:26} MISSING: {error:#}");
            }
        }
    }
    println!("{} of {} primitives work", probes.len() - missing, probes.len());
    Ok(ExitCode::from(if missing == 0 { verdict::VALID } else { verdict::UNKNOWN }))
}

fn with_disk(
    disk: &anyhow::Result<Disk>,
    probe: fn(&Disk) -> anyhow::Result<String>,
) -> anyhow::Result<String> {
    match disk {
        Ok(disk) => probe(disk),
        Err(error) => anyhow::bail!("{error:#}"),
    }
}

async fn partition(switch: &anyhow::Result<Switch>) -> anyhow::Result<String> {
    let switch = switch.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    let _port = at_site(2, || Ok(TcpListener::bind(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, PORT))?))?;
    let end = Instant::now() + LIMIT;
    while !switch.connects(1, 2, PORT).await? {
        ensure!(Instant::now() < end, "{NETWORK}.1 cannot reach {NETWORK}.2");
    }
    switch.isolate(1)?;
    ensure!(!switch.connects(1, 2, PORT).await?, "connected across a partition");
    ensure!(switch.dropped()? > 0, "the partition dropped no packets");
    switch.heal(1)?;
    ensure!(switch.connects(1, 2, PORT).await?, "cannot connect after healing the partition");
    Ok("partitioned and healed".into())
}

async fn delay(switch: &anyhow::Result<Switch>) -> anyhow::Result<String> {
    let switch = switch.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    let slow = SlowLinks::start(&[(1, 2)], &(DELAY..=DELAY), 1)?;
    let delayed = switch.round_trip(1, 2).await?;
    slow.stop().await?;
    ensure!(delayed >= DELAY, "a round trip took {delayed:.1?} with a delay of {DELAY:?}");
    Ok(format!("round trip {delayed:.1?}, then {:.1?}", switch.round_trip(1, 2).await?))
}

fn clock() -> anyhow::Result<String> {
    let clocks = Clocks::create()?;
    clocks.set("doctor", -CLOCK_STEP_MS.cast_signed())?;
    let command = [clocks.environment("doctor"), vec!["date".into(), "+%s%3N".into()]].concat();
    let before = SystemClock::wall_now_ms();
    let reported: u64 = tool("env", &command)?.trim().parse().context("date printed no number")?;
    let real = before..=SystemClock::wall_now_ms();
    ensure!(real.contains(&(reported + CLOCK_STEP_MS)), "date printed {reported} ms during {real:?}");
    Ok(format!("{CLOCK_STEP_MS} ms behind"))
}

fn power(disk: &Disk) -> anyhow::Result<String> {
    let path = disk.dir().join("file");
    let mut file = File::create_new(&path)?;
    file.write_all(&[1; 4_096])?;
    file.sync_all()?;
    file.write_all(&[2; 4_096])?;
    let before = disk.view()?;
    disk.shut_down()?;
    drop(file);
    disk.remount()?;
    let lost = lost_bytes(&before, &disk.view()?);
    ensure!(lost == 4_096, "lost {lost} bytes, expected the 4096 unsynced bytes");
    let torn = disk.tear(&before, &mut stream(1, "doctor"))?;
    ensure!((1..8).contains(&torn), "restored {torn} of 8 sectors, expected 1 to 7");
    Ok(format!("{lost} bytes lost, {torn} sectors torn"))
}

fn freeze(disk: &Disk) -> anyhow::Result<String> {
    disk.freeze()?;
    let write = disk.begin_write();
    std::thread::sleep(Duration::from_millis(200));
    let blocked = !write.done();
    disk.thaw()?;
    write.finish();
    ensure!(blocked, "a write completed on a frozen disk");
    Ok("a write blocked".into())
}

fn fill(disk: &Disk) -> anyhow::Result<String> {
    disk.fill(0)?;
    let used = disk.used_percent()?;
    disk.remove_ballast()?;
    ensure!(used >= 95, "disk is only {used}% full");
    Ok(format!("{used} % used"))
}

/// Injects sync faults into a `dd` loop that syncs after each block.
async fn syncs(syncs: SyncFault) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new("sh");
    let path = format!("/run/doctor/{syncs:?}");
    command
        .args(["-c", &format!("while dd if=/dev/zero of={path} bs=512 count=1 conv=fdatasync; do :; done")]);
    command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut writer = command.spawn().context("cannot run sh")?;
    let pid = writer.id().and_then(|pid| i32::try_from(pid).ok()).context("sh has exited")?;
    let trace = Trace::attach(pid, syncs).await?;
    let end = Instant::now() + LIMIT;
    while !trace.has_injected() && Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let took_effect = trace.has_injected();
    trace.detach().await?;
    writer.kill().await?;
    ensure!(took_effect, "no sync fault was injected within {LIMIT:?}");
    Ok(format!("{syncs:?}"))
}
