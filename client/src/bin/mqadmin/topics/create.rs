//! `topic create`: creates topics, updates them in the broker groups that have them, or extends them to others.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use mq_client::Cause;
use mq_client::admin::{Admin, AdminError};
use mq_protocol::cluster::{PlaceTopicRequest, PutTopicRequest, TopicInfo};
use mq_protocol::feature_level::TOPIC_PLACEMENT;
use mq_protocol::placement::DEFAULT_QUEUES;
use mq_protocol::{names, v2};

use super::attributes::{is_derived, is_fifo, is_read_only};
use super::plan::{Change, Copies, Wanted};
use super::{CreateTopic, by_name, message_type, queue_count};
use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::resources::{self, CONCURRENT_REQUESTS, Plan, TOPIC};
use crate::survey::{BrokerGroups, Gaps};
use crate::{output, retired, tsv};

pub(crate) async fn run(options: &GlobalOptions, create: CreateTopic) -> CliResult {
    let rows = wanted_topics(&create)?;
    for row in rows.iter().filter(|row| row.topic.message_type == Some(v2::MessageType::Lite as u32)) {
        let name = &row.topic.name;
        output::warning(format!(
            "topic {name}: LITE messages are not supported; every send will be rejected"
        ));
    }
    // Even broker groups that are not named are asked, because they may have a copy.
    let groups = BrokerGroups::including(options, &create.broker_groups).await?;
    let survey = groups.ask(async |admin, group| retired::topics_in_service(admin, &group, true).await).await;
    let survey = survey.require_any()?;
    let found: Vec<_> =
        survey.found.into_iter().filter_map(|(group, topics)| Some((group, topics?))).collect();
    if found.is_empty() && create.broker_groups.is_empty() {
        survey.gaps.check("no result from")?;
        return Err(retired::none_in_service());
    }
    let mut planner = Planner {
        named: BTreeSet::from_iter(create.broker_groups).into_iter().collect(),
        load: found.iter().map(|(group, topics)| (group.clone(), Load::of(topics))).collect(),
        gaps: survey.gaps.clone(),
        whole_cluster: options.cluster_name.is_some(),
        stores_placement: !create.allow_several_broker_groups || groups.have_level(TOPIC_PLACEMENT).await,
    };
    let topics = by_name(found);
    let gaps =
        rows.iter().map(|row| survey.gaps.for_topic(&groups.admin, &row.topic.namespace, &row.topic.name));
    let gaps: Vec<_> = futures::stream::iter(gaps).buffered(CONCURRENT_REQUESTS).collect().await;
    let mut plans = Vec::new();
    for (row, gaps) in rows.iter().zip(gaps) {
        let copies = topics.get(&(row.topic.namespace.clone(), row.topic.name.clone()));
        let mut row = row.clone();
        // A broker fills in unset attributes from the copies it knows, which can include one that was just deleted.
        if copies.is_none() && gaps.is_empty() && options.broker.is_none() {
            row.topic.message_type.get_or_insert(v2::MessageType::Normal as u32);
            row.topic.queues.get_or_insert(row.read_queues.unwrap_or(DEFAULT_QUEUES));
        }
        plans.push(planner.plan(&row, copies.map_or(&[], Vec::as_slice), &gaps)?);
    }
    resources::apply(options, TOPIC, &plans, async |request| put(&groups.admin, request).await).await
}

/// Orders broker groups by their suitability for a new FIFO topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    /// All its topics are read-only.
    read_only: bool,
    fifo_topics: usize,
}

impl Load {
    fn of(topics: &[TopicInfo]) -> Self {
        let fifo_topics = topics.iter().filter(|topic| !is_derived(&topic.name) && is_fifo(topic)).count();
        Self { read_only: is_read_only(topics), fifo_topics }
    }
}

/// Chooses the broker groups for each topic.
struct Planner {
    named: Vec<String>,
    /// The broker groups that responded and are not retired.
    load: BTreeMap<String, Load>,
    /// Those that did not respond.
    gaps: Gaps,
    /// `-c` was given, which selects every broker group, as in RocketMQ.
    whole_cluster: bool,
    stores_placement: bool,
}

