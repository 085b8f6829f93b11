//! Checks the parts of a request that do not depend on state.

use std::time::Duration;

use mq_protocol::message::record::PROPERTIES_LIMIT;
use mq_protocol::names::{self, DEAD_LETTER_PREFIX, Field, Invalid, Problem, RETRY_PREFIX};

use crate::config::Limits;
use crate::group::consume::Filter;
use crate::model::{BrokerError, ClientType, InvalidRequest, RequestContext, Resource, SendRequest};

/// Maximum number of messages in one send. The official clients send one, the Rust client up to 256.
pub(crate) const MESSAGES_MAX: usize = 1_024;

type Result<T = ()> = std::result::Result<T, InvalidRequest>;

/// Rejects a request without a client id, or whose deadline has passed.
pub(crate) fn context(cx: &RequestContext) -> Result {
    names::client_id(&cx.client.id)?;
    cx.check_deadline()
}

/// Checks the topic, the batch and the sizes. The other rules for properties depend on the protocol and are the front end's.
pub(crate) fn send(request: &SendRequest, limits: &Limits) -> Result {
    if is_remoting(request) {
        // Remoting consumers send copies of failed messages to their retry topic.
        message_count(request.messages.len())?;
        topic(&request.topic)?;
    } else {
        batch(&request.topic, request.messages.len())?;
    }
    let limit = limits.body_bytes_max as usize;
    let too_long =
        |field, value, limit| Err(Invalid::new(field, "", Problem::TooLong { value, limit }).into());
    request.messages.iter().try_for_each(|message| match (message.body.len(), message.properties.len()) {
        (0, _) => Err(Invalid::new(Field::Body, "", Problem::Blank).into()),
        (bytes, _) if bytes > limit => too_long(Field::Body, bytes, limit),
        (_, bytes) if bytes > PROPERTIES_LIMIT => too_long(Field::Properties, bytes, PROPERTIES_LIMIT),
        _ => Ok(()),
    })
}

pub(crate) fn is_remoting(request: &SendRequest) -> bool {
    request.messages.iter().any(|message| message.remoting.is_some())
}

/// Checks the topic and the number of messages of a send.
pub(crate) fn batch(topic: &Resource, count: usize) -> Result {
    message_count(count)?;
    writable_topic(topic)
}

fn message_count(count: usize) -> Result {
    if count == 0 {
        return Err(InvalidRequest::Batch("the request contains no message"));
    }
    if count > MESSAGES_MAX {
        return Err(InvalidRequest::BadRequest(format!(
            "{count} messages in one request, the limit is {MESSAGES_MAX}"
        )));
    }
    Ok(())
}

pub(crate) fn topic(topic: &Resource) -> Result {
    names::topic(&topic.name)?;
    Ok(names::namespace(&topic.namespace)?)
}

/// Checks a topic that clients create or send to, which excludes retry and dead-letter topics.
pub(crate) fn writable_topic(resource: &Resource) -> Result {
    topic(resource)?;
    if resource.name.starts_with(RETRY_PREFIX) || resource.name.starts_with(DEAD_LETTER_PREFIX) {
        return Err(Invalid::new(Field::Topic, &resource.name, Problem::Reserved).into());
    }
    Ok(())
}

pub(crate) fn group(group: &Resource) -> Result {
    names::group(&group.name)?;
    Ok(names::namespace(&group.namespace).map_err(|error| Invalid { field: Field::Group, ..error })?)
}

pub(crate) fn names(group_name: &Resource, topic_name: &Resource) -> Result {
    group(group_name)?;
    topic(topic_name)
}

/// Checks a group and a topic that it consumes, which must not be another group's retry topic.
pub(crate) fn subscription(group: &Resource, topic: &Resource) -> Result {
    names(group, topic)?;
    if topic.name.strip_prefix(RETRY_PREFIX).is_some_and(|owner| owner != group.name) {
        return Err(Invalid::new(Field::Topic, &topic.name, Problem::Reserved).into());
    }
    Ok(())
}

/// Checks a client's type, and its consumer group if it names one.
pub(crate) fn client(client_type: i32, group_name: &Resource) -> Result {
    if let Ok(ClientType::LitePushConsumer | ClientType::LiteSimpleConsumer) = client_type.try_into() {
        return Err(InvalidRequest::NotOffered("lite consumers".into()));
    }
    if group_name.name.is_empty() { Ok(()) } else { group(group_name) }
}

pub(crate) fn invisible_duration(value: i64, min: u64, max: u64) -> Result<Duration> {
    match u64::try_from(value) {
        Ok(ms) if (min..=max).contains(&ms) => Ok(Duration::from_millis(ms)),
        _ => Err(InvalidRequest::InvisibleTime { value, min, max }),
    }
}

/// Checks that a filter expression can be parsed.
pub(crate) fn filter(expression: &str, sql: bool) -> std::result::Result<(), BrokerError> {
    Filter::parse(expression, sql).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{ClientInfo, Message, resource};

    fn check(topic: &str, count: usize, body: &'static str) -> Result {
        let messages = vec![Message { body: body.into(), ..Message::default() }; count];
        let request = SendRequest { topic: resource("", topic), messages, ..SendRequest::default() };
        send(&request, &Limits { body_bytes_max: 3, ..Limits::default() })
    }

    #[test]
    fn clients_send_to_ordinary_topics_only() {
        for name in
            ["../../x", "a b", "a.b", "", "TBW102", "rmq_sys_x", "%DLQ%g", "%RETRY%g", &"t".repeat(128)]
        {
            let result = check(name, 1, "x");
            assert!(
                matches!(result, Err(InvalidRequest::Invalid(Invalid { field: Field::Topic, .. }))),
                "{name:?}"
            );
        }
    }

    #[test]
    fn batch_and_body_sizes_are_limited() {
        assert!(matches!(check("t", 0, "x"), Err(InvalidRequest::Batch(_))));
        assert_eq!(check("t", MESSAGES_MAX, "abc"), Ok(()));
        assert!(matches!(check("t", MESSAGES_MAX + 1, "x"), Err(InvalidRequest::BadRequest(_))));
        assert!(matches!(
            check("t", 1, "abcd"),
            Err(InvalidRequest::Invalid(Invalid { field: Field::Body, .. }))
        ));
    }

    #[test]
    fn client_has_a_valid_group_or_none() {
        let check = |namespace: &str, name: &str| client(0, &resource(namespace, name));
        assert_eq!((check(&"n".repeat(1_000), ""), check("", "g")), (Ok(()), Ok(())));
        assert!(
            check("", "a b").is_err() && check("", &"g".repeat(1_000)).is_err() && check("a b", "g").is_err()
        );
        let lite = client(ClientType::LitePushConsumer as i32, &Resource::default());
        assert!(matches!(lite, Err(InvalidRequest::NotOffered(_))));
    }

    #[test]
    fn missing_client_id_and_expired_deadline_are_rejected() {
        let check = |id: &str, timeout| {
            context(&RequestContext::new(ClientInfo { id: id.into(), ..ClientInfo::default() }, timeout))
        };
        assert!(matches!(check("", None), Err(InvalidRequest::Invalid(_))));
        assert!(matches!(check(" ", None), Err(InvalidRequest::Invalid(_))));
        assert_eq!(check("c", Some(Duration::ZERO)), Err(InvalidRequest::Expired));
        assert_eq!(check("c", None), Ok(()));
    }
}
