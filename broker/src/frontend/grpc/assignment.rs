//! QueryAssignment: what a push consumer receives from. Every consumer of a group gets everything; who gets which message
//! is decided per receive. A group that is not ordered gets one entry per broker group (queue -1), an ordered one its queues.

use std::collections::BTreeSet;

use mq_protocol::names::Field;
use mq_protocol::v2;
use tonic::Response;

use super::MessagingApi;
use super::context::CallContext;
use crate::api::status;
use crate::model::BrokerError;
use crate::group::produce::admit;
use crate::model::{Error, InvalidRequest};

impl MessagingApi {
    pub(super) async fn query_assignment_call(
        &self,
        call: CallContext,
        request: v2::QueryAssignmentRequest,
    ) -> Result<Response<v2::QueryAssignmentResponse>, Error> {
        let (topic, group) = check(&request)?;
        let asked =
            v2::QueryRouteRequest { topic: Some(topic.clone()), endpoints: request.endpoints.clone() };
        let route = self.route_of(&call, &asked, &topic).await;
        let ordered = self.subscription_group(&group).await?.is_some_and(|group| group.ordered);
        Ok(route.map(|route| match route.status {
            Some(status) if status.code == v2::Code::Ok as i32 => {
                assigned(route.message_queues, ordered, &topic)
            }
            status => v2::QueryAssignmentResponse { status, ..Default::default() },
        }))
    }
}

fn check(request: &v2::QueryAssignmentRequest) -> Result<(v2::Resource, v2::Resource), InvalidRequest> {
    let topic = admit::present(request.topic.as_ref(), Field::Topic)?;
    admit::topic_name(topic)?;
    let group = admit::present(request.group.as_ref(), Field::Group)?;
    admit::group_name(group)?;
    Ok((topic.clone(), group.clone()))
}

fn assigned(
    queues: Vec<v2::MessageQueue>,
    ordered: bool,
    topic: &v2::Resource,
) -> v2::QueryAssignmentResponse {
    let readable = |queue: &v2::MessageQueue| {
        matches!(queue.permission(), v2::Permission::Read | v2::Permission::ReadWrite)
    };
    let mut brokers = BTreeSet::new();
    let mut assignments = Vec::new();
    for mut queue in queues.into_iter().filter(readable) {
        queue.permission = v2::Permission::ReadWrite as i32;
        if !ordered {
            let name = queue.broker.as_ref().map(|broker| broker.name.clone()).unwrap_or_default();
            if !brokers.insert(name) {
                continue;
            }
            queue.id = -1;
        }
        assignments.push(v2::Assignment { message_queue: Some(queue) });
    }
    let status = match assignments.is_empty() {
        true => status::of(&BrokerError::NotReadable { name: topic.name.clone() }.into()),
        false => status::ok(),
    };
    v2::QueryAssignmentResponse { status: Some(status), assignments }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(broker: &str, id: i32, permission: v2::Permission) -> v2::MessageQueue {
        v2::MessageQueue {
            id,
            permission: permission as i32,
            broker: Some(v2::Broker { name: broker.into(), ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn unordered_groups_get_brokers_and_ordered_ones_queues() {
        let topic = v2::Resource { name: "t".into(), ..Default::default() };
        let queues: Vec<_> = ["a", "b"]
            .into_iter()
            .flat_map(|broker| (0..2).map(move |id| queue(broker, id, v2::Permission::ReadWrite)))
            .chain([queue("c", 0, v2::Permission::Write)])
            .collect();
        let ids = |ordered| {
            let answer = assigned(queues.clone(), ordered, &topic);
            assert_eq!(answer.status.map(|status| status.code), Some(20_000));
            let queues = answer.assignments.into_iter().filter_map(|one| one.message_queue);
            queues.map(|queue| (queue.broker.unwrap_or_default().name, queue.id)).collect::<Vec<_>>()
        };
        let named =
            |all: &[(&str, i32)]| all.iter().map(|(n, id)| ((*n).to_owned(), *id)).collect::<Vec<_>>();
        assert_eq!(ids(false), named(&[("a", -1), ("b", -1)]));
        assert_eq!(ids(true), named(&[("a", 0), ("a", 1), ("b", 0), ("b", 1)]));
        let none = assigned(vec![queue("c", 0, v2::Permission::Write)], false, &topic);
        assert_eq!(none.status.map(|status| status.code), Some(v2::Code::Forbidden as i32));
    }
}
