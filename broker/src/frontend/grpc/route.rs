//! QueryRoute: where a topic's queues are served: per broker group one broker, id 0, at its leader's address; while a group
//! has no leader its last known address stays, because any node serves any call. Clients of which it was seen that they get
//! over the death of a leader sooner that way are told more, or something else (`docs/adr/0045`): the other members behind
//! the leader, or the access point that they came through.

use std::net::IpAddr;

use mq_protocol::cluster::TopicRouteGroup;
use mq_protocol::names::Field;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::{topic_type, v2};
use tonic::{Request, Response};

use super::MessagingApi;
use super::context::{CallContext, Language};
use crate::api::status;
use crate::model::BrokerError;
use crate::cluster::forward::{Answer as _, respond};
use crate::group::{BrokerGroup, Lookup};
use crate::group::produce::admit;
use crate::model::Error;
use crate::state::Topic;

impl MessagingApi {
    pub(super) async fn query_route_call(
        &self,
        call: CallContext,
        request: v2::QueryRouteRequest,
    ) -> Result<Response<v2::QueryRouteResponse>, Error> {
        let topic = admit::present(request.topic.as_ref(), Field::Topic)?;
        admit::topic_name(topic)?;
        Ok(self.route_of(&call, &request, topic).await)
    }

    /// The queues of a topic, from here or from whoever knows it.
    pub(super) async fn route_of(
        &self,
        call: &CallContext,
        request: &v2::QueryRouteRequest,
        topic: &v2::Resource,
    ) -> Response<v2::QueryRouteResponse> {
        let known = self.route(call, request, topic);
        if !known.is_empty() {
            return respond(call, None, Ok(found(known)));
        }
        self.ask_leaders(call, request, topic).await
    }

    /// A topic that is not known here: the leaders decide, then the name servers.
    async fn ask_leaders(
        &self,
        call: &CallContext,
        request: &v2::QueryRouteRequest,
        topic: &v2::Resource,
    ) -> Response<v2::QueryRouteResponse> {
        let asked: Vec<_> = match call.stays_here() {
            true => self.groups.serving().filter(|group| group.leads()).cloned().collect(),
            false => self.groups.serving().cloned().collect(),
        };
        // Nothing is made here that another broker group has.
        if self.auto.topics && !self.routes.look_up(topic, call.answer_by()).await.is_empty() {
            let known = self.route(call, request, topic);
            if !known.is_empty() {
                return respond(call, None, Ok(found(known)));
            }
        }
        let mut unsure = None;
        for (at, group) in asked.iter().enumerate() {
            let create = self.auto.topics && at + 1 == asked.len() && unsure.is_none();
            let response = self
                .forward
                .at_leader(
                    call,
                    group.leadership(),
                    |term| async move {
                        let deadline = call.answer_by();
                        let (namespace, name) = (&topic.resource_namespace, &topic.name);
                        group.require_topic(Lookup { namespace, name, create, term, deadline }).await?;
                        Ok(found(self.route(call, request, topic)))
                    },
                    |channel, headers| async move {
                        let mut client = MessagingServiceClient::new(channel);
                        let request = Request::from_parts(headers, tonic::Extensions::new(), request.clone());
                        client.query_route(request).await
                    },
                )
                .await;
            match response.get_ref().code() {
                code if code == v2::Code::Ok as i32 => return response,
                code if code == v2::Code::TopicNotFound as i32 => {}
                _ => unsure = Some(response),
            }
        }
        if let Some(unsure) = unsure {
            return unsure;
        }
        let elsewhere = self.routes.look_up(topic, call.answer_by()).await;
        let way = Way::of(call, request);
        let queues = self.queues_elsewhere(topic, &way, &elsewhere);
        if queues.is_empty() {
            let unknown = match asked.is_empty() {
                true => BrokerError::NotLeader { leader: None },
                false => BrokerError::UnknownTopic { topic: topic.name.clone() },
            };
            return respond(call, None, Err(Error::from(unknown)));
        }
        respond(call, None, Ok(found(queues)))
    }

    /// The queues that this node knows, by broker group name, then queue number: the order never changes between
    /// calls, clients hash over it.
    fn route(
        &self,
        call: &CallContext,
        request: &v2::QueryRouteRequest,
        topic: &v2::Resource,
    ) -> Vec<v2::MessageQueue> {
        let way = Way::of(call, request);
        let mut groups: Vec<(&str, Vec<v2::MessageQueue>)> = Vec::new();
        for group in self.groups.serving() {
            if let Some(known) = group.topic(&topic.resource_namespace, &topic.name) {
                groups.push((&group.name, self.queues_here(topic, &way, group, &known)));
            }
        }
        let elsewhere = self.routes.cached(topic);
        for group in &elsewhere {
            if groups.iter().all(|(name, _)| *name != group.broker_group) {
                let queues = self.queues_elsewhere(topic, &way, std::slice::from_ref(group));
                groups.push((&group.broker_group, queues));
            }
        }
        groups.sort_by(|a, b| a.0.cmp(b.0));
        groups.into_iter().flat_map(|(_, queues)| queues).collect()
    }

