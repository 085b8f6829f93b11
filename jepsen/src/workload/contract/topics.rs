//! Cases for `docs/operations/topics.md` and `docs/guides/subscriptions.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use mq_protocol::cluster::{EndSubscriptionRequest, PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2::{self, MessageType, Permission};
use mq_remoting::request;
use mq_remoting::response::{NO_PERMISSION, TOPIC_NOT_EXIST};
use rand::seq::SliceRandom as _;
use serde_json::Value;

use super::pending::{UNCHECKED, end};
use crate::rpc::wire::{Draft, Timing};
use crate::workload::actor::{
    Actor, HOLD, Member, OK, Pull, Receive, Retry, Sender, Step, Stop, rejected, same,
};

const FORBIDDEN: [i32; 2] = [NO_PERMISSION, 40_300];
pub(super) const UNKNOWN_TOPIC: i32 = 40_402;

/// The numbers of readable and of writable queues, by broker group.
type Route = BTreeMap<String, (u64, u64)>;

/// Returns a name server's route, without the broker groups that lack a member or whose master is not their leader.
async fn remoting_route(c: &mut Actor) -> Step<Route> {
    let response =
        c.remoting(Retry::Safe, c.request(request::GET_ROUTEINFO_BY_TOPIC, 0), &[TOPIC_NOT_EXIST]).await?;
    let (body, mut route) = (response.json::<Value>().unwrap_or_default(), Route::new());
    let (cluster, leaders) = (&c.context.cluster, c.context.observer.broker_leaders().await);
    for (index, copy) in body["queueDatas"].as_array().into_iter().flatten().enumerate() {
        let name = copy["brokerName"].as_str().unwrap_or_default();
        let count = |field: &str, bit| {
            copy[field].as_u64().filter(|_| copy["perm"].as_u64().unwrap_or(0) & bit != 0).unwrap_or(0)
        };
        let leader = leaders.iter().find(|leader| leader.group.group == name);
        let node =
            leader.and_then(|leader| cluster.brokers.iter().position(|(node, _)| *node == leader.node));
        let port = cluster.broker_groups.iter().position(|group| group == name).zip(node);
        if port.is_some_and(|(group, node)| {
            let (listed, ports) =
                (&body["brokerDatas"][index]["brokerAddrs"], &c.context.wire().ports[group]);
            let is_listed = |port: &String| {
                listed.as_object().is_some_and(|all| all.values().any(|address| address == port))
            };
            listed["0"] == ports[node] && ports.iter().all(is_listed)
        }) {
            route.insert(name.to_owned(), (count("readQueueNums", 4), count("writeQueueNums", 2)));
        }
    }
    Ok(route)
}

fn endpoints(c: &Actor) -> Option<v2::Endpoints> {
    let (host, port) = c.address().rsplit_once(':')?;
    let scheme = if c.context.settings.cluster.host_names {
        v2::AddressScheme::DomainName
    } else {
        v2::AddressScheme::IPv4
    };
    Some(v2::Endpoints {
        scheme: scheme.into(),
        addresses: vec![v2::Address { host: host.into(), port: port.parse().ok()? }],
    })
}

async fn grpc_route(c: &mut Actor) -> Step<Route> {
    let request = v2::QueryRouteRequest { topic: c.resource(&c.topic), endpoints: endpoints(c) };
    let mut route = Route::new();
    let response: v2::QueryRouteResponse = match c.rpc("QueryRoute", Retry::Safe, request).await {
        Err(Stop::Rejected(UNKNOWN_TOPIC, _)) => return Ok(route),
        response => response?,
    };
    for queue in response.message_queues {
        let allows = |access| u64::from([access, Permission::ReadWrite].contains(&queue.permission()));
        let counts = route.entry(queue.broker.clone().unwrap_or_default().name).or_default();
        *counts = (counts.0 + allows(Permission::Read), counts.1 + allows(Permission::Write));
    }
    Ok(route)
}

