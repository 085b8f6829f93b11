//! Subscription group commands. As with topics, a name keeps its id permanently.

use std::collections::BTreeMap;
use std::sync::Arc;

use mq_protocol::cluster::{
    ExponentialPauses, SubscriptionGroupCommand, TopicResult, item_result::Code,
    subscription_group_command::Action,
};
use mq_store::{LogOffset, State, WriteBatch};
use prost::Message;

use super::catalog::{Exponential, SubscriptionGroup, full_name};
use super::epochs::Epochs;
use super::keys::{GROUPS, GroupRef, KeyReader};
use super::topics::check_names;
use super::types::{MachineError, load_family};

/// Default maximum of delivery attempts, including the first.
pub const DEFAULT_MAX_ATTEMPTS: u32 = 17;
/// Maximum length of a group's backoff list.
pub const MAX_BACKOFF_STEPS: usize = 128;
/// Maximum backoff between delivery attempts: one day.
pub const MAX_BACKOFF_MS: u64 = 24 * 3_600_000;

/// Value in family `groups`. Its field names appear in dump output.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct GroupRecord {
    #[prost(string, tag = "1")]
    namespace: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint32, tag = "3")]
    incarnation: u32,
    #[prost(bool, tag = "4")]
    living: bool,
    #[prost(bool, tag = "5")]
    ordered: bool,
    #[prost(uint32, tag = "6")]
    max_attempts: u32,
    #[prost(uint64, repeated, tag = "7")]
    retry_pauses_ms: Vec<u64>,
    #[prost(bool, tag = "8")]
    consume_enabled: bool,
    #[prost(message, optional, tag = "9")]
    exponential: Option<ExponentialPauses>,
    #[prost(bool, tag = "10")]
    from_latest: bool,
    #[prost(uint64, tag = "11")]
    created_at: u64,
    #[prost(bool, tag = "12")]
    broadcast_disabled: bool,
}

#[derive(Debug)]
struct Entry {
    group: Arc<SubscriptionGroup>,
    living: bool,
}

impl Entry {
    fn record(&self) -> GroupRecord {
        let group = &self.group;
        GroupRecord {
            namespace: group.namespace.clone(),
            name: group.name.clone(),
            incarnation: group.incarnation,
            living: self.living,
            ordered: group.ordered,
            max_attempts: group.max_attempts,
            retry_pauses_ms: group.retry_pauses_ms.clone(),
            consume_enabled: group.consume_enabled,
            exponential: group.exponential.map(|Exponential { initial_ms, max_ms, multiplier_percent }| {
                ExponentialPauses { initial_ms, max_ms, multiplier_percent }
            }),
            from_latest: group.from_latest,
            created_at: group.created_at.0,
            broadcast_disabled: !group.broadcast_enabled,
        }
    }
}

/// Effect of a subscription group command.
#[derive(Debug)]
pub(crate) enum Changed {
    /// Created or updated.
    Put(Arc<SubscriptionGroup>),
    Deleted(Arc<SubscriptionGroup>),
    Nothing,
}

/// All subscription groups, by id; id 1 comes first.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    entries: Vec<Entry>,
    ids: BTreeMap<String, u32>,
    /// Derived from the rows of deleted groups.
    pub(super) epochs: Epochs,
}

