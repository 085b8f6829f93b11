//! Removes the forbidden entries from requests in which a client lists all its subscriptions or queues.

use mq_protocol::names::RETRY_PREFIX;
use mq_remoting::{Frame, request};
use serde_json::Value;

use crate::{Actions, Denial, Requirement};

/// Decides on one entry, and records a denial.
type Permits<'a> = dyn FnMut(Requirement) -> bool + 'a;

/// Returns the permitted part of a heartbeat or lock request, unless nothing is left, and the first denial.
pub(super) fn permitted(
    request: &Frame,
    authorize: impl Fn(&Requirement) -> Result<(), Denial>,
) -> Option<(Option<Value>, Denial)> {
    let retain = if request.code == request::HEART_BEAT { retain_consumers } else { retain_queues };
    let (mut body, mut first) = (request.json::<Value>().ok()?, None);
    let is_left = retain(&mut body, &mut |requirement| match authorize(&requirement) {
        Ok(()) => true,
        Err(denial) => {
            first.get_or_insert(denial);
            false
        }
    });
    Some((is_left.then_some(body), first?))
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

fn retain_consumers(heartbeat: &mut Value, permits: &mut Permits<'_>) -> bool {
    let Some(Value::Array(consumers)) = heartbeat.get_mut("consumerDataSet") else { return false };
    consumers.retain_mut(|consumer| retain_topics(consumer, ["groupName", "subscriptionDataSet"], permits));
    !consumers.is_empty()
}

fn retain_queues(locks: &mut Value, permits: &mut Permits<'_>) -> bool {
    retain_topics(locks, ["consumerGroup", "mqSet"], permits)
}

/// Returns false if the group is forbidden or has lost all its topics. Such a member would take queues and not read them.
fn retain_topics(object: &mut Value, [group, list]: [&str; 2], permits: &mut Permits<'_>) -> bool {
    if !permits(Requirement::USER.group("", text(object, group), Actions::SUB)) {
        return false;
    }
    let Some(Value::Array(entries)) = object.get_mut(list) else { return true };
    let count = entries.len();
    entries.retain(|entry| permits(Requirement::USER.topic("", text(entry, "topic"), Actions::SUB)));
    if entries.len() == count {
        return true;
    }
    let is_left = entries.iter().any(|entry| !text(entry, "topic").starts_with(RETRY_PREFIX));
    // The consumer still wants the other topics, so their messages remain lag.
    object["hasForbidden"] = true.into();
    is_left
}
