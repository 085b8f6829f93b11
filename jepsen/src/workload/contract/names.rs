//! Cases for the name servers: routes and key-value settings.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{self as api, KvEntry, KvEvent, PutTopicRequest, TopicRouteGroup};
use mq_protocol::v2::MessageType;
use mq_remoting::response::QUERY_NOT_FOUND;
use mq_remoting::{Frame, request};
use serde_json::{Value, json};

use super::topics::UNKNOWN_TOPIC;
use crate::rpc::REQUEST_TIMEOUT;
use crate::workload::actor::{Actor, Retry, Step, Stop, require, same};

const NOT_FOUND: i32 = 40_400;

/// The queues, write queues, permission and type of a copy of a topic, and its placement.
type Attributes = ([u32; 4], Vec<String>);

async fn route(c: &mut Actor) -> Step<Vec<TopicRouteGroup>> {
    let request = api::GetTopicRouteRequest {
        namespace: c.namespace.clone(),
        name: c.topic.clone(),
        linearizable: false,
    };
    match c.rpc::<api::GetTopicRouteResponse>("Registry/GetTopicRoute", Retry::Safe, request).await {
        Err(Stop::Rejected(UNKNOWN_TOPIC, _)) => Ok(Vec::new()),
        response => Ok(response?.route.unwrap_or_default().groups),
    }
}

/// Waits until each name server has the topic as its broker group does. Those in `agreed` had it before, and must still.
async fn compare(c: &mut Actor, expected: &[Attributes], agreed: &mut BTreeSet<usize>) -> Step {
    for name_server in 0..c.context.cluster.names.len() {
        loop {
            c.use_name_server(name_server);
            let found = Vec::from_iter(route(c).await?.into_iter().map(|copy| {
                ([copy.queues, copy.write_queues, copy.permission, copy.message_type], copy.placement)
            }));
            if found == expected {
                agreed.insert(c.name_server());
                break;
            }
            let text = format!("the route {expected:?} of {} instead of {found:?}", c.topic);
            c.unless_rewound()?;
            require!(
                !agreed.contains(&c.name_server()),
                "route-regressed",
                "n{} earlier had {text}",
                c.name_server() + 1
            );
            c.wait(text).await?;
        }
    }
    Ok(())
}

/// The routes by namespace and topic, as a broker caches them.
#[derive(Default)]
struct Cache {
    routes: BTreeMap<(String, String), Vec<TopicRouteGroup>>,
    index: u64,
}

impl Cache {
    async fn refresh(&mut self, c: &mut Actor) -> Step {
        let mut request = api::ListTopicRoutesRequest {
            limit: c.pick(&[20, 1_000]),
            changed_after: self.index,
            ..Default::default()
        };
        let (mut routes, mut kinds, mut index) = (BTreeMap::new(), BTreeSet::new(), u64::MAX);
        loop {
            let page: api::ListTopicRoutesResponse =
                c.rpc("Registry/ListTopicRoutes", Retry::Safe, request.clone()).await?;
            kinds.insert(page.partial);
            index = index.min(page.routes_index);
            require!(
                !page.more || !page.routes.is_empty(),
                "stuck",
                "an empty page of routes is not the last"
            );
            for route in page.routes {
                let topic = route.topic.unwrap_or_default();
                request.start_after = format!("{}%{}", topic.namespace, topic.name);
                routes.insert((topic.namespace, topic.name), route.groups);
            }
            if !page.more {
                break;
            }
        }
        // A mix of partial and full pages is neither a list of changes nor a full list.
        if kinds.len() == 1 {
            self.routes.retain(|_, _| kinds.contains(&true));
            self.routes.extend(routes);
            self.index = index;
        }
        c.unless_rewound()
    }

