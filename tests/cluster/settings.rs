//! Checking, printing and converting settings, and changing them at run time.

use mq_remoting::{Client, Frame, request, response};
use mq_tests::{Cluster, CommandExt, TIMEOUT, bin_dir, block_on, command, read, wait_for, wait_until, write};
use serde_json::{Value, json};

use crate::array;

const BROKER_CONF: &str =
    "brokerName = broker-a\r\nbrokerIP1 = 127.0.0.1\r\ndeleteWhen = 04\r\nflushDiskType = SYNC_FLUSH\r\n";

#[test]
fn offline_commands_need_no_ports_or_data() {
    let directory = tempfile::tempdir().expect("a directory");
    let run = |program: &str, args: &str| {
        let mut command = command(bin_dir().join(program), args);
        command.current_dir(directory.path()).env("MQ_DATA", "data");
        command
    };
    let broker = |args: &str| run("mqbroker", args);
    let save = |name: &str, text: &str| write(directory.path().join(name), text);
    save("broker.conf", BROKER_CONF);
    broker("--configFile broker.conf").exits(2, "mqbroker config convert broker.conf");
    let converted = broker("config convert broker.conf").env("TZ", "CST-8").run();
    assert!(converted.contains("delete_when = [20]") && converted.contains("flushDiskType: "), "{converted}");
    save("broker.toml", &converted);
    broker("config check broker.toml").exits(0, "the settings are valid");
    save("slave.conf", &format!("{BROKER_CONF}brokerId=1"));
    broker("config convert slave.conf").exits(1, "to do: replace the member <other-node>");

    save("typo.toml", "[retention]\nfile_reserve_s = \"72h\"\n");
    assert!(broker("config check typo.toml").exits(2, "typo.toml:2:1").contains("`file_reserved_s`?"));
    broker("config check broker.toml --set tls.certificate=a.pem --set tls.key=a.key")
        .exits(2, "failed to read a.pem");
    broker("config check broker.toml --set metrics_listen=127.0.0.1:8081")
        .exits(2, "same port as `client_listen`");

    let members = |args: &str| {
        let printed = broker(args).env("NAMESRV_ADDR", "a:1;b:1").run();
        let line = printed.lines().find(|line| line.starts_with("members = ")).unwrap_or_default();
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    save("named.toml", "name.members = [\"file:1\"]");
    assert_eq!(members("-p"), r#"members = ["a:1", "b:1"] # environment NAMESRV_ADDR"#);
    assert_eq!(members("-p -c named.toml"), r#"members = ["file:1"] # named.toml:1"#);
    assert_eq!(members("-p -c named.toml -n flag:1"), r#"members = ["flag:1"] # command line"#);
    let printed = broker("-p -c broker.toml --set retention.log_bytes_max=4GiB").run();
    assert!(printed.contains("log_bytes_max = 4294967296"), "{printed}");
    save("printed.toml", &printed);
    broker("config check -c printed.toml").exits(0, "the settings are valid");

    save(
        "namesrv.toml",
        "cluster = 'c'\nnode = 'n1'\nname.members = [{ node = 'n1', raft = 'h:1', api = 'h:2' }]",
    );
    save("printed.toml", &run("mqnamesrv", "--printConfigItem -c namesrv.toml").run());
    run("mqnamesrv", "config check printed.toml").exits(0, "the settings are valid");
    run("mqnamesrv", "config check printed.toml")
        .env("MQ_LIMITS_LOST_AFTER_MS", "1h")
        .exits(2, "out of range");
    let mixed = "[{node='n1',raft='h:1',api='h:2'},{node='n2',raft='[::1]:1',api='h:3'}]";
    run("mqnamesrv", "config check printed.toml")
        .env("MQ_NAME_MEMBERS", mixed)
        .exits(0, "loopback host [::1]");
    assert!(!directory.path().join("data").exists());
}

#[test]
fn retention_and_log_level_change_at_run_time() {
    // The files keep messages for one second.
    let cluster = Cluster::builder()
        .broker_groups(&["broker-a", "broker-b"])
        .set("balance_leaders", "false")
        .set("log.segment_size", "65536")
        .set("log.frame_limit", "16384")
        .set("retention.file_reserved_s", "1")
        .set("retention.delete_when", "[]")
        .set("logging.format", "json")
        .start();
    check_rejections(&cluster);
    check_log_level(&cluster);
    check_remoting(&cluster);
    check_raised_retention_survives(&cluster);
    cluster.verify_replicas();
    for node in ["b1", "b2", "b3"] {
        assert!(!events(&cluster, node).is_empty());
    }
}

/// Parses a broker's log, every line of which must be JSON except the markers of `deploy/cluster.sh`.
fn events(cluster: &Cluster, node: &str) -> Vec<Value> {
    let log = read(cluster.path(node, "log"));
    let complete =
        log.split_inclusive('\n').filter(|line| line.ends_with('\n') && !line.starts_with("---- "));
    complete.map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"))).collect()
}

fn is_audited(cluster: &Cluster, node: &str, text: &str) -> bool {
    let mentions =
        |event: &Value| event["fields"]["request"].as_str().is_some_and(|request| request.contains(text));
    events(cluster, node).iter().any(|event| event["target"] == "audit" && mentions(event))
}

fn check_rejections(cluster: &Cluster) {
    cluster.admin("updateBrokerConfig -k fileReservedTime -v 1").exits(2, "-c CLUSTER");
    cluster.admin("updateBrokerConfig -c local -k limits.clients_max -v 1").exits(2, "needs a restart");
    cluster.admin("updateBrokerConfig -c local -k messageDelayLevel -v 41d").exits(2, "limits.delay_ms_max");
    cluster.admin("updateBrokerConfig -c local -k transactionCheckMax -v 16").exits(0, "checks_max = 16 in");
    cluster.admin("getBrokerConfig").exits(0, "transaction_checks_max = 16");
    cluster.admin("updateBrokerConfig -c local -k fileReservedTime -v 0").exits(2, "expected 1 to");
    cluster.admin("updateNamesrvConfig -k limits.lost_after_ms -v 5s").exits(2, "needs a restart");
}

fn check_log_level(cluster: &Cluster) {
    let b1 = cluster.address("b1", "api");
    let update =
        |args: &str| cluster.admin(&format!("updateBrokerConfig -b {b1} -k logging.level {args}")).run();
    let has_debug = |node: &str| events(cluster, node).iter().any(|event| event["level"] == "DEBUG");
    assert!(!has_debug("b1"));
    assert_eq!(update("-v DEBUG"), "b1: logging.level = \"debug\"\n");
    cluster.admin(&format!("getBrokerConfig -b {b1}")).exits(0, "level = \"debug\"");
    wait_until("a failed TLS handshake is logged", || {
        drop(
            std::net::TcpStream::connect(&b1)
                .map(|mut stream| std::io::Write::write_all(&mut stream, &[22; 64])),
        );
        has_debug("b1")
    });
    assert!(!has_debug("b2"));
    update("-v error");
    assert!(is_audited(cluster, "b1", "\"error\""), "the audit log is written at every level");
    assert_eq!(update("--reset"), "b1: logging.level = \"info\"\n");
    let changed = cluster.admin("updateNamesrvConfig -k logging.level -v warn").json();
    assert_eq!(Vec::from_iter(array(&changed).iter().map(|node| &node["value"])), [&json!("warn"); 3]);
}

fn check_remoting(cluster: &Cluster) {
    let call = |address: &str, code, body: &'static str| {
        let request = Frame::request(code).with_body(body);
        block_on(async { Client::connect(address).await?.call(request).await }).expect("a response")
    };
    let name_server = cluster.address("n1", "api");
    assert_eq!(
        call(&name_server, request::UPDATE_NAMESRV_CONFIG, "logging.level=info\n").code,
        response::SUCCESS
    );
    assert!(call(&name_server, request::GET_NAMESRV_CONFIG, "").body.ends_with(b"logging.level=info\n"));

    let address = wait_for("broker-b has a remoting address", TIMEOUT, || {
        let info: Value = call(&name_server, request::GET_BROKER_CLUSTER_INFO, "").json().ok()?;
        info["brokerAddrTable"]["broker-b"]["brokerAddrs"]["0"].as_str().map(str::to_owned)
    });
    let rejected = call(&address, request::UPDATE_BROKER_CONFIG, "deleteWhen=05\nlistenPort=1\n");
    assert!(rejected.remark.contains("needs a restart"), "{rejected:?}");
    assert_eq!(
        call(&address, request::UPDATE_BROKER_CONFIG, "fileReservedTime=48\n").code,
        response::SUCCESS
    );
    let properties =
        String::from_utf8_lossy(&call(&address, request::GET_BROKER_CONFIG, "").body).into_owned();
    assert!(
        properties.contains("\nfileReservedTime=48\n") && properties.contains("\ndeleteWhen=\n"),
        "{properties}"
    );
    assert!(["b1", "b2", "b3"].iter().any(|node| is_audited(cluster, node, r#""fileReservedTime":"48""#)));
    let shown = cluster.admin("getBrokerConfig").exits(0, "broker-b: retention.file_reserved_s = 172800");
    assert!(!shown.contains("broker-a: retention"), "{shown}");
}

/// The member that misses the change later leads.
fn check_raised_retention_survives(cluster: &Cluster) {
    let purged = || {
        let result = cluster.admin("deleteExpiredCommitLog --broker-group broker-a --past-members").json();
        result[0]["log_start"] != 0
    };
    cluster.kill(&["b3"]);
    wait_until("the other members store the change", || {
        let raise = "--timeout 1s updateBrokerConfig -c local -k retention.file_reserved_s -v 72h";
        let output = cluster.admin(raise).exits(4, "");
        output.contains("b3: unavailable")
            && output.matches("retention.file_reserved_s = 259200 in broker-a, broker-b").count() == 2
    });
    cluster.admin("topic create --topic orders --broker-group broker-a").run();
    cluster.send("orders", 1..=1_000);
    cluster.kill(&["b1", "b2"]);
    cluster.start_all();
    wait_until("b3 leads", || cluster.admin("transfer --broker-group broker-a --to b3").ok().is_ok());
    assert!(!purged(), "messages were deleted by the retention in the file");
    let shown = cluster.admin("getBrokerConfig -b").arg(cluster.address("b3", "api")).run();
    assert!(shown.contains("\nfile_reserved_s = 259200\n"), "{shown}");

    let reset = cluster.admin("updateBrokerConfig -c local -k fileReservedTime --reset").json();
    assert_eq!((&reset[2]["node"], &reset[2]["value"]), (&json!("b3"), &json!(1)));
    wait_until("the retention in the file applies again", purged);
}
