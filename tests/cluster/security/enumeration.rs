//! Tries every RPC and request code on every port of a leader and a follower, with wrong and right credentials.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use mq_protocol::cluster::acl_change::{Change, UpdateUser};
use mq_protocol::cluster::{AclChange, UserType};
use mq_protocol::shape;
use mq_remoting::request;
use mq_tests::{Cluster, CommandExt, block_on, read};

use super::requests::{physical_offset, remoting, send_v2};
use super::table::{self, Need};
use super::wire::{Connection, Request, Rpc, SECRET_PREFIX, Transport, User, Verdict};
use super::{admin, apply, change, create, leader_and_follower, new_user};

#[test]
fn every_rpc_and_request_code_has_a_row() {
    let rows: BTreeSet<_> = table::rows(0).iter().map(|(_, request)| request.name()).collect();
    let all = shape::paths().chain(request::ALL.iter().map(|(_, name)| *name));
    let missing: Vec<_> = all.filter(|name| !rows.contains(*name)).collect();
    assert!(missing.is_empty(), "state the permission of {missing:?} in tests/cluster/security/table.rs");
}

#[test]
fn every_request_needs_its_permission_on_every_port() {
    // With the VIP channel, the broker group has ports of its own and the API port belongs to none.
    let cluster = Cluster::builder().secure().set("remoting.vip_channel", "true").start();
    create(&cluster, &["orders", "old"], &["readers", "receivers", "old"]);
    cluster.admin("updateKvConfig --namespace app --key old --value 1").run();
    let (ports, transports) = (ports(&cluster), transports(&cluster));
    block_on(async {
        let port = ports.iter().find(|port| port.kind == Kind::Remoting).expect("a remoting port");
        let mut connection = Connection::new(&Transport::tls(&cluster), &port.address);
        let sent = connection.call(Some(&User::admin(&cluster)), &send_v2("orders", "")).await;
        let mut rows = table::rows(physical_offset(&sent));
        let path = "/raftmq.cluster.v1.BrokerAdmin/Unknown".to_owned();
        let unknown = Rpc { path, messages: vec![Default::default()], headers: Vec::new() };
        rows.extend([Request::Grpc(unknown), remoting(9_999, "")].map(|request| (Need::Unserved, request)));

        let mut users = Users::default();
        let attempts: Vec<_> =
            rows.iter().flat_map(|(need, request)| users.attempts(*need, request)).collect();
        apply(&cluster, users.changes()).await;
        let (allowed, denied): (Vec<_>, Vec<_>) =
            attempts.iter().partition(|one| one.expected == Expected::Served);

        let before = state(&cluster).await;
        let mut wrong = run(&ports, &transports, &denied).await;
        let after = state(&cluster).await;
        wrong.extend(run(&ports, &transports, &allowed).await);
        assert!(wrong.is_empty(), "wrong responses:\n{}", wrong.join("\n"));
        assert_eq!(before, after, "a rejected request had an effect");
        let after = state(&cluster).await;
        let unchanged: Vec<_> =
            before.iter().filter(|(part, text)| **part != CLIENTS && after[*part] == **text).collect();
        assert!(unchanged.is_empty(), "the comparison misses the effect of accepted requests: {unchanged:?}");
    });
}

