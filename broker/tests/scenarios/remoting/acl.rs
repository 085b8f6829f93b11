//! Users and rules between the name servers and a broker: RocketMQ's commands, outages and the copy on disk.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use mq_auth::{Actions, AuthMode, Guard, Requirement};
use mq_namesrv::NameServer;
use mq_node::ChannelPool;
use mq_node::tls::NodeTls;
use mq_protocol::cluster::acl_admin_client::AclAdminClient;
use mq_protocol::cluster::acl_change::{Change, CreateUser, DeleteUser};
use mq_protocol::cluster::{AclChange, ChangeAclRequest, Secret, UserType};
use mq_protocol::names::NODE_CERTIFICATE_NAME;
use mq_remoting::request::{
    AUTH_CREATE_ACL, AUTH_CREATE_USER, AUTH_DELETE_ACL, AUTH_DELETE_USER, AUTH_GET_ACL, AUTH_GET_USER,
    AUTH_LIST_ACL, AUTH_LIST_USER, AUTH_UPDATE_ACL, AUTH_UPDATE_USER,
};
use mq_remoting::{Frame, request, response};
use serde_json::{Value, json};

use super::members::body;
use super::support::{bodies, connect, ok, pull, send};
use crate::node_tls::certificates;
use crate::support::{Cluster, OK, wait_until};

const SECRET: &str = "hunter2";

impl Cluster {
    /// Starts name servers and configures a broker, all with `auth.mode = "required"`. The listener is the broker's first
    /// name server, which never responds.
    async fn secured(count: usize) -> (Self, TcpListener) {
        let mut cluster = Self::plan(1, count).await;
        let (broker, hung) = (&mut cluster.configs[0], TcpListener::bind("127.0.0.1:0").expect("a port"));
        broker.node_tls = certificates(cluster.env.dir.path(), NODE_CERTIFICATE_NAME);
        broker.auth.mode = AuthMode::Required;
        broker.name.members.insert(0, hung.local_addr().expect("an address").to_string());
        for config in &mut cluster.name_configs {
            (config.auth.mode, config.node_tls) = (AuthMode::Required, broker.node_tls.clone());
        }
        cluster.start_name_servers(count).await;
        (cluster, hung)
    }

    fn copy(&self) -> PathBuf {
        self.configs[0].data.join(".acl")
    }

