//! Tracks connected clients from their heartbeats, settings and receives.
//!
//! This is soft state: it is not replicated, may be lost at any time, and no request depends on it. It feeds
//! metrics and admin listings, and determines whose deliveries are renewed.

pub mod producers;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mq_node::listener::Connection;
use mq_protocol::names::resource_key;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::model::{ClientType, FilterExpression, RequestContext, Resource};

/// The inactivity after which a client is dropped. Clients send a heartbeat every 10 to 30 s.
const EXPIRY: Duration = Duration::from_secs(90);
/// Maximum bytes of topic names and filters kept per client.
const TOPICS_BYTES_MAX: usize = 2 << 10;

/// A topic that a client consumes from or sends to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicUse {
    /// `namespace%name`.
    pub topic: String,
    /// The filter expression; empty for producers.
    pub expression: String,
    /// Whether the expression is an SQL condition rather than a list of tags.
    pub sql: bool,
}

impl TopicUse {
    /// Creates an entry for a topic and the subscription's filter, if any.
    pub fn new(topic: &Resource, filter: FilterExpression) -> Self {
        Self {
            topic: resource_key(&topic.namespace, &topic.name),
            expression: filter.expression,
            sql: filter.sql,
        }
    }

    fn bytes(&self) -> usize {
        self.topic.len() + self.expression.len()
    }
}

/// Returns the key of a remoting client, which has one entry per consumer group and one for its producers. No client id
/// contains the separator.
fn remoting_key(id: &str, group: &str) -> String {
    format!("{id}\0{group}")
}

/// The state of one client.
#[derive(Debug, Clone)]
pub struct Client {
    /// `gRPC` or `remoting`.
    pub(crate) protocol: &'static str,
    /// The `x-mq-language` header.
    pub language: String,
    /// The `x-mq-client-version` header.
    pub version: String,
    /// The `apache.rocketmq.v2.ClientType` that the client sent.
    pub client_type: i32,
    /// The consumer group as `namespace%name`; empty for producers.
    pub group: String,
    /// The node that holds the client's connection, unless it is this one.
    pub node: Option<String>,
    /// The client's topics, up to a size limit.
    pub topics: Vec<TopicUse>,
    /// The number of topics dropped because of that limit.
    pub omitted_topics: u32,
    /// Whether the client has sent a heartbeat or settings, rather than only receives.
    announced: bool,
    /// Whether any request showed a push consumer. Go's calls itself a simple consumer in its heartbeats.
    push: bool,
    /// The request timeout in the client's settings.
    request_timeout: Option<Duration>,
    peer: Option<SocketAddr>,
    connection: Connection,
    seen: Instant,
}

impl Client {
    /// Describes the client that sent a request.
    pub fn new(cx: &RequestContext, client_type: i32, group: &Resource) -> Self {
        Self {
            protocol: "gRPC",
            language: cx.client.language.clone(),
            version: cx.client.version.clone(),
            client_type,
            group: match group.name.is_empty() {
                true => String::new(),
                false => resource_key(&group.namespace, &group.name),
            },
            node: cx.forwarded_by().map(str::to_owned),
            topics: Vec::new(),
            omitted_topics: 0,
            announced: true,
            push: client_type == ClientType::PushConsumer as i32,
            request_timeout: None,
            peer: cx.client.address.filter(|_| cx.forwarded_by().is_none()),
            connection: cx.client.connection.clone(),
            seen: Instant::now(),
        }
    }

    /// Returns whether the client receives messages.
    pub fn is_consumer(&self) -> bool {
        use ClientType as T;
        matches!(
            T::try_from(self.client_type),
            Ok(T::PushConsumer
                | T::SimpleConsumer
                | T::PullConsumer
                | T::LitePushConsumer
                | T::LiteSimpleConsumer)
        )
    }

    /// Returns the client's address if it is connected to this node.
    pub fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }

    /// Returns the time since the client's last activity.
    pub fn idle_time(&self) -> Duration {
        self.seen.elapsed()
    }

    /// Returns whether the connection is open. A connection to another node is assumed to be.
    pub(crate) fn connected(&self) -> bool {
        self.node.is_some() || self.connection.is_open()
    }

    fn set_topics(&mut self, topics: impl IntoIterator<Item = TopicUse>) {
        (self.topics, self.omitted_topics) = (Vec::new(), 0);
        let mut bytes = 0;
        for entry in topics {
            bytes += entry.bytes();
            match bytes <= TOPICS_BYTES_MAX {
                true => self.topics.push(entry),
                false => self.omitted_topics += 1,
            }
        }
    }

    fn add_topic(&mut self, entry: TopicUse) {
        if let Some(known) = self.topics.iter_mut().find(|known| known.topic == entry.topic) {
            if *known != entry && entry.bytes() <= TOPICS_BYTES_MAX {
                *known = entry;
            }
            return;
        }
        let bytes: usize = self.topics.iter().map(TopicUse::bytes).sum();
        if bytes + entry.bytes() <= TOPICS_BYTES_MAX {
            self.topics.push(entry);
        }
    }
}

