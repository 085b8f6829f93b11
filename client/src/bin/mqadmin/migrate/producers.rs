//! Finds the producers of a topic that would have no queue on RaftMQ.
//!
//! A heartbeat names no topics, so a producer is known by the address from which a topic's recent messages came. It sends
//! heartbeats to every broker in its routes, so one that RaftMQ has not heard from cannot see or reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mq_protocol::message::Record;
use mq_remoting::migration::{Kind, Move, Remainder};
use mq_remoting::{Frame, request, version};
use mq_runtime::clock::SystemClock;
use parking_lot::Mutex;
use serde::Deserialize;

use super::consumers::Connection;
use super::context::{Context, View};
use super::remote::{Server, concurrently};
use super::rocketmq::RocketMq;
use crate::error::CliResult;

/// The newest messages of a queue that are examined in a round.
const RECENT_MAX: u64 = 64;
/// The groups that clients create for their own retries and traces.
const INTERNAL_GROUPS: [&str; 2] = ["CLIENT_INNER_PRODUCER", "_INNER_TRACE_PRODUCER"];

#[derive(Deserialize)]
pub(super) struct Producer {
    #[serde(skip)]
    pub group: String,
    #[serde(flatten)]
    pub connection: Connection,
    /// As Java prints it: `host/ip:port`.
    #[serde(rename = "remoteIP")]
    address: String,
}

impl Producer {
    fn address(&self) -> Option<SocketAddr> {
        let (host, port) = self.address.rsplit('/').next()?.rsplit_once(':')?;
        let ip: IpAddr = host.trim_matches(['[', ']']).split('%').next()?.parse().ok()?;
        Some(SocketAddr::new(ip.to_canonical(), port.parse().ok()?))
    }

    /// Sends to the VIP port use another connection than heartbeats.
    fn is_among(&self, senders: &BTreeSet<SocketAddr>) -> bool {
        self.address().is_some_and(|own| {
            senders.contains(&own)
                || self.connection.uses_vip_port() && senders.iter().any(|other| other.ip() == own.ip())
        })
    }
}

async fn list(server: &Server) -> CliResult<Vec<Producer>> {
    #[derive(Deserialize)]
    struct Table {
        #[serde(default)]
        data: BTreeMap<String, Vec<Producer>>,
    }
    let Table { mut data } = server.query(Frame::request(request::GET_ALL_PRODUCER_INFO)).await?;
    data.retain(|group, _| !INTERNAL_GROUPS.iter().any(|internal| group.contains(internal)));
    let named = |(group, all): (String, Vec<Producer>)| {
        all.into_iter().map(move |one| Producer { group: group.clone(), ..one })
    };
    Ok(data.into_iter().flat_map(named).collect())
}

/// Returns each connection of a producer to a master that can list them.
pub(super) async fn connected(old: &RocketMq) -> CliResult<Vec<Producer>> {
    let masters = old.masters.iter().filter(|master| master.version >= version::V4_9_4);
    Ok(concurrently(masters.map(|master| list(&master.server))).await?.into_iter().flatten().collect())
}

/// What a broker group offers to producers.
struct Destination {
    clients: BTreeSet<String>,
    has_vip_port: bool,
}

impl Destination {
    /// Reads the broker groups that are registered.
    async fn read<'a>(
        cx: &Context<'_>,
        view: &'a View,
        producers: &[Producer],
    ) -> CliResult<BTreeMap<&'a str, Self>> {
        let mut found = BTreeMap::new();
        for group in view.new.inventory.groups.keys().filter(|_| !producers.is_empty()) {
            let Ok(server) = cx.broker_group(view, group) else { continue };
            let clients =
                list(&server).await?.into_iter().map(|producer| producer.connection.client_id).collect();
            let vip = server.address().rsplit_once(':').and_then(|(host, port)| {
                Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_sub(2)?))
            });
            let has_vip_port =
                match vip.filter(|_| producers.iter().any(|producer| producer.connection.uses_vip_port())) {
                    Some(address) => list(&cx.raftmq.server(group, &address)).await.is_ok(),
                    None => false,
                };
            found.insert(group.as_str(), Self { clients, has_vip_port });
        }
        Ok(found)
    }

    fn obstacle(&self, Producer { connection, .. }: &Producer) -> Option<&'static str> {
        if !self.clients.contains(&connection.client_id) {
            Some("has not connected yet; check its network path, credentials and zone mode")
        } else {
            (connection.uses_vip_port() && !self.has_vip_port)
                .then_some("sends to the VIP port, which does not respond; set remoting.vip_channel = true, or upgrade it")
        }
    }
}

