//! Plans the creation, update or extension of a consumer group.

use std::collections::BTreeMap;

use super::{Inventory, Name, Plan, PlanError, Request, Scope, Step, none_in_service, require_responses};
use crate::cluster::{PutSubscriptionGroupRequest, SubscriptionGroupInfo};

/// The settings that a caller names for a consumer group. An unset one keeps its value, or comes from another copy.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsumerGroupSpec {
    /// Its `group` is not used.
    pub settings: PutSubscriptionGroupRequest,
    /// The copies that an import lays out. They replace the broker groups of the scope, and all settings but the name.
    pub layout: BTreeMap<String, PutSubscriptionGroupRequest>,
}

impl From<PutSubscriptionGroupRequest> for ConsumerGroupSpec {
    fn from(settings: PutSubscriptionGroupRequest) -> Self {
        Self { settings, layout: BTreeMap::new() }
    }
}

/// Returns the broker groups whose copies get the settings. They include those that are being drained, whose messages
/// the consumer group must receive by the same settings.
pub fn consumer_group_targets(
    cluster: &Inventory,
    name: &Name,
    scope: &Scope,
) -> Result<Vec<String>, PlanError> {
    let (copies, all) = (cluster.consumer_group(name), cluster.in_service(scope));
    if !matches!(scope, Scope::Named(_)) && (copies.is_empty() || all.is_empty()) {
        require_responses(&format!("consumer group {}", name.1), cluster.unreachable_in(scope), &all)?;
    }
    if all.is_empty() {
        return Err(none_in_service());
    }
    let holders: Vec<_> =
        all.iter().filter(|group| copies.iter().any(|(at, _)| at == group)).cloned().collect();
    Ok(if *scope == Scope::Default && !holders.is_empty() { holders } else { all })
}

/// Plans the requests that give a consumer group the settings in `spec`.
pub fn plan_consumer_group(
    cluster: &Inventory,
    spec: &ConsumerGroupSpec,
    scope: &Scope,
) -> Result<Plan, PlanError> {
    let name = (spec.settings.namespace.clone(), spec.settings.name.clone());
    let mut wanted = spec.layout.clone();
    if wanted.is_empty() {
        let targets = consumer_group_targets(cluster, &name, scope)?;
        wanted.extend(targets.into_iter().map(|group| (group, spec.settings.clone())));
    }
    // A retired broker group serves nobody.
    let in_service = cluster.in_service(&Scope::Default);
    let mut copies = cluster.consumer_group(&name);
    copies.retain(|(group, _)| wanted.contains_key(*group) || in_service.iter().any(|other| other == group));
    let mut others = copies.iter().filter(|(group, _)| !wanted.contains_key(*group));
    let contradicts = |ordered: bool| wanted.values().any(|settings| settings.ordered == Some(!ordered));
    if let Some((group, copy)) = others.find(|(_, copy)| contradicts(copy.ordered)) {
        let order = if copy.ordered { "ordered" } else { "unordered" };
        return Err(PlanError::Invalid(format!(
            "consumer group {}: it is {order} in {group}; change every copy at once",
            name.1
        )));
    }
    let mut plan = Plan { missing: cluster.unreachable_in(scope), name: name.clone(), ..Plan::default() };
    if copies.is_empty() && !cluster.unreachable.is_empty() {
        let unseen = cluster.unreachable_in(&Scope::Default).join(", ");
        plan.warnings.push(format!("cannot check whether consumer group {} exists in {unseen}", name.1));
    }
    let model = copies.iter().map(|(_, copy)| *copy).max_by_key(|copy| copy.ordered);
    for (group, settings) in wanted.into_iter().filter(|(group, _)| !cluster.unreachable.contains_key(group))
    {
        let copy = copies.iter().find(|(holder, _)| *holder == group).map(|(_, copy)| *copy);
        let mut step = Step::consumer_group(&group, &name, settings, model.filter(|_| copy.is_none()));
        step.creates = copy.is_none();
        // A copy that is added must not skip what the consumer group has yet to receive, unless the caller names it.
        if let Request::ConsumerGroup(request) = &mut step.request
            && (copy.is_some() || model.is_some() && !matches!(scope, Scope::Named(_)))
            && let Some(from_latest) = request.from_latest.take()
            && from_latest != copy.is_some_and(|copy| copy.from_latest)
        {
            plan.warnings.push(format!(
                "from_latest = {from_latest} has no effect in {group}, because {} exists; use resetOffsetByTime",
                name.1
            ));
        }
        plan.steps.push(step);
    }
    Ok(plan)
}

impl Step {
    /// Returns the step that creates a copy of a consumer group, with the unset `settings` taken from `model`.
    #[must_use]
    pub fn consumer_group(
        broker_group: &str,
        (namespace, name): &Name,
        settings: PutSubscriptionGroupRequest,
        model: Option<&SubscriptionGroupInfo>,
    ) -> Self {
        let (group, namespace, name) = (broker_group.to_owned(), namespace.clone(), name.clone());
        let mut request = PutSubscriptionGroupRequest { group, namespace, name, ..settings };
        if let Some(model) = model {
            request.inherit(model);
        }
        Self {
            broker_group: broker_group.to_owned(),
            creates: true,
            request: Request::ConsumerGroup(request),
        }
    }
}
