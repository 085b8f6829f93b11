//! `mqadmin init`, `mqadmin host` and `/restartz`. `tests/hosts` runs them on three hosts.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use assert_cmd::Command;
use mq_tests::{Cluster, CommandExt, TIMEOUT, bin_dir, command, read, wait_until, write};
use serde_json::json;

fn init(dir: &Path, args: &str) -> Command {
    let mut init = command(bin_dir().join("mqadmin"), &format!("init {args} --dir"));
    init.arg(dir);
    init
}

#[test]
fn init_rejects_bad_input_before_it_writes() {
    let work = tempfile::tempdir().expect("tempdir");
    let dir = work.path().join("cluster");
    for (args, message) in [
        ("", "HOST"),
        ("h1 h2 H1.", "h1 is listed twice"),
        ("fd00::1 [fd00:0::1] h3", "fd00::1 is listed twice"),
        ("h1 h2 h3:9876", "without a port"),
        ("h1 h2 ../h3", "DNS name"),
        ("h1 h2 0.0.0.0", "wildcard"),
        ("h1 h2 *.example.net", "wildcard"),
        ("h1 h2 localhost", "loopback"),
        ("h1 h2 node.raftmq.internal", "cannot be a host"),
        ("a,b,c,d,e,f,g,h,i,j", "at most 9"),
        ("h1 --groups 27", "1..=26"),
        ("h1 -c a\"b", "cluster name"),
        ("h1 -n h2:9876", "--name-servers"),
        ("h1 --insecure --client-name lb", "--insecure"),
        ("h1 --virtual-ips 192.0.2.9/24", "prefix length"),
        ("h1 --virtual-ips 192.0.2.9,192.0.2.9", "listed twice"),
        ("h1 --groups 1 --virtual-ips 192.0.2.8,192.0.2.9", "one per broker group"),
        ("192.0.2.1 --virtual-ips 192.0.2.1", "is a host"),
        ("h1 --virtual-ips 192.0.2.9 --interface a}b", "1 to 15"),
        ("h1 --virtual-ips 192.0.2.9 --load-balancer lb", "cannot be used with"),
        ("h1 --interface eth1", "--virtual-ips"),
        ("h1 h2 --load-balancer H2", "is a host"),
        ("h1 --data-dir data", "absolute path"),
        ("h1 --config-dir /a\"b", "absolute path"),
        ("h1 --allow-anonymous --insecure", "cannot be used with"),
        ("h1 --delay-levels 3651d", "3651d exceeds the limit of 3650d"),
        ("h1 --set permission", "expected KEY=VALUE"),
        ("h1 --set limits..body_bytes_max=1", "expected KEY=VALUE"),
        ("h1 --set maxMessageSize=1", "a key of broker.toml"),
        ("h1 --set console.hosts=[a", "not valid TOML"),
        ("h1 --set limits={a=1}", "each of its keys"),
        ("h1 --set cluster=other", "use -c"),
        ("h1 --set auth.mode=off", "init decides auth.mode"),
        ("h1 --set remoting=1", "init decides remoting"),
        ("h1 --set console=true", "conflicts with the setting console.enabled"),
    ] {
        init(&dir, args).exits(2, message);
        assert!(!dir.exists(), "`init {args}` created the directory");
    }
}

