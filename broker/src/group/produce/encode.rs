//! Encodes a message as a log item: its record, its trailer and the item header with the CRC.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mq_protocol::convert::Arrival;
use mq_protocol::message::RecordBuilder;
use mq_protocol::message::digest::sha1_upper_hex;
use mq_protocol::message::properties::{PropertiesBuilder, name};
use mq_protocol::message::record::PROPERTIES_LIMIT;
use mq_protocol::message::send_key::{SendIdentity, send_key};
use mq_protocol::message::trailer::{NativeSend, Origin, Release, Trailer};
use mq_protocol::names::resource_key;
use mq_protocol::{FormatError, command};
use mq_store::item::{EncodedItem, ItemBuilder};

use super::{KeyScope, Produce};
use crate::model::{Error, Message, RemotingSend, format_error, property};

/// The born host of a request without a client address.
const UNKNOWN_HOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Encodes the message at `index` of a request.
pub(super) fn item(
    request: &Produce<'_>,
    index: u64,
    message: &Message,
    queue_id: u32,
    release: Release,
    scope: KeyScope,
) -> Result<EncodedItem, Error> {
    let topic = &request.topic;
    let origin = match request.producer {
        Some(sequence) => Origin::Native(NativeSend {
            producer_id: sequence.producer_id,
            epoch: sequence.epoch,
            floor: sequence.floor,
            sequence: sequence.first_sequence + index,
        }),
        // The leader computes the key, so that a retry through any node has the same one.
        None => Origin::SendKey(key(request, message, scope)),
    };
    let trailer = Trailer { topic_id: topic.id, incarnation: topic.incarnation, origin, release };
    let peer = request.born_host.unwrap_or(UNKNOWN_HOST);
    let arrival =
        Arrival { queue_id, received_ms: request.received_ms, peer, store_host: request.store_host };
    let half =
        matches!(release, Release::Commit { .. }).then(|| with_sender(message, request.client_id)).flatten();
    let message = half.as_ref().unwrap_or(message);
    let (topic, encoded_trailer) = (resource_key(&topic.namespace, &topic.name), trailer.encode());
    let record = record(&topic, message, &arrival);
    let len = record.size() + encoded_trailer.len();
    let mut item = ItemBuilder::new(command::MESSAGE, trailer.flags(), command::VERSION, len);
    record.encode_into(item.body()).map_err(format_error)?;
    item.body().extend_from_slice(&encoded_trailer);
    Ok(item.finish())
}

fn key(request: &Produce<'_>, message: &Message, scope: KeyScope) -> [u8; 16] {
    let topic = &request.topic;
    let identity = SendIdentity {
        client_id: request.client_id,
        message_id: property(message, name::UNIQ_KEY).unwrap_or(""),
        namespace: &topic.namespace,
        topic: &topic.name,
        topic_id: topic.id,
        incarnation: topic.incarnation,
        body: &message.body,
    };
    let sender = match &message.remoting {
        None if scope == KeyScope::Common => return send_key(&identity),
        None => format!("{} {}", sha1_upper_hex(&message.body), request.client_id),
        // A remoting send has no client id. Its queue and born time change between attempts.
        Some(RemotingSend { producer_group, request_id, salt, .. }) => {
            let request_id = if scope == KeyScope::Exact { *request_id } else { 0 };
            format!("{request_id} {salt} {} {} {producer_group}", message.flag, message.reconsume_times)
        }
    };
    send_key(&SendIdentity {
        client_id: &sender,
        message_id: &String::from_utf8_lossy(&message.properties),
        ..identity
    })
}

/// Adds the sender to a half message, for its checks. Returns `None` if it names one already or has no room.
fn with_sender(message: &Message, client_id: &str) -> Option<Message> {
    let mut sender = PropertiesBuilder::new();
    sender.push(name::PRODUCER_GROUP, client_id).ok()?;
    let properties = [&sender.finish(), &message.properties[..]].concat();
    (property(message, name::PRODUCER_GROUP).is_none() && properties.len() <= PROPERTIES_LIMIT)
        .then(|| Message { properties: properties.into(), ..message.clone() })
}

pub(crate) fn encode_record(
    topic: &str,
    message: &Message,
    arrival: &Arrival,
) -> Result<Vec<u8>, FormatError> {
    record(topic, message, arrival).encode()
}

fn record<'a>(topic: &'a str, message: &'a Message, arrival: &Arrival) -> RecordBuilder<'a> {
    RecordBuilder {
        queue_id: arrival.queue_id,
        flag: message.flag,
        system_flag: message.system_flag,
        born_timestamp: message.born_timestamp.unwrap_or(arrival.received_ms.cast_signed()),
        born_host: arrival.peer,
        store_host: arrival.store_host,
        reconsume_times: message.reconsume_times,
        prepared_offset: message.remoting.as_ref().map_or(0, |send| send.request_id.cast_signed()),
        body: &message.body,
        topic,
        properties: &message.properties,
    }
}
