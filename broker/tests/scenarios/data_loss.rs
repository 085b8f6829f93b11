//! One corrupt byte in an acknowledged message, on broker processes.

use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::Duration;

use mq_broker::Config;
use mq_client::admin::MemberGroup;

use crate::child_process::{ChildGuard, mqbroker, status};
use crate::failover::drain;
use crate::support::{Client, dev_config, message, test_permit, wait_until};

const LIMIT: Duration = Duration::from_secs(10);

fn spawn(config: &Config) -> ChildGuard {
    let mut command = mqbroker();
    command.args(["dev", "--data"]).arg(&config.data);
    command.args(["--client-listen", &config.client_listen, "--api-listen", &config.api_listen]);
    command.args(["--raft-listen", &config.raft_listen]);
    command.args(["--metrics-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]);
    ChildGuard(command.stdout(Stdio::null()).spawn().expect("spawns"))
}

async fn serving(config: &Config) -> ChildGuard {
    let process = spawn(config);
    wait_until("the node is the leader", async || status(config).await.leader_ready).await;
    process
}

fn corrupt(config: &Config, body: &str) {
    let path = config.data.join(format!("broker-dev/commitlog/{:020}", 0));
    let at = std::fs::read(&path)
        .expect("a segment")
        .windows(body.len())
        .position(|bytes| bytes == body.as_bytes());
    let file = std::fs::File::options().write(true).open(path).expect("a segment");
    file.write_all_at(b"X", at.expect("the message") as u64).expect("corrupted");
}

#[track_caller]
fn assert_override(config: &Config, options: &[&str], code: i32, text: &str) {
    let output = mqbroker()
        .args(["accept-data-loss", "--data"])
        .arg(&config.data)
        .args(options)
        .output()
        .expect("spawns");
    assert!(
        output.status.code() == Some(code) && String::from_utf8_lossy(&output.stderr).contains(text),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_broker_serves_the_rest_after_a_checkpointed_message_is_discarded() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = dev_config(dir.path());
    for body in ["intact", "precious"] {
        let mut process = serving(&config).await;
        Client::for_node(&config).store(message("t", body)).await;
        assert_override(&config, &["--yes"], 1, "stop the node first");
        assert_eq!(process.terminate(LIMIT).await, Some(0));
    }
    assert_override(&config, &["--yes"], 1, "no corrupt entry");
    corrupt(&config, "precious");
    let mut process = spawn(&config);
    wait_until("the process exits", async || process.0.try_wait().expect("our child").is_some()).await;
    assert_eq!(process.0.wait().expect("exited").code(), Some(71));

    assert_override(&config, &["--group", "other", "--yes"], 1, "other");
    assert_override(&config, &[], 1, "repeat with --yes");
    assert_override(&config, &["--yes"], 0, "discarded the log of broker-dev");
    let _process = serving(&config).await;
    let client = Client::for_node(&config);
    assert_eq!(client.store(message("t", "next")).await, 1);
    assert_eq!(drain(&client, "g").await, ["intact", "next"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_broker_that_waits_for_an_operator_stops_cleanly_and_accepts_the_override() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = dev_config(dir.path());
    let process = serving(&config).await;
    for body in ["intact", "precious"] {
        Client::for_node(&config).store(message("t", body)).await;
    }
    drop(process);
    // On a slow machine a checkpoint could have covered the message already.
    std::fs::remove_dir_all(config.data.join("broker-dev/state")).expect("removed");
    corrupt(&config, "precious");
    let waits = async || status(&config).await.waiting_for.starts_with("an operator");
    let mut process = spawn(&config);
    wait_until("the broker waits for an operator", waits).await;
    assert_eq!(process.terminate(LIMIT).await, Some(0));

    let _process = spawn(&config);
    wait_until("the broker waits for an operator again", waits).await;
    let admin =
        mq_client::Client::builder().brokers([config.api_listen.clone()]).build().expect("a client").admin();
    admin.accept_data_loss(&MemberGroup::Broker("broker-dev".into()), 1).await.expect("accepted");
    wait_until("the node is the leader", async || status(&config).await.leader_ready).await;
    assert_eq!(drain(&Client::for_node(&config), "g").await, ["intact"]);
}
