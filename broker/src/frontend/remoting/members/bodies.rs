//! The JSON bodies that consumers send. A missing value and `null` mean the same, and unknown keys are ignored.

use mq_protocol::cluster::consumer_registration::{Start, Style};
use mq_protocol::cluster::{ConsumerRegistration, ConsumerSubscription};
use mq_protocol::names::quote;
use mq_remoting::{Rejection, response};
use serde::{Deserialize, Serialize};

/// A Java enum constant, by its name or its ordinal. RocketMQ accepts both.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Constant {
    Name(String),
    Ordinal(i64),
}

impl Constant {
    fn is(&self, name: &str, ordinal: i64) -> bool {
        match self {
            Self::Name(own) => own.eq_ignore_ascii_case(name),
            Self::Ordinal(own) => *own == ordinal,
        }
    }
}

pub(super) fn is_broadcasting(model: Option<&Constant>) -> Result<bool, Rejection> {
    let shown = match model {
        None => return Ok(false),
        Some(model) if model.is("BROADCASTING", 0) => return Ok(true),
        Some(model) if model.is("CLUSTERING", 1) => return Ok(false),
        Some(Constant::Name(name)) => quote(name),
        Some(Constant::Ordinal(ordinal)) => ordinal.to_string(),
    };
    Err(Rejection::invalid(format!("message model {shown} is neither CLUSTERING nor BROADCASTING")))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Heartbeat {
    #[serde(rename = "clientID")]
    pub client_id: String,
    pub producer_data_set: Option<Vec<Producer>>,
    pub consumer_data_set: Option<Vec<Consumer>>,
    /// Heartbeat V2: the subscriptions are left out.
    pub without_sub: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Producer {
    pub group_name: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Consumer {
    group_name: Option<String>,
    consume_type: Option<Constant>,
    message_model: Option<Constant>,
    consume_from_where: Option<Constant>,
    subscription_data_set: Option<Vec<Subscription>>,
    /// The guard sets it when it removes a subscription.
    #[serde(default)]
    has_forbidden: bool,
}

impl Consumer {
    pub(super) fn group(&self) -> &str {
        self.group_name.as_deref().unwrap_or_default()
    }

    /// Returns the registration in a form that does not depend on the order of the subscriptions.
    pub(super) fn decode(&self) -> Result<ConsumerRegistration, Rejection> {
        let subscriptions = self.subscription_data_set.iter().flatten().map(Subscription::decode);
        let mut subscriptions = subscriptions.collect::<Result<Vec<_>, _>>()?;
        subscriptions.sort_by(|a, b| a.topic.cmp(&b.topic).then(b.version.cmp(&a.version)));
        subscriptions.dedup_by(|older, newer| older.topic == newer.topic);
        // The broker only reports the style and the start, so unknown values get the defaults.
        let style = match &self.consume_type {
            Some(style) if style.is("CONSUME_ACTIVELY", 0) => Style::Pull,
            Some(style) if style.is("CONSUME_POP", 2) => Style::Pop,
            _ => Style::Push,
        };
        let start = match &self.consume_from_where {
            Some(start) if start.is("CONSUME_FROM_FIRST_OFFSET", 4) => Start::FirstOffset,
            Some(start) if start.is("CONSUME_FROM_TIMESTAMP", 5) => Start::Timestamp,
            _ => Start::LastOffset,
        };
        let broadcasting = is_broadcasting(self.message_model.as_ref())?;
        Ok(ConsumerRegistration {
            broadcasting,
            style: style as i32,
            start: start as i32,
            subscriptions,
            has_forbidden: self.has_forbidden,
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Subscription {
    topic: Option<String>,
    sub_string: Option<String>,
    sub_version: Option<Version>,
    expression_type: Option<String>,
    class_filter_mode: Option<bool>,
}

/// RocketMQ also accepts a quoted number.
#[derive(Deserialize)]
#[serde(untagged)]
enum Version {
    Number(i64),
    Text(String),
}

impl Subscription {
    pub(super) fn decode(&self) -> Result<ConsumerSubscription, Rejection> {
        let topic = self.topic.clone().ok_or_else(|| Rejection::invalid("a subscription has no topic"))?;
        let unsupported = |what: &str| {
            let text = format!("the subscription to {} uses {what}; use TAG or SQL92", quote(&topic));
            Rejection::new(response::SUBSCRIPTION_PARSE_FAILED, text)
        };
        if self.class_filter_mode == Some(true) {
            return Err(unsupported("a class filter"));
        }
        let sql = match self.expression_type.as_deref() {
            None | Some("" | "TAG") => false,
            Some("SQL92") => true,
            Some(other) => return Err(unsupported(&format!("expression type {}", quote(other)))),
        };
        let version = match &self.sub_version {
            Some(Version::Number(version)) => *version,
            Some(Version::Text(version)) => version.parse().unwrap_or_default(),
            None => 0,
        };
        Ok(ConsumerSubscription {
            topic,
            expression: self.sub_string.clone().unwrap_or_default(),
            sql,
            version,
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClientCheck {
    pub subscription_data: Option<Subscription>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Locks {
    pub consumer_group: String,
    pub client_id: String,
    pub mq_set: Option<Vec<Queue>>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Queue {
    pub topic: String,
    pub broker_name: String,
    #[serde(default)]
    pub queue_id: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AssignmentQuery {
    pub topic: String,
    pub consumer_group: String,
    pub client_id: String,
    pub strategy_name: Option<String>,
    pub message_model: Option<Constant>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RequestMode {
    pub topic: String,
    pub consumer_group: String,
    pub mode: Option<String>,
    pub pop_share_queue_num: Option<i32>,
}
