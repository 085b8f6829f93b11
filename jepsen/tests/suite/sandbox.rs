//! Tests the sandbox's fault primitives. Each test re-executes this binary in a sandbox.

#![expect(clippy::disallowed_methods, reason = "the disk under test is written the plain way")]

use std::fs::{File, Permissions};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mq_jepsen::generator::stream;
use mq_jepsen::sys::delay::SlowLinks;
use mq_jepsen::sys::disk::{Disk, lost_bytes};
use mq_jepsen::sys::sandbox;
use mq_jepsen::sys::switch::{NETWORK, Switch, name};
use rustix::process::{Pid, Signal, kill_process};

fn run_inside(test: &str) {
    let program = std::env::current_exe().expect("own path");
    let mut command = sandbox::command(&program).expect("root");
    command.args(["--exact", test, "--ignored", "--test-threads", "1", "--nocapture"]);
    let output = command.output().expect("unshare");
    let text =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

#[test]
#[ignore = "needs root"]
fn partitions_affect_only_their_links_and_heal() {
    run_inside("sandbox::inside_partitions");
}

#[test]
#[ignore = "needs root"]
fn a_slow_link_delays_its_direction_until_it_is_restored() {
    run_inside("sandbox::inside_slow_links");
}

#[test]
#[ignore = "needs root"]
fn a_power_cut_loses_only_unsynced_data() {
    run_inside("sandbox::inside_power_cut");
}

#[test]
#[ignore = "needs root"]
fn a_frozen_disk_blocks_writes_and_a_full_one_fails_them() {
    run_inside("sandbox::inside_frozen_and_full");
}

#[test]
#[ignore = "needs root"]
fn a_signal_to_the_pid_of_a_sandboxed_run_ends_it() {
    // The script gets the signal too, and either exit may be reported.
    for (signal, reasons) in
        [(Signal::INT, ["interrupted", "SIGINT"]), (Signal::TERM, ["terminated", "SIGTERM"])]
    {
        let dir = tempfile::tempdir().expect("a directory");
        let (script, started) = (dir.path().join("cluster.sh"), dir.path().join("cluster.sh.started"));
        std::fs::write(&script, "#!/bin/sh\ntouch \"$0.started\"\nexec sleep 20\n").expect("a script");
        std::fs::set_permissions(&script, Permissions::from_mode(0o755)).expect("an executable script");
        let mut command = Command::new(env!("CARGO_BIN_EXE_mqjepsen"));
        command.args(["test", "--sandbox", "--workload", "log", "--script"]).arg(script);
        command.arg("--out").arg(dir.path().join("out")).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut run = command.spawn().expect("mqjepsen");
        while !started.exists() && run.try_wait().expect("a status").is_none() {
            std::thread::sleep(Duration::from_millis(20));
        }
        kill_process(Pid::from_child(&run), signal).expect("a running process");
        let output = run.wait_with_output().expect("an exit");
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{text}");
        assert!(reasons.iter().any(|reason| text.contains(reason)), "{text}");
    }
}

struct Listening(Child);

impl Drop for Listening {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Re-executes this binary as a listener in a site's namespace.
fn listener(site: u8) -> Listening {
    let program = std::env::current_exe().expect("own path");
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", name(site))).arg(program);
    command.args(["--exact", "sandbox::inside_listener", "--ignored"]).env("SITE", site.to_string());
    Listening(command.stdout(Stdio::null()).spawn().expect("nsenter"))
}

#[test]
#[ignore = "started by the partition test"]
fn inside_listener() {
    let site: u8 = std::env::var("SITE").expect("SITE").parse().expect("a number");
    let address = SocketAddrV4::new(Ipv4Addr::new(198, 18, 0, site), 4_000);
    let listener = std::net::TcpListener::bind(address).expect("the site's address");
    for connection in listener.incoming() {
        drop(connection.expect("a connection"));
    }
}

#[tokio::test]
#[ignore = "runs inside the sandbox"]
async fn inside_partitions() {
    sandbox::set_up().expect("sandbox");
    let switch = Switch::create(3).expect("switch");
    assert!(NETWORK.starts_with("198.18."));
    let _listening: Vec<Listening> = (1..=3).map(listener).collect();
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        let end = Instant::now() + Duration::from_secs(10);
        while !switch.connects(from, to, 4_000).await.expect("probe") {
            assert!(Instant::now() < end, "{from} to {to} before any partition");
        }
    }
    assert_eq!(switch.dropped().expect("counter"), 0);
    switch.isolate(1).expect("partition");
    for (from, to, passes) in [(1, 2, false), (2, 1, false), (1, 3, false), (3, 1, false), (2, 3, true)] {
        assert_eq!(switch.connects(from, to, 4_000).await.expect("probe"), passes, "{from} to {to}");
    }
    assert!(switch.dropped().expect("counter") > 0);
    switch.heal(1).expect("heal");
    for (from, to) in [(1, 2), (3, 1), (2, 3)] {
        assert!(switch.connects(from, to, 4_000).await.expect("probe"), "{from} to {to} after the heal");
    }
    switch.partition(2, 3).expect("partition");
    assert!(!switch.connects(2, 3, 4_000).await.expect("probe"));
    assert!(switch.connects(1, 3, 4_000).await.expect("probe"), "another pair");
    switch.heal_all().expect("heal");
    assert!(switch.connects(2, 3, 4_000).await.expect("probe"));
}

#[tokio::test]
#[ignore = "runs inside the sandbox"]
async fn inside_slow_links() {
    const DELAY: Duration = Duration::from_millis(150);
    sandbox::set_up().expect("sandbox");
    let switch = Switch::create(3).expect("switch");
    // A loaded machine only lengthens a round trip, so one attempt below the limit suffices.
    let assert_delays = async |from, to, delays: u32| {
        let end = Instant::now() + Duration::from_secs(20);
        loop {
            let time = switch.round_trip(from, to).await.expect("round trip");
            assert!(time >= DELAY * delays && Instant::now() < end, "{from} to {to}: {time:?}");
            if time < DELAY * (delays + 1) {
                break;
            }
        }
    };
    let slow = SlowLinks::start(&[(1, 2), (1, 3), (3, 1)], &(DELAY..=DELAY), 1).expect("slow links");
    for (from, to, delays) in [(1, 2, 1), (2, 1, 1), (1, 3, 2), (2, 3, 0)] {
        assert_delays(from, to, delays).await;
    }
    slow.stop().await.expect("forwarded");
    assert_delays(1, 3, 0).await;
}

fn disk() -> Disk {
    sandbox::set_up().expect("sandbox");
    Disk::create(Path::new("/run/image"), Path::new("/run/disk"), 64).expect("disk")
}

#[test]
#[ignore = "runs inside the sandbox"]
fn inside_power_cut() {
    let disk = disk();
    let path = disk.dir().join("log");
    let mut file = File::create_new(&path).expect("file");
    file.write_all(&[0; 8_192]).expect("zeroes");
    file.sync_all().expect("sync");
    std::os::unix::fs::FileExt::write_all_at(&file, &[1; 4_096], 0).expect("first half");
    file.sync_data().expect("sync");
    std::os::unix::fs::FileExt::write_all_at(&file, &[2; 4_096], 4_096).expect("second half");
    std::fs::write(disk.dir().join("new"), b"never synced").expect("a new file");
    let before = disk.view().expect("view");
    disk.shut_down().expect("shutdown");
    assert!(std::fs::write(disk.dir().join("after"), b"x").is_err(), "writes fail after shutdown");
    drop(file);
    disk.remount().expect("mount");
    let after = disk.view().expect("view");
    assert_eq!(lost_bytes(&before, &after), 4_096 + 12, "the unsynced half and the new file");
    assert_eq!(std::fs::read(&path).expect("file")[..4_096], [1; 4_096], "synced data survives");
    let restored = disk.tear(&before, &mut stream(7, "torn")).expect("tear");
    assert!((1..8).contains(&restored), "some of eight sectors, not all: {restored}");
    let torn = disk.view().expect("view");
    assert_eq!(lost_bytes(&before, &torn), (8 - restored as u64) * 512 + 12);
}

#[test]
#[ignore = "runs inside the sandbox"]
fn inside_frozen_and_full() {
    let disk = disk();
    let path = disk.dir().join("log");
    disk.freeze().expect("freeze");
    let (sender, done) = std::sync::mpsc::channel();
    let writer = std::thread::spawn(move || {
        let written = std::fs::write(path, b"later").is_ok();
        sender.send(written).expect("the test waits");
    });
    assert!(done.recv_timeout(Duration::from_millis(300)).is_err(), "blocked while frozen");
    disk.thaw().expect("thaw");
    assert_eq!(done.recv_timeout(Duration::from_secs(10)), Ok(true), "resumes when thawed");
    writer.join().expect("writer");
    disk.fill(0).expect("fill");
    let error = std::fs::write(disk.dir().join("more"), vec![1; 4 << 20]).expect_err("no space");
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    disk.remove_ballast().expect("space is back");
    std::fs::write(disk.dir().join("more"), vec![1; 4 << 20]).expect("fits again");
}