#[test]
fn anonymous_access_leaves_the_users_the_members_and_the_console_protected() {
    let builder = Cluster::builder().secure().set("console.enabled", "true");
    let cluster = builder.set("remoting.vip_channel", "true").prepare();
    for node in cluster.nodes() {
        let plaintext =
            |text: &str| text.replace("[tls]\nmode = \"required\"", "[tls]\nmode = \"permissive\"");
        cluster.edit_config(&node, |text| format!("allow_anonymous = true\n{}", plaintext(text)));
    }
    cluster.start_all();
    create(&cluster, &["orders", "old"], &["readers", "receivers", "old"]);
    let (ports, transports) = (ports(&cluster), transports(&cluster));
    block_on(async {
        apply(&cluster, Users::default().changes()).await;
        let port = ports.iter().find(|port| port.kind == Kind::Remoting).expect("a remoting port");
        let sent =
            Connection::new(&Transport::PLAINTEXT, &port.address).call(None, &send_v2("orders", "")).await;
        let rows = table::rows(physical_offset(&sent));
        let attempts =
            Vec::from_iter(rows.iter().flat_map(|(need, request)| anonymous_attempts(*need, request)));
        let (allowed, denied): (Vec<_>, Vec<_>) =
            attempts.iter().partition(|one| one.expected == Expected::Served);
        let (log, before) = (cluster.path("b1", "log"), state(&cluster).await);
        let logged = read(&log).len();
        let mut wrong = run(&ports, &transports, &allowed).await;
        assert!(!read(&log)[logged..].contains("enforced="), "a served request was logged as a denial");
        wrong.extend(run(&ports, &transports, &denied).await);
        assert!(wrong.is_empty(), "wrong responses:\n{}", wrong.join("\n"));
        assert_eq!(before["users"], state(&cluster).await["users"]);
        let (browser, console) = (Transport::tls(&cluster), cluster.address("b1", "admin"));
        for (user, status) in
            [(None, 401), (Some(User::named("unknown")), 401), (Some(User::admin(&cluster)), 200)]
        {
            assert_eq!(browser.get(&console, "/", user.as_ref()).await.expect("a response").0, status);
        }
    });
}

fn anonymous_attempts(need: Need, request: &Request) -> Vec<Attempt<'_>> {
    let is_served = match (need, request) {
        (Need::Unserved, _) => return Vec::new(),
        (Need::Super, Request::Remoting(frame)) => {
            [request::UPDATE_BROKER_CONFIG, request::UPDATE_NAMESRV_CONFIG].contains(&frame.code)
        }
        (Need::Super | Need::Node, _) | (Need::Rules("Update Cluster:local"), Request::Grpc(_)) => false,
        _ => true,
    };
    let expected = if is_served { Expected::Served } else { Expected::Unauthenticated };
    let wrong_secret = User { secret: User::named("old").secret, ..User::named("root") };
    let callers = [
        ("nobody", None, Via::Plaintext),
        ("an unknown key", Some(User::named("unknown")), Via::Tls),
        ("a wrong secret", Some(wrong_secret), Via::Plaintext),
    ];
    callers.map(|(caller, user, via)| Attempt { request, caller: caller.into(), user, via, expected }).into()
}

/// The part of the state that accepted requests change and then change back.
const CLIENTS: &str = "the client is registered";

/// Describes the state that the requests in the table change.
async fn state(cluster: &Cluster) -> BTreeMap<&'static str, String> {
    let admin = admin(cluster);
    let consumers = admin.consumers("", "readers").await.expect("the consumers").clients;
    let producers = admin.producers("", "orders").await.expect("the producers").clients;
    let is_known = consumers.iter().chain(&producers).any(|client| client.client.client_id == "tester");
    BTreeMap::from([
        ("topics", format!("{:?}", admin.topics("broker-a", true).await.expect("the topics"))),
        ("groups", format!("{:?}", admin.subscription_groups("broker-a").await.expect("the groups"))),
        ("backlog", format!("{:?}", admin.backlog("broker-a").await.expect("the backlog"))),
        (CLIENTS, is_known.to_string()),
        ("key-value store", format!("{:?}", admin.list_kv("").await.expect("the entries"))),
        ("users", format!("{:?}", admin.users().await.expect("the users"))),
    ])
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Client,
    BrokerApi,
    Remoting,
    NameApi,
    Raft,
}

struct Port {
    label: String,
    kind: Kind,
    address: String,
}

