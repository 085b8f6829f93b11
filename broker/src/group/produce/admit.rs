//! Is a send right in itself? What needs no state: the rules of [`mq_protocol::convert::check_message`] for each
//! message, one topic for all of them, and the message's type against the topic's.

use std::time::Duration;

use mq_protocol::convert::{MessageLimits, check_message, content_type, duration, timestamp_ms};
use mq_protocol::message::Release;
use mq_protocol::names::{self, DEAD_LETTER_PREFIX, Field, Invalid, Problem, RETRY_PREFIX};
use mq_protocol::{topic_type, v2};

use crate::config::Limits;
use crate::model::InvalidRequest;

/// Messages of one request; official clients send one, the native one up to 256.
const MESSAGES_MAX: usize = 1_024;

/// Checks a send request and returns the topic that all its messages name.
pub fn request<'a>(
    request: &'a v2::SendMessageRequest,
    limits: &Limits,
) -> Result<&'a v2::Resource, InvalidRequest> {
    let first = request.messages.first().ok_or(InvalidRequest::Batch("the request holds no message"))?;
    let count = request.messages.len();
    if count > MESSAGES_MAX {
        return Err(InvalidRequest::BadRequest(format!(
            "{count} messages in one request, the limit is {MESSAGES_MAX}"
        )));
    }
    if request.messages.iter().any(|message| message.topic != first.topic) {
        return Err(InvalidRequest::Batch("the messages of one request must have one topic"));
    }
    let topic = present(first.topic.as_ref(), Field::Topic)?;
    topic_to_send_to(topic)?;
    let limits = MessageLimits {
        body_bytes: limits.body_bytes_max as usize,
        properties_bytes: limits.properties_bytes_max as usize,
        properties: limits.properties_count_max as usize,
    };
    request.messages.iter().try_for_each(|message| check_message(message, &limits))?;
    Ok(topic)
}

/// A resource that a request must name.
pub fn present(resource: Option<&v2::Resource>, field: Field) -> Result<&v2::Resource, InvalidRequest> {
    resource.ok_or_else(|| Invalid::new(field, "", Problem::Blank).into())
}

/// The rules for a topic that clients send to: no reserved one, no retry or dead letter topic.
pub fn topic_to_send_to(topic: &v2::Resource) -> Result<(), InvalidRequest> {
    topic_name(topic)?;
    if topic.name.starts_with(RETRY_PREFIX) || topic.name.starts_with(DEAD_LETTER_PREFIX) {
        return Err(Invalid::new(Field::Topic, &topic.name, Problem::Reserved).into());
    }
    Ok(())
}

/// The rules for any topic that a client names.
pub fn topic_name(topic: &v2::Resource) -> Result<(), InvalidRequest> {
    names::topic(&topic.name)?;
    Ok(names::namespace(&topic.resource_namespace)?)
}

/// The rules for a topic that `group` consumes: no retry topic of another group.
pub fn topic_to_consume(topic: &v2::Resource, group: &v2::Resource) -> Result<(), InvalidRequest> {
    topic_name(topic)?;
    if topic.name.strip_prefix(RETRY_PREFIX).is_some_and(|owner| owner != group.name) {
        return Err(Invalid::new(Field::Topic, &topic.name, Problem::Reserved).into());
    }
    Ok(())
}

/// The rules for a subscription group.
pub fn group_name(group: &v2::Resource) -> Result<(), InvalidRequest> {
    names::group(&group.name)?;
    let as_group = |error: Invalid| Invalid { field: Field::Group, ..error };
    Ok(names::namespace(&group.resource_namespace).map_err(as_group)?)
}

/// The message's type as its content says, refused when its declared type says something else.
fn message_type(message: &v2::Message) -> Result<v2::MessageType, &'static str> {
    use v2::MessageType as T;
    let Some(system) = &message.system_properties else { return Ok(T::Normal) };
    if !system.message_group().is_empty() && system.delivery_timestamp.is_some() {
        return Err("both FIFO and DELAY (message group and delivery time)");
    }
    let content = content_type(message);
    if content == T::Transaction
        && (!system.message_group().is_empty() || system.delivery_timestamp.is_some())
    {
        return Err("TRANSACTION with a message group or a delivery time");
    }
    match system.message_type() {
        T::Fifo if content != T::Fifo => Err("FIFO without a message group"),
        T::Delay if content != T::Delay => Err("DELAY without a delivery time"),
        T::Priority if content != T::Priority => Err("PRIORITY without a priority"),
        T::Lite if content != T::Lite => Err("LITE without a lite topic"),
        _ => Ok(content),
    }
}

