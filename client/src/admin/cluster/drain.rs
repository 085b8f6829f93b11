//! Moves all sends away from a broker group and waits until its messages are consumed.
//!
//! Every pass starts from the state of the cluster, so a drain can be interrupted anywhere, and it also covers topics that
//! are created meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use mq_protocol::cluster::TopicInfo;
use mq_protocol::feature_level::{ORDERED_REPLAY, TOPIC_PLACEMENT, from_wire};
use mq_protocol::plan::{Contents, GroupState, Inventory, Name, WRITE, display};
use tokio::time::{Instant, sleep};

use super::editor::{Editor, Event, check_complete, in_service, is_placed_on};
use super::obstacles::{Backlog, Obstacle, obstacles};
use super::{OperationError, Result};
use crate::admin::{Admin, AdminError, MemberGroup};

const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// How often the backlog is read while message groups are paused.
const PAUSED_INTERVAL: Duration = Duration::from_millis(10);

/// The options of [`Admin::drain`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DrainOptions {
    /// The broker group for the topics that have no other writable copy. Defaults to the first that is not read-only.
    pub to: Option<String>,
    /// How long to wait for the consumers. Defaults to 10 min.
    pub within: Duration,
    /// How long the moving message groups of a FIFO topic may reject sends in one attempt. Defaults to 5 s.
    pub max_pause: Duration,
}

impl Default for DrainOptions {
    fn default() -> Self {
        Self { to: None, within: Duration::from_secs(600), max_pause: Duration::from_secs(5) }
    }
}

struct Drain<'a> {
    editor: Editor<'a>,
    group: &'a str,
    options: &'a DrainOptions,
    /// Since when each FIFO topic is watched, and how many of its messages were consumed then.
    watched: BTreeMap<Name, (Instant, u64)>,
    /// The copy that this drain may have made read-only without moving its message groups, and its former permission.
    paused: Option<(Name, u32)>,
    deadline: Instant,
    has_warned_of_replays: bool,
    has_copied_derived_topics: bool,
}

