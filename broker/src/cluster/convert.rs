//! Converts between the model and RocketMQ 5 messages, for the gRPC front end and for forwarding to older brokers.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mq_protocol::convert::{self, Arrival, timestamp_ms};
use mq_protocol::message::properties::{PropertiesBuilder, name};
use mq_protocol::{FormatError, v2};

use crate::model::{BrokerError, CheckTransactionRequest, Delivery, Resource};

/// Converts a name. A missing one is empty, which validation rejects.
pub(crate) fn decode_resource(resource: Option<v2::Resource>) -> Resource {
    let v2::Resource { resource_namespace: namespace, name } = resource.unwrap_or_default();
    Resource { namespace, name }
}

pub(crate) fn encode_resource(resource: Resource) -> v2::Resource {
    v2::Resource { resource_namespace: resource.namespace, name: resource.name }
}

/// Returns a duration in milliseconds, which may be negative.
pub(crate) fn decode_duration(duration: prost_types::Duration) -> i64 {
    duration.seconds.saturating_mul(1_000).saturating_add(i64::from(duration.nanos) / 1_000_000)
}

pub(crate) fn encode_duration(ms: i64) -> prost_types::Duration {
    prost_types::Duration { seconds: ms / 1_000, nanos: (ms % 1_000 * 1_000_000) as i32 }
}

pub(crate) fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

pub(crate) fn encode_delivery(topic: &Resource, delivery: Delivery) -> Result<v2::Message, BrokerError> {
    encode_delivery_with(topic, delivery, true)
}

/// Like [`encode_delivery`], but the body digest is optional.
pub(crate) fn encode_delivery_with(
    topic: &Resource,
    delivery: Delivery,
    digest: bool,
) -> Result<v2::Message, BrokerError> {
    let popped = !delivery.receipt_handle.is_empty();
    let fields = convert::Delivery {
        topic: encode_resource(topic.clone()),
        queue_id: delivery.queue_id,
        queue_offset: delivery.queue_offset,
        store_time_ms: delivery.store_time_ms,
        receipt_handle: delivery.receipt_handle,
        invisible: Duration::from_millis(delivery.invisible_ms),
        attempt: delivery.attempt,
        overlay: delivery.overlay,
    };
    let deliver = if digest { convert::deliver } else { convert::deliver_without_digest };
    let mut message = deliver(&delivery.record, fields).map_err(malformed)?;
    if let Some(system) = message.system_properties.as_mut().filter(|_| !popped) {
        (system.receipt_handle, system.invisible_duration) = (None, None);
    }
    Ok(message)
}

/// Rebuilds the record of a message that an older broker delivered.
pub(crate) fn decode_delivery(message: v2::Message) -> Result<Delivery, BrokerError> {
    let system = message.system_properties.clone().unwrap_or_default();
    let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let queue_id = system.queue_id.cast_unsigned();
    let store_host = system.store_host.parse().unwrap_or(unspecified);
    let arrival = Arrival { queue_id, received_ms: 0, peer: unspecified, store_host };
    let mut overlay = PropertiesBuilder::new();
    if let Some(origin) = &system.dead_letter_queue {
        overlay.push(name::DLQ_ORIGIN_TOPIC, &origin.topic).map_err(malformed)?;
        overlay.push(name::DLQ_ORIGIN_MESSAGE_ID, &origin.message_id).map_err(malformed)?;
    }
    Ok(Delivery {
        physical_offset: 0,
        record: convert::encode_record(&message, &arrival).map_err(malformed)?.into(),
        overlay: overlay.finish().into(),
        queue_id,
        queue_offset: system.queue_offset().cast_unsigned(),
        store_time_ms: system.store_timestamp.as_ref().and_then(timestamp_ms).unwrap_or(0).cast_unsigned(),
        attempt: system.delivery_attempt().cast_unsigned(),
        invisible_ms: system.invisible_duration.map_or(0, decode_duration).cast_unsigned(),
        receipt_handle: system.receipt_handle.unwrap_or_default(),
    })
}

pub(crate) fn encode_check(check: CheckTransactionRequest) -> Result<v2::TelemetryCommand, BrokerError> {
    let message = Some(encode_delivery(&check.topic, check.half_message)?);
    let recover = v2::RecoverOrphanedTransactionCommand { message, transaction_id: check.transaction_id };
    let command = Some(v2::telemetry_command::Command::RecoverOrphanedTransactionCommand(recover));
    Ok(v2::TelemetryCommand { status: None, command })
}

pub(super) fn malformed(error: FormatError) -> BrokerError {
    BrokerError::Internal { detail: format!("malformed record: {error}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_of_an_older_broker_reaches_the_client_unchanged() {
        let topic = crate::model::resource("n", "t");
        let system = v2::SystemProperties {
            message_id: "01AB".into(),
            tag: Some("tag".into()),
            keys: vec!["a b".into(), "c".into()],
            message_group: Some("g".into()),
            message_type: v2::MessageType::Fifo.into(),
            body_encoding: v2::Encoding::Gzip.into(),
            born_host: "host".into(),
            born_timestamp: Some(convert::timestamp(1_001)),
            store_timestamp: Some(convert::timestamp(2_002)),
            store_host: "10.0.0.1:8081".into(),
            receipt_handle: Some("handle".into()),
            queue_id: 3,
            queue_offset: Some(7),
            invisible_duration: Some(encode_duration(10_500)),
            delivery_attempt: Some(2),
            dead_letter_queue: Some(v2::DeadLetterQueue { topic: "origin".into(), message_id: "id".into() }),
            ..Default::default()
        };
        let message = v2::Message {
            topic: Some(encode_resource(topic.clone())),
            user_properties: [("k".to_owned(), "v".to_owned())].into(),
            system_properties: Some(system),
            body: "body".into(),
        };
        let delivery = decode_delivery(message.clone()).expect("valid message");
        let mut encoded = encode_delivery(&topic, delivery).expect("valid record");
        assert!(encoded.system_properties.as_mut().and_then(|system| system.body_digest.take()).is_some());
        assert_eq!(encoded, message);
    }
}