/// Selects the clients to list.
#[derive(Debug, Clone, Copy)]
pub enum ClientSelector<'a> {
    /// Consumers of a consumer group.
    Group(&'a str),
    /// Producers that announced a topic.
    Topic(&'a str),
}

impl ClientSelector<'_> {
    fn matches(self, client: &Client) -> bool {
        match self {
            Self::Group(group) => client.is_consumer() && client.group == group,
            Self::Topic(topic) => !client.is_consumer() && client.topics.iter().any(|t| t.topic == topic),
        }
    }
}

/// A bounded table of recently active clients. Clients beyond the limit are served but not tracked.
#[derive(Debug)]
pub struct Clients {
    limit: usize,
    known: Mutex<Known>,
}

/// Pairs of a name and a client's key.
type Index = BTreeSet<(String, String)>;

#[derive(Debug, Default)]
struct Known {
    by_key: FxHashMap<String, Client>,
    /// The keys of each consumer group's clients.
    by_group: Index,
    /// The keys of each topic's gRPC consumers.
    by_topic: Index,
}

impl Known {
    fn index(&mut self, key: &str, change: fn(&mut Index, (String, String))) {
        let Some(client) = self.by_key.get(key).filter(|client| !client.group.is_empty()) else { return };
        change(&mut self.by_group, (client.group.clone(), key.to_owned()));
        for used in client.topics.iter().filter(|_| client.protocol == "gRPC") {
            change(&mut self.by_topic, (used.topic.clone(), key.to_owned()));
        }
    }

    fn insert(&mut self, key: &str, client: Client) {
        let is_same = |old: &Client| old.group == client.group && old.topics == client.topics;
        if let Some(old) = self.by_key.get_mut(key).filter(|old| is_same(old)) {
            *old = client;
        } else {
            self.remove(key);
            self.by_key.insert(key.to_owned(), client);
            self.index(key, |index, entry| _ = index.insert(entry));
        }
    }

    fn remove(&mut self, key: &str) -> Option<Client> {
        self.index(key, |index, entry| _ = index.remove(&entry));
        self.by_key.remove(key)
    }

    /// Iterates over the consumers that an index has for a name, and that have not expired.
    fn consumers<'a>(
        &'a self,
        index: &'a Index,
        name: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Client)> {
        let entries = index.range((name.to_owned(), String::new())..).take_while(move |(own, _)| own == name);
        let clients = entries.filter_map(|(_, key)| Some((id_of(key), self.by_key.get(key)?)));
        clients.filter(|(_, client)| client.is_consumer() && client.seen.elapsed() < EXPIRY)
    }
}

fn id_of(key: &str) -> &str {
    key.split_once('\0').map_or(key, |(id, _)| id)
}

impl Clients {
    /// Creates an empty table for at most `limit` clients.
    pub fn new(limit: usize) -> Self {
        Self { limit, known: Mutex::default() }
    }

    /// Records a heartbeat. A client with a known id replaces its entry but keeps its topics.
    pub fn seen(&self, id: &str, client: Client) {
        self.upsert(id, client, |_| {});
    }

    /// Records a client's settings, replacing its topics.
    pub fn announced(&self, id: &str, client: Client, topics: impl IntoIterator<Item = TopicUse>) {
        self.upsert(id, client, |client| client.set_topics(topics));
    }

    /// Records a receive and adds its topic, keeping the client's announced settings.
    pub fn received(&self, id: &str, mut client: Client, entry: TopicUse) {
        client.announced = false;
        self.upsert(id, client, |client| client.add_topic(entry));
    }

    /// Records a remoting client's heartbeat for `client.group`. Without `topics`, the known ones stay.
    pub(crate) fn registered(&self, id: &str, client: Client, topics: Option<Vec<TopicUse>>) {
        let key = remoting_key(id, &client.group);
        self.upsert(&key, Client { protocol: "remoting", ..client }, |client| {
            if let Some(topics) = topics {
                client.set_topics(topics);
            }
        });
    }