    /// Creates or deletes a Super user, as a node.
    async fn set(&self, user: &str, exists: bool) {
        let secret = Some(Secret { value: SECRET.into() });
        let create = CreateUser { secret, r#type: UserType::Super.into(), replace: false };
        let change =
            Some(if exists { Change::CreateUser(create) } else { Change::DeleteUser(DeleteUser {}) });
        let request = ChangeAclRequest {
            changes: vec![AclChange { user: user.into(), change }],
            request_id: format!("{user} {exists}").into(),
        };
        let pool = ChannelPool::new(NodeTls::new(&self.configs[0].node_tls).expect("certificates"));
        let mut client = AclAdminClient::new(pool.get(&self.name_configs[0].api_listen).expect("an address"));
        wait_until("the change is applied", async || {
            let response = client.change_acl(request.clone()).await;
            response
                .is_ok_and(|response| response.into_inner().result.is_some_and(|result| result.code == OK))
        })
        .await;
    }
}

fn admits(guard: &Guard, user: &str) -> bool {
    guard.permits(&guard.caller(user, None), &Requirement::cluster(Actions::GET))
}

#[tokio::test(flavor = "multi_thread")]
async fn rocketmq_commands_manage_users_and_rules() {
    let (mut cluster, _hung) = Cluster::secured(1).await;
    let broker = cluster.start_broker(0).await;
    cluster.set("admin", true).await;
    wait_until("the broker has the user", async || admits(broker.guard(), "admin")).await;
    let client = &mut connect(&cluster.configs[0]).await.signed("admin", SECRET);
    let user = |code, body: Value| Frame::request(code).with("username", "app").with_json(&body);
    let subject = |code| Frame::request(code).with("subject", "User:app");
    let rule = |code, resource: &str, action: &str| {
        let entry = json!({ "resource": resource, "actions": [action], "decision": "allow" });
        subject(code).with_json(&json!({ "subject": "User:app", "policies": [{ "entries": [entry] }] }))
    };
    let listed = |resource: &str| {
        let entry = json!({ "resource": resource, "actions": ["Sub"], "sourceIps": [], "decision": "Allow" });
        json!({ "subject": "User:app", "policies": [{ "policyType": "Custom", "entries": [entry] }] })
    };
    let app = |status: &str| json!({ "username": "app", "userType": "Normal", "userStatus": status });
    let (none, denied, invalid) = (|| Ok(Value::Null), response::NO_PERMISSION, response::INVALID_PARAMETER);
    for (request, expected) in [
        (user(AUTH_GET_USER, json!({})), none()),
        (user(AUTH_UPDATE_USER, json!({ "userType": "Super" })), Err(denied)),
        (subject(AUTH_GET_ACL), Err(denied)),
        (user(AUTH_CREATE_USER, json!({ "password": 2_718_281 })), Err(invalid)),
        (user(AUTH_CREATE_USER, json!({ "password": SECRET, "userType": "root" })), Err(invalid)),
        (user(AUTH_CREATE_USER, json!({ "password": SECRET, "userStatus": "disable" })), none()),
        (user(AUTH_CREATE_USER, json!({ "password": "other" })), Err(denied)),
        (user(AUTH_GET_USER, json!({})), Ok(app("disable"))),
        (user(AUTH_UPDATE_USER, json!({ "password": "", "userStatus": "Enable" })), none()),
        (Frame::request(AUTH_LIST_USER).with("filter", "pp"), Ok(json!([app("enable")]))),
        (rule(AUTH_CREATE_ACL, "Topic:a", "Publish"), Err(invalid)),
        (rule(AUTH_CREATE_ACL, "Topic:a", "Pub"), none()),
        (rule(AUTH_UPDATE_ACL, "topic:a", "Sub"), none()),
        (rule(AUTH_CREATE_ACL, "Group:g", "Sub"), none()),
        (Frame::request(AUTH_LIST_ACL).with("resourceFilter", "Topic"), Ok(json!([listed("Topic:a")]))),
        (Frame::request(AUTH_LIST_ACL).with("subjectFilter", "admin"), none()),
        (subject(AUTH_DELETE_ACL).with("resource", "Topic:a"), none()),
        (subject(AUTH_GET_ACL), Ok(listed("Group:g"))),
        (subject(AUTH_DELETE_ACL), none()),
        (subject(AUTH_GET_ACL), none()),
        (user(AUTH_DELETE_USER, json!({})), none()),
        (user(AUTH_GET_USER, json!({})), none()),
    ] {
        // The tools send each request to every broker.
        for _ in 0..2 {
            let response = client.call(request.clone()).await.expect("a response");
            let body = serde_json::from_slice(&response.body).unwrap_or(Value::Null);
            let found = if response.code == 0 { Ok(body) } else { Err(response.code) };
            assert_eq!(found, expected, "{}: {}", request.code, response.remark);
            assert!(!response.remark.contains(SECRET) && !response.remark.contains("2718281"));
        }
    }
    let legacy =
        async || client.call(Frame::request(50)).await.expect("a response").remark.contains("createAcl");
    wait_until("a request of RocketMQ 4 is rejected with advice", legacy).await;
    broker.stop().await;

    cluster.configs[0].auth.mode = AuthMode::Off;
    let broker = cluster.start_broker(0).await;
    let unchecked =
        connect(&cluster.configs[0]).await.call(user(AUTH_CREATE_USER, json!({ "password": "s" }))).await;
    assert_eq!(unchecked.expect("a response").code, denied, "the broker must not lend its identity");
    broker.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_subscription_does_not_stop_a_permitted_one() {
    let (mut cluster, _hung) = Cluster::secured(1).await;
    let broker = cluster.start_broker(0).await;
    cluster.set("admin", true).await;
    wait_until("the broker has the user", async || admits(broker.guard(), "admin")).await;
    wait_until("the broker is ready", async || broker.readiness()().ready).await;
    let admin = &mut connect(&cluster.configs[0]).await.signed("admin", SECRET);
    for topic in ["open", "secret"] {
        let create = Frame::request(request::UPDATE_AND_CREATE_TOPIC).with("topic", topic).with("perm", 6);
        ok(admin, create.with("readQueueNums", 1).with("writeQueueNums", 1)).await;
        ok(admin, send(topic, 0, topic, &[])).await;
    }
    let user = json!({ "password": SECRET });
    ok(admin, Frame::request(AUTH_CREATE_USER).with("username", "app").with_json(&user)).await;
    let entries = ["Topic:open", "Group:g", "Group:h"]
        .map(|resource| json!({ "resource": resource, "actions": ["Sub"], "decision": "allow" }));
    let rules = json!({ "subject": "User:app", "policies": [{ "entries": entries }] });
    ok(admin, Frame::request(AUTH_CREATE_ACL).with("subject", "User:app").with_json(&rules)).await;
    let (guard, open) = (broker.guard(), Requirement::USER.topic("", "open", Actions::SUB));
    wait_until("the broker has the rules", async || guard.permits(&guard.caller("app", None), &open)).await;

    let consumer = |group: &str, topics: &[&str]| {
        let subscriptions: Value = topics.iter().map(|topic| json!({ "topic": topic })).collect();
        json!({ "groupName": group, "subscriptionDataSet": subscriptions })
    };
    let heartbeat = |consumers: &[Value]| {
        Frame::request(request::HEART_BEAT)
            .with_json(&json!({ "clientID": "a", "consumerDataSet": consumers }))
    };
    let all = [
        consumer("g", &["secret", "open"]),
        consumer("h", &["secret", "%RETRY%h"]),
        consumer("i", &["open"]),
    ];
    let app = &mut connect(&cluster.configs[0]).await.signed("app", SECRET);
    assert_eq!(app.call(heartbeat(&all[1..])).await.expect("a response").code, response::NO_PERMISSION);
    let remark = ok(app, heartbeat(&all)).await.remark;
    assert!(remark.contains("no permission to Sub Topic:secret"), "{remark}");
    let view = broker.groups().only().expect("one group").open().expect("open").view.clone();
    let member = view.member(&view.group("", "g").expect("the group"), "a").expect("a member");
    assert!(member.registration.subscriptions.iter().map(|one| &one.topic).eq(["open"]));
    assert!(view.group("", "h").is_none() && view.group("", "i").is_none());
    assert_eq!(bodies(&ok(app, pull("g", "open", 0, 0, 0).with("sysFlag", 0)).await), ["open"]);
    assert_eq!(
        app.call(pull("g", "secret", 0, 0, 0)).await.expect("a response").code,
        response::NO_PERMISSION
    );

    let queues =
        ["secret", "open"].map(|topic| json!({ "topic": topic, "brokerName": "broker-a", "queueId": 0 }));
    let locks = json!({ "consumerGroup": "g", "clientId": "a", "mqSet": queues });
    let locked = ok(app, Frame::request(request::LOCK_BATCH_MQ).with_json(&locks)).await;
    assert_eq!(body(&locked)["lockOKMQSet"], json!(queues[1..]));
    broker.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::disallowed_methods, reason = "tests write fixture files directly")]
async fn copy_bridges_outages_and_never_restores_a_revoked_user() {
    let (mut cluster, _hung) = Cluster::secured(1).await;
    let broker = cluster.start_broker(0).await;
    for user in ["admin", "first", "second"] {
        cluster.set(user, true).await;
    }
    wait_until("the broker has the users", async || admits(broker.guard(), "second")).await;
    broker.stop().await;
    assert_eq!(std::fs::metadata(cluster.copy()).expect("a copy").permissions().mode() & 0o777, 0o600);

    // An outdated copy is replaced. One that cannot be replaced is deleted, and written again later.
    cluster.set("first", false).await;
    let broker = cluster.start_broker(0).await;
    wait_until("the copy is current", async || {
        std::fs::read(cluster.copy()).is_ok_and(|bytes| !bytes.windows(5).any(|name| name == b"first"))
    })
    .await;
    let obstacle = cluster.copy().with_extension("tmp");
    std::fs::create_dir(&obstacle).expect("created");
    cluster.set("second", false).await;
    wait_until("the copy is deleted", async || !cluster.copy().exists() && !admits(broker.guard(), "second"))
        .await;
    std::fs::remove_dir(&obstacle).expect("removed");
    wait_until("the copy is written again", async || cluster.copy().exists()).await;
    broker.stop().await;

    cluster.stop().await;
    let good = std::fs::read(cluster.copy()).expect("a copy");
    let mut flipped = good.clone();
    *flipped.last_mut().expect("not empty") ^= 0x80;
    // Version 1 of the format, with the Super user `admin` whose secret is `s`, at revision 7.
    let body = b"\x12\x01d\x1a\x12\x08\x07\x12\x0e\x0a\x05admin\x12\x03\x0a\x01s\x18\x01";
    let fixture = |version: u8| [&[version, 0][..], &crc32c::crc32c(body).to_le_bytes(), body].concat();
    for (bytes, is_used) in
        [(flipped, false), (Vec::new(), false), (fixture(2), false), (fixture(1), true), (good, true)]
    {
        std::fs::write(cluster.copy(), bytes).expect("written");
        let broker = cluster.start_broker(0).await;
        assert_eq!(["admin", "second"].map(|user| admits(broker.guard(), user)), [is_used, false]);
        broker.kill().await;
    }

    // Rebuilt name servers replace the copy only once they have a user.
    std::fs::remove_dir_all(&cluster.name_configs[0].data).expect("removed");
    cluster.start_name_servers(1).await;
    wait_until("the name server is ready", async || cluster.name_servers[0].readiness()().ready).await;
    let broker = cluster.start_broker(0).await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(admits(broker.guard(), "admin"));
    cluster.set("new", true).await;
    wait_until("the broker has the new user", async || admits(broker.guard(), "new")).await;
    assert!(!admits(broker.guard(), "admin"));
    ok(&mut connect(&cluster.configs[0]).await.signed("new", SECRET), Frame::request(AUTH_LIST_USER)).await;
    broker.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_server_without_quorum_never_returns_to_an_older_table() {
    let (mut cluster, _hung) = Cluster::secured(3).await;
    cluster.set("app", true).await;
    wait_until("the user is installed", async || admits(cluster.name_servers[0].guard(), "app")).await;
    cluster.stop().await;
    cluster.start_name_servers(1).await;
    wait_until("the checkpoint is installed", async || admits(cluster.name_servers[0].guard(), "app")).await;

    cluster.start_name_servers(3).await;
    cluster.set("app", false).await;
    wait_until("the user is revoked", async || !admits(cluster.name_servers[0].guard(), "app")).await;
    futures::future::join_all(cluster.name_servers.drain(..).map(NameServer::kill)).await;
    cluster.start_name_servers(1).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!admits(cluster.name_servers[0].guard(), "app"), "the deletion is only in the log");

    cluster.start_name_servers(3).await;
    cluster.set("admin", true).await;
    wait_until("the table is installed", async || admits(cluster.name_servers[0].guard(), "admin")).await;
    cluster.stop().await;
}
