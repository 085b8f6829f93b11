//! Authentication, access rules and TLS on clusters from `deploy/cluster.sh --secure`.

/// Builds a protobuf message from some of its fields, converting each value with `into`.
macro_rules! message {
    ($type:ty { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = <$type>::default();
        $(message.$field = $value.into();)*
        message
    }};
}

mod console;
mod denied_topic;
mod enumeration;
mod operations;
mod requests;
mod revocation;
mod table;
mod tenants;
mod wire;

use std::time::{Duration, Instant};

use mq_client::admin::Admin;
use mq_protocol::cluster::acl_change::{Change, CreateUser, PutRules};
use mq_protocol::cluster::{AclAction, AclChange, AclDecision, AclRule, Secret};
use mq_remoting::{Frame, request};
use mq_tests::{Cluster, CommandExt, TIMEOUT, block_on};

use self::wire::{Connection, Transport, User};

/// The time within which a change of users or rules applies on every node.
const PROPAGATION: Duration = Duration::from_secs(5);

#[test]
fn tenants_are_isolated_and_revocations_apply_at_once() {
    let limits = Cluster::builder().set("limits.transaction_check_interval_ms", "200");
    let cluster = limits.set("limits.transaction_checks_max", "1000").secure().start();
    block_on(async {
        tenants::check(&cluster).await;
        revocation::check(&cluster).await;
    });
}

#[test]
fn rules_apply_to_the_bare_names_if_namespaces_are_ignored() {
    let cluster = Cluster::builder().set("ignore_namespaces", "true").secure().start();
    block_on(tenants::check_ignored_namespaces(&cluster));
}

fn admin(cluster: &Cluster) -> Admin {
    cluster.client().build().expect("valid settings").admin().timeout(TIMEOUT)
}

/// Returns the leader and a follower of the group that the `memberList` options select.
fn leader_and_follower(cluster: &Cluster, options: &str) -> [String; 2] {
    let leader = cluster.leader(options);
    let follower = cluster.nodes().into_iter().find(|node| node[..1] == leader[..1] && *node != leader);
    [leader, follower.expect("a follower")]
}

/// Creates topics with one queue, which take messages of all types, and consumer groups.
fn create(cluster: &Cluster, topics: &[&str], groups: &[&str]) {
    for topic in topics {
        cluster.admin(&format!("topic create --queues 1 --type MIXED --topic {topic}")).run();
    }
    for group in groups {
        cluster.admin(&format!("group create --group {group}")).run();
    }
}

/// Parses rules such as `Pub|Sub Topic:orders, Sub Group:readers`. Each may end with source addresses.
fn rules(text: &str) -> Vec<AclRule> {
    let rule = |text: &str| {
        let mut words = text.split_whitespace();
        let actions =
            words.next()?.split('|').map(|name| name.parse::<AclAction>().expect("an action") as i32);
        Some(message!(AclRule {
            actions: actions.collect::<Vec<_>>(),
            resource: words.next().expect("a resource"),
            sources: words.map(str::to_owned).collect::<Vec<_>>(),
            decision: AclDecision::Allow,
        }))
    };
    text.split(',').filter_map(rule).collect()
}

fn change(user: &str, change: Change) -> AclChange {
    AclChange { user: user.to_owned(), change: Some(change) }
}

/// Returns the changes that create [`User::named`] with these [`rules`].
fn new_user(name: &str, allowed: &str) -> Vec<AclChange> {
    let create = message!(CreateUser { secret: Secret { value: User::named(name).secret } });
    let rules = Some(rules(allowed)).filter(|rules| !rules.is_empty());
    let changes = [Some(Change::CreateUser(create)), rules.map(|rules| Change::PutRules(PutRules { rules }))];
    changes.into_iter().flatten().map(|one| change(name, one)).collect()
}

/// Applies the changes and waits until every node has them.
async fn apply(cluster: &Cluster, mut changes: Vec<AclChange>) {
    let marker = format!("marker-{}", mq_runtime::random::u64());
    changes.extend(new_user(&marker, "Get Cluster:local"));
    admin(cluster).change_acl(changes).await.expect("the changes are applied");
    let (user, deadline) = (User::named(&marker), Instant::now() + TIMEOUT);
    for node in cluster.nodes() {
        let code =
            if node.starts_with('n') { request::GET_NAMESRV_CONFIG } else { request::GET_BROKER_CONFIG };
        let mut connection = Connection::new(&Transport::tls(cluster), &cluster.address(&node, "api"));
        while connection.call(Some(&user), &Frame::request(code).into()).await.verdict.is_rejection() {
            assert!(Instant::now() < deadline, "{node} does not learn of new users");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