#[test]
fn init_writes_private_files_once() {
    let work = tempfile::tempdir().expect("tempdir");
    let dir = work.path().join("it's $HOME 集群");
    let summary = init(&dir, "-c prod fd00::1 h2 192.0.2.3 --name-servers n1,h2,n3 --groups 2").json();
    assert_eq!(summary["endpoints"], json!(["[fd00::1]:8081", "h2:8081", "192.0.2.3:8081"]));
    assert_eq!(summary["name_servers"], json!(["n1:9876", "h2:9876", "n3:9876"]));
    assert_eq!(summary["broker_groups"][1], json!({ "name": "broker-b", "remoting_port": 10921 }));
    assert!(!dir.join("hosts/n1/broker.toml").exists() && !dir.join("hosts/fd00::1/namesrv.toml").exists());
    assert!(read(dir.join("hosts/h2/broker.toml")).contains(r#"raft_listen = "[::]:10912""#));
    for (path, mode) in [
        ("", 0o700),
        ("admin.env", 0o600),
        ("pki/ca.key", 0o600),
        ("hosts/h2/tls/node.key", 0o600),
        ("hosts/h2/namesrv.toml", 0o644),
    ] {
        assert_eq!(dir.join(path).metadata().expect(path).permissions().mode() & 0o777, mode, "{path}");
    }
    let environment = read(dir.join("admin.env"));
    let mut shell = command("sh", "-c");
    let ca = shell.arg(r#". "$0" && cat "$MQADMIN_TLS_CA""#).arg(dir.join("admin.env")).run();
    assert_eq!(ca, read(dir.join("hosts/n3/tls/ca.pem")));
    init(&dir, "h1 h2 h3").exits(1, "not empty");
    assert_eq!(read(dir.join("admin.env")), environment);

    let familiar = work.path().join("familiar");
    init(&familiar, "h1 --group-prefix a/b").exits(2, "1 to 32 letters");
    init(&familiar, "h1 --delay-levels 5x").exits(2, "5x");
    init(&familiar, "h1 --insecure --rocketmq-defaults --group-prefix new")
        .args(["--delay-levels", " 2s\t1h"])
        .run();
    let mut print = command(bin_dir().join("mqbroker"), "-p --config");
    let settings = print.arg(familiar.join("hosts/h1/broker.toml")).run();
    for setting in
        ["auto_create_topics = true", "vip_channel = true", "receive_batch_max = 32", "\"2s 1h\"", "new-c"]
    {
        assert!(settings.contains(setting), "{settings}");
    }

    let open = work.path().join("open");
    init(&open, "h1 h2 --insecure").exits(0, "tolerates no failure");
    assert!(!open.join("pki").exists() && !read(open.join("hosts/h1/broker.toml")).contains("tls"));
}

#[test]
fn init_merges_further_settings_and_opens_only_the_client_ports() {
    let work = tempfile::tempdir().expect("tempdir");
    let prepare = |name: &str, args: &str| {
        let (dir, host) = (work.path().join(name), work.path().join(name).join("hosts/h1"));
        let mut init = init(&dir, &format!("h1 {args}"));
        init.args(["--delay-levels", "1s 50d", "--config-dir"]).arg(&host);
        (init, host)
    };
    let server = |host: &Path, name: &str, args: &str| {
        let mut server = command(bin_dir().join(format!("mq{name}")), args);
        server.arg(host.join(format!("{name}.toml")));
        server
    };
    let (mut open, host) = prepare(
        "open",
        "--allow-anonymous --rocketmq-defaults --set limits.body_bytes_max=1MiB --set limits.receive_batch_max=64 \
         --set retention.file_reserved_s=1 --set retention.file_reserved_s=604800 --set console.hosts=['mq'] \
         --set remoting.stop_grace_ms=7000 --set default_topic_queues=3",
    );
    let instructions = open.run();
    assert!(
        instructions.contains("https://h1:8082/") && !instructions.contains("AclClientRPCHook"),
        "{instructions}"
    );
    for name in ["broker", "namesrv"] {
        server(&host, name, "config check -c").exits(0, "allow_anonymous is set");
        server(&host, name, "config check --set auth.mode=permissive -c").exits(2, "allow_anonymous");
    }
    let settings = server(&host, "broker", "-p -c").run();
    for setting in [
        "allow_anonymous = true",
        "ignore_namespaces = true",
        "default_topic_queues = 3",
        "body_bytes_max = 1048576",
        "receive_batch_max = 64",
        "delay_ms_max = 4320000000",
        "file_reserved_s = 604800",
        "vip_channel = true",
        "stop_grace_ms = 7000",
        "[tls]\nmode = \"permissive\"",
        "[node_tls]\nmode = \"required\"",
        "[auth]\nmode = \"required\"",
        "[console]\nenabled = true",
        "hosts = [\"mq\"]",
    ] {
        assert!(settings.contains(setting), "no {setting} in {settings}");
    }
    prepare("short", "--set limits.delay_ms_max=3d").0.exits(0, "to the longest delay level, 4320000s");
    let (mut long, host) = prepare("long", "--set limits.delay_ms_max=60d --set limits.colour=1");
    assert_eq!(long.json()["allow_anonymous"], false);
    assert!(read(host.join("broker.toml")).contains("delay_ms_max = \"60d\""));
    server(&host, "broker", "config check -c").exits(2, "colour");
}

#[test]
fn a_prepared_host_gets_valid_settings_with_the_edits_of_its_predecessor() {
    let work = tempfile::tempdir().expect("tempdir");
    let dir = work.path().join("cluster");
    let host = |args: &str| {
        let mut host = command(bin_dir().join("mqadmin"), &format!("host {args} --dir"));
        host.arg(&dir);
        host
    };
    host("renew").exits(1, "mqadmin init");
    let (old, new) = (dir.join("hosts/h3"), dir.join("hosts/h4"));
    let summary = init(&dir, "h1 h2 h3 --load-balancer lb").arg("--config-dir").arg(&new).json();
    assert_eq!(summary["stable_addresses"]["broker-c"], "lb:10931");
    let edited = format!("\u{FEFF}# edited\n{}", read(old.join("broker.toml"))).replace('\n', "\r\n");
    write(old.join("broker.toml"), &edited);
    host("prepare h4 --replaces h9 --no-ssh").exits(3, "only h1, h2, h3");
    host("prepare h2 --replaces h3 --no-ssh").exits(2, "already");
    host("prepare lb --replaces h3 --no-ssh").exits(2, "stable address");
    host("-c other renew").exits(2, "DefaultCluster");
    for _ in 0..2 {
        host("prepare H4 --replaces h3 --no-ssh").exits(0, "host swap h4");
    }
    let certificate = read(new.join("tls/node.pem"));
    host("renew").run();
    assert_ne!(read(new.join("tls/node.pem")), certificate);
    assert!(read(new.join("broker.toml")).starts_with("join = true\n# edited\n"));
    for server in ["broker", "namesrv"] {
        let mut check = command(bin_dir().join(format!("mq{server}")), "config check -c");
        check.arg(new.join(format!("{server}.toml"))).run();
    }
    let key = read(new.join("tls/node.key"));
    std::fs::remove_dir_all(&new).expect("cancel");
    host("prepare h5 --like h3 --no-ssh").run();
    assert_ne!(read(dir.join("hosts/h5/tls/node.key")), key);
}

fn restartz(cluster: &Cluster, node: &str) -> String {
    let address = cluster.address(node, if node.starts_with('n') { "metrics" } else { "admin" });
    let mut response = String::new();
    let mut stream = std::net::TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("timeout");
    stream.write_all(b"GET /restartz HTTP/1.0\r\n\r\n").expect("write");
    stream.read_to_string(&mut response).expect("read");
    response
}

#[test]
fn restart_probe_counts_witnesses_and_is_never_stale() {
    let cluster = Cluster::builder().pair().timers("test").start();
    let await_safe = |nodes: &[&str]| {
        for node in nodes {
            wait_until("the node may restart", || restartz(&cluster, node).contains(r#""safe":true"#));
        }
    };
    let assert_unsafe = |node, reason: &str| {
        let response = restartz(&cluster, node);
        assert!(response.starts_with("HTTP/1.0 503") && response.contains(reason), "{node}: {response}");
    };
    await_safe(&["b1", "b2", "n1", "n3"]);

    // n3 hosts the witness, which the remaining broker needs. The other name servers are not affected.
    cluster.script("kill b2 --signal STOP").run();
    assert_unsafe("b1", "b2 does not respond");
    assert_unsafe("n3", "broker-a");
    await_safe(&["n1"]);
    cluster.script("kill b2 --signal CONT").run();
    await_safe(&["b1", "n3"]);

    cluster.kill(&["n3"]);
    for node in ["b1", "b2", "n1", "n2"] {
        assert_unsafe(node, "n3 does not respond");
    }
    let pids = ["n1", "n2"].map(|node| cluster.pid(node));
    cluster.script("rolling-restart --wait 1").exits(4, "n3 does not respond");
    assert_eq!(pids, ["n1", "n2"].map(|node| cluster.pid(node)), "a node was restarted without a quorum");
    cluster.start_all();
    await_safe(&["b2", "n2"]);
}
