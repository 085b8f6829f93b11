//! Lists, creates, edits and deletes users. No page contains a secret.

use std::str::FromStr;

use maud::{Markup, html};
use mq_protocol::acl::{self, InvalidAcl};
use mq_protocol::cluster::acl_change::{Change, CreateUser, DeleteUser, UpdateUser};
use mq_protocol::cluster::{AclChange, ChangeAclRequest, ListUsersRequest, Secret, User, UserType};

use super::{Outcome, rules};
use crate::frontend::console::forms::{self, Done, Edit};
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::params::{bad_request, url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{badge, card, field, filter_form, passes_filter, text_field, tiles};
use crate::model::{Error, ErrorCode, Result};

const TYPES: [(&str, &str); 2] = [("Normal", "Normal"), ("Super", "Super: may do everything")];

pub(super) fn parse<T: FromStr<Err = InvalidAcl>>(text: &str) -> Result<T> {
    text.parse().map_err(|InvalidAcl(problem)| bad_request(problem))
}

/// Returns the URL of a page about the request's user.
pub(super) fn user_url(session: &Session, path: &str) -> String {
    session.params.link(path, &["user"], &[])
}

/// The name servers trust this node, so it must not relay what permissive mode merely tolerates.
fn require_super(session: &Session) -> Result<()> {
    session.admin.require_guard()?;
    let denied = || Error::new(ErrorCode::Forbidden, "only a Super user may manage users".to_owned());
    session.manages_users().then_some(()).ok_or_else(denied)
}

async fn fetch(session: &Session, name: &str) -> Result<Vec<User>> {
    let list = async {
        require_super(session)?;
        session.admin.list_users(&session.context(), name).await
    };
    session.authorized(&ListUsersRequest { name: name.to_owned() }, list).await
}

/// Returns the user that the request names.
pub(super) async fn named(session: &Session) -> Result<User> {
    let name = session.params.text("user");
    acl::user_name(name).map_err(|error| bad_request(error.0))?;
    let missing = || Error::new(ErrorCode::NotFound, format!("user {name} does not exist"));
    fetch(session, name).await?.pop().ok_or_else(missing)
}

/// Changes the request's user, if the caller may and `confirmation` holds.
pub(super) async fn change(session: &Session, change: Change, confirmation: Result<()>) -> Result<()> {
    let changes = vec![AclChange { user: session.params.text("user").to_owned(), change: Some(change) }];
    let request = ChangeAclRequest { changes: changes.clone(), ..Default::default() };
    session.require(&request)?;
    confirmation?;
    let apply = async {
        require_super(session)?;
        session.admin.change_acl(&session.long_context(), changes).await
    };
    session.authorized(&request, apply).await
}

fn is_self(session: &Session) -> bool {
    session.caller.user() == Some(session.params.text("user"))
}

fn lockout() -> Error {
    bad_request("you cannot delete, disable or demote yourself; log in as another Super user")
}

fn status(user: &User) -> &'static str {
    if user.disabled { "Disabled" } else { "Enabled" }
}

