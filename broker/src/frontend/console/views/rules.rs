//! Lists, adds, replaces and removes the access rules of a user.

use maud::{Markup, html};
use mq_protocol::acl::{self, Pattern};
use mq_protocol::cluster::AclAction::{self, All, Create, Delete, Get, List, Pub, Sub, Update};
use mq_protocol::cluster::acl_change::{Change, DeleteRules, PutRules};
use mq_protocol::cluster::{AclDecision, AclPolicy, AclRule, User, UserType};

use super::Outcome;
use super::users::{change, named, parse, user_url};
use crate::frontend::console::forms::{self, Done, checkbox, select};
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::params::{Params, bad_request};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{badge, empty, field, text_field};
use crate::model::{Error, ErrorCode, Result};

const ACTIONS: [AclAction; 8] = [Pub, Sub, Get, List, Create, Update, Delete, All];
const POLICIES: [(&str, &str); 2] = [("Custom", "Custom"), ("Default", "Default: if no custom rule matches")];
/// The fields that name a rule.
const NAME: [&str; 3] = ["user", "policy", "resource"];

fn cells(rule: &AclRule) -> [String; 5] {
    let actions = Vec::from_iter(rule.actions().map(|action| action.to_string())).join(", ");
    let sources = if rule.sources.is_empty() { "any address".to_owned() } else { rule.sources.join(", ") };
    [rule.resource.clone(), rule.decision().to_string(), actions, sources, rule.policy().to_string()]
}

fn describe(rule: &AclRule) -> String {
    let [resource, decision, actions, sources, _] = cells(rule);
    format!("{decision} {actions} on {resource} from {sources}")
}

pub(super) fn list(session: &Session, user: &User) -> Result<Markup> {
    if user.rules.is_empty() {
        let is_super = user.r#type() == UserType::Super;
        return Ok(empty(
            "No rules",
            if is_super { "A Super user needs none." } else { "Whatever no rule allows is denied." },
        ));
    }
    let row = |rule: &AclRule| {
        let [resource, decision, actions, sources, policy] = cells(rule);
        let link =
            |path| session.params.link(path, &["user"], &[("policy", &policy), ("resource", &resource)]);
        html! {
            tr {
                th.id.wrap scope="row" { (resource) }
                td { (badge(if rule.decision() == AclDecision::Allow { "good" } else { "bad" }, &decision)) }
                td.wrap { (actions) }
                td.wrap { (sources) }
                td { (policy) }
                td.number {
                    a.button href=(link("/user/rule")) { "Change" } " "
                    a.button.danger href=(link("/user/rule/delete")) { "Remove" }
                }
            }
        }
    };
    let headings = ["Resource", "Decision", "Actions", "Sources", "Policy", "#Rule"];
    listing(
        &session.params,
        &headings,
        user.rules.clone(),
        |rule| cells(rule).map(|cell| Key::text(&cell)),
        row,
    )
}

/// Returns the policy and the canonical resource in the request. The resource is never empty, which would mean all rules.
fn identity(params: &Params) -> Result<(i32, String)> {
    let policy: AclPolicy = parse(params.get("policy").unwrap_or("Custom"))?;
    Ok((policy.into(), parse::<Pattern>(params.text("resource"))?.to_string()))
}

fn existing<'a>(params: &Params, user: &'a User) -> Option<&'a AclRule> {
    let (policy, resource) = identity(params).ok()?;
    user.rules.iter().find(|rule| rule.policy == policy && rule.resource == resource)
}

pub(super) async fn edit(session: &Session) -> Result<Page> {
    let (params, user) = (&session.params, named(session).await?);
    let old = existing(params, &user);
    // A rejected form keeps its input.
    let shown = old.filter(|_| !params.is_set("decision"));
    let decision =
        shown.map_or_else(|| params.text("decision").to_owned(), |rule| rule.decision().to_string());
    let sources = shown.map_or_else(|| params.text("sources").to_owned(), |rule| rule.sources.join(", "));
    let has = |action: AclAction| {
        shown.map_or(params.is_set(&action.to_string()), |rule| rule.actions().any(|own| own == action))
    };
    let fields = html! {
        @if old.is_none() {
            div.row {
                (text_field(params, "resource", "Resource", "Topic:orders, Group:app-*, Cluster:* or *"))
                (select("policy", "Policy", &POLICIES, params.text("policy")))
            }
        }
        div.row {
            (select("decision", "Decision", &[("Allow", "Allow"), ("Deny", "Deny")], &decision))
            (field("Sources", "optional, addresses or CIDR blocks", html! { input name="sources" value=(sources); }))
        }
        div.row role="group" aria-label="Actions" {
            @for action in ACTIONS { (checkbox(&action.to_string(), &action.to_string(), has(action))) }
        }
        @if let Some(old) = old { (forms::check_to_confirm(&format!("Replace the rule: {}", describe(old)))) }
        (forms::buttons("primary", "Save rule", &user_url(session, "/user")))
    };
    let kept = if old.is_some() { &NAME[..] } else { &NAME[..1] };
    Ok(Page::fixed(format!("Rule for {}", user.name), forms::post(params, "/user/rule", kept, fields)))
}

pub(super) async fn put(session: &Session) -> Result<Outcome> {
    let (params, user) = (&session.params, named(session).await?);
    let (policy, resource) = identity(params)?;
    let rule = AclRule {
        policy,
        resource,
        actions: ACTIONS
            .into_iter()
            .filter(|action| params.is_set(&action.to_string()))
            .map(i32::from)
            .collect(),
        sources: params.text("sources").replace(',', " ").split_whitespace().map(str::to_owned).collect(),
        decision: parse::<AclDecision>(params.text("decision"))?.into(),
    };
    let rules = vec![acl::rule(&rule).map_err(|error| bad_request(error.0))?];
    let confirmation = existing(params, &user).map_or(Ok(()), |_| forms::require_checked(params));
    change(session, Change::PutRules(PutRules { rules }), confirmation).await?;
    Ok(Outcome::Done(Done::Saved.at(&user_url(session, "/user"))))
}

pub(super) async fn confirm_deletion(session: &Session) -> Result<Page> {
    let (params, user) = (&session.params, named(session).await?);
    let missing = || Error::new(ErrorCode::NotFound, format!("user {} has no such rule", user.name));
    let rule = existing(params, &user).ok_or_else(missing)?;
    let fields = html! {
        (forms::check_to_confirm(&format!("Remove the rule: {}", describe(rule))))
        p.hint { "The user's less specific rules then decide, also for its running clients." }
        (forms::buttons("danger", "Remove rule", &user_url(session, "/user")))
    };
    Ok(Page::fixed(
        format!("Remove a rule of {}", user.name),
        forms::post(params, "/user/rule/delete", &NAME, fields),
    ))
}

pub(super) async fn delete(session: &Session) -> Result<Outcome> {
    let (policy, resource) = identity(&session.params)?;
    change(
        session,
        Change::DeleteRules(DeleteRules { policy, resource }),
        forms::require_checked(&session.params),
    )
    .await?;
    Ok(Outcome::Done(Done::Deleted.at(&user_url(session, "/user"))))
}
