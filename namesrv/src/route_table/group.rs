//! A broker group in the route table: fencing, increments and staging of full reports.

use std::collections::BTreeMap;

use mq_protocol::cluster::name_result::Outcome;
use mq_protocol::cluster::{NameFull, NameGroupRecord, NameIncrement, NameReport, NameStaging, NameTopic};
use mq_store::seeded::{self, Bug};

use super::{Change, topic_key};

/// A broker group with its topics.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    pub(super) record: NameGroupRecord,
    /// By [`topic_key`].
    pub(super) topics: BTreeMap<String, NameTopic>,
    /// The parts of an incomplete full report, by number.
    pub(super) staged: BTreeMap<u32, NameFull>,
}

impl Group {
    pub(super) fn new(record: NameGroupRecord) -> Self {
        Self { record, topics: BTreeMap::new(), staged: BTreeMap::new() }
    }

    /// Creates a group for its first report, with a term below that of any report.
    pub(super) fn unknown(report: &NameReport) -> Self {
        Self::new(NameGroupRecord {
            broker_group: report.broker_group.clone(),
            group_uuid: report.group_uuid.clone(),
            ..NameGroupRecord::default()
        })
    }

    /// Returns the group's replicated record.
    #[must_use]
    pub fn record(&self) -> &NameGroupRecord {
        &self.record
    }

    /// Returns its topics, ordered by namespace and name.
    pub fn topics(&self) -> impl Iterator<Item = &NameTopic> {
        self.topics.values()
    }

    /// Returns the reason to reject a report from another group or a stale leader, if any.
    #[must_use]
    pub fn fence(&self, report: &NameReport) -> Option<Outcome> {
        let record = &self.record;
        if record.group_uuid != report.group_uuid {
            return Some(Outcome::OtherUuid);
        }
        let other_leader = record.term == report.term && record.leader_id != report.leader_id;
        let older = (report.term, report.applied_index) < (record.term, record.applied_index);
        let older = older && !(seeded::has(Bug::StaleRouteAccepted) && report.term != record.term);
        (older || other_leader).then_some(Outcome::Stale)
    }

    /// Returns whether the report changes nothing but the applied index.
    #[must_use]
    pub fn is_keep_alive(&self, report: &NameReport) -> bool {
        let record = &self.record;
        !record.lost
            && report.full.is_none()
            && report.increment.is_none()
            && (record.term, record.leader_id) == (report.term, report.leader_id)
            && record.members == report.members
    }

    /// Updates the leader and members, and returns whether they or the lost flag changed.
    pub(super) fn renew(&mut self, report: &NameReport) -> bool {
        let record = &mut self.record;
        let before = (record.term, record.leader_id, record.lost);
        let changed = before != (report.term, report.leader_id, false) || record.members != report.members;
        record.term = report.term;
        record.applied_index = report.applied_index;
        record.leader_id = report.leader_id;
        record.members.clone_from(&report.members);
        record.lost = false;
        changed
    }

    /// Stages a part of a full report, and replaces the view once all parts are present. Returns `None` if
    /// the view is already as recent.
    pub(super) fn stage(&mut self, term: u64, full: &NameFull, changes: &mut Vec<Change>) -> Option<Outcome> {
        if self.record.has_view && full.to <= self.record.view_index {
            return None;
        }
        let staging = NameStaging { term, to: full.to, of: full.of };
        if self.record.staging != Some(staging) {
            self.unstage(changes);
            self.record.staging = Some(staging);
        }
        self.staged.insert(full.part, full.clone());
        if self.staged.len() < full.of as usize {
            changes.push(Change::Staged { group: self.record.broker_group.clone(), full: full.clone() });
            return Some(Outcome::Staged);
        }
        let parts = std::mem::take(&mut self.staged);
        self.unstage_parts(parts.keys().copied(), changes);
        self.record.staging = None;
        self.replace(parts.into_values().flat_map(|part| part.topics), changes);
        self.set_view_index(full.to);
        Some(Outcome::Applied)
    }

    /// Applies an increment that starts at the view's index. Returns `None` if the view is already as recent.
    pub(super) fn advance(
        &mut self,
        increment: &NameIncrement,
        changes: &mut Vec<Change>,
    ) -> Option<Outcome> {
        if self.record.has_view && increment.to <= self.record.view_index {
            return None;
        }
        if !self.record.has_view || increment.from != self.record.view_index {
            return Some(Outcome::Resync);
        }
        // Any partly received full report is now outdated.
        self.unstage(changes);
        for topic in &increment.changed {
            self.put(topic.clone(), changes);
        }
        for topic in &increment.removed {
            self.remove(topic_key(&topic.namespace, &topic.name), changes);
        }
        self.set_view_index(increment.to);
        Some(Outcome::Applied)
    }

    /// Makes the group send a full report, which is accepted even if its topics have not changed. The current ones
    /// stay in use until then.
    pub(super) fn request_full_report(&mut self, changes: &mut Vec<Change>) {
        self.unstage(changes);
        self.record.has_view = false;
        changes.push(Change::Group(self.record.clone()));
    }

    fn set_view_index(&mut self, index: u64) {
        self.record.has_view = true;
        self.record.view_index = index;
    }

    fn replace(&mut self, topics: impl Iterator<Item = NameTopic>, changes: &mut Vec<Change>) {
        let new: BTreeMap<String, NameTopic> =
            topics.map(|topic| (topic_key(&topic.namespace, &topic.name), topic)).collect();
        let removed: Vec<String> =
            self.topics.keys().filter(|key| !new.contains_key(*key)).cloned().collect();
        for key in removed {
            self.remove(key, changes);
        }
        for topic in new.into_values() {
            self.put(topic, changes);
        }
    }

    fn put(&mut self, topic: NameTopic, changes: &mut Vec<Change>) {
        let key = topic_key(&topic.namespace, &topic.name);
        if self.topics.get(&key) != Some(&topic) {
            self.topics.insert(key, topic.clone());
            changes.push(Change::Topic { group: self.record.broker_group.clone(), topic });
        }
    }

    fn remove(&mut self, key: String, changes: &mut Vec<Change>) {
        if self.topics.remove(&key).is_some() {
            changes.push(Change::TopicGone { group: self.record.broker_group.clone(), key });
        }
    }

    fn unstage(&mut self, changes: &mut Vec<Change>) {
        let parts = std::mem::take(&mut self.staged);
        self.unstage_parts(parts.into_keys(), changes);
        self.record.staging = None;
    }

    fn unstage_parts(&self, parts: impl Iterator<Item = u32>, changes: &mut Vec<Change>) {
        let group = &self.record.broker_group;
        changes.extend(parts.map(|part| Change::StagedGone { group: group.clone(), part }));
    }
}