pub(super) async fn list(session: &Session) -> Result<Page> {
    let (params, mut users) = (&session.params, fetch(session, "").await?);
    users.retain(|user| passes_filter(params, &user.name));
    let keys = |user: &User| {
        let [name, kind, status] =
            [user.name.as_str(), &user.r#type().to_string(), status(user)].map(Key::text);
        [name, kind, status, Key::from(user.rules.len() as u64)]
    };
    let row = |user: &User| {
        html! {
            tr {
                th scope="row" { a href=(url("/user", &[("user", &user.name)])) { (user.name) } }
                td { (user.r#type().to_string()) }
                td { (badge(if user.disabled { "warn" } else { "good" }, status(user))) }
                td.number { (user.rules.len()) }
            }
        }
    };
    let body = card("", listing(params, &["User", "Type", "Status", "#Rules"], users, keys, row)?);
    let actions =
        html! { (filter_form(params, "users")) a.button.primary href="/users/new" { "Create user" } };
    Ok(Page::fixed("Users", body).with_actions(actions))
}

pub(super) async fn show(session: &Session) -> Result<Page> {
    let user = named(session).await?;
    let figures = [("Type", user.r#type().to_string()), ("Status", status(&user).to_owned())];
    let actions = html! {
        @if !is_self(session) { a.button.danger href=(user_url(session, "/user/delete")) { "Delete" } }
        a.button href=(user_url(session, "/user/edit")) { "Edit" }
        a.button.primary href=(user_url(session, "/user/rule")) { "Add rule" }
    };
    let body = html! { (tiles(&figures)) (card("Rules", rules::list(session, &user)?)) };
    Ok(Page::fixed(user.name, body).with_actions(actions))
}

fn password_field(hint: &str) -> Markup {
    field("Password", hint, html! { input type="password" name="password" autocomplete="new-password"; })
}

/// Trims the password, as `mqadmin` does.
fn secret(session: &Session) -> Secret {
    Secret { value: session.params.text("password").to_owned() }
}

pub(super) fn new(session: &Session) -> Result<Page> {
    require_super(session)?;
    let params = &session.params;
    let fields = html! {
        div.row {
            (text_field(params, "user", "Name", "the access key"))
            (password_field("the secret key"))
            (forms::select("type", "Type", &TYPES, params.text("type")))
        }
        (forms::buttons("primary", "Create user", "/users"))
    };
    Ok(Page::fixed("Create user", forms::post(params, "/users/new", &[], fields)))
}

pub(super) async fn create(session: &Session) -> Result<Outcome> {
    let kind: UserType = parse(session.params.get("type").unwrap_or("Normal"))?;
    let create = CreateUser { secret: Some(secret(session)), r#type: kind.into(), replace: false };
    change(session, Change::CreateUser(create), Ok(())).await?;
    Ok(Outcome::Done(Done::Created.at(&user_url(session, "/user"))))
}

pub(super) async fn edit(session: &Session) -> Result<Page> {
    let (user, edit) = (named(session).await?, Edit(&session.params));
    let fields = html! {
        div.row {
            (password_field("empty: unchanged"))
            @if !is_self(session) {
                (edit.select("type", "Type", &TYPES, &user.r#type().to_string()))
                (edit.select("disabled", "Status", &[("false", "Enabled"), ("true", "Disabled")], &user.disabled.to_string()))
            }
        }
        (forms::check_to_confirm("Apply this to the user's running clients, which may lose access"))
        (forms::buttons("primary", "Save", &user_url(session, "/user")))
    };
    Ok(Page::fixed(
        format!("Edit {}", user.name),
        forms::post(&session.params, "/user/edit", &["user"], fields),
    ))
}

pub(super) async fn update(session: &Session) -> Result<Outcome> {
    let edit = Edit(&session.params);
    let (kind, disabled) = (edit.changed("type").map(parse::<UserType>).transpose()?, edit.flag("disabled")?);
    let confirmation = match is_self(session) && (kind == Some(UserType::Normal) || disabled == Some(true)) {
        true => Err(lockout()),
        false => forms::require_checked(&session.params),
    };
    let secret = session.params.is_set("password").then(|| secret(session));
    change(
        session,
        Change::UpdateUser(UpdateUser { secret, r#type: kind.map(i32::from), disabled }),
        confirmation,
    )
    .await?;
    Ok(Outcome::Done(Done::Saved.at(&user_url(session, "/user"))))
}

pub(super) async fn confirm_deletion(session: &Session) -> Result<Page> {
    let user = named(session).await?;
    let fields = html! {
        p { "This deletes the user with its rules, and its running clients lose access. It cannot be undone." }
        (forms::type_to_confirm(&user.name))
        (forms::buttons("danger", "Delete user", &user_url(session, "/user")))
    };
    Ok(Page::fixed(
        format!("Delete {}", user.name),
        forms::post(&session.params, "/user/delete", &["user"], fields),
    ))
}

pub(super) async fn delete(session: &Session) -> Result<Outcome> {
    let params = &session.params;
    let confirmation =
        if is_self(session) { Err(lockout()) } else { forms::require_typed(params, params.text("user")) };
    change(session, Change::DeleteUser(DeleteUser {}), confirmation).await?;
    Ok(Outcome::Done(Done::Deleted.at("/users")))
}
