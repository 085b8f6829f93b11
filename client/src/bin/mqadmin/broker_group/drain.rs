//! `broker-group drain`: moves all sends away from a broker group and waits until its messages are consumed.
//!
//! Every pass starts from the state of the cluster, so a drain can be interrupted anywhere, and it also covers topics that
//! are created meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use mq_client::admin::{AdminError, MemberGroup};
use mq_protocol::cluster::TopicInfo;
use mq_protocol::feature_level::{TOPIC_PLACEMENT, from_wire};
use tokio::time::{Instant, sleep};

use super::backlog::{self, Backlog, Obstacle, obstacles};
use super::inventory::{Contents, Editor, Name, Others, display, selector};
use super::{rejected, warn_without_name_servers};
use crate::error::{CliError, CliResult};
use crate::options::{GlobalOptions, time_limit};
use crate::output;
use crate::progress::Progress;
use crate::topics::attributes::{WRITE, is_fifo, is_read_only, is_writable};

const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// How often the backlog is read while message groups are paused.
const PAUSED_INTERVAL: Duration = Duration::from_millis(10);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct DrainArguments {
    /// Broker group
    name: String,
    /// Broker group for the topics that have no other writable copy [default: the first that is not read-only]
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// How long to wait; then show what remains and exit with 4
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = time_limit)]
    within: Duration,
    /// Longest time for which the moving message groups of a FIFO topic reject sends in one attempt
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time_limit)]
    max_pause: Duration,
}

struct Drain<'a> {
    editor: Editor<'a>,
    arguments: &'a DrainArguments,
    /// Since when each FIFO topic is watched, and how many of its messages were consumed then.
    watched: BTreeMap<Name, (Instant, u64)>,
    /// The copy that this command may have made read-only without moving its message groups, and its former permission.
    paused: Option<(Name, u32)>,
    deadline: Instant,
}

