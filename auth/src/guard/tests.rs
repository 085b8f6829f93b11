use futures::FutureExt as _;
use mq_protocol::cluster::{AclPolicy, AclRule, Secret, User, UserType};

use super::*;
use crate::DenialKind;

/// Parses `[default] DECISION ACTION RESOURCE [SOURCE]`.
fn rule(text: &str) -> AclRule {
    let (policy, text) =
        text.strip_prefix("default ").map_or((AclPolicy::Custom, text), |rest| (AclPolicy::Default, rest));
    let words: Vec<_> = text.split(' ').collect();
    let mut rule = AclRule {
        resource: words[2].into(),
        sources: words[3..].iter().map(|s| s.to_string()).collect(),
        ..AclRule::default()
    };
    rule.set_policy(policy);
    rule.set_decision(words[0].parse().expect("a decision"));
    rule.push_actions(words[1].parse().expect("an action"));
    rule
}

fn user(rules: &[&str]) -> User {
    let secret = Some(Secret { value: "secret".into() });
    User {
        name: "app".into(),
        secret,
        rules: rules.iter().map(|text| rule(text)).collect(),
        ..User::default()
    }
}

fn table(user: User) -> AclTable {
    AclTable { revision: 1, users: vec![user] }
}

fn empty_guard(mode: AuthMode, nodes_required: bool) -> Arc<Guard> {
    Guard::new(
        "prod",
        &AuthSection { mode, ..AuthSection::default() },
        if nodes_required { NodeTlsMode::Required } else { NodeTlsMode::Preferred },
    )
}

fn guard(user: User) -> Arc<Guard> {
    let guard = empty_guard(AuthMode::Required, true);
    guard.install(&table(user));
    guard
}

fn sign_in(guard: &Guard, secret: &str) -> Caller {
    guard.authenticate("app", "[::ffff:10.0.0.9]:1".parse().ok(), |key| key.is_same(&SigningKey::new(secret)))
}

fn denied(guard: &Guard, caller: &Caller, requirement: &Requirement) -> Option<DenialKind> {
    guard.authorize(caller, "test", requirement).err().map(|denial| denial.kind)
}

fn publish(topic: &str) -> Requirement {
    Requirement::USER.topic("", topic, Actions::PUB)
}

#[test]
fn most_specific_rule_decides() {
    for (rules, allowed) in [
        (&[][..], false),
        (&["allow pub Topic:orders"], true),
        (&["allow all *"], true),
        (&["allow sub Topic:orders", "allow pub Group:orders", "allow pub Topic:order"], false),
        (&["allow pub Topic:*", "deny pub Topic:orders"], false),
        (&["deny all *", "allow pub Topic:*"], true),
        (&["deny pub Topic:orders*", "allow pub Topic:orders"], true),
        (&["allow pub Topic:o*", "deny pub Topic:or*"], false),
        (&["allow pub Topic:or*", "deny pub Topic:o*"], true),
        (&["allow pub Topic:*", "deny sub Topic:orders"], true),
        (&["default deny pub Topic:orders", "allow pub *"], true),
        (&["default allow pub Topic:*", "allow sub Topic:orders"], true),
        (&["allow pub Topic:orders 10.0.0.0/24"], true),
        (&["allow pub Topic:orders 10.0.1.0/24 10.0.0.8"], false),
        (&["allow pub Topic:*", "deny pub Topic:orders 10.0.0.9"], false),
    ] {
        let guard = guard(user(rules));
        let expected = (!allowed).then_some(Forbidden);
        assert_eq!(denied(&guard, &sign_in(&guard, "secret"), &publish("orders")), expected, "{rules:?}");
    }
}

#[test]
fn derived_names_and_alternative_actions() {
    let guard = guard(user(&[
        "allow sub Group:g",
        "allow sub Topic:*",
        "deny pub Topic:t",
        "allow get Cluster:prod",
        "allow list Topic:t*",
    ]));
    let allows = |requirement| denied(&guard, &sign_in(&guard, "secret"), &requirement).is_none();
    assert!(allows(publish("%RETRY%g")) && !allows(publish("%RETRY%h")) && !allows(publish("%DLQ%g")));
    assert!(allows(Requirement::USER.topic("", "t", Actions::ROUTE)));
    assert!(!allows(Requirement::USER.group("ns", "g", Actions::SUB)));
    assert!(!allows(Requirement::USER.topic("", "", Actions::LIST)), "a listing shows all topics");
    assert!(allows(Requirement::cluster(Actions::GET)) && !allows(Requirement::cluster(Actions::UPDATE)));
}

#[test]
fn one_rule_decides_on_queries_and_commits_but_not_on_routes() {
    for (rules, expected) in [
        (["allow all Topic:*", "deny sub Topic:t"], [false, false, true]),
        (["allow all Topic:*", "deny get Topic:t"], [false, true, true]),
        (["allow all Topic:*", "deny update Topic:t"], [true, false, true]),
        (["allow all Topic:*", "deny pub Topic:t"], [true, true, true]),
        (["deny sub Topic:*", "allow get Topic:t"], [true, false, true]),
        (["default allow all *", "deny sub Topic:*"], [false, false, true]),
    ] {
        let guard = guard(user(&rules));
        let allows =
            |actions| guard.permits(&sign_in(&guard, "secret"), &Requirement::USER.topic("", "t", actions));
        assert_eq!(
            [Actions::READ, Actions::SUB | Actions::UPDATE, Actions::ROUTE].map(allows),
            expected,
            "{rules:?}"
        );
    }
}

