//! `deploy/cluster.sh` itself.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use assert_cmd::Command;
use mq_tests::{
    Background, Cluster, CommandExt, TIMEOUT, bin_dir, command, read, repository, wait_for, wait_until, write,
};

use crate::array;

fn script_path() -> PathBuf {
    repository().join("deploy/cluster.sh")
}

fn script(dir: &Path, args: &str) -> Command {
    let mut script = command(script_path(), args);
    script.arg("--dir").arg(dir);
    script
}

/// Returns the state letter of a process, or `X` if it no longer exists.
fn process_state(pid: u32) -> char {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").and_then(|(_, fields)| fields.chars().next()).unwrap_or('X')
}

/// Starts an unrelated process that has the name of a server.
fn decoy(cluster: &Cluster, name: &str) -> Background {
    let program = cluster.scratch(name);
    command("cp", "/bin/sleep").arg(&program).run();
    Background::spawn(std::process::Command::new(&program).arg("600"), &program)
}

/// Waits for an exit code of `status`, which reports a slow member as unreachable, and checks the output.
#[track_caller]
pub(crate) fn await_status(cluster: &Cluster, code: i32, fragment: &str) {
    let output = wait_for(&format!("`status` exits with {code}"), TIMEOUT, || {
        cluster.script("status").output().ok().filter(|output| output.status.code() == Some(code))
    });
    assert!(String::from_utf8_lossy(&output.stdout).contains(fragment), "{output:?}");
}

#[test]
fn invalid_usage_is_reported_and_changes_nothing() {
    let work = tempfile::tempdir().expect("tempdir");
    let (work, dir) = (work.path(), work.path().join("cluster"));
    for (args, code, message) in [
        ("upp", 2, "unknown command 'upp'"),
        ("up --nodez", 2, "unknown option '--nodez'"),
        ("up --timers fast", 2, "--timers takes lan, wan or test"),
        ("--help", 0, "rolling-restart"),
        ("restart b1 --signal KILL", 2, "restart does not take --signal"),
        ("up --purge", 2, "up does not take --purge"),
        ("demo --set a=1", 2, "demo does not take --set"),
        ("prepare --set a", 2, "--set takes KEY=VALUE"),
        ("prepare --groups a,,b", 2, "--groups takes"),
        ("prepare --groups a,b,a", 2, "names a group twice"),
        ("prepare --groups 0", 2, "from 1 to 26"),
        ("prepare --groups 27", 2, "from 1 to 26"),
        ("prepare --hosts a:1", 2, "--hosts takes a host name"),
        ("add-group", 2, "add-group needs a name"),
        ("remove-group ../b1", 2, "remove-group needs a name"),
        ("add-group a --wait 0", 2, "cannot do without waiting"),
        ("prepare --network 127.0.300 --port-base 21000", 2, "from 0 to 255"),
        ("up --port-base x1", 2, "--port-base takes a number"),
        ("kill b1 --signal HUP", 2, "--signal takes KILL, STOP, CONT or TERM"),
        ("prepare --port-base 99999999999999999999", 2, "between 1024 and 65000"),
        ("status", 3, "no cluster in"),
        ("down --purge", 0, "no cluster in"),
    ] {
        script(&dir, args).exits(code, message);
    }
    script(&dir, "prepare").arg("--bin").arg(work).exits(3, "no mqbroker in that directory");
    command("cp", "").arg(script_path()).arg(script_path().with_file_name("security.sh")).arg(work).run();
    let mut copy = command(work.join("cluster.sh"), "up --dir");
    copy.arg(&dir).env_remove("CARGO_TARGET_DIR").env("HOME", work).env("XDG_CACHE_HOME", work);
    copy.exits(3, "no binaries found");
    assert!(!dir.exists(), "invalid usage created the directory");
    script(work, "up").arg("--bin").arg(bin_dir()).exits(1, "is not empty and holds no cluster");
}

