//! Several mock broker groups that share a topic.

use std::sync::Arc;

use mq_client::Client;
use mq_protocol::{placement, v2};
use parking_lot::Mutex;

use super::{CONNECT_TIMEOUT, MockCluster};

pub const NAMES: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
const QUEUES: i32 = 4;

/// One broker group's copy of the topic.
#[derive(Debug, Clone)]
pub struct TopicCopy {
    pub group: String,
    pub address: String,
    pub exists: bool,
    pub write_queues: i32,
}

impl TopicCopy {
    pub fn new(group: &str, address: String) -> Self {
        Self { group: group.to_owned(), address, exists: true, write_queues: QUEUES }
    }

    pub fn queues(&self, topic: &v2::Resource) -> Vec<v2::MessageQueue> {
        let (host, port) = self.address.rsplit_once(':').expect("host:port");
        let address = v2::Address { host: host.to_owned(), port: port.parse().expect("a port") };
        let endpoints = v2::Endpoints { scheme: v2::AddressScheme::IPv4.into(), addresses: vec![address] };
        let broker = v2::Broker { name: self.group.clone(), id: 0, endpoints: Some(endpoints) };
        let queue = |id| v2::MessageQueue {
            topic: Some(topic.clone()),
            id,
            permission: if id < self.write_queues { v2::Permission::ReadWrite } else { v2::Permission::Read }
                .into(),
            broker: Some(broker.clone()),
            accept_message_types: vec![v2::MessageType::Normal.into()],
        };
        (0..QUEUES).filter(|_| self.exists).map(queue).collect()
    }
}

#[derive(Debug, Default)]
pub struct Layout {
    pub copies: Vec<TopicCopy>,
    pub placement: Vec<&'static str>,
}

impl Layout {
    pub fn copy_in(&self, group: &str) -> Option<&TopicCopy> {
        self.copies.iter().find(|copy| copy.group == group && copy.exists)
    }

    /// Returns the code with which `group` rejects the messages, if it does.
    pub fn rejection(&self, group: &str, messages: &[v2::Message]) -> Option<i32> {
        let mut names =
            messages.iter().filter_map(|message| message.system_properties.as_ref()?.message_group.as_ref());
        let misplaced = names.any(|name| placed(&self.placement, name).is_some_and(|owner| owner != group));
        match self.copy_in(group) {
            None => Some(40_402),
            Some(copy) if copy.write_queues == 0 => Some(40_300),
            Some(_) => misplaced.then_some(50_002),
        }
    }
}

pub fn placed(groups: &[&'static str], message_group: &str) -> Option<&'static str> {
    groups.iter().copied().max_by_key(|group| placement::rank(group, message_group))
}

/// Three broker groups of one node each.
pub struct MockGroups {
    pub groups: [MockCluster; 3],
    pub layout: Arc<Mutex<Layout>>,
}

impl MockGroups {
    pub fn start() -> Self {
        let layout = Arc::new(Mutex::new(Layout::default()));
        let groups = NAMES.map(|name| {
            let mock = MockCluster::with_nodes(1);
            layout.lock().copies.push(TopicCopy::new(name, mock.address(0)));
            let mut state = mock.state.lock();
            (state.group, state.layout) = (name, Some(Arc::clone(&layout)));
            drop(state);
            mock
        });
        Self { groups, layout }
    }

    pub fn client(&self) -> Client {
        let addresses = self.groups.iter().map(|group| group.address(0));
        Client::builder()
            .brokers(addresses)
            .connect_timeout(CONNECT_TIMEOUT)
            .build()
            .expect("valid addresses")
    }
}