/// Does the topic take messages of this type? `topic_type` is the number that the topic has in the state.
pub fn fits(topic: &str, topic_type: u32, message: &v2::Message) -> Result<(), InvalidRequest> {
    use v2::MessageType as T;
    let conflict = |sent: &str| InvalidRequest::TypeConflict {
        topic: topic.to_owned(),
        allowed: topic_type::name(topic_type).to_owned(),
        sent: sent.to_owned(),
    };
    let sent = message_type(message).map_err(conflict)?;
    if topic_type::accepted(topic_type).all(|accepted| accepted != sent) {
        return Err(conflict(sent.as_str_name()));
    }
    match sent {
        T::Normal | T::Fifo | T::Delay | T::Transaction | T::Priority => Ok(()),
        other => Err(InvalidRequest::NotOffered(format!("sending {} messages", other.as_str_name()))),
    }
}

/// What decides when a message is shown.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// The group's due time, ms.
    pub now: u64,
    /// Latest delivery time, ms.
    pub latest: u64,
    /// Pause before the first check of a transaction, ms.
    pub check_after_ms: u64,
}

/// When the message becomes visible. A delivery time that is over already is now; one too far ahead is refused.
pub fn release(message: &v2::Message, bounds: &Bounds) -> Result<Release, InvalidRequest> {
    let system = message.system_properties.as_ref();
    if content_type(message) == v2::MessageType::Transaction {
        let asked = system.and_then(|system| system.orphaned_transaction_recovery_duration.as_ref());
        let asked = asked.and_then(duration).filter(|asked| !asked.is_zero());
        let after =
            asked.map_or(bounds.check_after_ms, |asked| asked.min(CHECK_AFTER_MAX).as_millis() as u64);
        return Ok(Release::Commit { check_after_ms: after });
    }
    let Some(time) = system.and_then(|system| system.delivery_timestamp.as_ref()) else {
        return Ok(Release::AtOnce);
    };
    let out_of_range = || Invalid::new(Field::DeliveryTime, &time.seconds.to_string(), Problem::OutOfRange);
    let due = u64::try_from(timestamp_ms(time).ok_or_else(out_of_range)?).unwrap_or(0);
    if due > bounds.latest {
        return Err(out_of_range().into());
    }
    Ok(if due <= bounds.now { Release::AtOnce } else { Release::Due(due) })
}

/// Longest pause before the first check that a message may ask for.
const CHECK_AFTER_MAX: Duration = Duration::from_secs(3_600);

#[cfg(test)]
mod tests {
    use super::*;

    fn valid() -> v2::Message {
        v2::Message {
            topic: Some(v2::Resource { resource_namespace: String::new(), name: "t".into() }),
            system_properties: Some(v2::SystemProperties { message_id: "01AB".into(), ..Default::default() }),
            body: "x".into(),
            ..v2::Message::default()
        }
    }

    fn system(message: &mut v2::Message) -> &mut v2::SystemProperties {
        message.system_properties.get_or_insert_default()
    }

    #[test]
    fn clients_send_to_ordinary_topics_only() {
        for name in
            ["../../x", "a b", "a.b", "", "TBW102", "rmq_sys_x", "%DLQ%g", "%RETRY%g", &"t".repeat(128)]
        {
            let mut message = valid();
            message.topic = Some(v2::Resource { name: name.into(), ..Default::default() });
            let sent = v2::SendMessageRequest { messages: vec![message] };
            let result = request(&sent, &Limits::default());
            assert!(matches!(result, Err(InvalidRequest::Invalid(Invalid { field: Field::Topic, .. }))), "{name:?}");
        }
    }

    #[test]
    fn a_request_has_messages_of_one_topic() {
        let limits = Limits::default();
        let of = |messages| request(&v2::SendMessageRequest { messages }, &limits).map(|_| ());
        assert!(matches!(of(vec![]), Err(InvalidRequest::Batch(_))));
        let mut other = valid();
        other.topic = Some(v2::Resource { name: "u".into(), ..Default::default() });
        assert!(matches!(of(vec![valid(), other]), Err(InvalidRequest::Batch(_))));
        assert_eq!(of(vec![valid(), valid(), valid()]), Ok(()));
        assert_eq!(of(vec![valid(); MESSAGES_MAX]), Ok(()));
        assert!(matches!(of(vec![valid(); MESSAGES_MAX + 1]), Err(InvalidRequest::BadRequest(_))));
    }