    async fn catch_up(&mut self, c: &mut Actor) -> Step {
        let key = (c.namespace.clone(), c.topic.clone());
        while self.routes.get(&key).map_or(&[][..], Vec::as_slice) != route(c).await? {
            c.wait(format!("the listing of the latest change of {}", c.topic)).await?;
            self.refresh(c).await?;
        }
        Ok(())
    }
}

/// A created, changed or deleted topic reaches every name server and the listing of changes, and stays that way.
pub(super) async fn routes(c: &mut Actor) -> Step {
    // One name is a prefix of another, or the same in another namespace.
    let mut topics = [c.fork(), c.fork_topic(format!("{}a", c.topic)), c.fork()];
    topics[2].namespace = "tenant".into();
    let mut cache = Cache::default();
    for topic in &mut topics {
        topic.create(c.pick(&[MessageType::Normal, MessageType::Fifo]), 2).await?;
        cache.catch_up(topic).await?;
    }
    c.interlude().await;
    topics.iter_mut().for_each(Actor::reconnect);
    topics.rotate_left(c.pick(&[0, 1, 2]));
    topics[0].delete_topic().await?;
    let (queues, permission, write_queues) = c.pick(&[(3, 6, 3), (2, 4, 2), (2, 6, 1)]);
    let change = PutTopicRequest {
        queues: Some(queues),
        permission: Some(permission),
        allow_reorder: true,
        ..Default::default()
    };
    topics[1].put_topic(change, Some(write_queues)).await?;
    let mut expected = Vec::new();
    for topic in &mut topics {
        let copy = topic.topic_info().await?;
        let copy = copy.map(|copy| {
            // The topics are empty, so their routes have only the write queues.
            (
                [copy.write_queue_count(), copy.write_queues, copy.permission, copy.message_type],
                copy.placement,
            )
        });
        expected.push((Vec::from_iter(copy), BTreeSet::new()));
    }
    for round in 0..5 {
        for (topic, (attributes, agreed)) in topics.iter_mut().zip(&mut expected) {
            compare(topic, attributes, agreed).await?;
            if round % 2 == 1 {
                cache.catch_up(topic).await?;
            }
        }
        c.context.cluster.timeline.await_faults(1).await;
    }
    for topic in &mut topics[1..] {
        topic.reconnect();
        topic.delete_topic().await?;
    }
    Ok(())
}

/// Settings over remoting, in two namespaces of which one is a prefix of the other.
pub(super) async fn remoting_settings(c: &mut Actor) -> Step {
    let namespaces = [c.topic.clone(), format!("{}a", c.topic)];
    let mut tables = [json!({}), json!({})];
    for value in 0..6 {
        let (at, key, deletes) = (c.pick(&[0, 1]), c.pick(&["a", "aa", "b"]), c.pick(&[true, false, false]));
        let code = if deletes { request::DELETE_KV_CONFIG } else { request::PUT_KV_CONFIG };
        let request = Frame::request(code).with("namespace", &namespaces[at]).with("key", key);
        c.remoting(Retry::Unsafe, request.with("value", value), &[]).await?;
        tables[at][key] = value.to_string().into();
        tables[at].as_object_mut().filter(|_| deletes).map(|table| table.remove(key));
    }
    for _ in 0..3 {
        for (namespace, expected) in namespaces.iter().zip(&tables) {
            let request = Frame::request(request::GET_KVLIST_BY_NAMESPACE).with("namespace", namespace);
            let body: Value = c
                .remoting(Retry::Safe, request, &[QUERY_NOT_FOUND])
                .await?
                .json()
                .unwrap_or(json!({ "table": {} }));
            same("settings", &body["table"], expected)?;
        }
        c.interlude().await;
    }
    Ok(())
}

