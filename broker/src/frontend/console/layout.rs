//! The frame around every page, and the files that it loads.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::LazyLock;

use axum::response::{Html, IntoResponse as _, Response};
use http::{StatusCode, header};
use maud::{DOCTYPE, Markup, html};
use mq_protocol::cluster::GetConfigRequest;

use super::forms::Done;
use super::session::Session;
use crate::model::Error;

/// The path, type and content of each file.
const ASSETS: [(&str, &str, &str); 3] = [
    ("/assets/console.css", "text/css; charset=utf-8", include_str!("assets/console.css")),
    ("/assets/console.js", "text/javascript; charset=utf-8", include_str!("assets/console.js")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

/// Changes with the files, so that browsers may cache them.
static ASSETS_VERSION: LazyLock<u64> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    ASSETS.hash(&mut hasher);
    hasher.finish()
});

/// The sections: the path of each, the prefix of the paths that belong to it, and its name.
const SECTIONS: [(&str, &str, &str); 10] = [
    ("/", "", "Cluster"),
    ("/topics", "/topic", "Topics"),
    ("/consumers", "/consumer", "Consumer groups"),
    ("/clients", "/clients", "Clients"),
    ("/messages", "/message", "Messages"),
    ("/dead-letters", "/dead-letters", "Dead letters"),
    ("/migration", "/migration", "Migration"),
    ("/quotas", "/quota", "Quotas"),
    ("/users", "/user", "Users"),
    ("/settings", "/setting", "Settings"),
];

pub(super) fn asset(path: &str) -> Option<Response> {
    let (_, kind, content) = ASSETS.into_iter().find(|(known, ..)| *known == path)?;
    let headers = [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "private, max-age=86400")];
    Some((headers, content).into_response())
}

/// Returns the HTTP status for an error. RocketMQ's codes begin with one.
pub(super) fn status_of(error: &Error) -> StatusCode {
    match error.code as i32 / 100 {
        401 | 403 => StatusCode::FORBIDDEN,
        404 => StatusCode::NOT_FOUND,
        429 | 500.. => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    }
}

pub(super) struct Page {
    pub title: String,
    /// Links beside the title.
    pub actions: Markup,
    pub body: Markup,
    /// Whether the browser reloads the content every second.
    pub is_live: bool,
    pub status: StatusCode,
}

impl Page {
    pub(super) fn live(title: impl Into<String>, body: Markup) -> Self {
        Self { title: title.into(), actions: html! {}, body, is_live: true, status: StatusCode::OK }
    }

    pub(super) fn fixed(title: impl Into<String>, body: Markup) -> Self {
        Self { is_live: false, ..Self::live(title, body) }
    }

    pub(super) fn with_actions(self, actions: Markup) -> Self {
        Self { actions, ..self }
    }

    /// Puts an error above the content. A live page keeps reloading only if the error may pass.
    pub(super) fn with_error(self, error: &Error) -> Self {
        let status = status_of(error);
        let body = html! { p #problem .notice.bad role="alert" { (error.message) } (self.body) };
        Self { body, status, is_live: self.is_live && status.is_server_error(), ..self }
    }

    pub(super) fn render(self, session: &Session, path: &str) -> Response {
        let (config, version) = (&session.admin.broker.config, *ASSETS_VERSION);
        let section =
            SECTIONS.into_iter().rfind(|(_, prefix, _)| path.starts_with(prefix)).unwrap_or(SECTIONS[0]);
        let document = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " \u{b7} " (config.cluster) " \u{b7} RaftMQ" }
                    link rel="icon" href={ "/assets/icon.svg?v=" (version) };
                    link rel="stylesheet" href={ "/assets/console.css?v=" (version) };
                    script src={ "/assets/console.js?v=" (version) } {}
                }
                body {
                    a.skip href="#content" { "Skip to content" }
                    (sidebar(session, section.0))
                    div.page {
                        p #stale .notice.warn role="status" hidden {}
                        main #content tabindex="-1" data-live[self.is_live] {
                            header {
                                div {
                                    @if section.0 != path { a.parent href=(section.0) { (section.2) } }
                                    h1 { (self.title) }
                                }
                                div.actions { (self.actions) }
                            }
                            @if let Some(done) = Done::of(&session.params) { (done.notice()) }
                            (self.body)
                        }
                    }
                }
            }
        };
        (self.status, Html(document.into_string())).into_response()
    }
}

fn sidebar(session: &Session, current: &str) -> Markup {
    let config = &session.admin.broker.config;
    let is_offered = |(path, ..): &(&str, &str, &str)| match *path {
        "/migration" => session.admin.is_migrating() && session.permits(&GetConfigRequest {}),
        "/quotas" => session.admin.has_name_servers() && session.permits(&GetConfigRequest {}),
        "/users" => session.manages_users(),
        "/settings" | "/clients" => session.permits(&GetConfigRequest {}),
        _ => true,
    };
    html! {
        aside {
            a.brand href="/" { img src={ "/assets/icon.svg?v=" (*ASSETS_VERSION) } alt=""; "RaftMQ" }
            nav aria-label="Sections" {
                @for (path, _, name) in SECTIONS.into_iter().filter(is_offered) {
                    a href=(path) aria-current=[(path == current).then_some("page")] { (name) }
                }
            }
            dl {
                dt { "Cluster" } dd { (config.cluster) }
                dt { "Node" } dd { (config.node) }
                @if let Some(user) = session.caller.user() { dt { "User" } dd { (user) } }
                dt { "Times" } dd.zone { "UTC" }
                dt { "Version" } dd { (env!("CARGO_PKG_VERSION")) }
            }
            div.controls {
                button #pause type="button" hidden { "Live" }
                button #theme type="button" hidden { "Theme" }
            }
        }
    }
}