/// Waits until the routes of both protocols are as expected.
async fn expect_route(c: &mut Actor, expected: &Route) -> Step {
    loop {
        let routes = [remoting_route(c).await?, grpc_route(c).await?];
        if routes.iter().all(|route| route == expected) {
            return Ok(());
        }
        c.wait(format!("the route {expected:?} instead of {routes:?}")).await?;
    }
}

/// Every broker group is asked at once to be the only owner of a FIFO topic, and again after its deletion. One succeeds.
pub(super) async fn first_placement(c: &mut Actor) -> Step {
    for _ in 0..2 {
        let mut rivals = Vec::from_iter((0..c.context.cluster.lasting_groups()).map(|at| {
            let mut rival = c.fork();
            rival.at = at;
            rival
        }));
        let results = join_all(rivals.iter_mut().map(Actor::place_alone)).await;
        c.interlude().await;
        let mut holders = Vec::new();
        for (rival, result) in rivals.iter_mut().zip(results) {
            let is_accepted = result.is_ok();
            if !is_accepted {
                rejected("a second placement", result, &[40_000])?;
            }
            let placement = rival.topic_info().await?.map(|copy| copy.placement);
            same("the placement in a copy", placement, is_accepted.then(|| vec![rival.broker_group()]))?;
            holders.extend(is_accepted.then_some(rival.at));
        }
        same("the number of owners", holders.len(), 1)?;
        c.at = holders[0];
        c.delete_topic().await?;
    }
    Ok(())
}

/// A stopped consumer gets everything after its topic was grown, shrunk and extended to another broker group.
pub(super) async fn resizing(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let mut puller = c.fork_group("pull");
    puller.join(Member::default()).await?;
    puller.reconnect();
    let first = c.append(0, 2).await?;
    c.consume(&first).await?;
    c.put_topic(PutTopicRequest { queues: Some(4), ..Default::default() }, Some(4)).await?;
    let mut owed = c.append(3, 2).await?;
    let mut half = Draft { timing: UNCHECKED, ..c.draft() };
    let receipt = c.hold(Sender::Remoting, 3, &mut half).await?;
    expect_route(c, &[(c.broker_group(), (4, 4))].into()).await?;
    c.put_topic(PutTopicRequest::default(), Some(1)).await?;
    let mut route = Route::from([(c.broker_group(), (4, 1))]);
    expect_route(c, &route).await?;
    end(c, &half.mid, &receipt, true).await?;
    c.enqueue(3, &half);
    owed.push(half.mid);
    let mut copy = c.fork();
    copy.at = (c.at + 1) % c.context.cluster.lasting_groups();
    if copy.at != c.at {
        copy.put_topic(PutTopicRequest { queues: Some(2), ..Default::default() }, None).await?;
        owed.extend(copy.append(1, 2).await?);
        route.insert(copy.broker_group(), (2, 2));
    }
    c.interlude().await;
    for mut draft in c.drafts(3).into_iter().map(|draft| [draft]) {
        c.store(Sender::Official, 0, &mut draft).await?;
        owed.push(draft[0].mid.clone());
    }
    expect_route(c, &route).await?;
    let stored = (c.stored(0).len() + c.stored(3).len()) as u64;
    same(
        "lag of a stopped consumer",
        puller.progress().await?.queues.iter().map(|queue| queue.lag).sum(),
        stored,
    )?;
    for (at, queue) in [(c.at, 3), (copy.at, 1)] {
        puller.at = at;
        same("start in an added queue", puller.start_offset(queue).await?, 0)?;
        puller.expect_pulled(Pull { remoting: true, queue, batch: 32, ..Pull::default() }).await?;
    }
    expect_assignment(c, &route).await?;
    // One ack has stale and valid handles of both broker groups.
    let mut held = c.expect_received(&Receive::default(), &owed).await?;
    held.shuffle(&mut c.random);
    c.change_invisible(held[1].mid(), &held[1].handle, HOLD).await?;
    let codes =
        c.ack(&Vec::from_iter(held.iter().map(|seen| (seen.mid().to_owned(), seen.handle.clone())))).await?;
    same("results of an ack", codes, (0..held.len()).map(|at| if at == 1 { 40_013 } else { OK }).collect())?;
    if copy.at != c.at {
        copy.reconnect();
        copy.delete_topic().await?;
        route.remove(&copy.broker_group());
        expect_route(c, &route).await?;
    }
    Ok(())
}

