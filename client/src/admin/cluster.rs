//! Operations that span broker groups. [`mq_protocol::plan`] decides the requests; this module reads the cluster and
//! sends them. Only what [`super`] re-exports is public API, and the rest serves `mqadmin`.

mod drain;
mod editor;
mod error;
mod execute;
mod obstacles;
mod retire;
mod survey;

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use mq_protocol::cluster::{PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::feature_level::TOPIC_PLACEMENT;
use mq_protocol::internal::topic_retention;
use mq_protocol::plan::{
    self, Conflict, ConsumerGroupSpec, Contents, Inventory, Name, Plan, PlanError, Scope, TopicSpec,
};
use mq_protocol::{ErrorCode, names};

pub use self::drain::DrainOptions;
pub use self::editor::Event;
pub use self::error::OperationError;
pub use self::execute::{Applied, CONCURRENT_REQUESTS, Outcome, Report};
pub use self::obstacles::{Obstacle, backlog_totals, read_backlog};
pub use self::retire::RetireOptions;
pub use self::survey::{BrokerGroups, Gaps, Survey};
use super::request::status_cause;
use super::{Admin, AdminError};

type Result<T = (), E = OperationError> = std::result::Result<T, E>;

impl Admin {
    /// Creates a topic, updates the fields that are set in `topic`, or extends it to other broker groups, like `mqadmin
    /// topic create`. `topic.queues` is the number of write queues, and `topic.group` must be empty.
    ///
    /// Concurrent callers agree on one placement. After an error, repeat the request to complete it.
    pub async fn create_topic(&self, topic: PutTopicRequest, scope: &Scope) -> Result<Applied> {
        names::topic(&topic.name).map_err(AdminError::from)?;
        let groups = self.groups_for(&topic.group, scope).await?;
        groups.put_topics(&[topic.into()], scope, &|| {}).await?.into_applied("topic")
    }

    /// Like [`Self::create_topic`], for a consumer group.
    pub async fn create_consumer_group(
        &self,
        settings: PutSubscriptionGroupRequest,
        scope: &Scope,
    ) -> Result<Applied> {
        names::group(&settings.name).map_err(AdminError::from)?;
        let groups = self.groups_for(&settings.group, scope).await?;
        groups.put_consumer_groups(&[settings.into()], scope, &|| {}).await?.into_applied("consumer group")
    }

    async fn groups_for(&self, requested: &str, scope: &Scope) -> Result<BrokerGroups> {
        if !requested.is_empty() {
            return Err(OperationError::invalid(format!(
                "`group` is {requested:?}; name broker groups in `scope`"
            )));
        }
        if matches!(scope, Scope::Named(names) | Scope::Among(names) if names.is_empty()) {
            return Err(OperationError::invalid("`scope` must name at least one broker group".to_owned()));
        }
        BrokerGroups::including(self.clone(), scope.names(), false).await
    }

    /// Reads what a broker group holds. Whatever the listing, the result tells whether it is retired.
    #[doc(hidden)]
    pub async fn contents(&self, group: &str, listing: Listing) -> Result<Contents, AdminError> {
        let topics = |with_queues| self.list_topics(group, with_queues, Name::default());
        let (topics, consumer_groups) = match listing {
            Listing::Topics => match topics(true).await? {
                topics if topics.topics.is_empty() => (topics, self.subscription_groups(group).await?),
                topics => (topics, Vec::new()),
            },
            Listing::ConsumerGroups => {
                let (found, marker) = (self.subscription_groups(group).await?, names::retired_marker(group));
                let is_marked = found.iter().any(|info| info.name == marker);
                (if is_marked { topics(false).await? } else { Default::default() }, found)
            }
            Listing::Settings => tokio::try_join!(topics(false), self.subscription_groups(group))?,
        };
        Ok(Contents::listed(group, topics, consumer_groups))
    }
}

/// What to read from each broker group. A user may have permission to list only one kind.
#[derive(Clone, Copy)]
pub enum Listing {
    /// With the offsets of their queues.
    Topics,
    ConsumerGroups,
    /// Topics and consumer groups.
    Settings,
}

/// The contents of the broker groups at one time.
pub struct Cluster {
    pub groups: BrokerGroups,
    pub inventory: Inventory,
    /// Why the unreachable broker groups gave no result.
    pub gaps: Gaps,
    /// The error for a broker group that is registered, but that its brokers no longer have.
    pub not_found: Option<AdminError>,
}

impl BrokerGroups {
    /// Reads all broker groups. Fails if none responds.
    pub async fn read(&self, listing: Listing) -> Result<Cluster> {
        let survey = self.ask_each(|group| async move { self.admin.contents(&group, listing).await }).await;
        let Survey { found, gaps, not_found } = survey.require_any()?;
        let inventory = Inventory {
            unreachable: gaps.names().into_iter().map(|group| (group, BTreeMap::new())).collect(),
            is_partial: !self.admin.has_name_servers(),
            ..Inventory::new(found)
        };
        Ok(Cluster { groups: self.clone(), inventory, gaps, not_found })
    }

    /// Plans all topics, and changes nothing unless every plan is valid. `on_done` runs after each topic.
    pub async fn put_topics(
        &self,
        specs: &[TopicSpec],
        scope: &Scope,
        on_done: &(dyn Fn() + Sync),
    ) -> Result<Report> {
        let mut cluster = self.read(Listing::Topics).await?;
        let spreads = specs.iter().any(|spec| spec.topic.allow_several_broker_groups);
        cluster.inventory.ignores_placements = spreads && !self.have_level(TOPIC_PLACEMENT).await;
        cluster.locate(specs.iter().map(TopicSpec::name).collect()).await;
        let mut plans = Vec::new();
        for spec in specs {
            let plan =
                plan::plan_topic(&cluster.inventory, spec, scope).map_err(|error| cluster.explain(error))?;
            cluster.inventory.reserve(&plan);
            plans.push(plan);
        }
        let replan = |index: usize, now: &Inventory| plan::plan_topic(now, &specs[index], scope);
        Ok(cluster.execute(plans, |_| true, &replan, on_done).await)
    }

    /// Like [`Self::put_topics`], for consumer groups.
    pub async fn put_consumer_groups(
        &self,
        specs: &[ConsumerGroupSpec],
        scope: &Scope,
        on_done: &(dyn Fn() + Sync),
    ) -> Result<Report> {
        let cluster = self.read(Listing::ConsumerGroups).await?;
        let plan = |index: usize, now: &Inventory| plan::plan_consumer_group(now, &specs[index], scope);
        let plans: Result<Vec<_>, _> =
            (0..specs.len()).map(|index| plan(index, &cluster.inventory)).collect();
        Ok(cluster.execute(plans.map_err(|error| cluster.explain(error))?, |_| true, &plan, on_done).await)
    }

    /// Changes one existing topic by the plan that `plan` makes.
    pub async fn change_topic(
        &self,
        name: &Name,
        plan: impl Fn(&Inventory) -> Result<Plan, PlanError> + Sync,
    ) -> Result<Report> {
        let mut cluster = self.read(Listing::Topics).await?;
        if cluster.inventory.topic(name).is_empty() {
            cluster.gaps.for_topic(&self.admin, &name.0, &name.1).await.check("no result from")?;
            return Err(OperationError::not_found(format!("topic {} does not exist", plan::display(name))));
        }
        cluster.locate(vec![name.clone()]).await;
        let first = plan(&cluster.inventory).map_err(|error| cluster.explain(error))?;
        Ok(cluster.execute(vec![first], |_| true, &|_, now| plan(now), &|| {}).await)
    }

    /// Returns the topics whose copies store different placements or retentions, and the broker groups that gave no result.
    pub async fn differences(&self) -> (BTreeSet<(Name, Difference)>, Gaps) {
        let read = async || {
            let survey = self.ask_each(|group| async move { self.admin.topics(&group, false).await }).await;
            let contents =
                |(group, topics): (String, _)| (group.clone(), Contents::new(&group, topics, Vec::new()));
            let (cluster, mut found) =
                (Inventory::new(survey.found.into_iter().map(contents)), BTreeSet::new());
            for name in cluster.topic_names() {
                let copies = cluster.topic(name);
                let placement = plan::conflict(&copies).map(Difference::Placement);
                let retention = topic_retention::difference(&copies).map(Difference::Retention);
                found.extend(
                    placement.into_iter().chain(retention).map(|difference| (name.clone(), difference)),
                );
            }
            (found, survey.gaps)
        };
        let (mut differences, gaps) = read().await;
        if !differences.is_empty() {
            // The copies change one after another, and are not read at the same instant.
            let (again, _) = read().await;
            differences.retain(|difference| again.contains(difference));
        }
        (differences, gaps)
    }
}

/// A setting in which the copies of a topic differ.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    Placement(Conflict),
    /// Lists the retention in each broker group.
    Retention(String),
}

