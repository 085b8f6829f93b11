//! Two hosts restart with each other's IP address, and their names follow later.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use mq_client::{Client, Message};
use mq_protocol::cluster::GetStatusRequest;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_tests::{Background, Cluster, CommandExt, TIMEOUT, bin_dir, command, wait_until, write};

/// Set inside the namespaces, to the directory whose file `hosts` is mounted on `/etc/hosts`.
const WORK: &str = "MQTEST_SWAP_DIR";
const HOSTS: [u8; 3] = [1, 2, 3];
const NAME_SERVERS: [&str; 3] = ["h1:9876", "h2:9876", "h3:9876"];

#[test]
#[ignore = "needs root or user namespaces"]
fn plaintext_cluster_heals() {
    if let Some(work) = isolate("address_swap::plaintext_cluster_heals") {
        swap(&work, "");
    }
}

#[test]
#[ignore = "needs root or user namespaces"]
fn cluster_with_node_tls_heals() {
    let Some(work) = isolate("address_swap::cluster_with_node_tls_heals") else { return };
    let issuer = Cluster::builder().secure().prepare();
    let [ca, certificate, key] = ["ca.pem", "b1.pem", "b1.key"].map(|name| issuer.security_file(name));
    swap(
        &work,
        &format!("[node_tls]\nmode = 'required'\nca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}"),
    );
}

/// Runs the test again with a network and an `/etc/hosts` of its own. Only that run gets a directory.
fn isolate(test: &str) -> Option<PathBuf> {
    if let Some(work) = std::env::var_os(WORK) {
        return Some(work.into());
    }
    let work = tempfile::tempdir().expect("a directory");
    publish(work.path(), HOSTS);
    let script =
        r#"PATH=$PATH:/usr/sbin:/sbin; ip link set lo up && mount --bind "$0/hosts" /etc/hosts && "$@""#;
    let mut unshare =
        command("unshare", "--user --map-root-user --net --pid --kill-child --mount-proc sh -c");
    unshare.arg(script).arg(work.path()).arg(std::env::current_exe().expect("a path"));
    unshare.args(["--exact", test, "--ignored", "--nocapture"]).env(WORK, work.path()).timeout(TIMEOUT * 4);
    eprintln!("{}", unshare.exits(0, "healed"));
    None
}

fn publish(work: &Path, ips: [u8; 3]) {
    let lines = HOSTS.iter().zip(ips).map(|(host, ip)| format!("127.0.1.{ip} h{host}"));
    write(work.join("hosts"), &(lines.collect::<Vec<_>>().join("\n") + "\n"));
}

/// Starts the name server and the broker of a host.
fn start(work: &Path, host: u8, ip: u8, security: &str) -> [Background; 2] {
    let ip = format!("127.0.1.{ip}");
    let members =
        HOSTS.map(|n| format!("{{ node = 'n{n}', raft = 'h{n}:9878', api = 'h{n}:9876' }}")).join(",");
    let name_server = format!(
        "api_listen = '{ip}:9876'\nraft_listen = '{ip}:9878'\nmetrics_listen = '{ip}:9879'\nname.members = [{members}]"
    );
    let member =
        |n| format!("{{ node = 'b{n}', raft = 'h{n}:10912', api = 'h{n}:10911', client = 'h{n}:8081' }}");
    let broker = format!(
        "api_listen = '{ip}:10911'\nraft_listen = '{ip}:10912'\nmetrics_listen = '{ip}:5557'\n\
         client_listen = '{ip}:8081'\nadmin_listen = '{ip}:8082'\nname.members = {NAME_SERVERS:?}\n\
         [[broker.group]]\nname = 'broker-a'\nmembers = [{}]",
        HOSTS.map(member).join(",")
    );
    [("mqnamesrv", 'n', name_server), ("mqbroker", 'b', broker)].map(|(program, kind, settings)| {
        let data = work.join(format!("{kind}{host}"));
        let common =
            format!("cluster = 'c'\nnode = '{kind}{host}'\ndata = {data:?}\ntimers.profile = 'test'");
        let file = data.with_extension("toml");
        write(&file, &format!("{common}\n{settings}\n{security}"));
        Background::spawn(Command::new(bin_dir().join(program)).arg("--config").arg(file), &data)
    })
}

fn all_ready() -> bool {
    let is_ready = |ip, port| {
        let (mut stream, mut status) = (TcpStream::connect(format!("127.0.1.{ip}:{port}")).ok()?, [0; 12]);
        stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;
        stream.read_exact(&mut status).ok().filter(|()| status.ends_with(b"200"))
    };
    HOSTS.iter().all(|ip| [8082, 9879].iter().all(|port| is_ready(ip, port).is_some()))
}

/// Returns the brokers that the client and b1 reach at the address of b2.
async fn reached(client: &Client) -> Option<[String; 2]> {
    let direct = client.admin().broker_status("h2:10911", "").await.ok()?;
    let mut request = tonic::Request::new(GetStatusRequest::default());
    request.metadata_mut().insert("x-mq-member", "b2".parse().ok()?);
    let relayed = BrokerAdminClient::connect("http://h1:10911").await.ok()?.get_status(request).await.ok()?;
    Some([direct.node, relayed.into_inner().node])
}

fn swap(work: &Path, security: &str) {
    let mqadmin = |args: &str| command(bin_dir().join("mqadmin"), args);
    let [_first, second, third] = HOSTS.map(|host| start(work, host, host, security));
    wait_until("the cluster is ready", all_ready);
    wait_until("the topic exists", || mqadmin("-n h1:9876 topic create --topic orders").ok().is_ok());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _entered = runtime.enter();
    let client = Client::builder().name_servers(NAME_SERVERS).build().expect("valid addresses");
    let producer = client.producer().timeout(Duration::from_secs(3)).build().expect("valid settings");
    let send = || runtime.block_on(producer.send(Message::new("orders", "body"))).is_ok();
    let put = |server| mqadmin(&format!("-n {server} kv put --namespace n --key k --value v")).ok().is_ok();
    let reaches = |node| runtime.block_on(reached(&client)).is_some_and(|nodes| nodes == [node; 2]);
    wait_until("a send succeeds", send);

    drop((second, third));
    let swapped = [start(work, 2, 3, security), start(work, 3, 2, security)];
    wait_until("Raft reaches the wrong nodes", || {
        swapped.iter().flatten().all(|server| server.stderr().contains("node id is"))
    });
    wait_until("the client and b1 reach the wrong broker", || reaches("b3"));
    // Whatever their results, these open connections to the leaders' outdated addresses.
    let _ = (send(), put("h1:9876"));

    publish(work, [1, 3, 2]);
    let changed = Instant::now();
    wait_until("the cluster is ready again", all_ready);
    wait_until("the client and b1 reach the right broker", || reaches("b2"));
    wait_until("every name server takes a write", || NAME_SERVERS.into_iter().all(put));
    wait_until("a send succeeds again", send);
    eprintln!("healed {:.1?} after the names changed", changed.elapsed());
}
