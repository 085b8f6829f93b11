//! Users, rules and request ids, from level 6. Each phase uses its name as a prefix.

use mq_protocol::cluster::acl_change::{Change, CreateUser, DeleteRules, PutRules, UpdateUser};
use mq_protocol::cluster::{AclChange, AclRule, Secret, User};

use super::archive::connect;
use crate::acl::{OK, change, create, delete, list, of};

const SECRET: &str = "fixture secret";

fn rules() -> Vec<AclRule> {
    let sources = vec!["10.0.0.0/8".into(), "::1".into()];
    vec![
        AclRule { policy: 0, resource: "Topic:orders*".into(), actions: vec![2, 3], sources, decision: 1 },
        AclRule { policy: 1, resource: "*".into(), actions: vec![1], sources: Vec::new(), decision: 0 },
    ]
}

fn creation(user: &str, secret: &str, replace: bool) -> AclChange {
    of(
        user,
        Change::CreateUser(CreateUser { secret: Some(Secret { value: secret.into() }), r#type: 1, replace }),
    )
}

pub async fn write(api: &str, phase: &str) {
    let (channel, deleted) = (connect(api), format!("{phase}-deleted"));
    let extra = AclRule { resource: "Group:g".into(), actions: vec![3], ..AclRule::default() };
    let update =
        UpdateUser { secret: Some(Secret { value: SECRET.into() }), r#type: None, disabled: Some(true) };
    let changes = [
        create(phase, "replaced"),
        creation(phase, "updated", true),
        of(phase, Change::UpdateUser(update)),
        of(phase, Change::PutRules(PutRules { rules: [rules(), vec![extra]].concat() })),
        of(phase, Change::DeleteRules(DeleteRules { policy: 0, resource: "Group:g".into() })),
    ];
    for (id, changes, code) in [
        (deleted.as_str(), &[create(&deleted, "s")][..], OK),
        (phase, &changes, OK),
        ("", &[delete(&deleted)], OK),
        (&format!("{phase}-rejected"), &[create(phase, "other")], 42_800),
    ] {
        assert_eq!(change(&channel, id, changes).await.0.0, code);
    }
}

pub async fn check(api: &str, phase: &str) {
    let (channel, deleted) = (connect(api), format!("{phase}-deleted"));
    let user = User { name: phase.into(), secret: None, r#type: 1, disabled: true, rules: rules() };
    assert_eq!(list(&channel, phase).await.expect("listed").users, [user]);
    assert_eq!(
        change(&channel, "", &[creation(phase, SECRET, false)]).await.0,
        (OK, false, 6),
        "the same secret"
    );
    assert_eq!(change(&channel, &deleted, &[create(&deleted, "s")]).await.0.0, OK);
    assert_eq!(list(&channel, &deleted).await, Err(40_400), "the request id is remembered");
}

pub async fn check_rejected(api: &str) {
    let ((code, ..), message) = change(&connect(api), "", &[create("app", "s")]).await;
    assert!(code == 40_300 && message.contains("feature-level raise"), "{message}");
}