impl Cluster {
    /// Finds out which of the topics the unreachable broker groups have.
    async fn locate(&mut self, topics: Vec<Name>) {
        let (gaps, admin) = (&self.gaps, &self.groups.admin);
        let look_up = |name: Name| async move { (gaps.have_topic(admin, &name.0, &name.1).await, name) };
        let mut results = futures::stream::iter(topics).map(look_up).buffered(CONCURRENT_REQUESTS);
        while let Some((found, name)) = results.next().await {
            for (group, has_topic) in found {
                self.inventory.unreachable.entry(group).or_default().insert(name.clone(), has_topic);
            }
        }
    }

    /// Adds the reasons why broker groups gave no result.
    #[must_use]
    pub fn explain(&self, error: PlanError) -> OperationError {
        let (text, broker_groups, alternative) = match &error {
            PlanError::Invalid(text) => return OperationError::invalid(text.clone()),
            PlanError::Exists(_) => {
                let cause = status_cause(ErrorCode::PreconditionFailed as i32, &error.to_string());
                return AdminError::Failed(cause).into();
            }
            PlanError::Unreachable { text, broker_groups, alternative } => (text, broker_groups, alternative),
        };
        let failure = self.gaps.among(broker_groups).check(text).err();
        let failure = failure.unwrap_or_else(|| OperationError::unavailable(error.to_string()));
        match alternative.is_empty() {
            true => failure,
            false => failure.with_note(&format!(
                "to create it in the others only, set `scope` {}",
                alternative.join(",")
            )),
        }
    }
}