    /// Records the pop of a remoting client that sends no heartbeats, such as RocketMQ's proxy.
    pub(crate) fn popped(&self, id: &str, client: Client, entry: TopicUse) {
        self.received(&remoting_key(id, &client.group), Client { protocol: "remoting", ..client }, entry);
    }

    /// Removes a remoting client from a consumer group, or from the producers if `group` is empty.
    pub(crate) fn unregistered(&self, id: &str, group: &str) {
        self.remove(&remoting_key(id, group));
    }

    /// Adds a topic to a known remoting producer, whose heartbeats name none.
    pub(crate) fn sent(&self, id: &str, topic: &str) {
        let key = remoting_key(id, "");
        if let Some(client) = self.known.lock().by_key.get_mut(&key)
            && !client.topics.iter().any(|known| known.topic == topic)
        {
            client.add_topic(TopicUse { topic: topic.to_owned(), expression: String::new(), sql: false });
        }
    }

    fn upsert(&self, id: &str, mut client: Client, update: impl FnOnce(&mut Client)) {
        let mut known = self.known.lock();
        if let Some(existing) = known.by_key.get_mut(id) {
            client.push |= existing.push;
            if client.node.is_some() && existing.node.is_none() && existing.connection.is_open() {
                // The client is connected to several nodes. Prefer its direct requests to forwarded ones.
                existing.seen = client.seen;
                existing.announced |= client.announced;
                return;
            }
            if existing.group == client.group {
                if !client.announced && existing.announced {
                    client.client_type = existing.client_type;
                }
                (client.topics, client.omitted_topics) = (existing.topics.clone(), existing.omitted_topics);
            }
            client.announced |= existing.announced;
            client.request_timeout = existing.request_timeout;
        } else if known.by_key.len() >= self.limit {
            let event = format_args!(
                "clients beyond {} are served, but not listed and their deliveries not renewed",
                self.limit
            );
            return mq_node::health::Limit::Clients.reached(event);
        }
        update(&mut client);
        known.insert(id, client);
    }

    /// Records the request timeout in the settings of a known client.
    pub(crate) fn set_request_timeout(&self, id: &str, timeout: Option<Duration>) {
        if let Some(client) = self.known.lock().by_key.get_mut(id) {
            client.request_timeout = timeout.filter(|timeout| !timeout.is_zero());
        }
    }

    pub(crate) fn request_timeout(&self, id: &str) -> Option<Duration> {
        self.known.lock().by_key.get(id)?.request_timeout
    }

    /// Records activity of a known client.
    pub fn touch(&self, id: &str) {
        if let Some(client) = self.known.lock().by_key.get_mut(id) {
            client.seen = Instant::now();
        }
    }

    /// Returns whether the client has announced itself and was active in the last `within`.
    pub fn seen_within(&self, id: &str, within: Duration) -> bool {
        self.known
            .lock()
            .by_key
            .get(id)
            .is_some_and(|client| client.announced && client.seen.elapsed() < within)
    }

    /// Returns whether the client is known to be a push consumer.
    pub fn is_push_consumer(&self, id: &str) -> bool {
        self.known.lock().by_key.get(id).is_some_and(|client| client.push)
    }

    /// Removes a client that has terminated.
    pub fn remove(&self, id: &str) -> Option<Client> {
        self.known.lock().remove(id)
    }

    /// Drops expired clients and calls `each` for the rest.
    pub fn visit(&self, mut each: impl FnMut(&str, &Client)) {
        let (now, mut known, mut expired) = (Instant::now(), self.known.lock(), Vec::new());
        for (key, client) in &known.by_key {
            match now.duration_since(client.seen) < EXPIRY {
                true => each(id_of(key), client),
                false => expired.push(key.clone()),
            }
        }
        expired.iter().for_each(|key| drop(known.remove(key)));
    }

    /// Returns whether a consumer group, as `namespace%name`, has a gRPC consumer.
    pub(crate) fn has_grpc_consumers(&self, group: &str) -> bool {
        let known = self.known.lock();
        known.consumers(&known.by_group, group).any(|(_, client)| client.protocol == "gRPC")
    }

    /// Like [`Self::has_grpc_consumers`], for those that subscribe to a topic or whose topics are not all known.
    pub(crate) fn has_grpc_consumer_of(&self, group: &str, topic: &str) -> bool {
        let may_read = |Client { topics, omitted_topics, .. }: &Client| {
            *omitted_topics > 0 || topics.is_empty() || topics.iter().any(|used| used.topic == topic)
        };
        let known = self.known.lock();
        known
            .consumers(&known.by_group, group)
            .any(|(_, client)| client.protocol == "gRPC" && may_read(client))
    }

