//! Inflates the bodies that a consumer cannot.

use bytes::Bytes;
use mq_remoting::compression::{self, Codec, INFLATED_MAX};
use tokio::sync::Semaphore;

use crate::service::BrokerService;

/// Bounds the threads and the memory that inflation takes in this process.
static INFLATIONS: Semaphore = Semaphore::const_new(4);

impl BrokerService {
    /// Inflates a body on a blocking thread. A body that does not inflate is returned unchanged, because an error would
    /// block its queue.
    pub(crate) async fn inflate(&self, codec: Codec, body: Bytes) -> Bytes {
        let (permit, compressed) = (INFLATIONS.acquire().await, body.clone());
        let inflating = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            codec.inflate(&compressed, INFLATED_MAX)
        });
        match inflating.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(inflated) => inflated.into(),
            Err(error) => {
                tracing::debug!(?codec, %error, "failed to inflate a message body; delivering it as stored");
                self.metrics.inflate_failed();
                body
            }
        }
    }

    /// Compresses an inflated body with zlib on a blocking thread.
    pub(crate) async fn deflate(&self, body: Bytes) -> std::io::Result<Bytes> {
        let permit = INFLATIONS.acquire().await;
        let deflating = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            compression::deflate(&body)
        });
        Ok(deflating.await??.into())
    }
}
