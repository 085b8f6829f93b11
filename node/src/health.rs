//! Turns the health checks of a server into probes and metrics.

mod limits;
mod tasks;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{Query, Request};
use axum::routing::{get, get_service};
use http::StatusCode;
use mq_protocol::cluster::GroupStatus;
use mq_protocol::health::{self, Check, Finding};
use mq_runtime::admin_http::{self, Readiness};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tower::ServiceExt as _;

pub use self::limits::Limit;
pub use self::tasks::{NODE_TASKS, Task, TaskHealth};
use crate::process_metrics::ProcessMetrics;
use crate::rejections::REJECTIONS;
use crate::tls::Tls;

const STARTING: &str = "the server is starting";

/// Runs the checks of the process. `full_disk` describes the disk if the server rejects writes because of it.
pub fn of_node(tls: &Tls, full_disk: Option<String>) -> Vec<Finding> {
    let disk = full_disk.map(|text| Check::Disk.because(text));
    disk.into_iter()
        .chain(tls.findings())
        .chain(REJECTIONS.finding())
        .chain(limits::findings())
        .chain(NODE_TASKS.findings(None))
        .collect()
}

/// Runs the checks of one of this node's members.
pub fn of_group(status: GroupStatus) -> impl Iterator<Item = Finding> {
    let member = |id| status.members.iter().find(|member| member.node_id == id);
    let is_voter = member(status.node_id).is_some_and(|member| member.voter);
    let findings = health::of_member(&status, is_voter, |id| Some(member(id)?.node.clone()));
    findings.into_iter().chain(health::of_membership(&status))
}

/// Returns what `/readyz` waits for if a certificate is not valid.
pub fn awaited_certificate(tls: &Tls) -> Option<String> {
    let invalid = tls.findings().into_iter().find(|finding| finding.check == Check::Certificate)?;
    Some(format!("a valid certificate: {}", invalid.text))
}

/// Fails if a restarted server would find no usable certificate.
pub fn check_restart(tls: &Tls) -> Result<(), String> {
    let prevents = |finding: &Finding| matches!(finding.check, Check::Certificate | Check::CertificateFiles);
    tls.findings().into_iter().find(prevents).map_or(Ok(()), |finding| Err(finding.text))
}

/// Registers a gauge per check, and the metrics of the process. `findings` runs on every scrape.
pub fn register_metrics(
    registry: &mut Registry,
    findings: impl Fn() -> Vec<Finding> + Send + Sync + 'static,
) {
    registry.register_collector(Box::new(Checks(Box::new(findings))));
    registry.register_collector(Box::new(ProcessMetrics));
    registry.register_collector(Box::new(limits::Counters));
    REJECTIONS.register(registry);
}

struct Checks(Box<dyn Fn() -> Vec<Finding> + Send + Sync>);

impl fmt::Debug for Checks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Checks").finish_non_exhaustive()
    }
}

impl Collector for Checks {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (findings, help) = (self.0(), "1 while this node fails the health check.");
        let mut family =
            encoder.encode_descriptor("raftmq_health_check_failed", help, None, MetricType::Gauge)?;
        Check::ALL.into_iter().try_for_each(|(check, name)| {
            let failed = findings.iter().any(|finding| finding.check == check);
            ConstGauge::new(i64::from(failed)).encode(family.encode_family(&[("check", name)])?)
        })
    }
}

/// What a request for a broker's `/readyz` asks about.
#[derive(Debug)]
pub enum Scope {
    /// The node and all its groups.
    Node,
    /// `?any`: at least one group.
    AnyGroup,
    /// `?group=NAME`.
    Group(String),
}

/// Returns a `/readyz` route that takes a scope.
pub fn scoped_readiness_route(check: impl Fn(Scope) -> Readiness + Clone + Send + Sync + 'static) -> Router {
    let respond = move |Query(mut query): Query<HashMap<String, String>>| {
        let scope = match query.remove("group") {
            Some(name) => Scope::Group(name),
            None if query.contains_key("any") => Scope::AnyGroup,
            None => Scope::Node,
        };
        std::future::ready(admin_http::readiness_response(check(scope)))
    };
    Router::new().route("/readyz", get(respond))
}

/// Serves the probes from before the server starts, which can take as long as fetching lost data from its peers.
#[derive(Debug, Default)]
pub struct Probes(Arc<OnceLock<Router>>);

impl Probes {
    /// Returns the routes of the probes and of `other_paths`. Until [`Self::attach`], all but `/livez` respond with 503.
    pub fn routes(&self, other_paths: &[&str]) -> Router {
        let starting = admin_http::probe_routes(Arc::new(|| Readiness::not_ready(STARTING)))
            .merge(admin_http::restart_route(|| std::future::ready(Err(STARTING.to_owned()))))
            .fallback(async || (StatusCode::SERVICE_UNAVAILABLE, STARTING));
        let (live, started) =
            (Router::new().route("/livez", get_service(starting.clone())), Arc::clone(&self.0));
        let respond = move |request: Request| started.get().unwrap_or(&starting).clone().oneshot(request);
        let paths = ["/readyz", "/restartz"].iter().chain(other_paths);
        paths.fold(live, |routes, path| routes.route(path, get(respond.clone())))
    }

    /// Passes further requests to the routes of the running server.
    pub fn attach(self, routes: Router) {
        self.0.get_or_init(|| routes);
    }
}
