//! Decides whether a certificate is a node's.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, DnsName, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::extensions::GeneralName;

/// Fails unless the certificate lists `name` itself. A wildcard that covers it was not issued to a node.
pub(super) fn check_name(certificate: &CertificateDer<'_>, name: &DnsName<'static>) -> Result<(), Error> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let extension = parsed.subject_alternative_name().map_err(|_| CertificateError::BadEncoding)?;
    let listed = extension.iter().flat_map(|extension| &extension.value.general_names);
    let listed =
        listed.filter_map(|each| if let GeneralName::DNSName(each) = each { Some(*each) } else { None });
    if listed.clone().any(|each| each.eq_ignore_ascii_case(name.as_ref())) {
        return Ok(());
    }
    let presented = listed.map(|each| format!("{each:?}")).collect();
    Err(CertificateError::NotValidForNameContext { expected: ServerName::DnsName(name.clone()), presented }
        .into())
}

/// Returns whether a client that connects to `host` would find it missing from the certificate.
pub(super) fn lacks_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let name = ServerName::try_from(host.trim_matches(['[', ']'])).ok();
    let parsed = ParsedCertificate::try_from(certificate).ok();
    parsed.zip(name).is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_err())
}

/// Requires a client certificate that `chain` accepts and that has the node name.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    pub chain: Arc<dyn ClientCertVerifier>,
    pub name: DnsName<'static>,
}

impl ClientCertVerifier for NodeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // A node has only one certificate to choose from.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain.verify_client_cert(end_entity, intermediates, now)?;
        check_name(end_entity, &self.name).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
