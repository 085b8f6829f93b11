//! Gives a topic the permissions of its stage, and reads them back from every name server.

use futures::future::join_all;
use mq_client::admin::cluster::Cluster;
use mq_protocol::cluster::TopicInfo;
use mq_protocol::plan::{INHERIT, Plan, READ, Step, WRITE};
use mq_remoting::listings::{QueueData, Route};
use mq_remoting::migration::{Direction, Kind, Move, Remainder, Stage};
use mq_remoting::{Frame, request, response};

use super::context::{View, name};
use super::rocketmq::{Master, RocketMq, TopicConfig, lists_master};
use crate::error::CliResult;
use crate::output::permission_name;

/// The topics whose permissions change at a time. A master makes one change after another, and rewrites all its topics for each.
pub(super) const CONCURRENT_CHANGES: usize = 4;

/// How the routes differ from those of a stage.
#[derive(Default)]
pub(super) struct Differences {
    pub remaining: Vec<Remainder>,
    /// Whether producers can be sent to a side that should be closed.
    pub misdirects_sends: bool,
    /// Whether a name server has an outdated permission of a master, or lists it without the topic.
    pub is_outdated: bool,
}

/// Returns each copy on RocketMQ with the permission that it must have.
fn wanted<'a>(old: &'a RocketMq, topic: &'a str, state: &Move) -> Vec<(&'a Master, &'a TopicConfig, u32)> {
    old.copies(topic)
        .map(|(master, copy)| (master, copy, state.rocketmq_permission(&master.name, copy.perm)))
        .collect()
}

/// Changes the permissions of several masters in one step of each name server.
async fn publish(old: &RocketMq, topic: &str, route: &Route) -> CliResult {
    let request = Frame::request(request::REGISTER_TOPIC_IN_NAMESRV).with("topic", topic).with_json(route);
    let responses = join_all(old.name_servers.iter().map(|(server, _)| server.call(request.clone()))).await;
    responses.into_iter().try_for_each(|response| response.map(drop))
}

/// Changes the permissions on RocketMQ that differ from the stage. With `renew`, all masters register theirs again.
pub(super) async fn enforce_on_rocketmq(old: &RocketMq, topic: &str, state: &Move, renew: bool) -> CliResult {
    let wanted = wanted(old, topic, state);
    let changes = wanted.iter().any(|(_, copy, permission)| copy.perm != *permission);
    // A producer that saw only some of the masters would send its keys to other queues.
    if old.has_atomic_routes && (changes && state.ordered || renew) {
        let queues = wanted.iter().map(|&(master, copy, perm)| QueueData {
            broker_name: master.name.clone(),
            read_queue_nums: copy.read_queue_nums,
            write_queue_nums: copy.write_queue_nums,
            perm: perm & (master.permission() | INHERIT),
            topic_sys_flag: copy.topic_sys_flag,
        });
        publish(old, topic, &Route { queues: queues.collect() }).await?;
    }
    let outdated = wanted.iter().filter(|(_, copy, permission)| copy.perm != *permission || renew);
    old.check_registered(&Vec::from_iter(outdated.clone().map(|(master, ..)| *master))).await?;
    let results =
        join_all(outdated.map(|(master, copy, permission)| master.permit(topic, copy, *permission))).await;
    results.into_iter().collect()
}

/// Returns the steps that hold or release the copy of an ordered topic on RaftMQ.
fn holds(new: &Cluster, topic: &str, state: &Move) -> Vec<Step> {
    let is_readable = !state.holds_raftmq();
    let copies = new
        .inventory
        .topic(&name(topic))
        .into_iter()
        .filter(|(_, copy)| state.ordered && (copy.permission & READ != 0) != is_readable);
    copies.map(|(group, copy)| Step::permit(group, &name(topic), copy.permission ^ READ)).collect()
}

/// Returns whether the brokers of both clusters have the permissions of the stage.
pub(super) fn is_enforced(view: &View, topic: &str, state: &Move) -> bool {
    holds(&view.new, topic, state).is_empty()
        && wanted(&view.old, topic, state).iter().all(|(_, copy, permission)| copy.perm == *permission)
}

pub(super) async fn enforce_on_raftmq(new: &Cluster, topic: &str, state: &Move) -> CliResult {
    let plan = Plan { name: name(topic), steps: holds(new, topic, state), ..Plan::default() };
    new.execute(vec![plan.clone()], |_| true, &|_, _| Ok(plan.clone()), &|| {}).await.check("topic")?;
    Ok(())
}