#[test]
fn roles_are_enforced_by_mode() {
    let (node, anonymous) = (Caller { identity: Identity::Node, address: None }, Caller::anonymous(None));
    let everything = guard(user(&["allow all *"]));
    assert_eq!(denied(&everything, &sign_in(&everything, "secret"), &Requirement::SUPER), Some(Forbidden));
    assert_eq!(
        denied(&everything, &sign_in(&everything, "wrong"), &Requirement::USER),
        Some(Unauthenticated)
    );
    assert_eq!(denied(&everything, &anonymous, &Requirement::USER), Some(Unauthenticated));
    let admin = guard(User { r#type: UserType::Super.into(), ..user(&["deny all *"]) });
    assert_eq!(denied(&admin, &sign_in(&admin, "secret"), &publish("t")), None);
    assert_eq!(denied(&admin, &sign_in(&admin, "secret"), &Requirement::NODE), Some(Forbidden));
    let empty = empty_guard(AuthMode::Required, true);
    assert_eq!(denied(&empty, &sign_in(&empty, "secret"), &Requirement::USER), Some(Unavailable));
    assert_eq!(denied(&empty, &node, &Requirement::NODE), None);
    for mode in [AuthMode::Off, AuthMode::Permissive] {
        for nodes_required in [false, true] {
            let guard = empty_guard(mode, nodes_required);
            assert_eq!(denied(&guard, &anonymous, &Requirement::SUPER), None);
            assert_eq!(denied(&guard, &anonymous, &Requirement::NODE).is_some(), nodes_required);
        }
    }
}

#[test]
fn anonymous_access_covers_applications_but_no_login_user_or_member() {
    let settings = AuthSection { mode: AuthMode::Required, ..AuthSection::default() };
    let guard = Guard::with_anonymous("prod", &settings, NodeTlsMode::Required, true);
    let early = sign_in(&guard, "secret");
    assert!(!guard.lacks_users());
    guard.install(&table(User { disabled: true, ..user(&[]) }));
    let (unknown, wrong) = (guard.caller("other", None), sign_in(&guard, "wrong"));
    assert_eq!(wrong.proven_name(), ":anonymous");
    for caller in [Caller::anonymous(None), early, unknown, wrong, sign_in(&guard, "secret")] {
        let delete = Requirement::USER.topic("", "t", Actions::DELETE);
        for open in [publish("t"), delete, Requirement::cluster(Actions::GET)] {
            assert!(guard.permits(&caller, &open) && denied(&guard, &caller, &open).is_none(), "{caller:?}");
        }
        for closed in [Requirement::cluster(Actions::UPDATE), Requirement::SUPER, Requirement::NODE] {
            assert!(
                !guard.permits(&caller, &closed) && denied(&guard, &caller, &closed).is_some(),
                "{caller:?}"
            );
        }
        assert!(!guard.is_trusted(&caller));
    }
    guard.install(&table(user(&["allow pub Topic:own"])));
    assert_eq!(denied(&guard, &sign_in(&guard, "secret"), &publish("t")), Some(Forbidden));
    let log_in = |credentials: Option<&str>| {
        let header = credentials.map(|text| format!("Basic {}", STANDARD.encode(text)));
        guard.log_in(header.as_deref(), SocketAddr::from(([10, 0, 0, 9], 1))).is_ok()
    };
    assert_eq!([None, Some("app:wrong"), Some("app:secret")].map(log_in), [false, false, true]);
}

#[test]
fn a_request_that_overlaps_the_first_table_can_be_retried() {
    let guard = empty_guard(AuthMode::Required, true);
    let early = sign_in(&guard, "secret");
    guard.install(&table(user(&[])));
    assert_eq!(denied(&guard, &early, &Requirement::USER), Some(Unavailable));
    assert_eq!(denied(&guard, &sign_in(&guard, "secret"), &Requirement::USER), None);
}

#[test]
fn every_kind_of_revocation_ends_a_wait() {
    let allowed = || user(&["allow pub Topic:t"]);
    let mut unknown_rule = allowed();
    unknown_rule.rules.push(AclRule { decision: 7, ..rule("deny pub Topic:t*") });
    for (changed, expected) in [
        (user(&["allow pub Topic:t*"]), None),
        (user(&[]), Some(Forbidden)),
        (User { disabled: true, ..allowed() }, Some(Unauthenticated)),
        (User { name: "other".into(), ..allowed() }, Some(Unauthenticated)),
        (User { secret: Some(Secret { value: "new".into() }), ..allowed() }, Some(Unauthenticated)),
        (unknown_rule, Some(Unauthenticated)),
    ] {
        let guard = guard(allowed());
        let (caller, requirement) = (sign_in(&guard, "secret"), publish("t"));
        let mut revoked = Box::pin(guard.revoked(&caller, "test", &requirement));
        assert!((&mut revoked).now_or_never().is_none());
        guard.install(&table(changed));
        assert_eq!(revoked.now_or_never().map(|denial| denial.kind), expected);
    }
}

#[test]
fn metrics_need_basic_credentials() {
    let (guard, peer) = (guard(user(&["allow get Cluster:*"])), SocketAddr::from(([10, 0, 0, 9], 1)));
    let admit = |credentials: &str| {
        guard.admit_metrics(Some(&format!("Basic {}", STANDARD.encode(credentials))), peer)
    };
    assert!(admit("app:secret").is_ok());
    assert!(["app:wrong", "app", "nobody:", ":"].into_iter().all(|text| admit(text).is_err()));
    assert!(guard.admit_metrics(None, peer).is_err());
}
