//! Serves RocketMQ 5's commands for users and access rules by calling the name servers.
//!
//! In RocketMQ each broker has its own users, so the tools send a change to every broker: a repeated one must succeed.

use mq_protocol::acl::{self, InvalidAcl};
use mq_protocol::cluster::acl_change::{Change, CreateUser, DeleteRules, DeleteUser, PutRules, UpdateUser};
use mq_protocol::cluster::{AclAction, AclChange, AclDecision, AclPolicy, AclRule, Secret, User, UserType};
use mq_remoting::request as code;
use mq_remoting::{Frame, Rejection, response};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Call, Result, shorten};
use crate::frontend::remoting::failure::Failure;
use crate::model::{Error, ErrorCode};
use crate::service::sessions::Session;

/// Absent and blank fields are unset.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UserInfo {
    password: Option<String>,
    user_type: Option<String>,
    user_status: Option<String>,
}

#[derive(Deserialize)]
struct AclInfo {
    subject: Option<String>,
    policies: Option<Vec<PolicyInfo>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PolicyInfo {
    policy_type: Option<String>,
    entries: Option<Vec<EntryInfo>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct EntryInfo {
    resource: String,
    actions: Vec<String>,
    source_ips: Option<Vec<String>>,
    decision: String,
}

impl From<InvalidAcl> for Failure {
    fn from(error: InvalidAcl) -> Self {
        Rejection::invalid(error.0).into()
    }
}

/// Handles a request with one of the `AUTH_` codes.
pub(crate) async fn receive(call: &Call, _: &Session) -> Result<Frame> {
    call.admin().require_guard()?;
    super::check_size(respond(call).await?)
}

async fn respond(call: &Call) -> Result<Frame> {
    let request = &call.request;
    let filter = |name| request.optional_text(name).unwrap_or_default().trim();
    match request.code {
        code::AUTH_CREATE_USER | code::AUTH_UPDATE_USER => {
            change(call, request.text("username")?, user_changes(request)?).await
        }
        code::AUTH_DELETE_USER => {
            change(call, request.text("username")?, vec![Change::DeleteUser(DeleteUser {})]).await
        }
        code::AUTH_GET_USER => match call.admin().list_users(&call.cx, request.text("username")?).await {
            Err(error) if error.code == ErrorCode::NotFound => Ok(Frame::ok()),
            users => Ok(with_body(users?.first().map(describe_user))),
        },
        code::AUTH_LIST_USER => {
            let users = call.admin().list_users(&call.cx, "").await?;
            Ok(with_list(users.iter().filter(|user| user.name.contains(filter("filter"))).map(describe_user)))
        }
        code::AUTH_CREATE_ACL | code::AUTH_UPDATE_ACL => {
            let AclInfo { subject, policies } = request.json()?;
            let subject = subject.as_deref().map_or_else(|| request.text("subject"), Ok)?;
            let rules = rules(policies.unwrap_or_default())?;
            change(call, user_of(subject)?, vec![Change::PutRules(PutRules { rules })]).await
        }
        code::AUTH_DELETE_ACL => {
            let policy = policy(request.optional_text("policyType"))?.into();
            let delete = DeleteRules { policy, resource: filter("resource").to_owned() };
            change(call, user_of(request.text("subject")?)?, vec![Change::DeleteRules(delete)]).await
        }
        code::AUTH_GET_ACL => {
            let users = call
                .admin()
                .list_users(&call.cx, user_of(request.text("subject")?)?)
                .await
                .map_err(failure)?;
            Ok(with_body(users.first().and_then(|user| describe_rules(user, ""))))
        }
        code::AUTH_LIST_ACL => {
            let users = call.admin().list_users(&call.cx, "").await?;
            let selected = users.iter().filter(|user| subject_of(user).contains(filter("subjectFilter")));
            Ok(with_list(selected.filter_map(|user| describe_rules(user, filter("resourceFilter")))))
        }
        other => Err(super::unsupported(other).into()),
    }
}

async fn change(call: &Call, user: &str, changes: Vec<Change>) -> Result<Frame> {
    let changes = changes.into_iter().map(|change| AclChange { user: user.to_owned(), change: Some(change) });
    call.admin().change_acl(&call.cx, changes.collect()).await.map_err(failure)?;
    Ok(Frame::ok())
}

/// RocketMQ reports a missing or duplicate user as `NO_PERMISSION`.
fn failure(error: Error) -> Failure {
    match error.code {
        ErrorCode::NotFound | ErrorCode::PreconditionFailed => {
            Rejection::new(response::NO_PERMISSION, error.message).into()
        }
        _ => error.into(),
    }
}

fn unless_blank(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.trim().is_empty())
}

fn user_changes(request: &Frame) -> Result<Vec<Change>> {
    // The parser's message may quote the password.
    let malformed = |_| {
        Rejection::invalid(
            "the body must be a JSON object whose password, userType and userStatus are strings",
        )
    };
    let UserInfo { password, user_type, user_status } = request.json().map_err(malformed)?;
    let secret = unless_blank(password.as_deref()).map(|value| Secret { value: value.to_owned() });
    let r#type = unless_blank(user_type.as_deref()).map(str::parse::<UserType>).transpose()?.map(i32::from);
    let disabled = unless_blank(user_status.as_deref()).map(is_disabled).transpose()?;
    if request.code == code::AUTH_UPDATE_USER {
        return Ok(vec![Change::UpdateUser(UpdateUser { secret, r#type, disabled })]);
    }
    let create =
        Change::CreateUser(CreateUser { secret, r#type: r#type.unwrap_or_default(), replace: false });
    let disable = UpdateUser { disabled: Some(true), ..UpdateUser::default() };
    Ok([create].into_iter().chain((disabled == Some(true)).then_some(Change::UpdateUser(disable))).collect())
}

fn is_disabled(status: &str) -> Result<bool, Rejection> {
    match status.trim().to_ascii_lowercase().as_str() {
        "enable" => Ok(false),
        "disable" => Ok(true),
        _ => Err(Rejection::invalid(format!(
            "user status {:?} is not one of enable, disable",
            shorten(status)
        ))),
    }
}

fn user_of(subject: &str) -> Result<&str> {
    match subject.split_once(':') {
        Some((kind, name)) if kind.eq_ignore_ascii_case("user") => Ok(acl::user_name(name).map(|()| name)?),
        _ => Err(Rejection::invalid(format!("subject {:?} must be User:NAME", shorten(subject))).into()),
    }
}

fn subject_of(user: &User) -> String {
    format!("User:{}", user.name)
}

fn policy(name: Option<&str>) -> Result<AclPolicy, InvalidAcl> {
    unless_blank(name).map_or(Ok(AclPolicy::Custom), str::parse)
}

fn rules(policies: Vec<PolicyInfo>) -> Result<Vec<AclRule>, InvalidAcl> {
    let mut rules = Vec::new();
    for PolicyInfo { policy_type, entries } in policies {
        let policy = policy(policy_type.as_deref())?.into();
        for EntryInfo { resource, actions, source_ips, decision } in entries.unwrap_or_default() {
            let actions = actions.iter().map(|action| action.parse::<AclAction>().map(i32::from));
            rules.push(AclRule {
                policy,
                resource,
                actions: actions.collect::<Result<_, _>>()?,
                sources: source_ips.unwrap_or_default(),
                decision: decision.parse::<AclDecision>()?.into(),
            });
        }
    }
    if rules.is_empty() { Err(InvalidAcl("the request has no rules".into())) } else { Ok(rules) }
}

fn describe_user(user: &User) -> Value {
    let status = if user.disabled { "disable" } else { "enable" };
    json!({ "username": user.name, "userType": user.r#type().to_string(), "userStatus": status })
}

/// Describes the rules whose resource contains `filter`, if there are any.
fn describe_rules(user: &User, filter: &str) -> Option<Value> {
    let entry = |rule: &AclRule| {
        let actions: Vec<_> = rule.actions().map(|action| action.to_string()).collect();
        let decision = rule.decision().to_string();
        json!({ "resource": rule.resource, "actions": actions, "sourceIps": rule.sources, "decision": decision })
    };
    let policies = [AclPolicy::Custom, AclPolicy::Default].into_iter().filter_map(|policy| {
        let selected =
            user.rules.iter().filter(|rule| rule.policy() == policy && rule.resource.contains(filter));
        let entries: Vec<_> = selected.map(entry).collect();
        (!entries.is_empty()).then(|| json!({ "policyType": policy.to_string(), "entries": entries }))
    });
    let policies: Vec<_> = policies.collect();
    (!policies.is_empty()).then(|| json!({ "subject": subject_of(user), "policies": policies }))
}

/// The tools take a response without a body for "none".
fn with_body(body: Option<Value>) -> Frame {
    body.map_or_else(Frame::ok, |body| Frame::ok().with_json(&body))
}

fn with_list(items: impl Iterator<Item = Value>) -> Frame {
    let items: Vec<_> = items.collect();
    with_body((!items.is_empty()).then_some(Value::Array(items)))
}