impl Admin {
    /// Moves all sends away from a broker group and waits until its messages are consumed, like `mqadmin broker-group
    /// drain`. Fails as unavailable if something remains after [`DrainOptions::within`]; repeat it to continue.
    ///
    /// Dropping the future can leave the message groups of a FIFO topic paused until the drain is repeated.
    pub async fn drain(
        &self,
        broker_group: &str,
        options: &DrainOptions,
        on_event: impl Fn(Event<'_>) + Sync,
    ) -> Result {
        let after = |name, time| {
            Instant::now()
                .checked_add(time)
                .ok_or_else(|| OperationError::invalid(format!("{name} is too long: {time:?}")))
        };
        let (deadline, _) = (
            after("within", options.within)?,
            after("max_pause", options.max_pause.saturating_add(options.within))?,
        );
        let (editor, group) = (Editor { admin: self, on_event: &on_event }, broker_group);
        editor.warn_without_name_servers();
        let (watched, paused) = (BTreeMap::new(), None);
        let mut drain = Drain {
            editor,
            group,
            options,
            watched,
            paused,
            deadline,
            has_warned_of_replays: false,
            has_copied_derived_topics: false,
        };
        let result = drain.repeat_passes().await;
        match (drain.reopen().await, &drain.paused) {
            (Err(error), Some((name, permission))) => Err(result.err().unwrap_or(error).with_note(&format!(
                "topic {} may still reject sends in {group}; reopen it with `mqadmin topic create {} --broker-group \
                 {group} --perm {permission}`",
                display(name),
                selector("--topic", name)
            ))),
            _ => result,
        }
    }
}

/// Returns the options that select a topic or consumer group, for a command in an error message.
fn selector(option: &str, (namespace, name): &Name) -> String {
    match namespace.is_empty() {
        true => format!("{option} {name}"),
        false => format!("{option} {name} --namespace {namespace}"),
    }
}

/// Returns whether consumers that acknowledged `consumed` messages in `watched` will soon have finished `backlog`. The
/// longer a topic has waited, the longer a pause is accepted.
fn is_short_pause(backlog: u64, consumed: u64, watched: Duration, max_pause: Duration) -> bool {
    let accepted = (watched / 10).min(max_pause / 2);
    backlog == 0
        || (consumed > 0
            && watched.as_millis() * u128::from(backlog) <= accepted.as_millis() * u128::from(consumed))
}

/// Fails if a consumer group that is ordered in the drained group would receive `topic` out of order from `to`.
fn check_order(topic: &Name, own: &Contents, to: &str, others: &Inventory) -> Result {
    let is_unordered = |name: &Name| {
        others
            .groups
            .get(to)
            .and_then(|contents| contents.consumer_groups.get(name))
            .is_some_and(|copy| !copy.ordered)
    };
    match own.consumer_groups.iter().find(|(name, info)| info.ordered && is_unordered(name)) {
        Some((name, _)) => Err(OperationError::rejected(format!(
            "FIFO topic {} cannot move to {to}, where consumer group {} is not ordered; run `mqadmin group create {} \
             --ordered true`",
            display(topic),
            display(name),
            selector("--group", name)
        ))),
        None => Ok(()),
    }
}

impl Drain<'_> {
    async fn repeat_passes(&mut self) -> Result {
        let mut is_first = true;
        loop {
            // The last pass only reads, so that the obstacles are current.
            let is_last = !std::mem::take(&mut is_first) && Instant::now() >= self.deadline;
            match self.pass(!is_last).await {
                Ok(obstacles) => {
                    let is_final = is_last || obstacles.is_empty();
                    (self.editor.on_event)(Event::Remaining { obstacles: &obstacles, is_final });
                    if obstacles.is_empty() {
                        return Ok(());
                    }
                    if is_last {
                        return Err(OperationError::unavailable(format!(
                            "{} is not drained after {:?}; repeat the drain to continue",
                            self.group, self.options.within
                        )));
                    }
                }
                Err(error) if !is_last && matches!(error.cause(), AdminError::Unavailable(_)) => {
                    (self.editor.on_event)(Event::Warning(&error.to_string()));
                }
                Err(error) => return Err(error),
            }
            sleep(PASS_INTERVAL).await;
        }
    }

    /// Returns what remained at the start of the pass.
    async fn pass(&mut self, make_changes: bool) -> Result<Vec<Obstacle>> {
        let (admin, group) = (self.editor.admin, self.group);
        self.reopen().await?;
        let others = self.editor.read_others(group).await?;
        let own = self.editor.read(group).await?;
        if !admin.has_name_servers() {
            check_complete(&others, group, Some(&own))?;
        }
        let others = in_service(others, self.options.to.as_deref());
        let mut backlog = Backlog::read(admin, group, &others).await?;
        let remaining = obstacles(group, &own, &others, &backlog);
        if !make_changes || self.prepare(&own, &others).await? {
            return Ok(remaining);
        }
        for (name, topic) in own.topics.iter().filter(|(_, topic)| !topic.takes_fifo() && topic.is_writable())
        {
            self.editor.set_permission(group, name, topic.permission & !WRITE).await?;
        }
        for name in others.topic_names() {
            let Some(topic) = own.topics.get(name) else {
                if let Some(copy) = others.model(name).filter(|_| is_placed_on(&others, name, group)) {
                    // The topic may be in the middle of its creation. A read-only copy keeps messages out.
                    let closed = TopicInfo { permission: copy.permission & !WRITE, ..copy.clone() };
                    self.editor.copy_topic(name, &closed, group).await?;
                }
                continue;
            };
            if topic.takes_fifo() {
                let result = self.move_message_groups(name, topic, &others, &mut backlog).await;
                self.reopen().await?;
                result?;
            }
        }
        Ok(remaining)
    }