/// Returns the masters that would take a topic's sends without the migration, with their write queues.
pub(super) fn writable<'a>(old: &'a RocketMq, topic: &'a str, state: &Move) -> Vec<(u32, &'a String)> {
    let open = old
        .copies(topic)
        .filter(|(master, copy)| state.original(&master.name, copy.perm) & master.permission() & WRITE != 0);
    open.map(|(master, copy)| (copy.write_queue_nums, &master.name))
        .filter(|(queues, _)| *queues > 0)
        .collect()
}

/// Returns a remainder if the origin takes sends and the destination could not.
fn read_only_destination(view: &View, topic: &str, state: &Move) -> Option<Remainder> {
    let is_open = |(group, copy): &(&str, &TopicInfo)| {
        copy.is_writable()
            && !view.new.inventory.groups[*group].rejects_sends
            && !view.read_only_groups.contains(*group)
    };
    let side = match (
        state.direction,
        !writable(&view.old, topic, state).is_empty(),
        view.copies(topic).iter().any(is_open),
    ) {
        (Direction::Forward, true, false) => "RaftMQ",
        (Direction::Back, false, true) => "RocketMQ",
        _ => return None,
    };
    Some(Remainder::new(
        Kind::Route,
        format!("the topic is read-only or missing on {side}, so its sends would fail"),
    ))
}

/// Compares both clusters and every name server with the stage. `groups` are the broker groups that publish the topic.
pub(super) async fn compare(
    view: &View,
    topic: &str,
    state: &Move,
    groups: &[&str],
) -> CliResult<Differences> {
    let (mut found, masters) = (Differences::default(), wanted(&view.old, topic, state));
    if state.stage == Stage::Announced {
        return Ok(found);
    }
    for (master, copy, permission) in &masters {
        found.check(&master.name, "the broker", Some(copy.perm), *permission);
    }
    for step in holds(&view.new, topic, state) {
        found.remaining.push(
            Remainder::new(Kind::Route, "the read permission has not changed yet").on(&step.broker_group),
        );
    }
    let own = state.raftmq_permission();
    let takes_sends = !writable(&view.old, topic, state).is_empty();
    found
        .remaining
        .extend(read_only_destination(view, topic, state).filter(|_| state.stage == Stage::Reading));
    for (server, info) in &view.old.name_servers {
        let request = Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", topic);
        let route: Route = server.find(request, response::TOPIC_NOT_EXIST).await?.unwrap_or_default();
        let listed =
            |broker: &str| route.queues.iter().find(|data| data.broker_name == broker).map(|data| data.perm);
        for (master, _, permission) in &masters {
            let actual = listed(&master.name);
            // An operator may have closed the whole master, with `brokerPermission` or `wipeWritePerm`.
            let may_be_closed = state.direction == Direction::Forward || master.permission() & WRITE == 0;
            if !(may_be_closed && actual.is_some_and(|actual| actual & (READ | WRITE) == READ)) {
                found.is_outdated |=
                    found.check(&master.name, &server.label, actual, permission & master.permission())
                        && (actual.is_some() || lists_master(info, &master.name));
            }
        }
        // Some broker groups may be read-only, as during a drain.
        let is_served = !takes_sends || groups.iter().any(|group| listed(group) == Some(own));
        for group in groups.iter().filter(|group| !(is_served && listed(group) == Some(own & !WRITE))) {
            found.check(group, &server.label, listed(group), own);
        }
    }
    if groups.is_empty() && !masters.is_empty() {
        found.remaining.push(Remainder::new(Kind::Route, "the topic does not exist on RaftMQ"));
    }
    Ok(found)
}

impl Differences {
    /// Returns whether the permissions differ.
    fn check(&mut self, broker: &str, place: &str, actual: Option<u32>, wanted: u32) -> bool {
        let differs = actual.is_none_or(|actual| (actual ^ wanted) & (READ | WRITE) != 0);
        if differs {
            self.misdirects_sends |= actual.unwrap_or(0) & !wanted & WRITE != 0;
            let actual = actual.map_or_else(|| "no queues".to_owned(), permission_name);
            let text = format!("{place} has {actual} instead of {}", permission_name(wanted));
            self.remaining.push(Remainder::new(Kind::Route, text).on(broker));
        }
        differs
    }
}

/// Returns a remainder for each broker group that a name server does not list.
pub(super) fn unregistered(view: &View) -> Vec<Remainder> {
    let mut found = Vec::new();
    for (server, info) in &view.old.name_servers {
        let text = format!("not registered in {}; the brokers log the reason", server.label);
        let missing = view.new.inventory.groups.keys().filter(|group| !lists_master(info, group));
        found.extend(missing.map(|group| Remainder::new(Kind::Route, &text).on(group)));
    }
    found
}
