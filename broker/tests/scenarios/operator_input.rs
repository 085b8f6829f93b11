//! `mqbroker` honours, rejects or warns about every setting and environment variable.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_runtime::config_file::Sources;
use mq_timing::DEADLINE;
use tempfile::{NamedTempFile, TempDir};

use crate::child_process::{ChildGuard, mqbroker, wait_until_formed};
use crate::support::{cluster, free_ports, test_permit};

fn settings() -> (TempDir, Config) {
    let directory = tempfile::tempdir().expect("a directory");
    let config = cluster(directory.path(), 1).remove(0);
    (directory, Config { metrics_listen: "127.0.0.1:0".into(), admin_listen: "127.0.0.1:0".into(), ..config })
}

fn file(bytes: impl AsRef<[u8]>) -> NamedTempFile {
    let mut file = NamedTempFile::new().expect("a temporary file");
    file.write_all(bytes.as_ref()).expect("writable");
    file
}

fn settings_file(config: &Config) -> NamedTempFile {
    file(toml::to_string(config).expect("serializable"))
}

fn broker(settings: &NamedTempFile) -> Command {
    let mut command = mqbroker();
    command.arg("-c").arg(settings.path());
    command
}

/// Starts the process and waits until its standard error contains every expected text.
#[track_caller]
fn logs(command: &mut Command, expected: &[&str]) -> ChildGuard {
    let log = file("");
    let process = ChildGuard(
        command.stdout(Stdio::null()).stderr(log.reopen().expect("exists")).spawn().expect("runs"),
    );
    let deadline = Instant::now() + DEADLINE;
    loop {
        let text = std::fs::read_to_string(log.path()).expect("readable");
        if expected.iter().all(|part| text.contains(part)) {
            return process;
        }
        assert!(Instant::now() < deadline, "expected {expected:?} in:\n{text}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[track_caller]
fn rejects(command: &mut Command, reason: &str) {
    assert_eq!(logs(command, &["error: ", reason]).0.wait().expect("exits").code(), Some(2));
}

#[test]
fn malformed_settings_are_rejected_with_the_cause() {
    let (_directory, config) = settings();
    let valid = settings_file(&config);
    for (setting, reason) in [
        ("retention.file_reserved_s=1500ms", "not a whole number of seconds"),
        ("retention.file_reserved_s=60\na=1", "is not a duration"),
        ("retention.delete_when=04;05", "write a TOML list"),
        ("name.members=['http://localhost:1']", "remove the URL scheme"),
        ("name.members=['localhost:1 localhost:2']", "not host:port"),
        ("name.members=['']", "not host:port"),
        ("broker.group=[{name='a',members=['localhost:1']}]", "keys node, raft, api and client"),
    ] {
        rejects(broker(&valid).args(["--set", setting]), reason);
    }
    rejects(broker(&valid).args(["-n", "localhost:1;localhost"]), "name.members[1]");
    rejects(broker(&valid).env("MQ_NODE", OsStr::from_bytes(b"b\xe9")), "MQ_NODE is not valid UTF-8");
    rejects(&mut broker(&file(b"cluster = 'c'\n# caf\xe9\n")), ":2: invalid UTF-8");
    rejects(&mut broker(&file("brokerClusterName = DefaultCluster\n")), "is a RocketMQ property");
}

#[test]
fn a_semicolon_list_of_name_servers_is_split() {
    let sources = Sources { set: vec!["name.members=['a:1; b:1', 'c:1']".into()], ..Sources::default() };
    assert_eq!(sources.load::<Config>().expect("valid").settings.name.members, ["a:1", "b:1", "c:1"]);
}

#[test]
fn questionable_settings_stay_valid_and_cause_warnings() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut config = cluster(directory.path(), 3).remove(0);
    config.name.members = vec!["a:1".into()];
    assert_eq!(config.warnings("a:1"), [""; 0]);
    config.name.members.push("http://b:1".into());
    config.disk.refuse_percent = 50;
    config.advertise = Some("0.0.0.0".into());
    assert_eq!(config.validate(), Ok(()));
    let warnings = config.warnings("").join("\n");
    for expected in ["URL scheme", "refuse_percent (50)", "client host 0.0.0.0"] {
        assert!(warnings.contains(expected), "{expected} in {warnings}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn input_without_effect_is_logged_and_does_not_prevent_the_start() {
    let _permit = test_permit().await;
    let (_directory, mut config) = settings();
    let environment = [
        ("MQ_RETENTION_FILE_RESERVED", "60"),
        ("MQ_SERVICE_PORT", "8081"),
        ("NAMESRV_ADDR", "localhost:1"),
        ("MQ_LOG", "warn,verbose"),
    ];
    let expected = [
        "did you mean MQ_RETENTION_FILE_RESERVED_S?",
        "MQ_SERVICE_PORT is not a setting",
        "has no effect on a broker",
        "\"verbose\" is read as a module name",
    ];
    let process = logs(broker(&settings_file(&config)).envs(environment), &expected);
    wait_until_formed(std::slice::from_ref(&config)).await;
    drop(process);

    config.broker.group[0].members[0].client = format!("127.0.0.1:{}", free_ports::<1>()[0]);
    logs(&mut broker(&settings_file(&config)), &["published this node's addresses"]);
    config.broker.group[0].members[0].raft = format!("127.0.0.1:{}", free_ports::<1>()[0]);
    logs(&mut broker(&settings_file(&config)), &["mqadmin updateMemberAddress"]);

    let groups = format!("{},typo", config.broker.group[0].name);
    logs(
        mqbroker().args(["dump", "--group", &groups, "--data"]).arg(&config.data),
        &["no group of [\"typo\"]"],
    );
}

#[test]
fn dev_mode_warns_that_it_reads_no_settings_from_the_environment() {
    let directory = tempfile::tempdir().expect("a directory");
    let listeners =
        ["client", "api", "raft", "metrics", "admin"].map(|name| format!("--{name}-listen=127.0.0.1:0"));
    let mut command = mqbroker();
    command.args(["dev", "--data"]).arg(directory.path()).args(listeners).env("MQ_CLUSTER", "prod");
    logs(&mut command, &["MQ_CLUSTER has no effect"]);
}