    /// Hands a FIFO topic over to its other copies if its messages are consumed, or can be within a short pause.
    async fn move_message_groups(
        &mut self,
        name: &Name,
        topic: &TopicInfo,
        others: &Inventory,
        backlog: &mut Backlog,
    ) -> Result {
        let is_drained = match topic.is_writable() {
            true => self.pause(name, topic, backlog).await?,
            false => backlog.unconsumed(name) == 0,
        };
        if is_drained {
            self.editor.hand_over(self.group, name, Some(topic), others).await?;
            self.paused = None;
        }
        Ok(())
    }

    /// Lets a paused copy take sends again. This is safe after a failed hand-over too, because the copy gives up its
    /// message groups before another one takes them.
    async fn reopen(&mut self) -> Result {
        if let Some((name, permission)) = &self.paused {
            self.editor.set_permission(self.group, name, *permission).await?;
            self.paused = None;
        }
        Ok(())
    }

    /// Gives every topic and consumer group a place in another broker group. Returns whether a topic changed.
    async fn prepare(&mut self, own: &Contents, others: &Inventory) -> Result<bool> {
        let group = self.group;
        if others.groups.is_empty() {
            return Err(OperationError::rejected(format!(
                "{group} is the only broker group; add another one first"
            )));
        }
        if let Some(to) = self.options.to.as_ref().filter(|to| !others.groups.contains_key(*to)) {
            let names = others.groups.keys().cloned().collect::<Vec<_>>().join(", ");
            return Err(OperationError::invalid(format!("--to {to} must be another broker group: {names}")));
        }
        let mut copies = Vec::new();
        for (name, topic) in &own.topics {
            if !others.topic(name).iter().any(|(_, copy)| copy.is_writable() || !topic.is_writable()) {
                copies.push((name, topic, self.destination(name, others)?));
            }
        }
        for (name, _) in own.topics.iter().filter(|(_, topic)| topic.takes_fifo()) {
            let planned = copies.iter().filter(|(copied, ..)| *copied == name).map(|(.., to)| *to);
            for to in others.topic(name).into_iter().map(|(other, _)| other).chain(planned) {
                check_order(name, own, to, others)?;
            }
        }
        if own.topics.values().any(TopicInfo::takes_fifo) {
            self.require_placements(others).await?;
        }
        for (other, contents) in &others.groups {
            for (name, info) in
                own.consumer_groups.iter().filter(|(name, _)| !contents.consumer_groups.contains_key(*name))
            {
                self.editor.copy_consumer_group(name, info, other).await?;
            }
            if !self.has_copied_derived_topics {
                self.editor.copy_derived_topics([group], other).await?;
            }
        }
        self.has_copied_derived_topics = true;
        // Without a placement, the groups that have a topic decide where a message group goes, and a new copy would move some.
        let mut has_placed = false;
        for (name, topic) in own.topics.iter().filter(|(_, topic)| topic.takes_fifo()) {
            let mut all = others.topic(name);
            all.push((group, topic));
            has_placed |= self.editor.store_placement(name, &all).await?;
        }
        for &(name, topic, to) in copies.iter().filter(|_| !has_placed) {
            self.editor.copy_topic(name, topic, to).await?;
        }
        Ok(has_placed || !copies.is_empty())
    }