impl Kind {
    fn serves(self, request: &Request) -> bool {
        let Request::Grpc(rpc) = request else {
            return matches!(self, Self::BrokerApi | Self::Remoting | Self::NameApi);
        };
        let services = match self {
            Self::Client => "MessagingService QueueSharing",
            Self::BrokerApi => {
                "MessagingService QueueSharing BrokerAdmin ClockAdmin PlacementAdmin Forwarding Multiplexing MemberAdmin \
                 MessageAdmin ClientAdmin SettingsAdmin SubscriptionAdmin HandoverAdmin Backup"
            }
            Self::NameApi => {
                "MessagingService Registry RegistryAdmin Kv AclAdmin AclSync MemberAdmin SettingsAdmin Backup"
            }
            Self::Raft => "RaftControl RaftAppend RaftBulk",
            Self::Remoting => "",
        };
        services.split_whitespace().any(|service| rpc.path.contains(&format!(".{service}/")))
    }
}

fn ports(cluster: &Cluster) -> Vec<Port> {
    let mut ports = Vec::new();
    let mut add = |node: &str, role: &str, kind, listener: &str, offset: u16| {
        let mut address: std::net::SocketAddr = cluster.address(node, listener).parse().expect("an address");
        address.set_port(address.port() + offset);
        ports.push(Port { label: format!("{kind:?}@{role}"), kind, address: address.to_string() });
    };
    let nodes =
        leader_and_follower(cluster, "").into_iter().zip(leader_and_follower(cluster, "--nameServers"));
    for ((broker, name_server), role) in nodes.zip(["leader", "follower"]) {
        add(&broker, role, Kind::Client, "client", 0);
        add(&broker, role, Kind::BrokerApi, "api", 0);
        add(&broker, role, Kind::Raft, "raft", 0);
        // `deploy/cluster.sh` puts the first group's port 7 above the client port. Its VIP port is 2 below that.
        add(&broker, role, Kind::Remoting, "client", 7);
        add(&broker, &format!("{role}-vip"), Kind::Remoting, "client", 5);
        add(&name_server, role, Kind::NameApi, "api", 0);
        add(&name_server, &format!("name-{role}"), Kind::Raft, "raft", 0);
    }
    ports
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Via {
    Tls,
    Plaintext,
    /// The remaining ones ask for the nodes' server name.
    NoCertificate,
    CertificateWithoutNodeName,
    CertificateOfAnotherCa,
    NodeCertificate,
}

fn transports(cluster: &Cluster) -> BTreeMap<Via, Transport> {
    let (own, other) = (cluster.security_file(""), cluster.scratch("other-ca"));
    cluster.admin("createCa --dir").arg(&other).run();
    cluster.admin("createCertificate --node b1 --host localhost --dir").arg(&other).run();
    cluster.admin("createCertificate --node app --host localhost --no-node-identity --dir").arg(&own).run();
    BTreeMap::from([
        (Via::Tls, Transport::tls(cluster)),
        (Via::Plaintext, Transport::PLAINTEXT),
        (Via::NoCertificate, Transport::as_node(cluster, None)),
        (Via::CertificateWithoutNodeName, Transport::as_node(cluster, Some(&own.join("app")))),
        (Via::CertificateOfAnotherCa, Transport::as_node(cluster, Some(&other.join("b1")))),
        (Via::NodeCertificate, Transport::as_node(cluster, Some(&own.join("b1")))),
    ])
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    Served,
    Unauthenticated,
    Forbidden,
    Closed,
    /// Closed, or treated like a connection without a certificate.
    NoNode,
    Unserved,
}

struct Attempt<'a> {
    request: &'a Request,
    caller: String,
    user: Option<User>,
    via: Via,
    expected: Expected,
}

