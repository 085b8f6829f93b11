//! The broker's `/readyz` and `/restartz`.

use std::sync::Arc;

use mq_node::health::{self, Scope};
use mq_runtime::admin_http;

use super::Broker;
use crate::group::ready::{
    GroupReadiness, Readiness, RestartCheck, gateway_readiness, readiness, witness_readiness,
};

impl Broker {
    /// Returns a closure that computes the `/readyz` response.
    pub fn readiness(&self) -> impl Fn() -> Readiness + Send + Sync + Clone + 'static {
        let (of_groups, tls) = (self.readiness_of_groups(), self.service().tls.clone());
        move || of_groups().unless_waiting_for(health::awaited_certificate(&tls).as_deref())
    }

    fn readiness_of_groups(&self) -> impl Fn() -> Readiness + Send + Sync + Clone + 'static {
        let (cluster, leaving) = (Arc::clone(&self.cluster), self.leaving.clone());
        let config = &self.service().config;
        let remote: Option<Vec<_>> =
            config.is_gateway().then(|| config.remoting.port.iter().map(|port| port.group.clone()).collect());
        let witnesses = config.data_groups().next().is_none().then(|| Arc::clone(&self.admin.witnesses));
        let guard = Arc::clone(self.guard());
        move || match (&remote, &witnesses) {
            (Some(names), _) => {
                let leader =
                    |name: &str| Some(cluster.routes.leadership(name)?.borrow().leader.clone()?.node);
                gateway_readiness(names, leader, leaving.is_cancelled()).unless_lacking_users(&guard)
            }
            (None, Some(witnesses)) => witness_readiness(witnesses, leaving.is_cancelled()),
            (None, None) => readiness(&cluster.groups, leaving.is_cancelled()).unless_lacking_users(&guard),
        }
    }

    /// Returns the `/restartz` check.
    pub fn restart_check(&self) -> RestartCheck {
        let (groups, witnesses) = (Arc::clone(self.groups()), Arc::clone(&self.admin.witnesses));
        RestartCheck { groups, witnesses, tls: self.service().tls.clone() }
    }

    /// Returns the routes of both probes.
    ///
    /// The probes of groups steer client traffic, and ignore the certificates: those tend to expire on all nodes at
    /// once, while open connections still work.
    #[doc(hidden)]
    pub fn probe_routes(&self) -> axum::Router {
        let (of_node, of_groups, restart) =
            (self.readiness(), self.readiness_of_groups(), self.restart_check());
        let (local, leaving) = (Arc::clone(self.groups()), self.leaving.clone());
        let check = move |scope| {
            let serves = |group: &GroupReadiness| {
                group.waiting_for.is_empty()
                    && local.named(&group.group).is_none_or(|group| !group.is_retired())
            };
            let any = |groups: Vec<_>| Readiness {
                ready: !leaving.is_cancelled() && groups.iter().any(serves),
                groups,
            };
            let Readiness { ready, groups } = match scope {
                Scope::Node => of_node(),
                Scope::AnyGroup => any(of_groups().groups),
                Scope::Group(name) => {
                    match of_groups().groups.into_iter().find(|group| group.group == name) {
                        Some(group) => any(vec![group]),
                        None => {
                            return admin_http::Readiness::not_ready(format!(
                                "no broker group {name} on this node"
                            ));
                        }
                    }
                }
            };
            admin_http::Readiness { ready, reason: serde_json::to_value(groups).unwrap_or_default() }
        };
        health::scoped_readiness_route(check).merge(admin_http::restart_route(move || restart.clone().run()))
    }
}
