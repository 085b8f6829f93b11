//! Who is connected: soft state from heartbeats, settings and receives. It is never replicated and may vanish at any time;
//! no call depends on it. It serves metrics and administrators, and says for whom deliveries are renewed.

pub mod producers;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mq_node::listener::Connection;
use mq_protocol::names::resource_key;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::model::{ClientType, FilterExpression, RequestContext, Resource};

/// A client is forgotten this long after its last sign of life (heartbeats come every 10 to 30 s).
const EXPIRY: Duration = Duration::from_secs(90);
/// Bytes that are kept of a client's topics and their filters.
const USES_BYTES_MAX: usize = 2 << 10;

/// A topic that a client reads from, or sends to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicUse {
    /// `namespace%name`.
    pub topic: String,
    /// What it wants of it; empty for producers.
    pub expression: String,
    /// Whether that is a condition on the properties, not a list of tags.
    pub sql: bool,
}

impl TopicUse {
    /// A topic with the filter of a subscription, if there is one.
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

/// What is known of one client.
#[derive(Debug, Clone)]
pub struct Client {
    /// Text of the `x-mq-language` header.
    pub language: String,
    /// Text of the `x-mq-client-version` header.
    pub version: String,
    /// `apache.rocketmq.v2.ClientType`, as the client wrote it.
    pub client_type: i32,
    /// Subscription group of a consumer as `namespace%name`; empty for producers.
    pub group: String,
    /// Node that holds the client's connection when it is another one.
    pub node: Option<String>,
    /// Topics, as far as they are kept.
    pub uses: Vec<TopicUse>,
    /// How many are not kept.
    pub left_out: u32,
    /// Whether it said by heartbeat or settings that it is there; else only its receives are known.
    announced: bool,
    peer: Option<SocketAddr>,
    connection: Connection,
    seen: Instant,
}

impl Client {
    /// A client as its call shows it.
    pub fn new(cx: &RequestContext, client_type: i32, group: &Resource) -> Self {
        Self {
            language: cx.client.language.clone(),
            version: cx.client.version.clone(),
            client_type,
            group: if group.name.is_empty() {
                String::new()
            } else {
                resource_key(&group.namespace, &group.name)
            },
            node: cx.forwarded_by().map(str::to_owned),
            uses: Vec::new(),
            left_out: 0,
            announced: true,
            peer: cx.client.address.filter(|_| cx.forwarded_by().is_none()),
            connection: cx.client.connection.clone(),
            seen: Instant::now(),
        }
    }

    /// True for the client types that receive messages.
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

    /// Where its connection comes from, if it ends at this node.
    pub fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }

    /// How long ago it gave a sign of life.
    pub fn silent(&self) -> Duration {
        self.seen.elapsed()
    }

    /// Whether its connection stands, as far as this node can tell.
    fn connected(&self) -> bool {
        self.node.is_some() || self.connection.is_open()
    }

    fn take_uses(&mut self, uses: impl IntoIterator<Item = TopicUse>) {
        (self.uses, self.left_out) = (Vec::new(), 0);
        let mut bytes = 0;
        for one in uses {
            bytes += one.bytes();
            match bytes <= USES_BYTES_MAX {
                true => self.uses.push(one),
                false => self.left_out += 1,
            }
        }
    }

    fn add_use(&mut self, one: TopicUse) {
        if let Some(known) = self.uses.iter_mut().find(|known| known.topic == one.topic) {
            if *known != one && one.bytes() <= USES_BYTES_MAX {
                *known = one;
            }
            return;
        }
        let bytes: usize = self.uses.iter().map(TopicUse::bytes).sum();
        if bytes + one.bytes() <= USES_BYTES_MAX {
            self.uses.push(one);
        }
    }
}

/// Which clients are asked for.
#[derive(Debug, Clone, Copy)]
pub enum Wanted<'a> {
    /// Consumers of a subscription group.
    Group(&'a str),
    /// Producers that announced a topic.
    Topic(&'a str),
}

impl Wanted<'_> {
    fn covers(self, client: &Client) -> bool {
        match self {
            Self::Group(group) => client.is_consumer() && client.group == group,
            Self::Topic(topic) => !client.is_consumer() && client.uses.iter().any(|one| one.topic == topic),
        }
    }
}

/// The clients seen lately. Bounded: beyond the limit new ones are served, but not remembered.
#[derive(Debug)]
pub struct Clients {
    limit: usize,
    known: Mutex<FxHashMap<String, Client>>,
}

impl Clients {
    /// An empty table for at most `limit` clients.
    pub fn new(limit: usize) -> Self {
        Self { limit, known: Mutex::new(FxHashMap::default()) }
    }

    /// Notes a sign of life. A client that comes back with the same id replaces its former entry; its topics stay.
    pub fn seen(&self, id: &str, client: Client) {
        self.enter(id, client, |_| {});
    }

    /// The same of one that says which topics it uses: these and no others.
    pub fn announced(&self, id: &str, client: Client, uses: impl IntoIterator<Item = TopicUse>) {
        self.enter(id, client, |client| client.take_uses(uses));
    }

    /// The same of one of which only a receive is known; what it announced, if it did, stays.
    pub fn received(&self, id: &str, mut client: Client, one: TopicUse) {
        client.announced = false;
        self.enter(id, client, |client| client.add_use(one));
    }

