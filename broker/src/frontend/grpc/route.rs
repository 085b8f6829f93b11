//! Encodes routes and assignments. Each broker group appears as one broker with id 0.

use std::collections::BTreeSet;

use mq_protocol::{headers, topic_type, v2};

use super::call::Call;
use super::{GrpcFrontend, address};
use crate::model::{BrokerError, Resource, Result, Route};
use crate::service::wire::convert::encode_resource;

impl GrpcFrontend {
    /// Returns the queues of a topic, with the addresses at which this client reaches them.
    pub(super) fn queues(
        &self,
        call: &Call,
        topic: &Resource,
        routes: &[Route],
        access_point: Option<&v2::Endpoints>,
    ) -> Vec<v2::MessageQueue> {
        let (topic, this_node) = (encode_resource(call.as_requested(topic)), &self.service.client_address);
        let queues = |route| {
            route_queues(&topic, route, address::for_client(call.language, access_point, route, this_node))
        };
        routes.iter().flat_map(queues).collect()
    }
}

/// Tells native producers over which broker groups the topic's message groups are spread.
pub(super) fn set_placement(call: &mut Call, routes: &[Route]) {
    if let Some(route) = routes.iter().find(|route| !route.placement.is_empty()) {
        call.set_header(headers::PLACEMENT, &route.placement.join(","));
    }
}

fn route_queues(topic: &v2::Resource, route: &Route, endpoints: v2::Endpoints) -> Vec<v2::MessageQueue> {
    let broker = v2::Broker { name: route.broker_group.clone(), id: 0, endpoints: Some(endpoints) };
    let writable = |id| id < mq_protocol::placement::writable_queues(route.write_queues, route.queues);
    let permission = |id| match route.permission & if writable(id) { 6 } else { 4 } {
        6 => v2::Permission::ReadWrite,
        4 => v2::Permission::Read,
        2 => v2::Permission::Write,
        _ => v2::Permission::None,
    };
    let queue = |id| v2::MessageQueue {
        topic: Some(topic.clone()),
        id: i32::try_from(id).unwrap_or(i32::MAX),
        permission: permission(id) as i32,
        broker: Some(broker.clone()),
        accept_message_types: topic_type::accepted(route.topic_type).map(i32::from).collect(),
    };
    (0..route.queues).map(queue).collect()
}

/// Assigns all readable queues to every push consumer; the leader distributes messages per receive. An unordered group gets
/// one entry per broker group, with queue id -1. So does any group in a PRIORITY topic, whose queues are its priorities.
pub(super) fn assignments(
    queues: Vec<v2::MessageQueue>,
    ordered: bool,
    topic: String,
) -> Result<Vec<v2::Assignment>> {
    let by_priority =
        |queue: &v2::MessageQueue| queue.accept_message_types == [v2::MessageType::Priority as i32];
    let ordered = ordered && !queues.iter().any(by_priority);
    let mut brokers = BTreeSet::new();
    let assignments: Vec<_> = queues
        .into_iter()
        .filter(|queue| matches!(queue.permission(), v2::Permission::Read | v2::Permission::ReadWrite))
        .filter(|queue| ordered || brokers.insert(queue.broker.as_ref().map(|broker| broker.name.clone())))
        .map(|queue| {
            let (id, permission) = (if ordered { queue.id } else { -1 }, v2::Permission::ReadWrite as i32);
            v2::Assignment { message_queue: Some(v2::MessageQueue { id, permission, ..queue }) }
        })
        .collect();
    if assignments.is_empty() {
        Err(BrokerError::NotReadable { name: topic }.into())
    } else {
        Ok(assignments)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::frontend::context;
    use crate::service::metrics::Metrics;

    #[test]
    fn queues_are_numbered_from_zero_and_never_unspecified() {
        let encoded = queues("broker-a", 3, 6);
        assert_eq!(encoded.iter().map(|queue| queue.id).collect::<Vec<_>>(), [0, 1, 2]);
        for queue in encoded {
            assert_eq!(queue.permission, v2::Permission::ReadWrite as i32);
            assert_eq!(queue.accept_message_types, [v2::MessageType::Normal as i32]);
            assert_eq!(queue.broker.map(|broker| broker.id), Some(0));
        }
    }

    fn queues(broker_group: &str, queues: u32, permission: u32) -> Vec<v2::MessageQueue> {
        let route = Route { broker_group: broker_group.into(), queues, permission, ..Route::default() };
        route_queues(&v2::Resource::default(), &route, address::endpoints("10.0.0.1:8081"))
    }

    #[test]
    fn unordered_groups_get_brokers_and_ordered_groups_get_queues() {
        let assigned = |ordered| {
            let all = [queues("a", 2, 6), queues("b", 2, 6), queues("c", 1, 2)].concat();
            let queues = assignments(all, ordered, "t".into())
                .expect("readable")
                .into_iter()
                .filter_map(|one| one.message_queue);
            queues
                .map(|queue| format!("{}/{}", queue.broker.unwrap_or_default().name, queue.id))
                .collect::<Vec<_>>()
        };
        assert_eq!(assigned(false), ["a/-1", "b/-1"]);
        assert_eq!(assigned(true), ["a/0", "a/1", "b/0", "b/1"]);
        let by_priority = Route {
            queues: 2,
            permission: 6,
            topic_type: v2::MessageType::Priority as u32,
            ..Route::default()
        };
        let by_priority = route_queues(&v2::Resource::default(), &by_priority, v2::Endpoints::default());
        assert_eq!(assignments(by_priority, true, "t".into()).expect("readable").len(), 1);
        let unreadable = assignments(queues("c", 1, 2), false, "t".into());
        assert_eq!(unreadable.err().map(|error| error.code), Some(v2::Code::Forbidden));
    }

    #[test]
    fn queues_that_only_drain_are_read_only_and_stay_assigned() {
        use v2::Permission::{Read, ReadWrite};
        let route = Route { queues: 3, write_queues: 1, permission: 6, ..Route::default() };
        let shrunk = route_queues(&v2::Resource::default(), &route, address::endpoints("b1:1"));
        let all = [shrunk, queues("drained", 1, 4)].concat();
        let permissions: Vec<_> = all.iter().map(v2::MessageQueue::permission).collect();
        assert_eq!(permissions, [ReadWrite, Read, Read, Read]);
        assert_eq!(assignments(all, true, "t".into()).expect("readable").len(), 4);
    }

    #[test]
    fn placement_is_a_header_unless_it_is_empty() {
        let header = |placement: &[&str]| {
            let (mut call, ()) = Call::new(tonic::Request::new(()), false);
            let placement = placement.iter().map(|name| (*name).to_owned()).collect();
            set_placement(&mut call, &[Route::default(), Route { placement, ..Route::default() }]);
            let response = call.finish(&Metrics::new(&Config::default()), "QueryRoute", ());
            context::header(response.metadata(), headers::PLACEMENT).map(str::to_owned)
        };
        assert_eq!((header(&["a", "b"]), header(&[])), (Some("a,b".into()), None));
    }
}
