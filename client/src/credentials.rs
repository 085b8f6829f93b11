//! A user's access key and secret key, and the signature made from them.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use mq_protocol::signature::SigningKey;
use mq_protocol::{acl, headers};
use mq_runtime::clock::SystemClock;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::error::SecurityError;

/// A user's name and secret key. Cheap to clone; `Debug` omits the secret.
///
/// The secret is never sent, but anyone who sees a signature can reuse it. Use [`Tls`](crate::Tls) as well.
#[derive(Debug, Clone)]
pub struct Credentials {
    access_key: Arc<str>,
    key: Arc<SigningKey>,
}

impl Credentials {
    /// Validates an access key (the user name) and its secret key (the password).
    pub fn new(access_key: impl AsRef<str>, secret_key: impl AsRef<str>) -> Result<Self, SecurityError> {
        let (access_key, secret_key) = (access_key.as_ref(), secret_key.as_ref());
        acl::user_name(access_key).and_then(|()| acl::secret(secret_key)).map_err(SecurityError::new)?;
        Ok(Self { access_key: access_key.into(), key: Arc::new(SigningKey::new(secret_key)) })
    }

    /// Returns what signs a remoting request.
    #[doc(hidden)]
    #[must_use]
    pub fn keys(&self) -> (String, SigningKey) {
        (self.access_key.to_string(), SigningKey::clone(&self.key))
    }

    /// Adds the current time and its signature to the headers of a gRPC request.
    pub fn sign(&self, metadata: &mut MetadataMap) {
        let date = date(SystemClock::wall_now_ms());
        crate::identity::put(metadata, headers::DATE_TIME, &date);
        if let Ok(mut value) = AsciiMetadataValue::try_from(self.key.authorization(&self.access_key, &date)) {
            value.set_sensitive(true);
            metadata.insert(headers::AUTHORIZATION, value);
        }
    }
}

impl tonic::service::Interceptor for Credentials {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        self.sign(request.metadata_mut());
        Ok(request)
    }
}

/// Formats a Unix time as `20240101T000000Z`.
fn date(unix_ms: u64) -> String {
    let mut date =
        prost_types::Timestamp::from(UNIX_EPOCH + Duration::from_secs(unix_ms / 1_000)).to_string();
    date.retain(|character| !matches!(character, '-' | ':'));
    date
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_has_the_format_of_the_official_clients() {
        assert_eq!(date(1_704_067_261_999), "20240101T000101Z");
    }
}