/// Returns the first `count` changes after a revision, or those up to `last`, unless the watch ends before.
async fn watch(c: &Actor, after: u64, count: usize, last: u64) -> Option<Vec<KvEvent>> {
    let cluster = &c.context.cluster;
    let channel = cluster.connectors.admin.connect(&cluster.names[c.name_server()].1).await.ok()?;
    let request = api::WatchKvRequest { namespace: c.topic.clone(), prefix: "a".into(), after: Some(after) };
    let (mut stream, mut events) =
        (KvClient::new(channel).watch_kv(request).await.ok()?.into_inner(), Vec::new());
    loop {
        let response = stream.message().await.ok()?.filter(|response| response.result.is_none())?;
        events.extend(response.events);
        if events.len() >= count || response.revision >= last {
            return Some(events);
        }
    }
}

/// Lists the namespace two keys at a time.
async fn list(c: &mut Actor, revision: u64) -> Step<Vec<KvEntry>> {
    let mut request =
        api::ListKvRequest { namespace: c.topic.clone(), limit: 2, revision, ..Default::default() };
    let mut entries = Vec::new();
    loop {
        let page: api::ListKvResponse = c.rpc("Kv/ListKv", Retry::Safe, request.clone()).await?;
        entries.extend(page.entries);
        match entries.last() {
            Some(last) if page.more && last.key != request.after_key => {
                (request.after_namespace, request.after_key) = (last.namespace.clone(), last.key.clone());
            }
            _ => return Ok(entries),
        }
    }
}

/// Revisions rise, and watches and listings of earlier revisions are either exact or rejected.
pub(super) async fn revisions(c: &mut Actor) -> Step {
    let (mut table, mut events, mut tables) = (BTreeMap::<String, KvEntry>::new(), Vec::new(), Vec::new());
    let (mut has_listed, mut has_watched) = (false, false);
    // A watch sends 100 events at a time.
    for changes in [c.pick(&[8, 8, 8, 150]), 3, 3] {
        for _ in 0..changes {
            let (namespace, key) = (c.topic.clone(), c.pick(&["a", "aa", "ab", "ac", "b"]).to_owned());
            let old = table.remove(&key);
            let expected = c.coin().then(|| old.as_ref().map_or(0, |old| old.revision));
            let mut entry = KvEntry { namespace: namespace.clone(), key: key.clone(), ..KvEntry::default() };
            let deleted = old.is_some() && c.coin();
            let response: api::ChangeKvResponse = if deleted {
                c.rpc("Kv/DeleteKv", Retry::Unsafe, api::DeleteKvRequest { namespace, key, expected }).await?
            } else {
                entry.value = tables.len().to_string().into();
                let request = api::PutKvRequest { namespace, key, value: entry.value.clone(), expected };
                c.rpc("Kv/PutKv", Retry::Unsafe, request).await?
            };
            entry.revision = response.revision;
            let last = tables.last().map_or(0, |(revision, _)| *revision);
            require!(entry.revision > last, "order", "revision {} followed {last}", entry.revision);
            if !deleted {
                entry.created = old.map_or(entry.revision, |old| old.created);
                table.insert(entry.key.clone(), entry.clone());
            }
            tables.push((entry.revision, Vec::from_iter(table.values().cloned())));
            events.extend(entry.key.starts_with('a').then_some(KvEvent { entry: Some(entry), deleted }));
        }
        same("settings", list(c, 0).await?, table.values().cloned().collect())?;
        let (revision, entries) = c.pick(&tables);
        match list(c, revision).await {
            Err(Stop::Rejected(NOT_FOUND, _)) => {}
            found => {
                same("settings at an earlier revision", found?, entries)?;
                has_listed = true;
            }
        }
        let watched = watch(c, tables[0].0 - 1, events.len(), tables[tables.len() - 1].0);
        if let Ok(Some(found)) = tokio::time::timeout(REQUEST_TIMEOUT, watched).await {
            same("watched changes", &found, &events)?;
            has_watched = true;
        }
        c.interlude().await;
    }
    if has_listed && has_watched {
        Ok(())
    } else {
        Err(Stop::Abandoned("no earlier revision was served".into()))
    }
}
