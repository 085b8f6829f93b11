//! The five ways to create a topic.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use mq_client::admin::{AdminError, Scope};
use mq_protocol::cluster::PutTopicRequest;
use mq_protocol::topic_type;
use mq_remoting::{Client, Frame, request, response};
use mq_tests::{Cluster, TIMEOUT, block_on, wait_for};
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entrance {
    Mqadmin,
    Import,
    Admin,
    Console,
    /// The requests of RocketMQ's `updateTopic`.
    Remoting,
}

#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    pub kind: &'a str,
    pub queues: u32,
    /// Whether `broker_groups` are named in the request. Otherwise only the remoting entrance, which must, uses them.
    pub is_named: bool,
    pub broker_groups: &'a [&'a str],
}

impl Entrance {
    pub const ALL: [Self; 5] = [Self::Mqadmin, Self::Import, Self::Admin, Self::Console, Self::Remoting];

    /// The console's form has no field for broker groups.
    pub fn can_express(self, wanted: Wanted<'_>) -> bool {
        self != Self::Console || !wanted.is_named
    }

    /// Creates the topic, or returns the rejection. Retries while the cluster is unavailable, as an operator would.
    pub fn create(self, cluster: &Cluster, topic: &str, wanted: Wanted<'_>) -> Result<(), String> {
        let attempt = match self {
            Self::Mqadmin => mqadmin,
            Self::Import => import,
            Self::Admin => admin,
            Self::Console => console,
            Self::Remoting => remoting,
        };
        wait_for("the request is decided", TIMEOUT, || attempt(cluster, topic, wanted))
    }
}

/// `None` asks for a retry.
type Attempt = Option<Result<(), String>>;

fn run(command: &mut assert_cmd::Command) -> Attempt {
    let output = command.output().expect("failed to run");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.code() {
        Some(0) => Some(Ok(())),
        Some(2) => Some(Err(text)),
        Some(4) => None,
        code => panic!("exit code {code:?}: {text}"),
    }
}

fn mqadmin(
    cluster: &Cluster,
    topic: &str,
    Wanted { kind, queues, is_named, broker_groups }: Wanted<'_>,
) -> Attempt {
    let mut command = cluster.admin(&format!("topic create -t {topic} --type {kind} --queues {queues}"));
    if is_named {
        command.args(["--allow-several-broker-groups", "--broker-group", &broker_groups.join(",")]);
    }
    run(&mut command)
}

/// Imports a list of RocketMQ's, or an export of RaftMQ's if the request has to name several broker groups.
fn import(
    cluster: &Cluster,
    topic: &str,
    Wanted { kind, queues, is_named, broker_groups }: Wanted<'_>,
) -> Attempt {
    let mut command = cluster.admin("importMetadata -");
    let mut file = json!([{
        "topicName": topic, "readQueueNums": queues, "writeQueueNums": queues, "attributes": { "+message.type": kind },
    }]);
    if is_named {
        command.args(["--broker-group", &broker_groups.join(",")]);
    }
    if is_named && broker_groups.len() > 1 {
        let copy = |group| json!({ "broker_group": group, "queues": queues, "write_queues": queues, "permission": 6 });
        let topics = json!([{ "name": topic, "type": kind, "copies": Vec::from_iter(broker_groups.iter().map(copy)) }]);
        file = json!({ "format": "raftmq-metadata", "version": 1, "topics": topics });
    }
    run(command.write_stdin(file.to_string()))
}

fn admin(
    cluster: &Cluster,
    topic: &str,
    Wanted { kind, queues, is_named, broker_groups }: Wanted<'_>,
) -> Attempt {
    let request = PutTopicRequest {
        name: topic.to_owned(),
        queues: Some(queues),
        message_type: topic_type::parse(kind),
        allow_several_broker_groups: is_named,
        ..Default::default()
    };
    let names = broker_groups.iter().map(|name| (*name).to_owned());
    let scope = if is_named { Scope::Named(names.collect()) } else { Scope::Default };
    let connect = || cluster.client().build().expect("a client").admin().timeout(TIMEOUT);
    match block_on(async { connect().create_topic(request, &scope).await }) {
        Ok(_) => Some(Ok(())),
        Err(error) if matches!(error.cause(), AdminError::Unavailable(_)) => None,
        Err(error) => Some(Err(error.to_string())),
    }
}

fn console(cluster: &Cluster, topic: &str, Wanted { kind, queues, .. }: Wanted<'_>) -> Attempt {
    let (form, mut page) = (format!("topic={topic}&type={kind}&queues={queues}"), String::new());
    let mut stream = TcpStream::connect(cluster.address("b2", "admin")).expect("connects");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let head = "POST /topics/new HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
                Content-Type: application/x-www-form-urlencoded";
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{form}", form.len()).expect("sends");
    stream.read_to_string(&mut page).expect("a response");
    match page.split(' ').nth(1).expect("a status") {
        "303" => Some(Ok(())),
        "429" | "503" | "504" => None,
        _ => Some(Err(page)),
    }
}

fn remoting(
    cluster: &Cluster,
    topic: &str,
    Wanted { kind, queues, broker_groups, .. }: Wanted<'_>,
) -> Attempt {
    let call =
        |address: &str, frame| block_on(async { Client::connect(address).await?.call(frame).await }).ok();
    let brokers: Value =
        call(&cluster.address("n1", "api"), Frame::request(request::GET_BROKER_CLUSTER_INFO))?.json().ok()?;
    for group in broker_groups {
        let update = Frame::request(request::UPDATE_AND_CREATE_TOPIC).with("topic", topic).with("perm", 6);
        let update = update.with("readQueueNums", queues).with("writeQueueNums", queues);
        let address = brokers["brokerAddrTable"][group]["brokerAddrs"]["0"].as_str()?;
        let response = call(address, update.with("attributes", format!("+message.type={kind}")))?;
        match response.code {
            response::SUCCESS => {}
            response::SERVICE_NOT_AVAILABLE | response::SYSTEM_BUSY | response::SYSTEM_ERROR => return None,
            _ => return Some(Err(response.remark.to_string())),
        }
    }
    Some(Ok(()))
}
