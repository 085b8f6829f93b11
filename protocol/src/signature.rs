//! RocketMQ's access-key signatures. Both protocols use HMAC-SHA1: gRPC over a date, remoting over a request's fields and
//! body.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha1::Sha1;

/// The remoting field with the user name.
pub const ACCESS_KEY_FIELD: &str = "AccessKey";
/// The remoting field with the signature.
pub const SIGNATURE_FIELD: &str = "Signature";
/// The remoting field with a session token.
#[doc(hidden)]
pub const SECURITY_TOKEN_FIELD: &str = "SecurityToken";
const ALGORITHM: &str = "MQv2-HMAC-SHA1";
/// Remoting fields that some clients send without signing them: Go the first, Java up to 4.9.3 the second.
const SOMETIMES_UNSIGNED: [&str; 2] = [SECURITY_TOKEN_FIELD, "_UNIQUE_KEY_QUERY"];

/// A secret key, prepared for signing.
#[derive(Clone)]
pub struct SigningKey(Hmac<Sha1>);

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SigningKey(..)")
    }
}

impl SigningKey {
    /// Prepares a secret key.
    #[must_use]
    pub fn new(secret: &str) -> Self {
        Self(Hmac::new_from_slice(secret.as_bytes()).expect("HMAC accepts keys of any length"))
    }

    /// Returns the `authorization` header of a gRPC request whose `x-mq-date-time` header is `date`.
    #[must_use]
    pub fn authorization(&self, access_key: &str, date: &str) -> String {
        let signature = hex::encode(self.0.clone().chain_update(date).finalize().into_bytes());
        format!("{ALGORITHM} Credential={access_key}, SignedHeaders=x-mq-date-time, Signature={signature}")
    }

    /// Checks the hexadecimal signature of a gRPC request in constant time.
    ///
    /// Clients send their local time, so the date says nothing about the age of a request. It must look like a date,
    /// or else any signed remoting request could be passed off as one.
    #[must_use]
    pub fn verifies_date(&self, date: &str, signature: &str) -> bool {
        let is_date = date.len() <= 40
            && date.contains('T')
            && date.bytes().all(|byte| byte.is_ascii_digit() || b"TZ:+-.".contains(&byte));
        let mut bytes = [0; 20];
        is_date
            && hex::decode_to_slice(signature, &mut bytes).is_ok()
            && self.0.clone().chain_update(date).verify_slice(&bytes).is_ok()
    }

    /// Adds the access key and the signature to the fields of a remoting request.
    pub fn sign_fields(&self, access_key: &str, fields: &mut BTreeMap<String, String>, body: &[u8]) {
        fields.insert(ACCESS_KEY_FIELD.to_owned(), access_key.to_owned());
        let signature = STANDARD.encode(self.over(fields, body, None).finalize().into_bytes());
        fields.insert(SIGNATURE_FIELD.to_owned(), signature);
    }

    /// Checks the signature of a remoting request in constant time.
    #[must_use]
    pub fn verifies_fields(&self, fields: &BTreeMap<String, String>, body: &[u8]) -> bool {
        let Some(Ok(signature)) = fields.get(SIGNATURE_FIELD).map(|text| STANDARD.decode(text)) else {
            return false;
        };
        let unsigned = SOMETIMES_UNSIGNED.into_iter().filter(|name| fields.contains_key(*name));
        std::iter::once(None)
            .chain(unsigned.map(Some))
            .any(|unsigned| self.over(fields, body, unsigned).verify_slice(&signature).is_ok())
    }

    /// Returns whether both were made from the same secret, in constant time.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.clone().finalize() == other.0.clone().finalize()
    }

    fn over(&self, fields: &BTreeMap<String, String>, body: &[u8], unsigned: Option<&str>) -> Hmac<Sha1> {
        let signed =
            fields.iter().filter(|(name, _)| *name != SIGNATURE_FIELD && Some(name.as_str()) != unsigned);
        signed.fold(self.0.clone(), |mac, (_, value)| mac.chain_update(value)).chain_update(body)
    }
}

/// Returns the access key and the signature in an `authorization` header.
#[must_use]
pub fn parse_authorization(header: &str) -> Option<(&str, &str)> {
    let parts = header.strip_prefix(ALGORITHM)?.split(',').filter_map(|part| part.trim().split_once('='));
    let value = |name| parts.clone().find(|(key, _)| *key == name).map(|(_, value)| value);
    // Go and C++ append a region and a service.
    Some((value("Credential")?.split('/').next()?, value("Signature")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATE: &str = "20240101T000000Z";
    const SIGNATURE: &str = "aa41d587ebcc1300c5ad817ac755cbe6346723cf";

    #[test]
    fn grpc_signature_is_accepted_in_the_forms_of_all_clients() {
        let key = SigningKey::new("sk");
        assert_eq!(parse_authorization(&key.authorization("ak", DATE)), Some(("ak", SIGNATURE)));
        for credential in ["ak", "ak//Rocketmq", "ak/region/RocketMQ"] {
            let header = format!("{ALGORITHM} Credential={credential}, SignedHeaders=x, Signature=00");
            assert_eq!(parse_authorization(&header), Some(("ak", "00")));
        }
        assert!(key.verifies_date(DATE, SIGNATURE) && key.verifies_date(DATE, &SIGNATURE.to_uppercase()));
        assert!(!key.verifies_date("20240101T000001Z", SIGNATURE));
        assert!(!key.verifies_date(DATE, &SIGNATURE[..38]) && !key.verifies_date(DATE, ""));
        assert!(!SigningKey::new("other").verifies_date(DATE, SIGNATURE));
        assert_eq!(parse_authorization("Basic YTpi"), None);
    }

    #[test]
    fn signed_text_must_be_a_date() {
        let key = SigningKey::new("sk");
        for (text, accepted) in
            [("2026-11-29T21:03:11.146574318+08:00", true), ("akorders", false), ("", false)]
        {
            let header = key.authorization("ak", text);
            let (_, signature) = parse_authorization(&header).expect("well-formed");
            assert_eq!(key.verifies_date(text, signature), accepted, "{text}");
        }
    }

    #[test]
    fn remoting_signature_covers_the_values_and_the_body() {
        let (key, mut fields) = (SigningKey::new("sk"), BTreeMap::from([("topic".into(), "orders".into())]));
        key.sign_fields("ak", &mut fields, b"body");
        // printf akordersbody | openssl dgst -sha1 -hmac sk -binary | base64
        assert_eq!(fields[SIGNATURE_FIELD], "0UK5/8G/R3MmC0mfIUpn2LVyl/c=");
        assert!(key.verifies_fields(&fields, b"body") && !key.verifies_fields(&fields, b"bodY"));
        fields.insert("SecurityToken".into(), "unsigned".into());
        assert!(key.verifies_fields(&fields, b"body"));
        fields.insert("topic".into(), "payments".into());
        assert!(!key.verifies_fields(&fields, b"body"));
    }

    #[test]
    fn keys_are_compared_by_their_secrets() {
        assert!(SigningKey::new("a").is_same(&SigningKey::new("a")));
        assert!(!SigningKey::new("a").is_same(&SigningKey::new("b")));
    }
}
