//! A revocation applies to new requests and to those that are waiting.

use std::time::{Duration, Instant};

use futures::future::{join_all, select_all};
use mq_protocol::cluster::acl_change::{Change, DeleteRules, DeleteUser, UpdateUser};
use mq_protocol::cluster::{Secret, WatchKvRequest};
use mq_remoting::request::{GET_ROUTEINFO_BY_TOPIC, PULL_MESSAGE};
use mq_tests::Cluster;
use mq_timing::speed_bound;
use tokio::time::{sleep, timeout};

use super::requests::{consumer_settings, pull, receive, remoting, rpc, send_normal, send_v2};
use super::wire::{Connection, Reply, Request, Transport, User, Verdict};
use super::{PROPAGATION, admin, apply, change, create, leader_and_follower, new_user};

/// Shorter than the long polls, so that one which the revocation misses is reported before they end.
const LIMIT: Duration = Duration::from_secs(15);

/// A request that the server keeps open, or that is repeated until it fails.
struct Probe {
    address: String,
    request: Request,
    repeated: bool,
}

impl Probe {
    async fn run(&self, transport: &Transport, user: &str) -> (Reply, Instant) {
        let request = match &self.request {
            Request::Grpc(_) => self.request.clone().with("x-mq-client-id", user),
            Request::Remoting(_) => self.request.clone(),
        };
        let (mut connection, user) = (Connection::new(transport, &self.address), User::named(user));
        loop {
            let reply = connection.call_to_end(Some(&user), &request).await;
            if !self.repeated || reply.verdict != Verdict::Succeeded {
                return (reply, Instant::now());
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

fn probes(cluster: &Cluster) -> Vec<Probe> {
    let mut probes = Vec::new();
    let mut add = |node: &str, listener, repeated, request| {
        probes.push(Probe { address: cluster.address(node, listener), request, repeated });
    };
    for node in leader_and_follower(cluster, "") {
        let poll =
            pull(PULL_MESSAGE, "waiting", "empty").with("sysFlag", 6).with("suspendTimeoutMillis", 20_000);
        add(&node, "api", false, poll);
        add(&node, "client", false, receive("receivers", "empty", 20));
        add(&node, "client", false, consumer_settings("waiting", &["empty"]));
        add(&node, "client", true, send_normal("busy"));
        add(&node, "api", true, send_v2("busy", ""));
    }
    for node in leader_and_follower(cluster, "--nameServers") {
        add(&node, "api", false, rpc("Kv/WatchKv", message!(WatchKvRequest { namespace: "app" })));
        add(&node, "api", true, remoting(GET_ROUTEINFO_BY_TOPIC, "topic=busy"));
    }
    probes
}

pub async fn check(cluster: &Cluster) {
    create(cluster, &["empty", "busy"], &["waiting", "receivers"]);
    let revocations = [
        change("rules-deleted", Change::DeleteRules(DeleteRules::default())),
        change("disabled", Change::UpdateUser(message!(UpdateUser { disabled: true }))),
        change(
            "new-secret",
            Change::UpdateUser(message!(UpdateUser { secret: Secret { value: "new".into() } })),
        ),
        change("deleted", Change::DeleteUser(DeleteUser {})),
    ];
    let rules = "Sub Topic:empty, Sub Group:waiting, Sub Group:receivers, Pub Topic:busy, Get Cluster:local";
    let names = revocations.iter().map(|revocation| revocation.user.as_str());
    apply(cluster, names.clone().chain(["unaffected"]).flat_map(|name| new_user(name, rules)).collect())
        .await;

    let (probes, transport) = (probes(cluster), Transport::tls(cluster));
    let cases: Vec<_> = names.flat_map(|name| probes.iter().map(move |probe| (name, probe))).collect();
    let revoked = join_all(cases.iter().map(|(name, probe)| timeout(LIMIT, probe.run(&transport, name))));
    let revoke = async {
        // Lets the requests arrive. One that is late is checked as a new request.
        sleep(Duration::from_millis(1_500)).await;
        let began = Instant::now();
        admin(cluster).change_acl(revocations.to_vec()).await.expect("the changes are applied");
        (began, Instant::now())
    };
    let unaffected = select_all(probes.iter().map(|probe| Box::pin(probe.run(&transport, "unaffected"))));
    let (ends, (began, applied)) = tokio::select! {
        results = futures::future::join(revoked, revoke) => results,
        ((reply, _), index, _) = unaffected => {
            panic!("{} of an unaffected user ended: {reply:?}", probes[index].request.name())
        }
    };
    let is_denied_in_time = |(reply, ended): &(Reply, Instant)| {
        matches!(reply.verdict, Verdict::Forbidden | Verdict::Unauthenticated)
            && (began..applied + speed_bound(PROPAGATION)).contains(ended)
    };
    let describe = |((name, probe), end): (&(&str, &Probe), &Result<(Reply, Instant), _>)| {
        let end =
            end.as_ref().ok().map(|(reply, ended)| (&reply.detail, ended.checked_duration_since(began)));
        format!("{name}: {} at {} ended with {end:?}", probe.request.name(), probe.address)
    };
    let wrong = cases.iter().zip(&ends).filter(|(_, end)| !end.as_ref().is_ok_and(is_denied_in_time));
    let wrong: Vec<_> = wrong.map(describe).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let slowest = ends.iter().flatten().map(|(_, ended)| *ended - began).max();
    println!("the last request was denied {slowest:?} after the revocation");
}