/// Waits until a gRPC push consumer is assigned every readable queue.
async fn expect_assignment(c: &mut Actor, route: &Route) -> Step {
    loop {
        let request = v2::QueryAssignmentRequest {
            topic: c.resource(&c.topic),
            group: c.resource(&c.group),
            endpoints: endpoints(c),
        };
        let response: v2::QueryAssignmentResponse = c.rpc("QueryAssignment", Retry::Safe, request).await?;
        let queues = response.assignments.into_iter().filter_map(|assignment| assignment.message_queue);
        let queues = Vec::from_iter(queues.map(|queue| (queue.broker.unwrap_or_default().name, queue.id)));
        let has = |group: &String, id| queues.contains(&(group.clone(), id));
        if route
            .iter()
            .all(|(group, (readable, _))| has(group, -1) || (0..*readable as i32).all(|id| has(group, id)))
        {
            return Ok(());
        }
        c.wait(format!("an assignment of all queues instead of {queues:?}")).await?;
    }
}

/// The permissions of a topic and a consumer group apply to both protocols and to routes, and lose nothing.
pub(super) async fn permissions(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    c.append(0, 2).await?;
    expect_route(c, &[(c.broker_group(), (1, 1))].into()).await?;
    // A request that arrives after the permission is restored would succeed.
    c.never_retries = true;
    let (permission, enabled) = c.pick(&[(4, true), (2, true), (6, false)]);
    c.put_topic(PutTopicRequest { permission: Some(permission), ..Default::default() }, None).await?;
    c.put_group(PutSubscriptionGroupRequest { consume_enabled: Some(enabled), ..Default::default() }).await?;
    c.interlude().await;
    expect_route(c, &[(c.broker_group(), (u64::from(permission != 2), u64::from(permission != 4)))].into())
        .await?;
    if permission == 4 {
        rejected("a send to a read-only topic", c.append(0, 1).await, &FORBIDDEN)?;
        c.fork_group("reader").expect_queue(0).await?;
    } else {
        c.append(0, 1).await?;
        let pull = c.any_pull(0);
        for read in [c.pull(pull).await.map(|pulled| pulled.messages), c.receive(&Receive::default()).await] {
            // Without a leader, a poll finds nothing.
            if !read.as_ref().is_ok_and(Vec::is_empty) {
                rejected("a forbidden read", read, &FORBIDDEN)?;
            }
        }
    }
    c.put_topic(PutTopicRequest { permission: Some(6), ..Default::default() }, None).await?;
    c.put_group(PutSubscriptionGroupRequest { consume_enabled: Some(true), ..Default::default() }).await?;
    expect_route(c, &[(c.broker_group(), (1, 1))].into()).await?;
    c.append(0, 1).await?;
    c.consume(&c.stored(0)).await
}