pub(super) async fn run(options: &GlobalOptions, arguments: &DrainArguments) -> CliResult {
    let (admin, group) = (options.admin()?, &arguments.name);
    let deadline = Instant::now() + arguments.within;
    warn_without_name_servers(&admin);
    let editor = Editor { admin: &admin, options };
    let mut drain = Drain { editor, arguments, watched: BTreeMap::new(), paused: None, deadline };
    let result = repeat_passes(&mut drain).await;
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

async fn repeat_passes(drain: &mut Drain<'_>) -> CliResult {
    let (options, arguments, deadline) = (drain.editor.options, drain.arguments, drain.deadline);
    let group = &arguments.name;
    let (mut next_progress, mut is_first) = (Instant::now() + PROGRESS_INTERVAL, true);
    let progress = Progress::start(format!("draining {group}"));
    loop {
        // The last pass only reads, so that the table is current.
        let is_last = !std::mem::take(&mut is_first) && Instant::now() >= deadline;
        let pass = drain.pass(!is_last).await;
        if let Ok(remaining) = &pass {
            progress.set_detail(format!("{} items remain", remaining.len()));
        }
        match pass {
            Ok(remaining) if remaining.is_empty() => return backlog::print(options, group, &remaining),
            Ok(remaining) if is_last => {
                backlog::print(options, group, &remaining)?;
                let within = humantime::format_duration(arguments.within);
                return Err(CliError::unavailable(format!(
                    "{group} is not drained after {within}; repeat the command to continue"
                )));
            }
            Ok(remaining) if Instant::now() >= next_progress => {
                backlog::print(options, group, &remaining)?;
                next_progress = Instant::now() + PROGRESS_INTERVAL;
            }
            Ok(_) => {}
            Err(error) if !is_last && error.exit_code() == CliError::unavailable("").exit_code() => {
                output::warning(error)
            }
            Err(error) => return Err(error),
        }
        sleep(PASS_INTERVAL).await;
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
fn check_order(topic: &Name, own: &Contents, to: &str, others: &Others) -> CliResult {
    let is_unordered = |name: &Name| {
        others
            .0
            .get(to)
            .and_then(|contents| contents.consumer_groups.get(name))
            .is_some_and(|copy| !copy.ordered)
    };
    match own.consumer_groups.iter().find(|(name, info)| info.ordered && is_unordered(name)) {
        Some((name, _)) => Err(rejected(format!(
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
    /// Returns what remained at the start of the pass.
    async fn pass(&mut self, make_changes: bool) -> CliResult<Vec<Obstacle>> {
        let (admin, group) = (self.editor.admin, self.arguments.name.as_str());
        self.reopen().await?;
        let others = Others::read(admin, group).await?;
        let own = Contents::read(admin, group).await?;
        if !admin.has_name_servers() {
            others.check_complete(group, Some(&own))?;
        }
        let others = others.in_service(self.arguments.to.as_deref());
        let mut backlog = Backlog::read(admin, group, &others).await?;
        let remaining = obstacles(group, &own, &others, &backlog);
        if !make_changes || self.prepare(&own, &others).await? {
            return Ok(remaining);
        }
        for (name, topic) in own.topics.iter().filter(|(_, topic)| !is_fifo(topic) && is_writable(topic)) {
            self.editor.set_permission(group, name, topic.permission & !WRITE).await?;
        }
        for name in others.topic_names() {
            let Some(topic) = own.topics.get(name) else {
                if let Some((_, copy)) =
                    others.copies(name).first().filter(|_| others.is_placed_on(name, group))
                {
                    // The topic may be in the middle of its creation. A read-only copy keeps messages out.
                    let closed = TopicInfo { permission: copy.permission & !WRITE, ..(*copy).clone() };
                    self.editor.copy_topic(name, &closed, group).await?;
                }
                continue;
            };
            if is_fifo(topic) {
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
        others: &Others,
        backlog: &mut Backlog,
    ) -> CliResult {
        let is_drained = match is_writable(topic) {
            true => self.pause(name, topic, backlog).await?,
            false => backlog.unconsumed(name) == 0,
        };
        if is_drained {
            self.editor.hand_over(&self.arguments.name, name, Some(topic), others).await?;
            self.paused = None;
        }
        Ok(())
    }

    /// Lets a paused copy take sends again. This is safe after a failed hand-over too, because the copy gives up its
    /// message groups before another one takes them.
    async fn reopen(&mut self) -> CliResult {
        if let Some((name, permission)) = &self.paused {
            self.editor.set_permission(&self.arguments.name, name, *permission).await?;
            self.paused = None;
        }
        Ok(())
    }

    /// Gives every topic and consumer group a place in another broker group. Returns whether a topic changed.
    async fn prepare(&self, own: &Contents, others: &Others) -> CliResult<bool> {
        let group = self.arguments.name.as_str();
        if others.0.is_empty() {
            return Err(rejected(format!("{group} is the only broker group; add another one first")));
        }
        if let Some(to) = self.arguments.to.as_ref().filter(|to| !others.0.contains_key(*to)) {
            let names = others.0.keys().cloned().collect::<Vec<_>>().join(", ");
            return Err(CliError::usage(format!("--to {to} must be another broker group: {names}")));
        }
        let mut copies = Vec::new();
        for (name, topic) in &own.topics {
            if !others.copies(name).iter().any(|(_, copy)| is_writable(copy) || !is_writable(topic)) {
                copies.push((name, topic, self.destination(name, others)?));
            }
        }
        for (name, _) in own.topics.iter().filter(|(_, topic)| is_fifo(topic)) {
            let planned = copies.iter().filter(|(copied, ..)| *copied == name).map(|(.., to)| *to);
            for to in others.copies(name).into_iter().map(|(other, _)| other).chain(planned) {
                check_order(name, own, to, others)?;
            }
        }
        if own.topics.values().any(is_fifo) {
            self.require_placements(others).await?;
        }
        for (other, contents) in &others.0 {
            for (name, info) in
                own.consumer_groups.iter().filter(|(name, _)| !contents.consumer_groups.contains_key(*name))
            {
                self.editor.copy_consumer_group(name, info, other).await?;
            }
        }
        // Without a placement, the groups that have a topic decide where a message group goes, and a new copy would move some.
        let mut has_placed = false;
        for (name, topic) in own.topics.iter().filter(|(_, topic)| is_fifo(topic)) {
            let mut all = others.copies(name);
            all.push((group, topic));
            has_placed |= self.editor.store_placement(name, &all).await?;
        }
        for &(name, topic, to) in copies.iter().filter(|_| !has_placed) {
            self.editor.copy_topic(name, topic, to).await?;
        }
        Ok(has_placed || !copies.is_empty())
    }

    fn destination<'o>(&self, name: &Name, others: &'o Others) -> CliResult<&'o str> {
        let mut candidates = others.0.iter().filter(|(other, contents)| {
            let wanted =
                self.arguments.to.as_ref().map_or(!is_read_only(contents.topics.values()), |to| to == *other);
            wanted && !contents.topics.contains_key(name)
        });
        let text = || {
            format!(
                "no other broker group can take the sends to topic {}; make a copy writable",
                display(name)
            )
        };
        candidates.next().map(|(other, _)| other.as_str()).ok_or_else(|| rejected(text()))
    }

    /// Fails unless all groups store placements.
    async fn require_placements(&self, others: &Others) -> CliResult {
        let brokers = others.0.keys().chain([&self.arguments.name]).cloned().map(MemberGroup::Broker);
        for group in brokers.chain([MemberGroup::Name]) {
            let status = match self.editor.admin.members(&group).await {
                // The cluster has no name servers.
                Err(AdminError::Invalid(_)) if group == MemberGroup::Name => continue,
                result => result?,
            };
            let level = from_wire(status.feature_level);
            if level < TOPIC_PLACEMENT {
                return Err(rejected(format!(
                    "moving a FIFO topic requires feature level {TOPIC_PLACEMENT}, but {} is at {level}; run `mqadmin \
                     feature-level raise`",
                    status.group
                )));
            }
        }
        Ok(())
    }

    /// Makes a FIFO topic read-only once its consumers have nearly caught up, and returns whether they then finished in
    /// time. The caller must hand the topic over or reopen it.
    async fn pause(&mut self, name: &Name, topic: &TopicInfo, backlog: &mut Backlog) -> CliResult<bool> {
        let DrainArguments { name: group, max_pause, .. } = self.arguments;
        let (editor, now, consumed) = (self.editor, Instant::now(), backlog.consumed(name));
        let (since, before) = *self.watched.entry(name.clone()).or_insert((now, consumed));
        let is_short = is_short_pause(
            backlog.unconsumed(name),
            consumed.saturating_sub(before),
            now - since,
            *max_pause,
        );
        if !is_short || now >= self.deadline {
            return Ok(false);
        }
        self.watched.remove(name);
        let consume = async {
            loop {
                backlog.set_topics(editor.admin.backlog(group).await?);
                if backlog.unconsumed(name) == 0 {
                    return CliResult::Ok(true);
                }
                sleep(PAUSED_INTERVAL).await;
            }
        };
        // Recorded first, because a request that fails may still have taken effect.
        self.paused = Some((name.clone(), topic.permission));
        editor.set_permission(group, name, topic.permission & !WRITE).await?;
        tokio::time::timeout_at(now + *max_pause, consume).await.unwrap_or(Ok(false))
    }
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::SubscriptionGroupInfo;

    use super::*;

    #[test]
    fn an_ordered_consumer_group_must_stay_ordered() {
        let contents = |ordered: Option<bool>| {
            let info = ordered.map(|ordered| SubscriptionGroupInfo { ordered, ..Default::default() });
            let consumer_groups =
                info.map(|info| (("ns".to_owned(), "g".to_owned()), info)).into_iter().collect();
            Contents { consumer_groups, ..Contents::default() }
        };
        let check = |here, there| {
            let others = Others([("b".to_owned(), contents(there))].into());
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
