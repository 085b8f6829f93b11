//! Inflates the bodies that a gRPC consumer cannot.
//!
//! A message is inflated only when the transport asks for it, so a response holds one inflated body at a time.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt as _};
use mq_protocol::message::Record;
use mq_protocol::message::digest::md5_upper_hex;
use mq_protocol::v2;
use mq_remoting::compression::{Codec, Reader};

use crate::model::{ClientInfo, Delivery};
use crate::service::BrokerService;

/// Returns, for each delivery, the codec of a body that must be inflated.
pub(super) fn codecs(deliveries: &[Delivery], client: &ClientInfo) -> Vec<Option<Codec>> {
    // The official Rust client and the first release of RaftMQ's own ignore the encoding of a body.
    let reads_gzip = client.language != "RUST" || client.version.ends_with("+gzip");
    let codec = |delivery: &Delivery| {
        let flag = Record::parse(&delivery.record).ok()?.system_flag;
        Reader::Grpc.unreadable(flag).or_else(|| Reader::Zlib.unreadable(flag).filter(|_| !reads_gzip))
    };
    deliveries.iter().map(codec).collect()
}

/// Inflates a response that consists of a status, one message for each of `codecs`, and any other items.
pub(super) fn stream<T: Send + 'static>(
    service: &Arc<BrokerService>,
    items: BoxStream<'static, tonic::Result<T>>,
    codecs: Vec<Option<Codec>>,
    message_of: fn(&mut T) -> Option<&mut v2::Message>,
) -> BoxStream<'static, tonic::Result<T>> {
    if codecs.iter().all(Option::is_none) {
        return items;
    }
    let service = Arc::clone(service);
    let codecs = stream::iter([None].into_iter().chain(codecs).chain(std::iter::repeat(None)));
    let inflated = items.zip(codecs).then(move |(item, codec)| {
        let service = Arc::clone(&service);
        async move {
            let mut item = item?;
            if let (Some(message), Some(codec)) = (message_of(&mut item), codec) {
                inflate(&service, message, codec).await?;
            }
            Ok(item)
        }
    });
    inflated.boxed()
}

async fn inflate(service: &BrokerService, message: &mut v2::Message, codec: Codec) -> tonic::Result<()> {
    message.body = service.inflate(codec, message.body.clone()).await;
    let body = message.body.clone();
    let checksum = tokio::task::spawn_blocking(move || md5_upper_hex(&body)).await;
    let checksum =
        checksum.map_err(|error| tonic::Status::internal(format!("digest task failed: {error}")))?;
    let system = message.system_properties.get_or_insert_default();
    system.body_encoding = v2::Encoding::Identity.into();
    system.body_digest = Some(v2::Digest { r#type: v2::DigestType::Md5.into(), checksum });
    Ok(())
}