impl Groups {
    pub(crate) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_family(state, GROUPS, |key, value| loaded.load_group(key, value))?;
        Ok(loaded)
    }

    fn load_group(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let id = KeyReader(key).u32()?;
        let record = GroupRecord::decode(value).ok()?;
        if id as usize != self.entries.len() + 1 {
            return None;
        }
        self.ids.insert(full_name(&record.namespace, &record.name), id);
        let group = SubscriptionGroup {
            namespace: record.namespace,
            name: record.name,
            id,
            incarnation: record.incarnation,
            ordered: record.ordered,
            max_attempts: record.max_attempts,
            retry_pauses_ms: record.retry_pauses_ms,
            consume_enabled: record.consume_enabled,
            broadcast_enabled: !record.broadcast_disabled,
            exponential: record.exponential.map(exponential),
            from_latest: record.from_latest,
            created_at: LogOffset(record.created_at),
        };
        if !record.living {
            self.epochs.observe(&group);
        }
        self.entries.push(Entry { group: Arc::new(group), living: record.living });
        Some(())
    }

    fn entry(&self, id: u32) -> Option<&Entry> {
        self.entries.get((id as usize).checked_sub(1)?)
    }

    /// Returns whether this incarnation of a group exists.
    pub(crate) fn exists(&self, id: u32, incarnation: u32) -> bool {
        self.entry(id).is_some_and(|entry| entry.living && entry.group.incarnation == incarnation)
    }

    /// Returns this incarnation of a group unless it was deleted.
    pub(crate) fn get(&self, group: GroupRef) -> Option<&SubscriptionGroup> {
        let entry = self.entry(group.id).filter(|_| self.exists(group.id, group.incarnation))?;
        Some(&entry.group)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<SubscriptionGroup>> {
        self.entries.iter().filter(|entry| entry.living).map(|entry| &entry.group)
    }

    /// Applies a group command from the frame at `offset`.
    pub(crate) fn command(
        &mut self,
        command: &SubscriptionGroupCommand,
        offset: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<(TopicResult, Changed), (Code, String)> {
        check_names(&command.namespace, &command.name).map_err(|detail| (Code::Invalid, detail))?;
        let key = full_name(&command.namespace, &command.name);
        let id = self.ids.get(&key).copied();
        let old = id.and_then(|id| self.entry(id)).map(|entry| (Arc::clone(&entry.group), entry.living));
        let living = old.as_ref().is_some_and(|(_, living)| *living);
        let (group, exists) = match (command.action(), old) {
            (Action::Create, _) if living => return Err((Code::Exists, String::new())),
            (Action::Upsert, Some((old, true))) => {
                if command.from_latest.is_some_and(|latest| latest != old.from_latest) {
                    let detail = "cannot change from_latest of an existing group; delete it first".to_owned();
                    return Err((Code::Invalid, detail));
                }
                let group = merge_settings((*old).clone(), command)?;
                if group == *old {
                    let result = TopicResult { id: group.id, incarnation: group.incarnation, changed: false };
                    return Ok((result, Changed::Nothing));
                }
                (group, true)
            }
            (Action::Create | Action::Upsert, old) => {
                let id = id.unwrap_or(self.entries.len() as u32 + 1);
                let incarnation = old.map_or(0, |(old, _)| old.incarnation) + 1;
                let mut group = merge_settings(new_group(command, id, incarnation), command)?;
                (group.from_latest, group.created_at) = (command.from_latest.unwrap_or_default(), offset);
                (group, true)
            }
            (Action::Delete, Some((old, true))) => ((*old).clone(), false),
            (Action::Delete, _) => return Err((Code::UnknownGroup, String::new())),
            (Action::Unspecified, _) => return Err((Code::Invalid, "missing action".to_owned())),
        };
        self.ids.insert(key, group.id);
        Ok(self.put(Entry { group: Arc::new(group), living: exists }, batch))
    }

    fn put(&mut self, entry: Entry, batch: &mut WriteBatch) -> (TopicResult, Changed) {
        let group = Arc::clone(&entry.group);
        batch.put(GROUPS, &group.id.to_be_bytes(), &entry.record().encode_to_vec());
        let result = TopicResult { id: group.id, incarnation: group.incarnation, changed: true };
        if !entry.living {
            self.epochs.observe(&group);
        }
        let changed = if entry.living { Changed::Put(group) } else { Changed::Deleted(group) };
        match self.entries.get_mut(result.id as usize - 1) {
            Some(old) => *old = entry,
            None => self.entries.push(entry),
        }
        (result, changed)
    }
}

fn new_group(command: &SubscriptionGroupCommand, id: u32, incarnation: u32) -> SubscriptionGroup {
    SubscriptionGroup {
        namespace: command.namespace.clone(),
        name: command.name.clone(),
        id,
        incarnation,
        ordered: false,
        max_attempts: DEFAULT_MAX_ATTEMPTS,
        retry_pauses_ms: Vec::new(),
        exponential: None,
        consume_enabled: true,
        broadcast_enabled: true,
        from_latest: false,
        created_at: LogOffset::default(),
    }
}

fn exponential(backoff: ExponentialPauses) -> Exponential {
    let ExponentialPauses { initial_ms, max_ms, multiplier_percent } = backoff;
    Exponential { initial_ms, max_ms, multiplier_percent }
}

/// Validates the settings in `command` and applies them to `group`.
fn merge_settings(
    mut group: SubscriptionGroup,
    command: &SubscriptionGroupCommand,
) -> Result<SubscriptionGroup, (Code, String)> {
    let invalid = |detail: String| Err((Code::Invalid, detail));
    group.ordered = command.ordered.unwrap_or(group.ordered);
    group.consume_enabled = command.consume_enabled.unwrap_or(group.consume_enabled);
    group.broadcast_enabled = command.broadcast_enabled.unwrap_or(group.broadcast_enabled);
    if let Some(max_attempts) = command.max_attempts {
        if max_attempts == 0 {
            return invalid("max attempts must be at least 1".to_owned());
        }
        group.max_attempts = max_attempts;
    }
    let steps = command.retry_pauses_ms.len();
    if steps > MAX_BACKOFF_STEPS {
        return invalid(format!("backoff list has {steps} entries, the limit is {MAX_BACKOFF_STEPS}"));
    }
    let exponential_max = command.exponential.map(|backoff| backoff.max_ms);
    let longest = command.retry_pauses_ms.iter().copied().chain(exponential_max).max();
    if let Some(longest) = longest.filter(|longest| *longest > MAX_BACKOFF_MS) {
        return invalid(format!("backoff of {longest} ms exceeds the limit of {MAX_BACKOFF_MS} ms"));
    }
    if steps > 0 && command.exponential.is_some() {
        return invalid("cannot set both a backoff list and exponential backoff".to_owned());
    }
    if steps > 0 {
        group.retry_pauses_ms.clone_from(&command.retry_pauses_ms);
        group.exponential = None;
    }
    if let Some(backoff) = command.exponential {
        let ExponentialPauses { initial_ms, max_ms, multiplier_percent } = backoff;
        if initial_ms == 0 || max_ms < initial_ms || !(100..=100_000).contains(&multiplier_percent) {
            return invalid(format!(
                "invalid exponential backoff (initial {initial_ms} ms, max {max_ms} ms, multiplier \
                 {multiplier_percent}%): initial must be 1 ms to max, multiplier 100% to 100000%"
            ));
        }
        group.exponential = Some(exponential(backoff));
        group.retry_pauses_ms.clear();
    }
    Ok(group)
}