#[test]
fn an_existing_cluster_is_protected_from_other_options_and_the_demo() {
    let work = tempfile::tempdir().expect("tempdir");
    let run = |args: &str, code, message: &str| {
        script(work.path(), args).arg("--bin").arg(bin_dir()).exits(code, message)
    };
    let has_wan_timers = || read(work.path().join("b1/config.toml")).contains(r#"profile = "wan""#);
    run("prepare --timers wan --port-base 021000 --set join=false", 0, "");
    assert!(has_wan_timers());
    run("endpoints --timers wan --set join=false", 0, "CLIENTS=127.0.0.1:21000,");
    run("endpoints --timers lan", 2, "was created with wan");
    run("endpoints --port-base 22000", 2, "was created with 21000");
    run("endpoints --set join=true", 2, "was created with join=false");
    run("endpoints --groups other", 2, "was created with broker-a");
    script(work.path(), "demo").arg(script_path()).arg("--bin").arg(bin_dir()).exits(3, "--purge");
    assert!(has_wan_timers(), "the demo erased an ordinary cluster");
}

#[test]
fn groups_and_hosts_reach_the_settings() {
    let work = tempfile::tempdir().expect("tempdir");
    script(work.path(), "prepare --groups 3 --hosts host%.invalid --port-base 21000")
        .arg("--bin")
        .arg(bin_dir())
        .run();
    let config = read(work.path().join("b2/config.toml"));
    let names: Vec<_> = config.lines().filter_map(|line| line.strip_prefix("name = ")).collect();
    assert_eq!(names, [r#""broker-a""#, r#""broker-b""#, r#""broker-c""#]);
    assert!(config.contains(r#"client_listen = "127.0.0.1:21020""#), "{config}");
    assert_eq!(config.matches(r#"client = "host3.invalid:21040""#).count(), 3, "{config}");
    script(work.path(), "endpoints --groups 3").exits(0, "CLIENTS=host1.invalid:21000,host2.invalid:21020,");
    script(work.path(), "endpoints --hosts localhost").exits(2, "was created with host%.invalid");
    script(work.path(), "add-group broker-c").exits(1, "is there already");
    script(work.path(), "remove-group broker-d").exits(3, "no broker group 'broker-d'");
}

#[test]
fn concurrent_callers_get_different_port_ranges() {
    let work = tempfile::tempdir().expect("tempdir");
    let prepare = |index: usize| {
        let dir = work.path().join(index.to_string());
        let mut prepare = script(&dir, "prepare --port-base auto");
        prepare.arg("--bin").arg(bin_dir()).env("XDG_CACHE_HOME", work.path()).run();
        script(&dir, "endpoints").run()
    };
    let endpoints: BTreeSet<_> = std::thread::scope(|scope| {
        let threads: [_; 8] = std::array::from_fn(|index| scope.spawn(move || prepare(index)));
        threads.into_iter().map(|thread| thread.join().expect("prepare failed")).collect()
    });
    assert_eq!(endpoints.len(), 8, "a port range was assigned twice");
}

#[test]
fn mqjepsen_rejects_unsupported_options() {
    for (args, value) in [
        ("gaps --timers fast", "lan, wan, test"),
        ("gaps --port-base 80", "65000"),
        ("power-cuts --timers wan --port-base 21000", "port"),
        ("test --workload queue --interval 0s", "1ms"),
    ] {
        command(bin_dir().join("mqjepsen"), args).exits(64, value);
    }
}

#[test]
fn signals_reach_only_the_recorded_processes() {
    let cluster = Cluster::builder().prepare();
    let mut decoys = ["mqbroker", "mqnamesrv"].map(|name| decoy(&cluster, name));
    cluster.script("up").exits(0, "running");
    cluster.admin("topic create --topic orders").run();
    await_status(&cluster, 0, "b3");
    let status = wait_for("the cluster is healthy", TIMEOUT, || cluster.script("status").try_json());
    assert_eq!(array(&status["nodes"]).iter().filter(|node| node["state"] == "running").count(), 6);
    assert!(status["cluster"].is_object(), "{status}");
    let b1 = cluster.pid("b1");
    cluster.script("up").run();
    assert_eq!(cluster.pid("b1"), b1, "a second `up` restarted b1");

    cluster.script("kill b2 --signal STOP").exits(0, "b2: SIGSTOP sent");
    wait_until("b2 is suspended", || process_state(cluster.pid("b2")) == 'T');
    cluster.script("kill b2 --signal CONT").exits(0, "b2: SIGCONT sent");
    assert_ne!(process_state(cluster.pid("b2")), 'T');

    let b3 = cluster.pid("b3");
    cluster.script("kill b3").exits(0, "b3: SIGKILL sent");
    wait_until("b3 has exited", || matches!(process_state(b3), 'Z' | 'X'));
    cluster.script("kill b3").exits(3, "b3 is not running");
    await_status(&cluster, 10, "dead");
    // Simulate the kernel reusing the pid.
    write(cluster.path("b3", "pid"), &format!("{} 1\n", decoys[0].pid()));
    cluster.script("kill b3").exits(3, "b3 is not running");
    assert!(decoys[0].is_running(), "a stale pid file killed another process");
    cluster.script("start b3").run();
    assert_ne!(cluster.pid("b3"), b3);
    await_status(&cluster, 0, "running");
    cluster.script("start b9").exits(3, "no node 'b9'");
    cluster.script("logs b1").run();

    cluster.script("kill b1 --signal STOP").run();
    let pids: Vec<_> = cluster.nodes().iter().map(|node| cluster.pid(node)).collect();
    cluster.script("down").run();
    for pid in pids {
        assert!(matches!(process_state(pid), 'Z' | 'X'), "process {pid} is still running");
    }
    for (node, family) in [("n1", "family=groups"), ("b2", "family=topics")] {
        cluster.admin("dump --data").arg(cluster.path(node, "data")).arg("--no-frames").exits(0, family);
    }
    let status = cluster.script("status").output().expect("status");
    assert!(matches!(status.status.code(), Some(4 | 10)), "{status:?}");
    assert!(String::from_utf8_lossy(&status.stdout).contains("dead"), "{status:?}");
    cluster.script("up").exits(0, "running");

    cluster.script("down --purge").run();
    assert!(!cluster.dir().exists());
    assert!(decoys.iter_mut().all(Background::is_running), "a process with a server's name was killed");
}

#[test]
fn restart_keeps_the_binaries_and_warns_about_a_changed_address() {
    let cluster = Cluster::start();
    cluster.script("restart n1").run();
    await_status(&cluster, 0, "running");

    let upgraded = cluster.scratch("upgraded");
    fs::create_dir(&upgraded).expect("mkdir");
    command("cp", "").arg(bin_dir().join("mqnamesrv")).arg(&upgraded).run();
    for program in ["mqbroker", "mqadmin"] {
        std::os::unix::fs::symlink(bin_dir().join(program), upgraded.join(program)).expect("symlink");
    }
    cluster.script("restart n1 --bin").arg(&upgraded).run();
    cluster.script("restart n1").run();
    let program = fs::read_link(format!("/proc/{}/exe", cluster.pid("n1"))).expect("readlink");
    assert_eq!(program, upgraded.join("mqnamesrv"));

    cluster.edit_config("n1", |config| config.replacen(r#"api = "127.0.0.1"#, r#"api = "localhost"#, 1));
    cluster.script("restart n1").run();
    assert!(read(cluster.path("n1", "log")).contains("updateMemberAddress"));
}