    fn queues_here(
        &self,
        topic: &v2::Resource,
        way: &Way,
        group: &BrokerGroup,
        known: &Topic,
    ) -> Vec<v2::MessageQueue> {
        let here = group.leadership().borrow().me;
        let leader = group.leader_client_address().filter(|_| !here);
        let leader = leader.unwrap_or_else(|| self.client_address.to_string());
        let endpoints = match way {
            Way::Leader => endpoints(&leader),
            Way::LeaderThenOthers => several(&leader, &group.other_client_addresses(&leader)),
            Way::AccessPoint(point) => self.access_point(point),
        };
        queues(topic, &group.name, &endpoints, known.queues, known.permission, known.message_type)
    }

    fn queues_elsewhere(
        &self,
        topic: &v2::Resource,
        way: &Way,
        groups: &[TopicRouteGroup],
    ) -> Vec<v2::MessageQueue> {
        let of = |group: &TopicRouteGroup| {
            let endpoints = match way {
                Way::Leader | Way::LeaderThenOthers => endpoints(&group.leader_client_address),
                Way::AccessPoint(point) => self.access_point(point),
            };
            queues(topic, &group.broker_group, &endpoints, group.queues, group.permission, group.message_type)
        };
        groups.iter().filter(|group| !group.leader_client_address.is_empty()).flat_map(of).collect()
    }

    fn access_point(&self, point: &Option<v2::Endpoints>) -> v2::Endpoints {
        point.clone().unwrap_or_else(|| endpoints(&self.client_address))
    }
}

/// Which addresses a client is told.
enum Way {
    /// The leader's.
    Leader,
    /// The leader's, behind it those of the other members: the client goes on to the next when one is dead.
    LeaderThenOthers,
    /// The one that the client came through, or this node's: every node passes its calls on to the leader of the day. For
    /// clients that know one address only, or cannot name several to a server (`docs/adr/0045`).
    AccessPoint(Option<v2::Endpoints>),
}

impl Way {
    fn of(call: &CallContext, request: &v2::QueryRouteRequest) -> Self {
        match call.language {
            Language::Java => Self::LeaderThenOthers,
            Language::Python | Language::Go => Self::AccessPoint(request.endpoints.clone().filter(usable)),
            Language::Node | Language::Rust500 => {
                let one = |point: &v2::Endpoints| point.addresses.len() == 1 && usable(point);
                Self::AccessPoint(request.endpoints.clone().filter(one))
            }
            Language::Other => Self::Leader,
        }
    }
}

fn found(message_queues: Vec<v2::MessageQueue>) -> v2::QueryRouteResponse {
    v2::QueryRouteResponse { status: Some(status::ok()), message_queues }
}

fn queues(
    topic: &v2::Resource,
    broker: &str,
    endpoints: &v2::Endpoints,
    count: u32,
    permission: u32,
    message_type: u32,
) -> Vec<v2::MessageQueue> {
    let broker = v2::Broker { name: broker.to_owned(), id: 0, endpoints: Some(endpoints.clone()) };
    let permission = match permission & 6 {
        6 => v2::Permission::ReadWrite,
        4 => v2::Permission::Read,
        2 => v2::Permission::Write,
        _ => v2::Permission::None,
    };
    let queue = |id| v2::MessageQueue {
        topic: Some(topic.clone()),
        id: i32::try_from(id).unwrap_or(i32::MAX),
        permission: permission as i32,
        broker: Some(broker.clone()),
        accept_message_types: topic_type::accepted(message_type).map(i32::from).collect(),
    };
    (0..count).map(queue).collect()
}

/// One address with its kind; clients cannot use an unspecified one.
pub(super) fn endpoints(address: &str) -> v2::Endpoints {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let scheme = match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => v2::AddressScheme::IPv4,
        Ok(IpAddr::V6(_)) => v2::AddressScheme::IPv6,
        Err(_) => v2::AddressScheme::DomainName,
    };
    let address = v2::Address { host: host.to_owned(), port: port.parse().unwrap_or(0) };
    v2::Endpoints { scheme: scheme as i32, addresses: vec![address] }
}

