//! Host names, mapped ports and `advertise`.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use mq_client::{BODY_BYTES_MAX, Client, Message};
use mq_raft::testkit::free_ports;
use mq_tests::{Background, Cluster, CommandExt, TIMEOUT, bin_dir, block_on, command, wait_for, wait_until};

use crate::array;

const BROKERS: [&str; 3] = ["b1", "b2", "b3"];

fn mqadmin(broker: &str, args: &str) -> assert_cmd::Command {
    command(bin_dir().join("mqadmin"), &format!("--broker {broker} --timeout 30s {args}"))
}

/// Sends the numbers 1 to 30 through `broker` and receives them again.
#[track_caller]
fn send_and_receive(broker: &str) {
    let input: String = (1..=30).map(|number| format!("{number}\n")).collect();
    mqadmin(broker, "send --topic orders").write_stdin(input).run();
    let output = mqadmin(broker, "receive --topic orders --group readers --max 30 --wait 60s").run();
    let numbers: Vec<_> = output.lines().map(|line| line.parse().expect("a number")).collect();
    mq_tests::assert_exactly_once(&numbers, 30);
}

/// Returns whether the name servers have these client addresses for all three broker groups.
fn registered(cluster: &Cluster, expected: &[String]) -> bool {
    let admin = cluster.client().build().expect("valid settings").admin();
    block_on(admin.broker_groups()).is_ok_and(|groups| {
        let mut members =
            groups.iter().map(|group| group.members.iter().map(|member| &member.client_address));
        groups.len() == 3 && members.all(|addresses| addresses.eq(expected))
    })
}

#[test]
fn advertised_addresses_take_effect_and_unreachable_ones_are_bypassed() {
    let cluster = Cluster::builder().three_groups().prepare();
    // Nothing listens at the advertised client addresses.
    let port = |address: &str| address.rsplit_once(':').expect("host:port").1.to_owned();
    let mut expected = Vec::new();
    for (node, index) in BROKERS.into_iter().zip(0..) {
        let (listening, closed) =
            (port(&cluster.address(node, "client")), port(&cluster.spare_address(index)));
        cluster.edit_config(node, |config| {
            config.replace(r#"advertise = "localhost""#, r#"advertise = "127.0.0.1""#).replace(
                &format!(r#"client = "localhost:{listening}""#),
                &format!(r#"client = "localhost:{closed}""#),
            )
        });
        expected.push(format!("127.0.0.1:{closed}"));
    }
    cluster.start_all();
    wait_until("the advertised addresses are registered", || registered(&cluster, &expected));

    let (api, client) = (cluster.address("b2", "api"), cluster.address("b2", "client"));
    mqadmin(&api, "topic create --topic orders").run();
    mqadmin(&api, "group create --group readers").run();
    for group in array(&cluster.admin("topic route --topic orders").json()["groups"]) {
        assert!(expected.iter().any(|address| group["leader"] == **address), "{group}");
    }
    send_and_receive(&api);
    send_and_receive(&client);
    check_status_is_relayed(&api);

    let listening = format!("127.0.0.1:{}", port(&cluster.address("b3", "client")));
    let old = format!(r#"client = "localhost:{}""#, port(&expected[2]));
    cluster.edit_config("b3", |config| config.replace(&old, &format!(r#"client = "{listening}""#)));
    cluster.restart("b3");
    expected[2] = listening;
    wait_until("the changed address is registered", || registered(&cluster, &expected));
}

fn check_status_is_relayed(api: &str) {
    use mq_protocol::cluster::GetStatusRequest;
    use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
    block_on(async {
        let mut client = BrokerAdminClient::connect(format!("http://{api}")).await.expect("connected");
        for (node, expected) in [("b1", Some("b1")), ("b2", Some("b2")), ("b9", None)] {
            let mut request = tonic::Request::new(GetStatusRequest::default());
            request.metadata_mut().insert("x-mq-member", node.parse().expect("valid header"));
            let response = client.get_status(request).await.ok();
            assert_eq!(response.map(|response| response.into_inner().node).as_deref(), expected);
        }
    });
}

/// Starts `mqbroker dev` with its client and API ports at `host`. Returns it with those two addresses.
fn start_dev(files: &Path, host: &str, ports: [u16; 2], advertise: &str) -> (Background, [String; 2]) {
    let addresses = ports.map(|port| format!("{host}:{port}"));
    let mut dev = Command::new(bin_dir().join("mqbroker"));
    dev.args([
        "dev",
        "--advertise",
        advertise,
        "--client-listen",
        &addresses[0],
        "--api-listen",
        &addresses[1],
    ]);
    dev.args(["raft", "metrics", "admin"].map(|name| format!("--{name}-listen=127.0.0.1:0")));
    let process = Background::spawn(dev.arg("--data").arg(files), files);
    wait_for("the broker is ready", TIMEOUT, || process.stdout().contains("endpoint").then_some(()));
    (process, addresses)
}

/// As with `kubectl port-forward` to a broker that advertises 127.0.0.1, on a machine that later runs one of its own.
#[test]
fn dev_broker_works_when_its_advertised_address_is_closed_or_another_broker() {
    let work = tempfile::tempdir().expect("a directory");
    let ports = free_ports();
    let listeners = ports.map(|port| TcpListener::bind(("127.0.0.1", port)).expect("a free port"));
    let (_mapped, [client, api]) = start_dev(&work.path().join("mapped"), "127.0.0.2", ports, "127.0.0.1");
    // The listeners accept connections but never respond.
    let status = wait_for("the broker is healthy", TIMEOUT, || mqadmin(&api, "status").ok().ok());
    assert!(String::from_utf8_lossy(&status.stdout).contains("leader *"), "{status:?}");
    send_and_receive(&client);

    drop(listeners);
    let (_local, [_, local]) = start_dev(&work.path().join("local"), "127.0.0.1", ports, "127.0.0.1");
    mqadmin(&api, "topic create --topic created").run();
    send_and_receive(&client);
    send_and_receive(&api);
    mqadmin(&api, "topic list").exits(0, "created");
    mqadmin(&api, "verify --no-name-servers").run();
    assert_eq!(mqadmin(&local, "topic list").json(), serde_json::json!([]));

    let producer = Client::builder().brokers([client]).build().expect("valid address").producer();
    let large = Message::new("large", vec![b'x'; BODY_BYTES_MAX]).key("k");
    block_on(producer.timeout(TIMEOUT).compression(false).build().expect("valid settings").send(large))
        .expect("stored");
    mqadmin(&api, "queryMsgByKey -t large -k k").run();
    assert_eq!(
        mqadmin(&api, "receive --topic large --group readers --max 1 --wait 60s").run().len(),
        BODY_BYTES_MAX + 1
    );
}