impl Planner {
    /// `unseen` are the unavailable broker groups that may have a copy.
    fn plan(
        &mut self,
        wanted: &Wanted,
        copies: &Copies,
        unseen: &Gaps,
    ) -> CliResult<Plan<PlaceTopicRequest>> {
        let name = &wanted.topic.name;
        let unchanged = format!("topic {name}: nothing was changed, because it also exists in");
        if copies.is_empty() {
            unseen.with_topic().check(&format!("topic {name}: nothing was changed, because it exists in"))?;
        }
        let (targets, gaps) = match self.named.is_empty() {
            true => {
                let gaps = if self.extends(wanted, copies) { &self.gaps } else { unseen }.clone();
                (self.default_targets(wanted, copies, unseen)?, gaps)
            }
            false => (self.named.clone(), self.gaps.among(&self.named)),
        };
        let change = Change { wanted, copies, targets: &targets, stores_placement: self.stores_placement };
        let mut steps = change.steps()?;
        // The type and the placement must be the same in all copies.
        let retypes = copies
            .iter()
            .any(|(_, copy)| wanted.topic.message_type.is_some_and(|new| new != copy.message_type));
        if retypes || steps.iter().any(|step| !step.request.placement.is_empty()) {
            unseen.with_topic().check(&unchanged)?;
        }
        if copies.is_empty() && !unseen.is_empty() {
            output::warning(format!(
                "cannot check whether topic {name} exists in {}",
                unseen.names().join(", ")
            ));
        }
        if let Some(read) = wanted.read_queues
            && let Some((_, copy)) =
                copies.iter().find(|(group, copy)| targets.contains(group) && copy.queues > read)
        {
            output::warning(format!(
                "topic {name}: queues are never removed, so all {} stay readable",
                copy.queues
            ));
        }
        steps.retain(|step| !self.gaps.contains(&step.broker_group));
        Ok(Plan { name: name.clone(), steps, gaps })
    }

    /// Returns whether an existing topic gets a copy in every broker group. A FIFO topic needs its own option for that.
    fn extends(&self, wanted: &Wanted, copies: &Copies) -> bool {
        let may_spread = !wanted.is_fifo(copies) || wanted.topic.allow_several_broker_groups;
        self.whole_cluster && !copies.is_empty() && may_spread
    }

    fn default_targets(&mut self, wanted: &Wanted, copies: &Copies, unseen: &Gaps) -> CliResult<Vec<String>> {
        let (topic, available) = (&wanted.topic, Vec::from_iter(self.load.keys().cloned()));
        if !copies.is_empty() {
            // The placement records where an interrupted creation was meant to go.
            let wants = |group: &String| {
                let placed =
                    |copy: &TopicInfo| topic.allow_several_broker_groups && copy.placement.contains(group);
                let is_added = self.extends(wanted, copies) && !self.load[group].read_only;
                is_added || copies.iter().any(|(holder, copy)| holder == group || placed(copy))
            };
            return Ok(available.into_iter().filter(wants).collect());
        }
        if !wanted.is_fifo(copies) || topic.allow_several_broker_groups {
            resources::check_reachable(TOPIC, &topic.name, &self.gaps, &available)?;
            return Ok(available);
        }
        resources::check_reachable(TOPIC, &topic.name, unseen, &available[..1])?;
        let least_loaded = self.load.iter_mut().min_by_key(|(_, load)| **load);
        Ok(Vec::from_iter(least_loaded.map(|(group, load)| {
            load.fifo_topics += 1;
            group.clone()
        })))
    }
}

/// Uses `PutTopic` where it is sufficient, because brokers of the first release have no `PlaceTopic`.
pub(crate) async fn put(admin: &Admin, request: &PlaceTopicRequest) -> Result<bool, AdminError> {
    if request.write_queues.is_some() || !request.placement.is_empty() {
        match admin.place_topic(request.clone()).await {
            // The method is not implemented. Such a broker group would not store a placement anyway.
            Err(AdminError::Failed(Cause::Transport { .. })) if request.write_queues.is_none() => {}
            Err(AdminError::Failed(Cause::Transport { .. })) => {
                let text = "fewer write queues than read queues require feature level 3; upgrade the brokers";
                return Err(AdminError::Invalid(text.to_owned()));
            }
            result => return result,
        }
    }
    admin.put_topic(request.topic.clone().unwrap_or_default()).await
}

fn check_name(name: &str) -> Result<(), String> {
    if is_derived(name) {
        return Err(format!("{name:?} is reserved for retry and dead-letter topics"));
    }
    names::topic(name).map_err(|error| error.to_string())
}

fn wanted_topics(create: &CreateTopic) -> CliResult<Vec<Wanted>> {
    let base = PutTopicRequest {
        group: String::new(),
        namespace: create.namespace.clone(),
        name: create.topic.clone().unwrap_or_default(),
        queues: create.queues,
        permission: create.perm,
        message_type: create.message_type,
        create_only: create.create_only,
        allow_reorder: create.allow_reorder,
        allow_several_broker_groups: create.allow_several_broker_groups,
    };
    let Some(path) = &create.from else {
        check_name(&base.name).map_err(CliError::usage)?;
        return Ok(vec![Wanted { topic: base, read_queues: create.read_queues }]);
    };
    tsv::read(path, &["name", "type", "queues"], |row| {
        row.parse("name", check_name)?;
        let topic = PutTopicRequest {
            name: row.name()?.to_owned(),
            queues: row.parse("queues", queue_count)?.or(base.queues),
            message_type: row.parse("type", message_type)?.or(base.message_type),
            ..base.clone()
        };
        Ok(Wanted { topic, read_queues: None })
    })
}