/// Whether a client can be told what it says that it came through.
fn usable(point: &v2::Endpoints) -> bool {
    let named = |address: &v2::Address| !address.host.is_empty() && (1..=65_535).contains(&address.port);
    let known = point.scheme() != v2::AddressScheme::Unspecified;
    known && !point.addresses.is_empty() && point.addresses.iter().all(named)
}

/// The leader first, the others behind it, as far as they can be named together: a domain name stands alone.
fn several(leader: &str, others: &[String]) -> v2::Endpoints {
    let mut all = endpoints(leader);
    let named_alone = v2::AddressScheme::DomainName as i32;
    for other in others.iter().map(|other| endpoints(other)) {
        if other.scheme == all.scheme && other.scheme != named_alone {
            all.addresses.extend(other.addresses);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_has_one_address_and_a_kind() {
        for (address, scheme, host, port) in [
            ("10.0.0.1:8081", v2::AddressScheme::IPv4, "10.0.0.1", 8081),
            ("b1.example.net:80", v2::AddressScheme::DomainName, "b1.example.net", 80),
            ("[::1]:8081", v2::AddressScheme::IPv6, "::1", 8081),
        ] {
            let made = endpoints(address);
            assert_eq!(made.scheme, scheme as i32);
            assert_eq!(made.addresses, [v2::Address { host: host.into(), port }]);
        }
    }

    #[test]
    fn queues_are_numbered_from_zero_and_never_unspecified() {
        let topic = v2::Resource { resource_namespace: String::new(), name: "t".into() };
        let made = queues(&topic, "broker-a", &endpoints("10.0.0.1:8081"), 3, 6, 0);
        assert_eq!(made.iter().map(|queue| queue.id).collect::<Vec<_>>(), [0, 1, 2]);
        for queue in made {
            assert_eq!(queue.permission, v2::Permission::ReadWrite as i32);
            assert_eq!(queue.accept_message_types, [v2::MessageType::Normal as i32]);
            assert_eq!(queue.broker.map(|broker| broker.id), Some(0));
        }
    }

    #[test]
    fn several_addresses_are_of_one_kind_and_the_leader_is_first() {
        let hosts = |leader: &str, others: &[&str]| {
            let others: Vec<String> = others.iter().map(|other| (*other).to_owned()).collect();
            let made = several(leader, &others);
            made.addresses.into_iter().map(|address| address.host).collect::<Vec<_>>()
        };
        assert_eq!(hosts("10.0.0.2:1", &["10.0.0.1:1", "10.0.0.3:1"]), ["10.0.0.2", "10.0.0.1", "10.0.0.3"]);
        assert_eq!(hosts("10.0.0.2:1", &["[::1]:1", "b3:1"]), ["10.0.0.2"]);
        assert_eq!(hosts("b2:1", &["b1:1", "b3:1"]), ["b2"]);
    }

    #[test]
    fn each_language_is_told_what_it_can_use() {
        let point = |host: &str| v2::Endpoints {
            scheme: v2::AddressScheme::IPv4 as i32,
            addresses: vec![v2::Address { host: host.into(), port: 8081 }],
        };
        let way = |language: &str, version: &str, endpoints: Option<v2::Endpoints>| {
            let mut request = Request::new(());
            for (name, value) in [("x-mq-language", language), ("x-mq-client-version", version)] {
                request.metadata_mut().insert(name, value.parse().expect("ASCII"));
            }
            let call = CallContext::of(&request).expect("valid headers");
            Way::of(&call, &v2::QueryRouteRequest { topic: None, endpoints })
        };
        assert!(matches!(way("JAVA", "5.2.0", Some(point("a"))), Way::LeaderThenOthers));
        for (language, version) in [("CPP", "5.1.1"), ("DOTNET", "5.2.1"), ("RUST", "5.1.0"), ("", "")] {
            assert!(matches!(way(language, version, Some(point("a"))), Way::Leader), "{language}");
        }
        let mut two = point("a");
        two.addresses.extend(point("b").addresses);
        for (language, version, knows_several) in [
            ("HTTP", "1.0.8", false),
            ("RUST", "5.0.0", false),
            ("GO", "5.1.3", true),
            ("PYTHON", "5.1.2", true),
        ] {
            let told = |endpoints| match way(language, version, endpoints) {
                Way::AccessPoint(told) => told,
                _ => panic!("{language} is told of its access point"),
            };
            assert_eq!(told(Some(point("a"))), Some(point("a")));
            assert_eq!(told(Some(two.clone())), knows_several.then(|| two.clone()), "{language}");
            for unusable in [None, Some(point("")), Some(v2::Endpoints::default())] {
                assert_eq!(told(unusable), None, "{language}");
            }
        }
    }
}