    /// Returns the consumer groups that have a gRPC consumer of a topic.
    pub(crate) fn grpc_groups_of(&self, topic: &str) -> BTreeSet<String> {
        let known = self.known.lock();
        known.consumers(&known.by_topic, topic).map(|(_, client)| client.group.clone()).collect()
    }

    /// Returns up to `limit` connected clients with ids above `after`, ordered by id, and whether there are
    /// more.
    pub fn connected(
        &self,
        selector: ClientSelector<'_>,
        after: &str,
        limit: usize,
    ) -> (Vec<(String, Client)>, bool) {
        let mut found = Vec::new();
        let mut add = |id: &str, client: &Client| {
            if id > after && client.connected() && selector.matches(client) {
                found.push((id.to_owned(), client.clone()));
            }
        };
        match selector {
            ClientSelector::Group(group) => {
                let known = self.known.lock();
                known.consumers(&known.by_group, group).for_each(|(id, client)| add(id, client));
            }
            ClientSelector::Topic(_) => self.visit(add),
        }
        found.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let more = found.len() > limit;
        found.truncate(limit);
        (found, more)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::{ClientInfo, resource};

    /// Returns a request context whose connection is open until `connected` is dropped.
    pub(crate) fn context(connected: &Arc<tokio::sync::Notify>) -> RequestContext {
        RequestContext::new(
            ClientInfo { connection: Connection::new(connected), ..ClientInfo::default() },
            None,
        )
    }

    fn topic_use(topic: &str, expression: &str) -> TopicUse {
        TopicUse { topic: topic.into(), expression: expression.into(), sql: false }
    }

    #[test]
    fn table_is_bounded_and_counts_a_returning_client_once() {
        let clients = Clients::new(2);
        let connected = Arc::default();
        for id in ["a", "b", "a", "c"] {
            let producer =
                Client::new(&context(&connected), ClientType::Producer as i32, &Resource::default());
            clients.announced(id, producer, [topic_use("t", "")]);
        }
        let mut ids = Vec::new();
        clients.visit(|id, _| ids.push(id.to_owned()));
        ids.sort();
        assert_eq!(ids, ["a", "b"]);
        let (listed, more) = clients.connected(ClientSelector::Topic("t"), "", 1);
        assert_eq!((listed.len(), listed[0].0.as_str(), more), (1, "a", true));
        let (listed, more) = clients.connected(ClientSelector::Topic("t"), "a", 1);
        assert_eq!((listed.len(), listed[0].0.as_str(), more), (1, "b", false));
        assert!(clients.connected(ClientSelector::Topic("u"), "", 9).0.is_empty());
        assert!(clients.remove("a").is_some() && clients.remove("a").is_none());
        drop(connected);
        assert!(
            clients.connected(ClientSelector::Topic("t"), "", 9).0.is_empty(),
            "its connection is closed"
        );
    }

    #[test]
    fn receive_preserves_announced_settings() {
        let (clients, connected) = (Clients::new(9), Arc::default());
        let consumer = |client_type: ClientType| {
            Client::new(&context(&connected), client_type as i32, &resource("", "g"))
        };
        let listed = || clients.connected(ClientSelector::Group("g"), "", 9).0.remove(0).1;
        clients.received("c", consumer(ClientType::SimpleConsumer), topic_use("t", "a"));
        assert!(
            !clients.seen_within("c", EXPIRY),
            "deliveries are not renewed for a client that never announced itself"
        );
        clients.received("c", consumer(ClientType::SimpleConsumer), topic_use("t", "b"));
        clients.received("c", consumer(ClientType::SimpleConsumer), topic_use("u", "*"));
        assert_eq!(listed().topics, [topic_use("t", "b"), topic_use("u", "*")]);
        clients.announced("c", consumer(ClientType::PushConsumer), [topic_use("v", "c")]);
        clients.received("c", consumer(ClientType::SimpleConsumer), topic_use("v", "c"));
        clients.seen("c", consumer(ClientType::PushConsumer));
        let client = listed();
        assert_eq!(
            (client.client_type, client.topics),
            (ClientType::PushConsumer as i32, vec![topic_use("v", "c")])
        );
        assert!(clients.seen_within("c", EXPIRY));
        let many = (0..100).map(|number| topic_use(&format!("topic-{number:02}"), &"x".repeat(92)));
        clients.announced("c", consumer(ClientType::PushConsumer), many);
        let client = listed();
        assert_eq!((client.topics.len(), client.omitted_topics), (20, 80), "2,048 bytes at 100 each");
    }
}
