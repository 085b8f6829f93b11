//! The pages. Only a POST changes anything, and its success redirects, so that a reload does not repeat it.

mod clients;
mod cluster;
mod consumers;
mod create_topic;
mod dead_letters;
mod message;
mod search;
mod send;
mod topics;

use axum::response::{IntoResponse as _, Redirect, Response};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use maud::html;

use super::layout::{Page, status_of};
use super::session::Session;
use crate::model::{Error, ErrorCode, Result};

/// The result of a change.
enum Outcome {
    /// The URL of the page that shows it.
    Done(String),
    /// The response itself, usually with an error.
    Show(Page),
}

pub(super) async fn respond(session: &Session, is_post: bool, path: &str) -> Response {
    let page = match is_post {
        true => match change(session, path).await {
            Outcome::Done(url) => return Redirect::to(&url).into_response(),
            Outcome::Show(page) => Page { is_live: false, ..page },
        },
        false => view(session, path).await.unwrap_or_else(|error| error_page(&error)),
    };
    page.render(session, path)
}

fn view<'a>(session: &'a Session, path: &str) -> BoxFuture<'a, Result<Page>> {
    match path {
        "/" => cluster::show(session).boxed(),
        "/topics" => topics::list(session).boxed(),
        "/topics/new" => async { Ok(create_topic::form(session)) }.boxed(),
        "/topic" => topics::show(session).boxed(),
        "/topic/send" => send::form(session).map(Ok).boxed(),
        "/consumers" => consumers::list(session).boxed(),
        "/consumer" => consumers::show(session).boxed(),
        "/clients" => clients::list(session).boxed(),
        "/messages" => search::show(session).map(Ok).boxed(),
        "/message" => message::show(session).boxed(),
        "/dead-letters" => dead_letters::overview(session).boxed(),
        "/dead-letters/group" => dead_letters::list(session).boxed(),
        _ => async { Err(no_such_page()) }.boxed(),
    }
}

fn change<'a>(session: &'a Session, path: &str) -> BoxFuture<'a, Outcome> {
    match path {
        "/topics/new" => create_topic::submit(session).boxed(),
        "/topic/send" => send::submit(session).boxed(),
        "/dead-letters/redrive" => dead_letters::redrive(session).boxed(),
        _ => async { Outcome::Show(error_page(&no_such_page())) }.boxed(),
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
