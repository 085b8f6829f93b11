//! Users and rules through the name servers' API.

use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use mq_namesrv::{Limits, LogSection};
use mq_protocol::acl::TABLE_BYTES_LIMIT;
use mq_protocol::cluster::acl_admin_client::AclAdminClient;
use mq_protocol::cluster::acl_change::{Change, CreateUser, DeleteRules, DeleteUser, PutRules, UpdateUser};
use mq_protocol::cluster::acl_sync_client::AclSyncClient;
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{
    AclAction, AclChange, AclRule, AclTable, ChangeAclRequest, GetAclTableRequest, ListKvRequest,
    ListUsersRequest, Secret,
};
use mq_timing::DEADLINE;
use tonic::transport::Channel;

use crate::cluster::{Cluster, with_deadline};

pub const OK: i32 = 20_000;

pub fn of(user: &str, change: Change) -> AclChange {
    AclChange { user: user.into(), change: Some(change) }
}

pub fn create(user: &str, secret: &str) -> AclChange {
    of(
        user,
        Change::CreateUser(CreateUser {
            secret: Some(Secret { value: secret.into() }),
            ..Default::default()
        }),
    )
}

pub fn delete(user: &str) -> AclChange {
    of(user, Change::DeleteUser(DeleteUser {}))
}

pub fn disable(user: &str) -> AclChange {
    of(user, Change::UpdateUser(UpdateUser { disabled: Some(true), ..Default::default() }))
}

fn rule(resource: &str) -> AclRule {
    AclRule { resource: resource.into(), actions: vec![AclAction::Pub.into()], ..Default::default() }
}

fn put(user: &str, rules: impl IntoIterator<Item = AclRule>) -> AclChange {
    of(user, Change::PutRules(PutRules { rules: rules.into_iter().collect() }))
}