    fn enter(&self, id: &str, mut client: Client, change: impl FnOnce(&mut Client)) {
        let mut known = self.known.lock();
        if let Some(before) = known.get_mut(id) {
            if client.node.is_some() && before.node.is_none() && before.connection.is_open() {
                // Connected to several nodes: what it says here is worth more than what another one tells.
                before.seen = client.seen;
                before.announced |= client.announced;
                return;
            }
            if before.group == client.group {
                if !client.announced && before.announced {
                    client.client_type = before.client_type;
                }
                (client.uses, client.left_out) = (std::mem::take(&mut before.uses), before.left_out);
            }
            client.announced |= before.announced;
            change(&mut client);
            *before = client;
            return;
        }
        if known.len() >= self.limit {
            let now = Instant::now();
            known.retain(|_, client| now.duration_since(client.seen) < EXPIRY);
            if known.len() >= self.limit {
                return;
            }
        }
        change(&mut client);
        known.insert(id.to_owned(), client);
    }

    /// Notes that a known client called.
    pub fn touch(&self, id: &str) {
        if let Some(client) = self.known.lock().get_mut(id) {
            client.seen = Instant::now();
        }
    }

    /// Whether a client that announced itself gave a sign of life lately.
    pub fn seen_within(&self, id: &str, within: Duration) -> bool {
        self.known.lock().get(id).is_some_and(|client| client.announced && client.seen.elapsed() < within)
    }

    /// Forgets a client that said goodbye.
    pub fn remove(&self, id: &str) -> Option<Client> {
        self.known.lock().remove(id)
    }

    /// Drops what has expired and calls `each` for the rest.
    pub fn visit(&self, mut each: impl FnMut(&str, &Client)) {
        let now = Instant::now();
        let mut known = self.known.lock();
        known.retain(|_, client| now.duration_since(client.seen) < EXPIRY);
        for (id, client) in known.iter() {
            each(id, client);
        }
    }

    /// Clients whose connections stand, in the order of their ids behind `after`; and whether there are more than `limit`.
    pub fn connected(&self, wanted: Wanted<'_>, after: &str, limit: usize) -> (Vec<(String, Client)>, bool) {
        let mut found = Vec::new();
        self.visit(|id, client| {
            if id > after && client.connected() && wanted.covers(client) {
                found.push((id.to_owned(), client.clone()));
            }
        });
        found.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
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

    /// A call over a connection that lasts as long as `connected`.
    pub(crate) fn context(connected: &Arc<tokio::sync::Notify>) -> RequestContext {
        RequestContext::new(
            ClientInfo { connection: Connection::new(connected), ..ClientInfo::default() },
            None,
        )
    }

    fn one(topic: &str, expression: &str) -> TopicUse {
        TopicUse { topic: topic.into(), expression: expression.into(), sql: false }
    }

    /// RB-52
    #[test]
    fn the_table_is_bounded_and_a_returning_client_counts_once() {
        let clients = Clients::new(2);
        let connected = Arc::default();
        for id in ["a", "b", "a", "c"] {
            let producer =
                Client::new(&context(&connected), ClientType::Producer as i32, &Resource::default());
            clients.announced(id, producer, [one("t", "")]);
        }
        let mut ids = Vec::new();
        clients.visit(|id, _| ids.push(id.to_owned()));
        ids.sort();
        assert_eq!(ids, ["a", "b"]);
        let (shown, more) = clients.connected(Wanted::Topic("t"), "", 1);
        assert_eq!((shown.len(), shown[0].0.as_str(), more), (1, "a", true));
        let (shown, more) = clients.connected(Wanted::Topic("t"), "a", 1);
        assert_eq!((shown.len(), shown[0].0.as_str(), more), (1, "b", false));
        assert!(clients.connected(Wanted::Topic("u"), "", 9).0.is_empty());
        assert!(clients.remove("a").is_some() && clients.remove("a").is_none());
        drop(connected);
        assert!(clients.connected(Wanted::Topic("t"), "", 9).0.is_empty(), "its connection is closed");
    }

    #[test]
    fn what_a_client_announced_stays_when_it_receives() {
        let (clients, connected) = (Clients::new(9), Arc::default());
        let of = |client_type: ClientType| {
            Client::new(&context(&connected), client_type as i32, &resource("", "g"))
        };
        let shown = || clients.connected(Wanted::Group("g"), "", 9).0.remove(0).1;
        clients.received("c", of(ClientType::SimpleConsumer), one("t", "a"));
        assert!(
            !clients.seen_within("c", EXPIRY),
            "nothing is renewed for one that never said that it is there"
        );
        clients.received("c", of(ClientType::SimpleConsumer), one("t", "b"));
        clients.received("c", of(ClientType::SimpleConsumer), one("u", "*"));
        assert_eq!(shown().uses, [one("t", "b"), one("u", "*")]);
        clients.announced("c", of(ClientType::PushConsumer), [one("v", "c")]);
        clients.received("c", of(ClientType::SimpleConsumer), one("v", "c"));
        clients.seen("c", of(ClientType::PushConsumer));
        let client = shown();
        assert_eq!((client.client_type, client.uses), (ClientType::PushConsumer as i32, vec![one("v", "c")]));
        assert!(clients.seen_within("c", EXPIRY));
        let many = (0..100).map(|number| one(&format!("topic-{number:02}"), &"x".repeat(92)));
        clients.announced("c", of(ClientType::PushConsumer), many);
        let client = shown();
        assert_eq!((client.uses.len(), client.left_out), (20, 80), "2,048 bytes at 100 each");
    }
}
