//! Calls any gRPC method by its path. A unary response is a stream of one message, so one function serves both kinds.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::rpc::{Channel, RequestError};

const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Passes encoded messages through.
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Sends one request and returns the encoded messages of its response.
pub(crate) async fn call(
    channel: Channel,
    path: &str,
    headers: &[(&'static str, String)],
    message: Bytes,
    timeout: Duration,
) -> Result<Vec<Bytes>, RequestError> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    for (name, value) in headers {
        request.metadata_mut().insert(*name, value.parse().map_err(RequestError::connect)?);
    }
    let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let exchange = async {
        client.ready().await.map_err(RequestError::connect)?;
        let response =
            client.server_streaming(request, path.parse().map_err(RequestError::connect)?, Raw).await;
        let mut stream = response.map_err(|status| RequestError::broken(&status))?.into_inner();
        let mut messages = Vec::new();
        while let Some(message) = stream.message().await.map_err(|status| RequestError::broken(&status))? {
            messages.push(message);
        }
        Ok(messages)
    };
    tokio::time::timeout(timeout, exchange).await.map_err(|_| RequestError::timed_out())?
}