/// Returns the code, whether the table changed, the revision and the message, once the outcome is known.
pub async fn change(channel: &Channel, id: &str, changes: &[AclChange]) -> ((i32, bool, u64), String) {
    let request = ChangeAclRequest { changes: changes.to_vec(), request_id: id.to_owned().into() };
    let started = Instant::now();
    loop {
        let response = AclAdminClient::new(channel.clone()).change_acl(with_deadline(request.clone())).await;
        let response = response.expect("a response").into_inner();
        let result = response.result.expect("a result");
        if !matches!(result.code, 42_900 | 50_002 | 50_400) {
            return ((result.code, result.changed, response.revision), result.message);
        }
        assert!(started.elapsed() < DEADLINE, "{result:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub async fn list(channel: &Channel, name: &str) -> Result<AclTable, i32> {
    let started = Instant::now();
    loop {
        let response =
            AclAdminClient::new(channel.clone()).list_users(ListUsersRequest { name: name.into() }).await;
        let response = response.expect("a response").into_inner();
        match response.result.expect("a result").code {
            50_002 => assert!(started.elapsed() < DEADLINE, "no quorum"),
            code => return response.table.ok_or(code),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_atomic_checked_and_deduplicated_across_failover_and_restart() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.leader().await;
    let follower = &cluster.channel((leader + 1) % 3);
    let first = [create("app", "hunter2"), put("app", ["topic:b", "Topic:a*", "TOPIC:b"].map(rule))];
    let delete_rules =
        |resource: &str| of("app", Change::DeleteRules(DeleteRules { policy: 0, resource: resource.into() }));
    for (id, changes, expected, text) in [
        ("first", &first[..], (OK, true, 1), ""),
        ("repeat", &first, (OK, false, 1), ""),
        ("exists", &[create("new", "s"), create("app", "hunter3")], (42_800, false, 1), "user app"),
        ("missing", &[delete("app"), disable("nobody")], (40_400, false, 1), "user nobody"),
        ("cancels", &[create("new", "s"), delete("new")], (OK, false, 1), ""),
        ("early delete", &[delete("late")], (OK, false, 1), ""),
        ("later", &[create("late", "s"), disable("late"), delete_rules("topic:b")], (OK, true, 2), ""),
        ("", &[], (40_000, false, 0), "no changes"),
        ("", &[create("a/b", "s")], (40_000, false, 0), "a/b"),
        ("", &[create("a", "hunter2\n")], (40_000, false, 0), "control character"),
        ("", &[put("app", [rule("Queue:q")])], (40_000, false, 0), "Queue:q"),
        ("", &[AclChange { user: "app".into(), change: None }], (40_000, false, 0), "unknown"),
        (&"x".repeat(65), &first, (40_000, false, 0), "limit is 64"),
    ] {
        let (found, message) = change(follower, id, changes).await;
        assert!(
            found == expected && message.contains(text) && !message.contains("hunter"),
            "{id}: {found:?} {message}"
        );
    }
    let table = list(follower, "").await.expect("listed");
    let users = table.users.iter().map(|user| (&*user.name, user.disabled, &user.secret, &*user.rules));
    assert!(
        users.eq([("app", false, &None, &[rule("Topic:a*")][..]), ("late", true, &None, &[])]),
        "{table:?}"
    );
    assert_eq!((list(follower, "new").await, list(follower, "a b").await), (Err(40_400), Err(40_000)));

    let denied = AclSyncClient::new(follower.clone()).get_acl_table(GetAclTableRequest::default()).await;
    assert_eq!(denied.expect_err("not a node").code(), tonic::Code::PermissionDenied);
    let entries =
        KvClient::new(follower.clone()).list_kv(ListKvRequest { local: true, ..Default::default() }).await;
    assert_eq!(entries.expect("a response").into_inner().entries, []);

    cluster.kill(leader).await;
    cluster.stop((leader + 2) % 3).await;
    for n in [leader, (leader + 2) % 3] {
        cluster.run(n).await;
    }
    for n in 0..3 {
        let channel = &cluster.channel(n);
        assert_eq!(change(channel, "first", &first).await.0, (OK, true, 1), "a retry gets the first result");
        assert_eq!(change(channel, "early delete", &[delete("late")]).await.0, (OK, false, 1));
        assert_eq!(list(channel, "").await.as_ref(), Ok(&table), "and undoes nothing");
        let directory = std::fs::metadata(cluster.data(n).join("name")).expect("exists");
        assert_eq!(directory.permissions().mode() & 0o777, 0o700);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_table_rejects_growth_but_not_revocation() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let channel = &cluster.channel(0);
    // About 3 MiB.
    let large = |name| [create(name, "s"), put(name, (0..8_000).map(|n| rule(&format!("Topic:{n:0>380}"))))];
    for name in ["a", "b"] {
        assert_eq!(change(channel, name, &large(name)).await.0.0, OK);
    }
    // A member that has loaded the table must count its size as the others do.
    list(channel, "a").await.expect("applied");
    cluster.stop(0).await;
    cluster.run(0).await;
    let channel = &cluster.channel(0);
    let (outcome, message) = change(channel, "c", &large("c")).await;
    assert!(outcome == (40_300, false, 2) && message.contains(&TABLE_BYTES_LIMIT.to_string()), "{message}");
    assert_eq!(list(channel, "c").await, Err(40_400));

    // Fill the table until not even the smallest user fits.
    let mut number = 0;
    for (rules, width) in [(2_048, 380), (256, 380), (32, 380), (4, 380), (1, 100), (0, 0)] {
        loop {
            number += 1;
            let name = format!("{number}");
            let rules = (0..rules).map(|n| rule(&format!("Topic:{n:0>width$}")));
            if change(channel, &name, &[create(&name, "s"), put(&name, rules)]).await.0.0 != OK {
                break;
            }
        }
    }
    let all: Vec<_> = ["a", "b", "1", "2", "4", "5", "6"].map(disable).into();
    assert_eq!(change(channel, "disable", &all).await.0.0, OK);
    assert_eq!(
        change(channel, "swap", &[&[delete("a"), delete("1")][..], &large("c")].concat()).await.0.0,
        OK
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_carries_users_and_the_last_request_ids() {
    let log = LogSection {
        segment_size: 64 << 10,
        frame_limit: 32 << 10,
        bytes_max: 256 << 10,
        ..LogSection::default()
    };
    let mut cluster = Cluster::start_with(Limits::default(), log).await;
    assert_eq!(change(&cluster.channel(0), "oldest", &[create("revoked", "s")]).await.0, (OK, true, 1));
    let leader = cluster.leader().await;
    let (lagging, channel) = ((leader + 1) % 3, &cluster.channel(leader));
    cluster.kill(lagging).await;
    let padding = [delete(&"x".repeat(128)), delete(&"y".repeat(128)), delete(&"z".repeat(128))];
    for round in 0..32 {
        let ids: Vec<_> = (0..32).map(|n| format!("{round}-{n}")).collect();
        futures::future::join_all(ids.iter().map(|id| change(channel, id, &padding))).await;
    }
    let swap = [delete("revoked"), create("app", "s")];
    assert_eq!(change(channel, "swap", &swap).await.0, (OK, true, 2));
    let is_purged = |n| !cluster.data(n).join(format!("name/commitlog/{:020}", 0)).exists();
    let started = Instant::now();
    while !cluster.running().into_iter().all(is_purged) {
        assert!(started.elapsed() < DEADLINE, "the log was never purged");
        change(channel, "", &padding).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    cluster.run(lagging).await;
    let channel = &cluster.channel(lagging);
    assert_eq!(list(channel, "revoked").await, Err(40_400));
    assert_eq!(change(channel, "delete", &[delete("app")]).await.0, (OK, true, 3));
    assert_eq!(change(channel, "swap", &swap).await.0, (OK, true, 2));
    assert_eq!(list(channel, "").await, Ok(AclTable { revision: 3, users: Vec::new() }));
    assert_eq!(
        change(channel, "oldest", &[create("revoked", "s")]).await.0,
        (OK, true, 4),
        "ids are bounded"
    );
}