    #[test]
    fn settings_limit_the_body() {
        let limits = Limits { body_bytes_max: 3, ..Limits::default() };
        let of = |body: &'static str| {
            let message = v2::Message { body: body.into(), ..valid() };
            request(&v2::SendMessageRequest { messages: vec![message] }, &limits).map(|_| ())
        };
        assert_eq!(of("abc"), Ok(()));
        assert!(matches!(of("abcd"), Err(InvalidRequest::Invalid(Invalid { field: Field::Body, .. }))));
    }

    #[test]
    fn type_of_content_and_type_of_topic_must_agree() {
        use v2::MessageType as T;
        let fits = |topic: T, change: &dyn Fn(&mut v2::SystemProperties)| {
            let mut message = valid();
            change(system(&mut message));
            super::fits("t", topic as u32, &message)
        };
        let fifo = |s: &mut v2::SystemProperties| s.message_group = Some("g".into());
        assert_eq!(fits(T::Normal, &|_| ()), Ok(()));
        assert_eq!(fits(T::Unspecified, &|_| ()), Ok(()));
        assert!(matches!(fits(T::Normal, &fifo), Err(InvalidRequest::TypeConflict { .. })));
        assert!(matches!(fits(T::Fifo, &|_| ()), Err(InvalidRequest::TypeConflict { .. })));
        assert_eq!(fits(T::Fifo, &fifo), Ok(()));
        let lite = |s: &mut v2::SystemProperties| s.lite_topic = Some("l".into());
        assert!(matches!(fits(T::Lite, &lite), Err(InvalidRequest::NotOffered(_))));
        let both = |s: &mut v2::SystemProperties| {
            s.message_group = Some("g".into());
            s.delivery_timestamp = Some(prost_types::Timestamp::default());
        };
        assert!(matches!(fits(T::Fifo, &both), Err(InvalidRequest::TypeConflict { .. })));
        let half_fifo = |s: &mut v2::SystemProperties| {
            (s.message_type, s.message_group) = (T::Transaction as i32, Some("g".into()));
        };
        assert!(matches!(fits(T::Transaction, &half_fifo), Err(InvalidRequest::TypeConflict { .. })));
        let lonely = |s: &mut v2::SystemProperties| s.message_type = T::Fifo as i32;
        assert!(matches!(fits(T::Fifo, &lonely), Err(InvalidRequest::TypeConflict { .. })));
    }

    /// RB-105: each type on each kind of topic.
    #[test]
    fn each_type_fits_the_topic_of_its_kind_only() {
        use v2::MessageType as T;
        let kinds = [T::Normal, T::Fifo, T::Delay, T::Transaction, T::Priority];
        for sent in kinds {
            let mut message = valid();
            let system = system(&mut message);
            system.message_type = sent as i32;
            match sent {
                T::Fifo => system.message_group = Some("g".into()),
                T::Delay => system.delivery_timestamp = Some(prost_types::Timestamp::default()),
                T::Priority => system.priority = Some(1),
                _ => {}
            }
            for topic in kinds {
                let fits = super::fits("t", topic as u32, &message);
                let conflict = matches!(fits, Err(InvalidRequest::TypeConflict { .. }));
                assert_eq!(conflict, topic != sent, "{sent:?} to a {topic:?} topic: {fits:?}");
            }
        }
    }

    /// RB-86, RB-87: nothing wraps around, and what is over is now.
    #[test]
    fn delivery_time_is_bounded_and_a_past_one_is_now() {
        let now = 1_000_000_000_000;
        let bounds = Bounds { now, latest: now + 40 * 86_400_000, check_after_ms: 6_000 };
        let of = |seconds: i64, nanos: i32| {
            let mut message = valid();
            system(&mut message).delivery_timestamp = Some(prost_types::Timestamp { seconds, nanos });
            release(&message, &bounds)
        };
        let now = 1_000_000_000;
        assert_eq!(of(now + 39 * 86_400, 0), Ok(Release::Due(1_000_000_000_000 + 39 * 86_400_000)));
        assert_eq!(of(now, 1_000_000), Ok(Release::Due(1_000_000_000_001)));
        for past in [now, now - 10, 0, -1, -62_135_596_800] {
            assert_eq!(of(past, 0), Ok(Release::AtOnce), "{past}");
        }
        for refused in [now + 41 * 86_400, 253_402_300_799, 253_402_300_800, i64::MAX, i64::MIN] {
            let field = Field::DeliveryTime;
            let answer = of(refused, 0);
            assert!(
                matches!(&answer, Err(InvalidRequest::Invalid(invalid)) if invalid.field == field),
                "{refused}: {answer:?}"
            );
        }
    }
}
