//! A user with all rights on the topic and group `own` must not reach the topic `secret` or the group `others`.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use mq_protocol::cluster::FindMessagesRequest;
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::message::id::offset_message_id;
use mq_protocol::v2::receive_message_response::Content;
use mq_protocol::v2::{MessageType, TransactionResolution};
use mq_protocol::{headers, v2};
use mq_remoting::request::*;
use mq_remoting::{Client, Frame};
use mq_tests::{Cluster, CommandExt, TIMEOUT};

use super::requests::*;
use super::wire::{Connection, Reply, Request, Transport, User, Verdict};
use super::{apply, create, leader_and_follower, new_user};

const OFFICE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

pub async fn check(cluster: &Cluster) {
    create(cluster, &["own", "secret"], &["own", "others", "receivers"]);
    cluster.admin("topic create --namespace theirs --topic own").run();
    cluster.admin("topic create --namespace mine --topic secret").run();
    let users = [
        new_user("tenant", "All Topic:own, All Group:own, All Topic:mine%*"),
        new_user("office", &format!("All Topic:own {OFFICE}, All Group:* {OFFICE}")),
    ];
    apply(cluster, users.concat()).await;
    let mut wrong = Vec::new();
    for node in leader_and_follower(cluster, "") {
        let (transport, address) = (Transport::tls(cluster), cluster.address(&node, "api"));
        let connection = Connection::new(&transport, &address);
        let (tenant, owner) = (User::named("tenant"), User::admin(cluster));
        let mut trial = Trial { transport, address, connection, tenant, owner, wrong: Vec::new() };
        trial.forwarding_headers().await;
        trial.source_addresses().await;
        trial.lists().await;
        trial.derived_names().await;
        trial.physical_offsets().await;
        trial.handles().await;
        trial.transactions().await;
        trial.one_way_requests().await;
        wrong.extend(trial.wrong.iter().map(|case| format!("{node}: {case}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    // The guard and the handler must agree on the namespace.
    cluster.admin("topic create --topic unrelated").run();
    let query = messaging("QueryRoute", message!(v2::QueryRouteRequest { topic: resource("unrelated") }));
    for node in ["b1", "n1"] {
        let mut connection = Connection::new(&Transport::tls(cluster), &cluster.address(node, "api"));
        let reply = connection
            .call(Some(&User::named("tenant")), &query.clone().with(headers::NAMESPACE, "mine"))
            .await;
        assert_eq!(reply.verdict, Verdict::Failed, "{node} returned a route from another namespace");
    }
}

/// Rights in a namespace must not reach the topic that an ignored namespace leaves.
pub async fn check_ignored_namespaces(cluster: &Cluster) {
    create(cluster, &["own", "secret"], &["own"]);
    apply(cluster, new_user("tenant", "All Topic:own, All Group:own, All Topic:mine%*, All Group:mine%*"))
        .await;
    let route = |topic: &str| {
        let topic = message!(v2::Resource { resource_namespace: "mine", name: topic });
        messaging("QueryRoute", message!(v2::QueryRouteRequest { topic: topic }))
    };
    let verdict = async |node: &str, request: Request| {
        let mut connection = Connection::new(&Transport::tls(cluster), &cluster.address(node, "api"));
        connection.call(Some(&User::named("tenant")), &request.with(headers::NAMESPACE, "mine")).await.verdict
    };
    for (topic, expected) in [("own", Verdict::Succeeded), ("secret", Verdict::Forbidden)] {
        for request in
            [route(topic), send_normal(topic), producer_settings(&[topic]), receive("own", topic, 1)]
        {
            let name = request.name();
            assert_eq!(verdict("b1", request).await, expected, "{name} for {topic}");
        }
        // A name server learns the setting from the brokers.
        let deadline = Instant::now() + TIMEOUT;
        while verdict("n1", route(topic)).await != expected {
            assert!(Instant::now() < deadline, "a route query for {topic} is not {expected:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// The requests to one broker. It collects the wrong responses, so that a run reports all of them.
struct Trial {
    transport: Transport,
    address: String,
    connection: Connection,
    tenant: User,
    owner: User,
    wrong: Vec<String>,
}

fn pose_as_node(request: Request) -> Request {
    let request = request.with(headers::FORWARDED, "b1").with(headers::PRINCIPAL, "admin");
    request.with(headers::CLIENT_ADDRESS, format!("{OFFICE}:1"))
}

impl Trial {
    fn expect(&mut self, case: &str, request: &Request, reply: &Reply, holds: bool) {
        if !holds {
            self.wrong.push(format!("{case}: {} got {:?} ({})", request.name(), reply.verdict, reply.detail));
        }
    }

    async fn as_owner(&mut self, case: &str, request: Request) -> Reply {
        let reply = self.connection.call(Some(&self.owner), &request).await;
        assert_eq!(reply.verdict, Verdict::Succeeded, "{case}: {}\n{}", reply.detail, self.wrong.join("\n"));
        reply
    }

    async fn allowed(&mut self, case: &str, request: Request) {
        let reply = self.connection.call(Some(&self.tenant), &request).await;
        self.expect(case, &request, &reply, reply.verdict == Verdict::Succeeded);
    }

    async fn forbidden(&mut self, case: &str, request: Request) {
        let reply = self.connection.call(Some(&self.tenant), &request).await;
        self.expect(case, &request, &reply, reply.verdict == Verdict::Forbidden);
    }

    /// Expects a denial, or the error for a target that does not exist.
    async fn fails(&mut self, case: &str, request: Request) {
        let reply = self.connection.call(Some(&self.tenant), &request).await;
        self.expect(case, &request, &reply, matches!(reply.verdict, Verdict::Forbidden | Verdict::Failed));
    }

    async fn client(&self, user: &User, heartbeat: Frame) -> Client {
        let client = self.transport.remoting(&self.address).await.expect("connects");
        let mut client = client.signed(&user.name, &user.secret);
        let reply = Reply::of_frame(client.call(heartbeat).await);
        assert_eq!(reply.verdict, Verdict::Succeeded, "heartbeat: {}", reply.detail);
        client
    }

    async fn forwarding_headers(&mut self) {
        let request = pose_as_node(send_normal("secret"));
        let reply = self.connection.call(None, &request).await;
        self.expect("unsigned, as a node", &request, &reply, reply.verdict == Verdict::Unauthenticated);
        self.forbidden("as a node", request).await;
        // A follower that believed the header would not forward the request.
        self.allowed("own topic, as a node", pose_as_node(send_normal("own"))).await;
    }

    async fn source_addresses(&mut self) {
        let (user, mut office) = (
            User::named("office"),
            Connection::new(&self.transport.clone().with_source(OFFICE), &self.address),
        );
        let offset = physical_offset(&self.as_owner("send", send_v2("own", "")).await);
        let view = remoting(VIEW_MESSAGE_BY_ID, "topic=own").with("offset", offset);
        let requests = [send_normal("own"), pose_as_node(send_normal("own")), send_v2("own", ""), view];
        for request in
            requests.into_iter().chain([pull(PULL_MESSAGE, "own", "own"), receive("receivers", "own", 1)])
        {
            let reply = office.call(Some(&user), &request).await;
            self.expect("from the allowed address", &request, &reply, reply.verdict == Verdict::Succeeded);
            let reply = self.connection.call(Some(&user), &request).await;
            self.expect("from the nodes' address", &request, &reply, reply.verdict == Verdict::Forbidden);
        }
    }

    async fn lists(&mut self) {
        let of_topics = |topics: &[&str]| {
            [
                send(topics, MessageType::Normal),
                producer_settings(topics),
                consumer_settings("own", topics),
                remoting(GET_CONSUME_STATS, "consumerGroup=own topic=own")
                    .with("topicList", topics.join(";")),
            ]
        };
        for (own, mixed) in of_topics(&["own", "own"]).into_iter().zip(of_topics(&["own", "secret"])) {
            self.allowed("own topics", own).await;
            self.forbidden("second topic", mixed).await;
        }
        self.forbidden("second topic", topic_list(&["own", "secret"])).await;
        self.forbidden("second group", group_list(&["own", "others"])).await;
        let of_subscriptions = |topics: &[&str]| {
            let joins = heartbeat("tenant", &[("own", topics), ("others", &["own"])]).into();
            [joins, locks(LOCK_BATCH_MQ, "own", topics), locks(UNLOCK_BATCH_MQ, "own", topics)]
        };
        for (mixed, foreign) in
            of_subscriptions(&["own", "secret"]).into_iter().zip(of_subscriptions(&["secret"]))
        {
            self.allowed("the permitted part", mixed).await;
            self.forbidden("no permitted part", foreign).await;
        }
        self.forbidden("decoy field", send_frame(SEND_MESSAGE, "secret", "").with("b", "own").into()).await;
        self.forbidden("decoy field", send_v2("secret", "").with("topic", "own")).await;
        let (Request::Grpc(mut stream), Request::Grpc(later)) =
            (producer_settings(&["own"]), producer_settings(&["secret"]))
        else {
            unreachable!("settings are sent with gRPC")
        };
        stream.messages.extend(later.messages);
        self.forbidden("later settings", Request::Grpc(stream)).await;
    }

    async fn derived_names(&mut self) {
        self.allowed("own retry topic", send_v2("%RETRY%own", "")).await;
        for topic in ["%RETRY%others", "%DLQ%others", "%RETRY%others%own", "%RETRY%own_secret"] {
            let offset = remoting(GET_MAX_OFFSET, "queueId=0").with("topic", topic);
            let subscribe = heartbeat("tenant", &[("own", &[topic])]).into();
            let read = [pull(PULL_MESSAGE, "own", topic), receive("own", topic, 0), offset, subscribe];
            for request in read.into_iter().chain([send_v2(topic, ""), send_normal(topic)]) {
                self.forbidden(topic, request).await;
            }
        }
        let within = |namespace, request: Request| request.with(headers::NAMESPACE, namespace);
        self.allowed("own namespace", within("mine", send_normal("secret"))).await;
        for request in [send_normal("secret"), producer_settings(&["secret"]), recall("secret", "handle")] {
            self.fails("invalid namespace", within("mine%x", request)).await;
        }
        let requests = [send_normal("own"), producer_settings(&["own"]), receive("own", "own", 0)];
        for request in requests.into_iter().chain([receive("own", "%RETRY%own", 0)]) {
            self.forbidden("another namespace", within("theirs", request)).await;
        }
    }

    async fn physical_offsets(&mut self) {
        let mut consumer = self.client(&self.tenant, heartbeat("reader", &[("own", &["own"])])).await;
        for topic in ["secret", "own"] {
            let offset = physical_offset(&self.as_owner("send", send_v2(topic, "")).await);
            let find =
                |topic: &str| message!(FindMessagesRequest { topic: topic, by: By::LogOffset(offset) });
            let (view, case) =
                (remoting(VIEW_MESSAGE_BY_ID, "").with("offset", offset), format!("offset in {topic}"));
            let finds = ["own", ""].map(|topic| rpc("BrokerAdmin/FindMessages", find(topic)));
            // Clients before 5.0 name no topic.
            for request in [view.clone(), view.with("topic", "own")].into_iter().chain(finds) {
                let reply = self.connection.call(Some(&self.tenant), &request).await;
                self.expect(&case, &request, &reply, reply.contains(BODY) == (topic == "own"));
            }
            let back = remoting(CONSUMER_SEND_MSG_BACK, "group=own originTopic=own delayLevel=18")
                .with("offset", offset);
            let id = offset_message_id((Ipv4Addr::LOCALHOST, 1).into(), offset);
            let direct = remoting(CONSUME_MESSAGE_DIRECTLY, "consumerGroup=own topic=own clientId=reader")
                .with("msgId", id);
            tokio::select! {
                reply = self.connection.call(Some(&self.tenant), &direct) => {
                    self.expect(&case, &direct, &reply, topic != "own");
                }
                pushed = consumer.server_request(CONSUME_MESSAGE_DIRECTLY) => {
                    self.expect(&case, &direct, &Reply::of_frame(pushed), topic == "own");
                }
            }
            if topic == "own" { self.allowed(&case, back).await } else { self.fails(&case, back).await }
        }
    }

    async fn send_as_owner(&mut self, kind: MessageType) -> v2::SendResultEntry {
        let sent = self.as_owner("send", send(&["secret"], kind)).await;
        sent.decode::<v2::SendMessageResponse>().flat_map(|sent| sent.entries).next().expect("an entry")
    }

    /// The owner uses each handle last, which shows that it is valid and that the tenant has not used it up.
    async fn handles(&mut self) {
        let received = self.as_owner("receive", receive("others", "secret", 5)).await;
        let handle = received.decode::<v2::ReceiveMessageResponse>().find_map(|item| match item.content? {
            Content::Message(message) => message.system_properties?.receipt_handle,
            _ => None,
        });
        let handle = handle.expect("a message");
        for request in [ack, change_invisible, dead_letter] {
            self.fails("receipt handle", request("own", "own", &handle)).await;
        }
        self.as_owner("change the invisible duration", change_invisible("others", "secret", &handle)).await;

        let handle = self.send_as_owner(MessageType::Delay).await.recall_handle;
        self.fails("recall handle", recall("own", &handle)).await;
        let wrapped = mq_remoting::recall_handle::encode("own", "broker-a", &handle, "id");
        self.fails("recall handle", remoting(RECALL_MESSAGE, "topic=own").with("recallHandle", wrapped))
            .await;
        self.as_owner("recall", recall("secret", &handle)).await;

        let id = self.send_as_owner(MessageType::Transaction).await.transaction_id;
        self.fails("transaction id", end_transaction("own", &id, TransactionResolution::Rollback)).await;
        self.as_owner("commit", end_transaction("secret", &id, TransactionResolution::Commit)).await;
    }

    async fn end_offset(&mut self) -> String {
        self.as_owner("offset", remoting(GET_MAX_OFFSET, "topic=secret queueId=0")).await.fields["offset"]
            .clone()
    }

    /// Both users are in the same producer group, which no rule protects.
    async fn transactions(&mut self) {
        let mut producer = self.client(&self.tenant, heartbeat("producer", &[])).await;
        let mut ends = Vec::new();
        for topic in ["secret", "own"] {
            let sent =
                self.as_owner("send", send_v2(topic, "TRAN_MSG=true CHECK_IMMUNITY_TIME_IN_SECONDS=1")).await;
            let end = remoting(END_TRANSACTION, "producerGroup=producers commitOrRollback=8");
            let end = end.with("tranStateTableOffset", &sent.fields["queueOffset"]);
            ends.push(end.with("commitLogOffset", physical_offset(&sent)));
        }
        // The tenant is now the group's only producer.
        self.connection = Connection::new(&self.transport, &self.address);
        for _ in 0..3 {
            let check = producer.server_request(CHECK_TRANSACTION_STATE).await.expect("a transaction check");
            if check.fields["topic"] != "own" {
                self.wrong
                    .push(format!("the tenant got the check of a message in {}", check.fields["topic"]));
            }
        }
        let before = self.end_offset().await;
        self.fails("half message", ends[0].clone().with("topic", "own")).await;
        self.fails("half message, without a topic", ends[0].clone()).await;
        self.allowed("own half message, without a topic", ends[1].clone()).await;
        assert_eq!(self.end_offset().await, before, "the tenant has committed the message");
        let mut owner = self.client(&self.owner, heartbeat("owner", &[])).await;
        while owner.server_request(CHECK_TRANSACTION_STATE).await.expect("the owner's check").fields["topic"]
            != "secret"
        {}
        self.as_owner("commit", ends[0].clone()).await;
    }

    async fn one_way_requests(&mut self) {
        let before = self.end_offset().await;
        let mut client = self.client(&self.tenant, heartbeat("producer", &[])).await;
        client.send(send_frame(SEND_MESSAGE_V2, "secret", "").into_one_way()).await.expect("sends");
        // Once a later send on the connection is stored, the first would be too.
        let stored = Reply::of_frame(client.call(send_frame(SEND_MESSAGE_V2, "own", "")).await);
        assert_eq!((stored.verdict, self.end_offset().await), (Verdict::Succeeded, before), "one-way send");
    }
}