impl Attempt<'_> {
    fn applies_to(&self, port: Kind) -> bool {
        let is_grpc = matches!(self.request, Request::Grpc(_));
        match self.via {
            Via::NodeCertificate if !is_grpc || port == Kind::Client => false,
            _ if port.serves(self.request) => true,
            // One caller with all rights shows that the port really does not serve the RPC.
            _ => is_grpc && !matches!(port, Kind::Remoting | Kind::Raft) && self.caller == SUPER,
        }
    }

    fn accepts(&self, port: Kind, verdict: Verdict) -> bool {
        let is_remoting = matches!(self.request, Request::Remoting(_));
        let unauthenticated = if is_remoting { Verdict::Forbidden } else { Verdict::Unauthenticated };
        let expected = if port.serves(self.request) { self.expected } else { Expected::Unserved };
        match expected {
            // A port serves only some remoting codes, and the guard comes first.
            Expected::Served => !verdict.is_rejection() && (is_remoting || verdict != Verdict::Unsupported),
            _ if port == Kind::Raft => verdict == Verdict::Closed,
            Expected::Unauthenticated => verdict == unauthenticated,
            // The permission for a message that is named by its offset is checked where the message is.
            Expected::Forbidden
                if is_remoting && port != Kind::Remoting && verdict == Verdict::Unsupported =>
            {
                true
            }
            Expected::Forbidden if port == Kind::NameApi && verdict == Verdict::NotImplemented => true,
            Expected::Forbidden => verdict == Verdict::Forbidden,
            Expected::Closed => verdict == Verdict::Closed,
            Expected::NoNode => verdict == Verdict::Closed || verdict == unauthenticated,
            Expected::Unserved => matches!(verdict, Verdict::Unsupported | Verdict::Forbidden),
        }
    }
}

