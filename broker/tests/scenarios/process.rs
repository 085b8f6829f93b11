//! The `mqbroker` binary: invalid settings, dev mode and graceful shutdown.

use std::cell::Cell;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use mq_protocol::v2;
use mq_timing::{DEADLINE, speed_bound};

use crate::child_process::{ChildGuard, mqbroker, run, wait_until_formed};
use crate::support::{Client, OK, cluster, code, free_ports, message, put_topic, resource, test_permit};

const SETTINGS: &str = r#"
cluster = "c"
node = "b1"
data = "/nowhere"
[[broker.group]]
name = "broker-a"
members = [{ node = "b1", raft = "127.0.0.1:1", api = "127.0.0.1:2", client = "127.0.0.1:3" }]
"#;

fn startup_error(dir: &Path, text: &str) -> String {
    let file = dir.join("mq.toml");
    let mut out =
        std::fs::File::options().create(true).write(true).truncate(true).open(&file).expect("a file");
    out.write_all(text.as_bytes()).expect("written");
    let Output { status, stderr, .. } = mqbroker().arg("--config").arg(&file).output().expect("spawns");
    let stderr = String::from_utf8_lossy(&stderr).into_owned();
    assert_eq!(status.code(), Some(2), "{stderr}");
    stderr
}

#[test]
fn invalid_settings_exit_with_code_2_and_their_location() {
    let dir = tempfile::tempdir().expect("a directory");
    let with = |line: &str| startup_error(dir.path(), &format!("{line}\n{SETTINGS}"));

    let text = with("client_lisen = \"127.0.0.1:0\"");
    assert!(text.contains("client_lisen") && text.contains("did you mean `client_listen`"), "{text}");
    assert!(text.contains("mq.toml:1"), "{text}");
    let text = startup_error(dir.path(), &format!("{SETTINGS}\n[limits]\nbody_bytes_max = 99999999"));
    assert!(
        text.contains("limits.body_bytes_max") && text.contains("99999999") && text.contains("8388608"),
        "{text}"
    );
    let text = startup_error(dir.path(), &SETTINGS.replace("\"b1\"\ndata", "\"b7\"\ndata"));
    assert!(text.contains("`b7`") && text.contains("b1"), "{text}");
    let text = startup_error(dir.path(), "");
    assert!(text.contains("cluster"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_mode_prints_its_addresses_serves_and_cleans_up() {
    let _permit = test_permit().await;
    let temporary = tempfile::tempdir().expect("a directory");
    let [client, api, raft, metrics, admin] = free_ports::<5>().map(|port| format!("127.0.0.1:{port}"));
    let mut command = mqbroker();
    command.args([
        "dev",
        "--memory",
        "--client-listen",
        &client,
        "--api-listen",
        &api,
        "--raft-listen",
        &raft,
    ]);
    command.args(["--metrics-listen", &metrics, "--admin-listen", &admin]);
    command.env("TMPDIR", temporary.path()).stdout(Stdio::piped());
    let mut process = ChildGuard(command.spawn().expect("spawns"));
    let lines = BufReader::new(process.0.stdout.take().expect("a pipe")).lines();
    let lines: Vec<_> = lines.take(4).map(|line| line.expect("text")).collect();
    assert!(lines[0].starts_with("endpoint") && lines[0].contains(&client), "{lines:?}");
    assert!(lines[1].contains(&api) && lines[2].contains(&admin) && lines[2].contains(&metrics), "{lines:?}");

    assert_eq!(Client::new(&client).store(message("first-use", "x")).await, 0);

    assert_eq!(process.terminate(Duration::from_secs(20)).await, Some(0));
    let left: Vec<_> = std::fs::read_dir(temporary.path()).expect("readable").collect();
    assert!(left.is_empty(), "{left:?}");
}

/// Returns the leader's client address according to the route that `client` receives.
async fn leader(client: &Client) -> Option<String> {
    let request = v2::QueryRouteRequest { topic: resource("t"), endpoints: None };
    let route = client.stub.clone().query_route(client.request(request)).await.ok()?.into_inner();
    let address = &route.message_queues.first()?.broker.as_ref()?.endpoints.as_ref()?.addresses[0];
    Some(format!("{}:{}", address.host, address.port))
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_transfers_leadership_on_sigterm_and_exits_with_0() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 3);
    let mut members: Vec<_> = configs.iter().map(run).collect();
    let clients: Vec<Client> = configs.iter().map(Client::for_node).collect();
    wait_until_formed(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let leader_address = leader(&clients[0]).await.expect("a topic has a leader");
    let stopped =
        configs.iter().position(|config| config.client_listen == leader_address).expect("one of them");
    let survivor = clients[(stopped + 1) % 3].clone();
    let (loaded, exited) = (Cell::new(false), Cell::new(false));
    let load = async {
        let (mut last, mut longest, mut sent) = (Instant::now(), Duration::ZERO, 0);
        let mut after_exit = 0;
        while after_exit < 30 {
            let one = message("t", format!("{sent}"));
            // Retry the same message, as an official client does.
            while code(&survivor.send(one.clone()).await.status) != OK {
                assert!(last.elapsed() < DEADLINE, "no send is acknowledged");
            }
            longest = longest.max(last.elapsed());
            (last, sent) = (Instant::now(), sent + 1);
            loaded.set(sent >= 30);
            after_exit += u32::from(exited.get());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        (longest, sent)
    };
    let stop = async {
        crate::support::wait_until("sends are acknowledged", async || loaded.get()).await;
        let exit_code = members[stopped].terminate(Duration::from_secs(30)).await;
        exited.set(true);
        exit_code
    };
    let ((longest, sent), exit_code) = tokio::join!(load, stop);
    assert_eq!(exit_code, Some(0));
    assert!(
        sent > 50 && longest < speed_bound(Duration::from_secs(2)),
        "{sent} sends, longest gap {longest:?}"
    );
    assert_ne!(leader(&survivor).await, Some(leader_address));
}
