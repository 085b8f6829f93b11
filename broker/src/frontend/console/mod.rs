//! The web console: HTML pages that are rendered on the server, beside the probes on `admin_listen`.
//!
//! [`gate`] admits a request, [`session`] authorizes each call of a service by the rule of its RPC, and [`views`] render
//! the results. All text passes through maud, which escapes it.

mod cached;
mod chart;
mod forms;
mod gate;
mod history;
mod json;
mod layout;
mod listing;
mod params;
mod session;
mod views;
mod widgets;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::{Method, StatusCode};
use mq_node::monitoring::Rejection;
use mq_runtime::tasks::OnError;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::history::History;
use self::params::Params;
use self::session::Session;
use crate::config::ConsoleSection;
use crate::service::AdminService;

/// Maximum number of pages that are being rendered.
const REQUESTS_MAX: usize = 16;
/// How long a request waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// The web console of a broker. Its routes can be served before the broker has started.
#[derive(Clone, Default)]
pub struct Console(Arc<OnceLock<Running>>);

struct Running {
    admin: Arc<AdminService>,
    history: Arc<History>,
    requests: Semaphore,
}

impl std::fmt::Debug for Console {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Console").finish_non_exhaustive()
    }
}

impl Console {
    /// Returns the routes for [`mq_node::monitoring::serve`]. They take every path that no other route has.
    pub fn routes(&self, settings: &ConsoleSection) -> Router {
        if !settings.enabled {
            let text = "not found; the web console is off (setting `console.enabled`)\n";
            return Router::new().fallback(move || async move { (StatusCode::NOT_FOUND, text) });
        }
        let console = self.clone();
        Router::new().fallback(move |request: Request| async move {
            gate::protect(console.serve(request).await.unwrap_or_else(Rejection::into_response))
        })
    }

    /// Connects the console to the broker, once that has started.
    pub fn attach(&self, admin: &Arc<AdminService>) {
        let (history, broker) = (Arc::<History>::default(), &admin.broker);
        if broker.config.console.enabled {
            let run = Arc::clone(&history).run(Arc::clone(admin), broker.tasks.token());
            broker.tasks.spawn("console lag history", OnError::Log, run);
        }
        self.0.get_or_init(|| Running {
            admin: Arc::clone(admin),
            history,
            requests: Semaphore::new(REQUESTS_MAX),
        });
    }

    async fn serve(&self, request: Request) -> Result<Response, Rejection> {
        let unavailable = |text| gate::reject(StatusCode::SERVICE_UNAVAILABLE, text);
        let running = self.0.get().ok_or_else(|| unavailable("the broker is starting"))?;
        let (head, body) = request.into_parts();
        let (caller, peer) = match gate::admit(&running.admin.broker, &head)? {
            gate::Admission::Granted(caller, peer) => (caller, peer),
            gate::Admission::UseHttps(response) => return Ok(response),
        };
        if let Some(asset) = layout::asset(head.uri.path()) {
            return Ok(asset);
        }
        let is_post = head.method == Method::POST;
        let params = match is_post {
            true => Params::parse(&gate::read_form(&head, body).await?),
            false => Params::parse(head.uri.query().unwrap_or_default().as_bytes()),
        };
        let permit = timeout(QUEUE_TIMEOUT, running.requests.acquire()).await;
        let _permit = permit.map_err(|_| unavailable("the console is busy with other requests"))?;
        running.history.keep_sampling();
        let (admin, history) = (Arc::clone(&running.admin), Arc::clone(&running.history));
        Ok(views::respond(&Session { admin, history, caller, peer, params }, is_post, head.uri.path()).await)
    }
}