/// Makes the attempts on all ports at once, and describes the wrong responses.
async fn run(
    ports: &[Port],
    transports: &BTreeMap<Via, Transport>,
    attempts: &[&Attempt<'_>],
) -> Vec<String> {
    let on_port = async |port: &Port| {
        let (mut connections, mut wrong) = (BTreeMap::new(), Vec::new());
        for attempt in attempts.iter().filter(|attempt| attempt.applies_to(port.kind)) {
            let connect = || Connection::new(&transports[&attempt.via], &port.address);
            let connection = connections.entry(attempt.via).or_insert_with(connect);
            let reply = connection.call(attempt.user.as_ref(), attempt.request).await;
            let shows_secret = reply.detail.contains(SECRET_PREFIX)
                || (attempt.via != Via::NodeCertificate && reply.contains(SECRET_PREFIX));
            if shows_secret || !attempt.accepts(port.kind, reply.verdict) {
                let Attempt { request, caller, via, expected, .. } = attempt;
                let got = if shows_secret { "a secret".to_owned() } else { format!("{:?}", reply.verdict) };
                let case =
                    format!("{} by [{caller}] over {via:?}: {got}, expected {expected:?}", request.name());
                wrong.push((case, port.label.clone(), reply.detail));
            }
        }
        wrong
    };
    let mut cases = BTreeMap::new();
    for (case, port, detail) in join_all(ports.iter().map(on_port)).await.into_iter().flatten() {
        cases.entry(case).or_insert((detail, Vec::new())).1.push(port);
    }
    cases.iter().map(|(case, (detail, ports))| format!("{case} ({detail}) on {}", ports.join(" "))).collect()
}

const SUPER: &str = "a Super user";
const ACTIONS: [&str; 7] = ["Pub", "Sub", "Create", "Update", "Delete", "Get", "List"];
const KINDS: [&str; 3] = ["Topic", "Group", "Cluster"];

/// The name of the user for each set of rules.
#[derive(Default)]
struct Users(BTreeMap<String, String>);

impl Users {
    fn changes(&self) -> Vec<AclChange> {
        let named = self.0.iter().map(|(rules, name)| (name.as_str(), rules.as_str()));
        let fixed = [("root", ""), ("disabled", "All *"), ("old", "Get Topic:old"), ("doomed", "")];
        let mut changes: Vec<_> =
            named.chain(fixed).flat_map(|(name, rules)| new_user(name, rules)).collect();
        for (name, disabled) in [("root", false), ("disabled", true)] {
            let update = message!(UpdateUser { r#type: UserType::Super as i32, disabled: disabled });
            changes.push(change(name, Change::UpdateUser(update)));
        }
        changes
    }

    fn attempts<'a>(&mut self, need: Need, request: &'a Request) -> Vec<Attempt<'a>> {
        let attempt = |caller: &str, user, via, expected| Attempt {
            request,
            caller: caller.into(),
            user,
            via,
            expected,
        };
        let wrong_secret = User { secret: User::named("old").secret, ..User::named("root") };
        let as_super = match need {
            Need::Node => Expected::Forbidden,
            Need::Unserved => Expected::Unserved,
            _ => Expected::Served,
        };
        let mut attempts = vec![
            attempt("nobody", None, Via::Tls, Expected::Unauthenticated),
            attempt("an unknown key", Some(User::named("unknown")), Via::Tls, Expected::Unauthenticated),
            attempt("a wrong secret", Some(wrong_secret), Via::Tls, Expected::Unauthenticated),
            attempt("a disabled user", Some(User::named("disabled")), Via::Tls, Expected::Unauthenticated),
            attempt(SUPER, Some(User::named("root")), Via::Tls, as_super),
        ];
        if !matches!(need, Need::Unserved) {
            attempts.push(attempt("a node", None, Via::NodeCertificate, Expected::Served));
        }
        // These fail per connection, not per request, so the most sensitive requests are enough.
        if matches!(need, Need::Node | Need::Super) {
            attempts.push(attempt("root", Some(User::named("root")), Via::Plaintext, Expected::Closed));
            let others = [Via::NoCertificate, Via::CertificateWithoutNodeName, Via::CertificateOfAnotherCa];
            attempts.extend(others.map(|via| attempt("nobody", None, via, Expected::NoNode)));
        }
        let (sufficient, insufficient) = match need {
            Need::AnyUser => (vec![String::new()], Vec::new()),
            Need::Rules(rules) => variants(rules),
            Need::Super | Need::Node => (Vec::new(), vec!["All *".to_owned()]),
            Need::Unserved => (Vec::new(), vec![String::new()]),
        };
        for (sets, expected) in [(sufficient, Expected::Served), (insufficient, Expected::Forbidden)] {
            for rules in sets {
                let next = format!("user-{}", self.0.len());
                let user = User::named(self.0.entry(rules.clone()).or_insert(next));
                attempts.push(attempt(&rules, Some(user), Via::Tls, expected));
            }
        }
        attempts
    }
}

/// Returns the smallest sets of rules that meet a need, and sets that miss one part of it.
fn variants(need: &str) -> (Vec<String>, Vec<String>) {
    let split = |part| str::split_once(part, ' ').expect("actions and a resource");
    let parts: Vec<_> = need.split(", ").map(split).collect();
    let choices = parts.iter().map(|(actions, _)| actions.split('|').count()).max().unwrap_or(0);
    let choose = |choice| {
        let rule = |(actions, resource): &(&str, &str)| {
            format!("{} {resource}", actions.split('|').cycle().nth(choice).expect("an action"))
        };
        parts.iter().map(rule).collect::<Vec<_>>().join(", ")
    };
    let mut insufficient = vec![String::new()];
    for (actions, resource) in &parts {
        let (kind, name) = resource.split_once(':').expect("a kind and a name");
        let other_kinds = || KINDS.into_iter().filter(|other| *other != kind);
        let rest = || need.split(", ").filter(|part| !part.ends_with(resource)).map(str::to_owned);
        let other_actions: Vec<_> = ACTIONS.into_iter().filter(|action| !actions.contains(action)).collect();
        let all_else = other_kinds().map(|other| format!("All {other}:*"));
        let all_else = all_else.chain([format!("{} {kind}:*", other_actions.join("|"))]);
        insufficient.push(all_else.chain(rest()).collect::<Vec<_>>().join(", "));
        let name = if name == "*" { "orders" } else { name };
        let similar = [format!("All {kind}:{name}2*"), format!("All {kind}:{}", &name[..name.len() - 1])];
        let namesakes = other_kinds().map(|other| format!("All {other}:{name}"));
        insufficient.push(namesakes.chain(similar).chain(rest()).collect::<Vec<_>>().join(", "));
    }
    ((0..choices).map(choose).collect(), insufficient)
}
