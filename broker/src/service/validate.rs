//! Checks the parts of a request that do not depend on state.

use std::time::Duration;

use mq_protocol::internal::BODY_BYTES_LIMIT_MAX;
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::record::PROPERTIES_LIMIT;
use mq_protocol::names::{self, DEAD_LETTER_PREFIX, Field, Invalid, Problem, RETRY_PREFIX};
use prost::Message as _;

use crate::config::LimitsSection;
use crate::group::consume::Filter;
use crate::model::{BrokerError, ClientType, InvalidRequest, RequestContext, Resource, SendRequest};

/// Maximum number of messages in a remoting batch. A frame of the log has room for fewer, however small they are.
pub(crate) const BATCH_MESSAGES_MAX: usize = 56 << 10;
/// Maximum number of messages in one gRPC send. The official clients send one, the Rust client up to 256.
pub(crate) const MESSAGES_MAX: usize = 1_024;

type Result<T = (), E = InvalidRequest> = std::result::Result<T, E>;

/// Rejects a request without a client id, or whose deadline has passed.
pub(crate) fn context(cx: &RequestContext) -> Result {
    names::client_id(&cx.client.id)?;
    cx.check_deadline()
}

/// Checks the topic, the batch and the sizes that no setting can raise. The other rules for properties depend on the
/// protocol and are the front end's.
pub(crate) fn send(request: &SendRequest) -> crate::model::Result<()> {
    let count = request.messages.len();
    if is_remoting(request) {
        // Remoting consumers send copies of failed messages to their retry topic.
        message_count(count, BATCH_MESSAGES_MAX)?;
        topic(&request.topic)?;
    } else {
        batch(&request.topic, count)?;
    }
    for message in &request.messages {
        if message.body.is_empty() && message.remoting.is_none() {
            return Err(Invalid::new(Field::Body, "", Problem::Blank).into());
        }
        check_length(Field::Body, message.body.len(), BODY_BYTES_LIMIT_MAX)?;
        check_length(Field::Properties, message.properties.len(), PROPERTIES_LIMIT)?;
    }
    // The leader would reject it too, but it may be too large to be forwarded.
    let limit = u64::from(mq_raft::MAX_FRAME);
    match (count > MESSAGES_MAX).then(|| request.encoded_len() as u64) {
        Some(value) if value > limit => Err(BrokerError::TooLarge { value, limit }.into()),
        _ => Ok(()),
    }
}

/// Checks the configured limits. This is up to the leader, because other nodes may not know those of its broker group.
pub(crate) fn sizes(request: &SendRequest, limits: &LimitsSection) -> Result<(), Invalid> {
    let (bytes_max, limit) = (limits.properties_bytes_max as usize, limits.properties_count_max as usize);
    for message in &request.messages {
        check_length(Field::Body, message.body.len(), limits.body_bytes_max as usize)?;
        // Most properties are too short to need parsing.
        if message.properties.len() <= bytes_max.min(limit) {
            continue;
        }
        let Ok(properties) = Properties::parse(&message.properties) else { continue };
        let value = properties.user().count();
        if value > limit {
            return Err(Invalid::new(Field::Properties, "", Problem::TooMany { value, limit }));
        }
        let user: usize = properties.user().map(|(key, value)| key.len() + value.len()).sum();
        let keys: usize = properties.keys().iter().map(String::len).sum();
        check_length(
            Field::Properties,
            user + keys + properties.get(name::TAGS).map_or(0, str::len),
            bytes_max,
        )?;
    }
    Ok(())
}

fn check_length(field: Field, value: usize, limit: usize) -> Result<(), Invalid> {
    if value > limit { Err(Invalid::new(field, "", Problem::TooLong { value, limit })) } else { Ok(()) }
}

pub(crate) fn is_remoting(request: &SendRequest) -> bool {
    request.messages.iter().any(|message| message.remoting.is_some())
}

/// Checks the topic and the number of messages of a send.
pub(crate) fn batch(topic: &Resource, count: usize) -> Result {
    message_count(count, MESSAGES_MAX)?;
    writable_topic(topic)
}

fn message_count(count: usize, limit: usize) -> Result {
    if count == 0 {
        return Err(InvalidRequest::Batch("the request contains no message"));
    }
    if count > limit {
        return Err(InvalidRequest::BadRequest(format!(
            "{count} messages in one request, the limit is {limit}"
        )));
    }
    Ok(())
}

pub(crate) fn topic(topic: &Resource) -> Result {
    names::topic(&topic.name)?;
    Ok(names::namespace(&topic.namespace)?)
}

/// Checks a topic that gRPC clients send to, which excludes retry and dead-letter topics.
fn writable_topic(resource: &Resource) -> Result {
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
    use crate::model::{ClientInfo, ErrorCode, Message, resource};

    fn request(topic: &str, count: usize, body: &'static str) -> SendRequest {
        let messages = vec![Message { body: body.into(), ..Message::default() }; count];
        SendRequest { topic: resource("", topic), messages, ..SendRequest::default() }
    }

    fn check(topic: &str, count: usize, body: &'static str) -> Result<(), ErrorCode> {
        send(&request(topic, count, body)).map_err(|error| error.code)
    }

    #[test]
    fn clients_send_to_ordinary_topics_only() {
        for name in
            ["../../x", "a b", "a.b", "", "TBW102", "rmq_sys_x", "%DLQ%g", "%RETRY%g", &"t".repeat(128)]
        {
            assert_eq!(check(name, 1, "x"), Err(ErrorCode::IllegalTopic), "{name:?}");
        }
    }

    #[test]
    fn batch_and_body_sizes_are_limited() {
        assert!(matches!(batch(&resource("", "t"), 0), Err(InvalidRequest::Batch(_))));
        assert_eq!(check("t", MESSAGES_MAX, "abc"), Ok(()));
        assert_eq!(check("t", MESSAGES_MAX + 1, "x"), Err(ErrorCode::BadRequest));
        let limits = LimitsSection { body_bytes_max: 3, ..LimitsSection::default() };
        assert_eq!(sizes(&request("t", 1, "abc"), &limits), Ok(()));
        assert!(matches!(sizes(&request("t", 1, "abcd"), &limits), Err(Invalid { field: Field::Body, .. })));
    }

    #[test]
    fn configured_limits_count_user_properties_tag_and_keys() {
        let mut request = request("t", 1, "x");
        request.messages[0].properties =
            "UNIQ_KEY\u{1}ID\u{2}TAGS\u{1}t\u{2}KEYS\u{1}k l\u{2}a\u{1}1\u{2}b\u{1}2".into();
        let fits = |properties_bytes_max, properties_count_max| {
            sizes(
                &request,
                &LimitsSection { properties_bytes_max, properties_count_max, ..LimitsSection::default() },
            )
            .is_ok()
        };
        assert_eq!([fits(7, 2), fits(6, 2), fits(7, 1)], [true, false, false]);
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