    fn destination<'o>(&self, name: &Name, others: &'o Inventory) -> Result<&'o str> {
        let mut candidates = others.groups.iter().filter(|(other, contents)| {
            let wanted =
                self.options.to.as_ref().map_or(contents.state != GroupState::ReadOnly, |to| to == *other);
            wanted && !contents.rejects_sends && !contents.topics.contains_key(name)
        });
        let text = || {
            format!(
                "no other broker group can take the sends to topic {}; make a copy writable",
                display(name)
            )
        };
        candidates.next().map(|(other, _)| other.as_str()).ok_or_else(|| OperationError::rejected(text()))
    }

    /// Fails unless all groups store placements, and warns if a broker group records no handovers.
    async fn require_placements(&mut self, others: &Inventory) -> Result {
        let brokers = others.groups.keys().cloned().chain([self.group.to_owned()]).map(MemberGroup::Broker);
        for group in brokers.chain([MemberGroup::Name]) {
            let status = match self.editor.admin.members(&group).await {
                // The cluster has no name servers.
                Err(AdminError::Invalid(_)) if group == MemberGroup::Name => continue,
                result => result?,
            };
            let level = from_wire(status.feature_level);
            if level < TOPIC_PLACEMENT {
                return Err(OperationError::rejected(format!(
                    "moving a FIFO topic requires feature level {TOPIC_PLACEMENT}, but {} is at {level}; run `mqadmin \
                     feature-level raise`",
                    status.group
                )));
            }
            if level < ORDERED_REPLAY
                && group != MemberGroup::Name
                && !std::mem::replace(&mut self.has_warned_of_replays, true)
            {
                (self.editor.on_event)(Event::Warning(&format!(
                    "{} is at feature level {level}; below {ORDERED_REPLAY}, a later replay or new consumer group gets the \
                     moved message groups out of order until {} is retired",
                    status.group, self.group
                )));
            }
        }
        Ok(())
    }

    /// Makes a FIFO topic read-only once its consumers have nearly caught up, and returns whether they then finished in
    /// time. The caller must hand the topic over or reopen it.
    async fn pause(&mut self, name: &Name, topic: &TopicInfo, backlog: &mut Backlog) -> Result<bool> {
        let (group, max_pause) = (self.group, self.options.max_pause);
        let (editor, now, consumed) = (self.editor, Instant::now(), backlog.consumed(name));
        let (since, before) = *self.watched.entry(name.clone()).or_insert((now, consumed));
        let is_short =
            is_short_pause(backlog.unconsumed(name), consumed.saturating_sub(before), now - since, max_pause);
        if !is_short || now >= self.deadline {
            return Ok(false);
        }
        self.watched.remove(name);
        let consume = async {
            loop {
                backlog.set_topics(editor.admin.backlog(group).await?);
                if backlog.unconsumed(name) == 0 {
                    return Result::Ok(true);
                }
                sleep(PAUSED_INTERVAL).await;
            }
        };
        // Recorded first, because a request that fails may still have taken effect.
        self.paused = Some((name.clone(), topic.permission));
        editor.set_permission(group, name, topic.permission & !WRITE).await?;
        tokio::time::timeout_at(now + max_pause, consume).await.unwrap_or(Ok(false))
    }
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::SubscriptionGroupInfo;

    use super::*;

    #[test]
    fn an_ordered_consumer_group_must_stay_ordered() {
        let contents = |ordered: Option<bool>| {
            let (namespace, name) = ("ns".to_owned(), "g".to_owned());
            let info = ordered.map(|ordered| SubscriptionGroupInfo {
                namespace,
                name,
                ordered,
                ..Default::default()
            });
            Contents::new("a", Vec::new(), Vec::from_iter(info))
        };
        let check = |here, there| {
            let others = Inventory::new([("b".to_owned(), contents(there))]);
            check_order(&Name::default(), &contents(Some(here)), "b", &others)
        };
        let error = check(true, Some(false)).expect_err("it would lose its order").to_string();
        assert!(error.contains("`mqadmin group create --group g --namespace ns --ordered true`"), "{error}");
        assert!(
            check(true, Some(true)).is_ok() && check(true, None).is_ok() && check(false, Some(false)).is_ok()
        );
    }

    #[test]
    fn message_groups_are_paused_only_if_the_consumers_will_finish_soon() {
        let is_short = |backlog, consumed, watched| {
            is_short_pause(backlog, consumed, Duration::from_secs(watched), Duration::from_secs(5))
        };
        assert!(is_short(0, 0, 0));
        assert!(!is_short(1, 0, 0) && !is_short(1, 0, 600), "nobody consumes");
        assert!(is_short(10, 100, 1) && !is_short(11, 100, 1));
        assert!(is_short(250, 60_000, 600) && !is_short(251, 60_000, 600), "half of the longest pause");
    }
}