/// A topic or consumer group that is created again inherits nothing, and its deletion leaves its neighbors alone.
pub(super) async fn deletion(c: &mut Actor) -> Step {
    let (mut neighbor, mut bystander) =
        (c.fork_topic(format!("{}-next", c.topic)), c.fork_group("bystander"));
    c.never_retries = true;
    let mut held = Vec::new();
    for c in [&mut neighbor, &mut *c] {
        c.create(MessageType::Normal, 1).await?;
        let sent = c.append(0, 3).await?;
        held = c.expect_received(&Receive::default(), &sent).await?;
        c.ack_all(&held[..1]).await?;
    }
    bystander.consume(&c.stored(0)).await?;
    let deletes_topic = c.coin();
    if deletes_topic {
        let mut delayed = Draft { timing: Timing::AfterSeconds(2), ..c.draft() };
        c.hold(Sender::Remoting, 0, &mut delayed).await?;
        c.delete_topic().await?;
        c.notes.lock().queues.retain(|(topic, ..), _| *topic != c.topic);
        // A route query would create the topic.
        if c.coin() && !c.context.creates_topics() {
            c.interlude().await;
            expect_route(c, &Route::new()).await?;
            let push = Receive {
                invisible: None,
                queue: Some(0),
                poll: Duration::from_secs(2),
                ..Receive::default()
            };
            let mut received = c.receive(&push).await;
            while received.as_ref().is_ok_and(Vec::is_empty) {
                c.wait("the rejection of a push consumer").await?;
                received = c.receive(&push).await;
            }
            rejected("a receive from a deleted topic", received, &[UNKNOWN_TOPIC])?;
        }
    } else {
        c.delete_group().await?;
    }
    c.create(MessageType::Normal, 1).await?;
    let added = c.append(0, 4).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    c.interlude().await;
    c.expect_received(&Receive::default(), &c.stored(0)).await?;
    same(
        "ack from before a deletion",
        c.ack(&[(held[1].mid().into(), held[1].handle.clone())]).await?,
        vec![40_013],
    )?;
    bystander.reconnect();
    bystander.consume(&added).await?;
    same("offset in another topic", neighbor.committed(true, 0).await?, deletes_topic.then_some(1))?;
    expect_route(&mut neighbor, &[(c.broker_group(), (1, 1))].into()).await?;
    neighbor.delete_topic().await
}

/// A group starts where it was created to start. Its subscription lasts until it is ended, and its offsets beyond that.
pub(super) async fn subscriptions(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    c.consume(&[]).await?;
    let old = c.append(0, 3).await?;
    let mut latest = c.fork_group("latest");
    latest.put_group(PutSubscriptionGroupRequest { from_latest: Some(true), ..Default::default() }).await?;
    let new = c.append(0, 2).await?;
    // An update must not move the start.
    latest.put_group(PutSubscriptionGroupRequest { max_attempts: Some(5), ..Default::default() }).await?;
    if c.may_have_lost_deliveries {
        return Err(Stop::Abandoned("the first receive may not have reached the leader".into()));
    }
    latest.interlude().await;
    if c.coin() {
        latest.consume(&new).await?;
    } else {
        same("start of a group that skips older messages", latest.start_offset(0).await?, 3)?;
    }
    same("lag after one empty receive", c.progress().await?.queues.first().map(|queue| queue.lag), Some(5))?;
    c.consume(&[old, new].concat()).await?;
    let (group, namespace, topic) = c.names(&c.topic);
    let request = EndSubscriptionRequest { group, namespace, topic, consumer_group: c.group.clone() };
    c.rpc::<()>("SubscriptionAdmin/EndSubscription", Retry::Unsafe, request).await?;
    let later = c.append(0, 2).await?;
    c.interlude().await;
    same("queues of an ended subscription", c.progress().await?.queues.len(), 0)?;
    c.consume(&later).await?;
    same("queues of a resumed subscription", c.progress().await?.queues.len(), 1)
}

/// A remoting send creates its topic with the producer's number of queues, and a later send leaves it as it is.
pub(super) async fn creation(c: &mut Actor) -> Step {
    let (queues, short) = (c.pick(&[2, 4, 16]), c.coin());
    let [template, count] = if short { ["c", "d"] } else { ["defaultTopic", "defaultTopicQueueNums"] };
    let drafts = [c.draft()];
    let request = Draft::to_remoting(&drafts, &c.topic, 1, short);
    let without_template = c.remoting(Retry::Unsafe, request.clone().with(template, "none"), &[]).await;
    rejected("a send to an unknown topic", without_template, &[TOPIC_NOT_EXIST])?;
    let result = c.remoting(Retry::Unsafe, request.with(count, queues), &[]).await;
    if !c.context.creates_topics() {
        return rejected("a send that would create a topic", result, &[TOPIC_NOT_EXIST]);
    }
    result?;
    c.enqueue(1, &drafts[0]);
    c.interlude().await;
    c.append(1, 2).await?;
    expect_route(c, &[(c.broker_group(), (queues.min(8), queues.min(8)))].into()).await?;
    c.expect_queue(1).await.map(drop)
}