/// The addresses from which each topic's messages have come, and the offset up to which each queue has been examined.
#[derive(Default)]
pub(super) struct Senders {
    addresses: Mutex<BTreeMap<String, BTreeSet<SocketAddr>>>,
    examined: Mutex<BTreeMap<(String, String, u32), u64>>,
}

impl Senders {
    async fn read(&self, old: &RocketMq, topic: &str) -> CliResult<BTreeSet<SocketAddr>> {
        let sender = |record: &Record<'_>| {
            SocketAddr::new(record.born_host.ip().to_canonical(), record.born_host.port())
        };
        for (master, queue) in
            old.copies(topic).flat_map(|(master, copy)| copy.queues().map(move |queue| (master, queue)))
        {
            let key = (master.name.clone(), topic.to_owned(), queue);
            let from = self.examined.lock().get(&key).copied().unwrap_or(0);
            let stored = master.stored(topic, queue, from).await?;
            let mut next = stored.start.max(stored.end.saturating_sub(RECENT_MAX));
            while next < stored.end {
                let found;
                (found, next) = master.pull((topic, queue), next, sender).await?;
                self.addresses.lock().entry(topic.to_owned()).or_default().extend(found);
            }
            self.examined.lock().insert(key, next);
        }
        Ok(self.addresses.lock().get(topic).cloned().unwrap_or_default())
    }
}

/// Returns, by topic, the producers that send to it on RocketMQ and could not on RaftMQ.
pub(super) async fn stranded(
    cx: &Context<'_>,
    view: &View,
    topics: &[(&str, &Move)],
) -> CliResult<BTreeMap<String, Vec<Remainder>>> {
    // Until then, a producer may not have refreshed its route and sent a heartbeat.
    let connected_by = SystemClock::wall_now_ms().saturating_sub(2 * view.store.source.route_refresh_ms);
    let topics = Vec::from_iter(
        topics
            .iter()
            .filter(|(_, state)| state.confirmed_at.is_some_and(|since| since <= connected_by))
            .copied(),
    );
    let mut producers = if topics.is_empty() { Vec::new() } else { connected(&view.old).await? };
    let destinations = Destination::read(cx, view, &producers).await?;
    producers
        .retain(|producer| destinations.values().any(|destination| destination.obstacle(producer).is_some()));
    let of_topic = async |&(topic, state): &(&str, &Move)| {
        let (senders, mut found) = (cx.senders.read(&view.old, topic).await?, BTreeMap::new());
        for producer in
            producers.iter().filter(|it| !state.unchecked.contains(&it.group) && it.is_among(&senders))
        {
            let obstacle = |(group, _): (&str, _)| {
                Some((group.to_owned(), destinations.get(group)?.obstacle(producer)?))
            };
            if let Some((group, text)) = view.copies(topic).into_iter().find_map(obstacle) {
                let remainder =
                    Remainder::new(Kind::Producers, format!("{} {text}", producer.connection.client_id));
                found.insert(&producer.group, remainder.of(&producer.group).on(&group));
            }
        }
        Ok((topic.to_owned(), found.into_values().collect()))
    };
    Ok(concurrently(topics.iter().filter(|_| !producers.is_empty()).map(of_topic))
        .await?
        .into_iter()
        .collect())
}

/// Returns the producer groups with a client that no broker group has heard from.
pub(super) async fn unheard(cx: &Context<'_>, view: &View) -> CliResult<BTreeSet<String>> {
    let mut producers = connected(&view.old).await?;
    let destinations = Destination::read(cx, view, &producers).await?;
    producers
        .retain(|producer| destinations.values().all(|destination| destination.obstacle(producer).is_some()));
    Ok(producers.into_iter().map(|producer| producer.group).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_producer_is_known_by_its_connection_or_on_the_vip_port_by_its_host() {
        let senders =
            ["10.0.0.1:5000", "[::1]:6000"].map(|address| address.parse().expect("an address")).into();
        let is_sender = |address: &str, version: i32| {
            let entry =
                json!({ "clientId": "c", "language": "JAVA", "version": version, "remoteIP": address });
            serde_json::from_value::<Producer>(entry).expect("a producer").is_among(&senders)
        };
        for address in
            ["/10.0.0.1:5000", "app/10.0.0.1:5000", "/[0:0:0:0:0:0:0:1]:6000", "/0:0:0:0:0:0:0:1%1:6000"]
        {
            assert!(is_sender(address, 409), "{address}");
        }
        assert!(is_sender("/10.0.0.1:5001", 293) && !is_sender("/10.0.0.1:5001", 409));
        assert!(!is_sender("/10.0.0.2:5000", 293) && !is_sender("", 293));
    }
}
