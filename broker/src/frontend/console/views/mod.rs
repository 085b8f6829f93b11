//! The pages. Only a POST changes anything, and its success redirects, so that a reload does not repeat it.

mod clients;
mod cluster;
mod consumer_forms;
mod consumers;
mod dead_letters;
mod message;
mod migration;
mod quotas;
mod reset;
mod rules;
mod search;
mod send;
mod settings;
mod topic_forms;
mod topics;
mod users;

use axum::response::{IntoResponse as _, Redirect, Response};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use maud::html;

use super::forms::Done;
use super::layout::{Page, status_of};
use super::session::Session;
use super::widgets::warnings;
use crate::model::{Error, ErrorCode, Result};

/// The result of a change.
enum Outcome {
    /// The URL of the page that shows it.
    Done(String),
    /// The response itself, usually with an error.
    Show(Page),
}

impl Outcome {
    /// Leads to `page`, which the user may see. If there is none, or a warning, the response itself reports the change.
    fn done(done: Done, page: Option<String>, notes: &[String]) -> Self {
        match page {
            Some(page) if notes.is_empty() => Self::Done(done.at(&page)),
            page => {
                let link = html! { @if let Some(page) = page { div.actions { a.button href=(page) { "Continue" } } } };
                Self::Show(Page::fixed("Done", html! { (done.notice()) (warnings(notes)) (link) }))
            }
        }
    }
}

pub(super) async fn respond(session: &Session, is_post: bool, path: &str) -> Response {
    let page = match is_post {
        true => match change(session, path).await {
            Ok(Outcome::Done(url)) => return Redirect::to(&url).into_response(),
            Ok(Outcome::Show(page)) => Page { is_live: false, ..page },
            Err(error) => Page { is_live: false, ..form_again(session, path, &error).await },
        },
        false => view(session, path).await.unwrap_or_else(|error| error_page(&error)),
    };
    page.render(session, path)
}

/// Shows a rejected form with the user's input.
async fn form_again(session: &Session, path: &str, error: &Error) -> Page {
    if [StatusCode::FORBIDDEN, StatusCode::NOT_FOUND].contains(&status_of(error)) {
        return error_page(error);
    }
    view(session, path).await.map_or_else(|_| error_page(error), |form| form.with_error(error))
}

fn view<'a>(session: &'a Session, path: &str) -> BoxFuture<'a, Result<Page>> {
    match path {
        "/" => cluster::show(session).boxed(),
        "/topics" => topics::list(session).boxed(),
        "/topics/new" => async { Ok(topic_forms::new(session)) }.boxed(),
        "/topic/edit" => topic_forms::edit(session).boxed(),
        "/topic/delete" => topic_forms::confirm_deletion(session).boxed(),
        "/topic" => topics::show(session).boxed(),
        "/topic/send" => send::form(session).boxed(),
        "/consumers" => consumers::list(session).boxed(),
        "/consumer" => consumers::show(session).boxed(),
        "/consumers/new" => async { Ok(consumer_forms::new(session)) }.boxed(),
        "/consumer/edit" => consumer_forms::edit(session).boxed(),
        "/consumer/delete" => consumer_forms::confirm_deletion(session).boxed(),
        "/consumer/reset" => reset::preview(session).boxed(),
        "/clients" => clients::list(session).boxed(),
        "/messages" => search::show(session).map(Ok).boxed(),
        "/message" => message::show(session).boxed(),
        "/dead-letters" => dead_letters::overview(session).boxed(),
        "/dead-letters/group" => dead_letters::list(session).boxed(),
        "/migration" => migration::show(session).boxed(),
        "/quotas" => quotas::list(session).boxed(),
        "/quota" => async { quotas::edit(session) }.boxed(),
        "/quota/delete" => async { quotas::confirm_deletion(session) }.boxed(),
        "/users" => users::list(session).boxed(),
        "/users/new" => async { users::new(session) }.boxed(),
        "/user" => users::show(session).boxed(),
        "/user/edit" => users::edit(session).boxed(),
        "/user/delete" => users::confirm_deletion(session).boxed(),
        "/user/rule" => rules::edit(session).boxed(),
        "/user/rule/delete" => rules::confirm_deletion(session).boxed(),
        "/settings" => settings::list(session).boxed(),
        "/setting" => settings::edit(session).boxed(),
        _ => async { Err(no_such_page()) }.boxed(),
    }
}

fn change<'a>(session: &'a Session, path: &str) -> BoxFuture<'a, Result<Outcome>> {
    match path {
        "/topics/new" => topic_forms::create(session).boxed(),
        "/topic/edit" => topic_forms::update(session).boxed(),
        "/topic/delete" => topic_forms::delete(session).boxed(),
        "/topic/send" => send::submit(session).boxed(),
        "/consumers/new" => consumer_forms::create(session).boxed(),
        "/consumer/edit" => consumer_forms::update(session).boxed(),
        "/consumer/delete" => consumer_forms::delete(session).boxed(),
        "/consumer/reset" => reset::apply(session).boxed(),
        "/dead-letters/redrive" => dead_letters::redrive(session).map(Ok).boxed(),
        "/quota" => quotas::put(session).boxed(),
        "/quota/delete" => quotas::delete(session).boxed(),
        "/users/new" => users::create(session).boxed(),
        "/user/edit" => users::update(session).boxed(),
        "/user/delete" => users::delete(session).boxed(),
        "/user/rule" => rules::put(session).boxed(),
        "/user/rule/delete" => rules::delete(session).boxed(),
        "/setting" => settings::update(session).boxed(),
        _ => async { Err(no_such_page()) }.boxed(),
    }
}

fn no_such_page() -> Error {
    Error::new(ErrorCode::NotFound, "the console has no such page".to_owned())
}

fn error_page(error: &Error) -> Page {
    let title = match status_of(error) {
        StatusCode::FORBIDDEN => "Not allowed",
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::BAD_REQUEST => "Invalid request",
        _ => "Unavailable",
    };
    Page::live(title, html! {}).with_error(error)
}
