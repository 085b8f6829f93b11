//! `createCa` and `createCertificate`: a certificate authority in a directory, with ECDSA P-256 keys.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use mq_runtime::clock::SystemClock;
use mq_runtime::random;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::DnsName;
use serde_json::json;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use crate::error::{CliError, CliResult};
use crate::files::{at, copy, create, create_dir, replace, sync_dir};
use crate::options::GlobalOptions;
use crate::output;

const DAY_S: u64 = 86_400;
/// Certificates are backdated by this much, for machines whose clocks are behind.
const CLOCK_SKEW_S: u64 = 3_600;
/// X.509's limit on a common name.
const NODE_BYTES_MAX: usize = 64;
const CA_DAYS: u64 = 3_650;
const CERTIFICATE_DAYS: u64 = 730;
pub(crate) const PRIVATE_MODE: u32 = 0o600;
pub(crate) const PUBLIC_MODE: u32 = 0o644;

#[derive(Debug, Args)]
pub(crate) struct CreateCa {
    /// Directory for ca.pem and ca.key; created if necessary
    #[arg(long)]
    dir: PathBuf,
    /// Validity in days
    #[arg(long, default_value_t = CA_DAYS, value_parser = value_parser!(u64).range(1..=36_500))]
    days: u64,
}

#[derive(Debug, Args)]
pub(crate) struct CreateCertificate {
    /// Directory that contains ca.pem and ca.key
    #[arg(long)]
    dir: PathBuf,
    /// Name of the node; the files are NODE.pem and NODE.key
    #[arg(long, value_parser = node)]
    node: String,
    /// DNS name or IP address by which clients reach the node; repeat it for several
    #[arg(long = "host", value_name = "HOST", required = true, value_delimiter = ',', value_parser = host)]
    hosts: Vec<String>,
    /// Validity in days, limited by that of the CA
    #[arg(long, default_value_t = CERTIFICATE_DAYS, value_parser = value_parser!(u64).range(1..=36_500))]
    days: u64,
    /// Renew the certificate. The key is kept; to replace it, delete it first
    #[arg(long)]
    force: bool,
    /// Leave out the node name, so that the certificate serves clients but does not authenticate a node
    #[arg(long)]
    no_node_identity: bool,
}

/// The files of a certificate and its key.
pub(crate) struct Pair {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl Pair {
    fn new(dir: &Path, name: &str) -> Self {
        Self { certificate: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}.key")) }
    }

    fn require_absent(&self, advice: &str) -> CliResult {
        let existing =
            [&self.certificate, &self.key].into_iter().find(|path| path.symlink_metadata().is_ok());
        existing.map_or(Ok(()), |path| Err(CliError::failed(format!("{} exists; {advice}", path.display()))))
    }

    fn read_key(&self) -> CliResult<KeyPair> {
        // The parser's errors can quote their input.
        KeyPair::from_pem(&fs::read_to_string(&self.key).map_err(at(&self.key))?)
            .map_err(|_| at(&self.key)("not an unencrypted PKCS #8 key in PEM format"))
    }

    fn print(&self, options: &GlobalOptions, expires_s: u64) -> CliResult {
        let expires =
            jiff::Timestamp::from_second(expires_s.cast_signed()).map_err(CliError::failed)?.to_string();
        let (certificate, key) = (self.certificate.display().to_string(), self.key.display().to_string());
        if options.json {
            return output::json(&json!({ "certificate": certificate, "key": key, "expires": expires }));
        }
        output::line(format!("certificate {certificate}, key {key}, valid until {expires}"))
    }
}

pub(crate) fn create_ca(options: &GlobalOptions, arguments: &CreateCa) -> CliResult {
    let (files, expires_s) = write_ca(arguments)?;
    files.print(options, expires_s)
}

pub(crate) fn create_certificate(options: &GlobalOptions, arguments: &CreateCertificate) -> CliResult {
    let (files, expires_s) = write_certificate(arguments, options.security.node_name())?;
    files.print(options, expires_s)
}

/// Creates a CA with the default validity.
pub(crate) fn default_ca(dir: &Path) -> CliResult<Pair> {
    Ok(write_ca(&CreateCa { dir: dir.to_owned(), days: CA_DAYS })?.0)
}

/// Creates or renews a node's certificate with the default validity, and copies it and its key to the directory `tls`.
pub(crate) fn issue_to_host(
    pki: &Path,
    node: &str,
    hosts: Vec<String>,
    node_name: &str,
    tls: &Path,
) -> CliResult {
    let node = self::node(node).map_err(|reason| CliError::usage(format!("node {node:?}: {reason}")))?;
    let (dir, days) = (pki.to_owned(), CERTIFICATE_DAYS);
    let arguments = CreateCertificate { dir, node, hosts, days, force: true, no_node_identity: false };
    let (files, _) = write_certificate(&arguments, node_name)?;
    if !tls.exists() {
        create_dir(tls)?;
    }
    copy(&files.key, &tls.join("node.key"), PRIVATE_MODE)?;
    copy(&files.certificate, &tls.join("node.pem"), PUBLIC_MODE)
}

/// Returns the DNS names and IP addresses of a certificate.
pub(crate) fn read_names(path: &Path) -> CliResult<Vec<String>> {
    let pem = read_pem(path)?;
    let certificate = pem.parse_x509().map_err(at(path))?;
    let name = |name: &GeneralName| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string()),
        _ => None,
    };
    let extension = certificate.subject_alternative_name().map_err(at(path))?;
    Ok(extension.iter().flat_map(|extension| &extension.value.general_names).filter_map(name).collect())
}

fn read_pem(path: &Path) -> CliResult<Pem> {
    let text = fs::read_to_string(path).map_err(at(path))?;
    Ok(x509_parser::pem::parse_x509_pem(text.trim_start_matches('\u{FEFF}').as_bytes()).map_err(at(path))?.1)
}

/// Returns the files and the Unix time at which the CA expires.
fn write_ca(CreateCa { dir, days }: &CreateCa) -> CliResult<(Pair, u64)> {
    let files = Pair::new(dir, "ca");
    files.require_absent("a CA is never overwritten")?;
    let (key, expires_s) = (KeyPair::generate().map_err(CliError::failed)?, now_s() + days * DAY_S);
    // A unique name lets verifiers tell two CAs apart while one replaces the other.
    let mut parameters = parameters(&format!("RaftMQ CA {:016x}", random::u64()), Vec::new(), expires_s)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = parameters.self_signed(&key).map_err(CliError::failed)?;
    fs::create_dir_all(dir).map_err(at(dir))?;
    create(&files.key, &key.serialize_pem(), PRIVATE_MODE).map_err(at(&files.key))?;
    publish(dir, &files.certificate, &certificate.pem())?;
    Ok((files, expires_s))
}

/// Returns the files and the Unix time at which the certificate expires.
fn write_certificate(arguments: &CreateCertificate, node_name: &str) -> CliResult<(Pair, u64)> {
    let CreateCertificate { dir, node, days, force, no_node_identity, .. } = arguments;
    let (files, names) = (Pair::new(dir, node), arguments.names(node_name)?);
    if !force {
        files.require_absent("use --force to renew the certificate")?;
    }
    let (issuer, ca_expires_s) = read_ca(&Pair::new(dir, "ca"))?;
    let expires_s = now_s() + days * DAY_S;
    if expires_s > ca_expires_s + DAY_S {
        output::warning(format!("the CA expires in less than {days} days, and so does the certificate"));
    }
    let expires_s = expires_s.min(ca_expires_s);
    let mut parameters = parameters(node, names, expires_s)?;
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    if !no_node_identity {
        parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    }
    // Renewal changes only one file, so a server that reloads them never sees a mismatched pair.
    if !files.key.exists() {
        let key = KeyPair::generate().map_err(CliError::failed)?;
        create(&files.key, &key.serialize_pem(), PRIVATE_MODE).map_err(at(&files.key))?;
    }
    let certificate = parameters.signed_by(&files.read_key()?, &issuer).map_err(CliError::failed)?;
    publish(dir, &files.certificate, &certificate.pem())?;
    Ok((files, expires_s))
}

impl CreateCertificate {
    /// Returns the subject alternative names.
    fn names(&self, node_name: &str) -> CliResult<Vec<String>> {
        let invalid = |_| CliError::usage(format!("--node-name {node_name:?} is not a DNS name"));
        let node_name = DnsName::try_from(node_name).map_err(invalid)?.as_ref().to_ascii_lowercase();
        let mut names = self.hosts.clone();
        if self.no_node_identity {
            let wildcard = node_name.split_once('.').map(|(_, domain)| format!("*.{domain}"));
            if let Some(host) =
                names.iter().find(|host| **host == node_name || Some(*host) == wildcard.as_ref())
            {
                return Err(CliError::usage(format!("--host {host} contradicts --no-node-identity")));
            }
        } else {
            names.push(node_name);
        }
        names.sort();
        names.dedup();
        Ok(names)
    }
}

fn parameters(common_name: &str, names: Vec<String>, expires_s: u64) -> CliResult<CertificateParams> {
    let time = |unix_s| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
    let mut parameters = CertificateParams::new(names).map_err(CliError::usage)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    (parameters.not_before, parameters.not_after) =
        (time(now_s().saturating_sub(CLOCK_SKEW_S)), time(expires_s));
    // The default is derived from the key, and would repeat in a renewal.
    parameters.serial_number =
        Some([random::u64().to_be_bytes(), random::u64().to_be_bytes()].concat().into());
    // OpenSSL's strict mode, the default of Python 3.13, requires it.
    parameters.use_authority_key_identifier_extension = true;
    Ok(parameters)
}

/// Returns the CA and the Unix time at which it expires.
fn read_ca(files: &Pair) -> CliResult<(Issuer<'static, KeyPair>, u64)> {
    let path = &files.certificate;
    if !path.exists() {
        return Err(CliError::not_found(format!("{} does not exist; run createCa first", path.display())));
    }
    let (pem, key) = (read_pem(path)?, files.read_key()?);
    let ca = pem.parse_x509().map_err(at(path))?;
    let expires_s = u64::try_from(ca.validity().not_after.timestamp()).unwrap_or(0);
    if !ca.is_ca() {
        return Err(at(path)("not a CA certificate"));
    }
    if *ca.public_key().subject_public_key.data != *key.public_key_raw() {
        return Err(at(&files.key)(format!("not the key of {}", path.display())));
    }
    if expires_s <= now_s() {
        return Err(at(path)(format!("the CA expired on {}", ca.validity().not_after)));
    }
    Ok((Issuer::from_ca_cert_der(&pem.contents.as_slice().into(), key).map_err(at(path))?, expires_s))
}

/// Creates or replaces a certificate in `dir` atomically.
fn publish(dir: &Path, path: &Path, pem: &str) -> CliResult {
    replace(path, pem, PUBLIC_MODE).map_err(at(path))?;
    sync_dir(dir)
}

fn now_s() -> u64 {
    SystemClock::wall_now_ms() / 1_000
}

fn node(text: &str) -> Result<String, String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if text.eq_ignore_ascii_case("ca") {
        return Err("this name is reserved for the CA's files".to_owned());
    }
    if !(1..=NODE_BYTES_MAX).contains(&text.len()) || !text.bytes().all(is_valid) || text.starts_with('.') {
        return Err(format!(
            "expected 1 to {NODE_BYTES_MAX} letters, digits, '.', '_' or '-', not starting with '.'"
        ));
    }
    Ok(text.to_owned())
}

pub(crate) fn host(text: &str) -> Result<String, String> {
    if let Ok(address) = text.trim().trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(address.to_string());
    }
    let name = text.trim().trim_end_matches('.').to_ascii_lowercase();
    match DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)) {
        Ok(_) => Ok(name),
        Err(_) => Err("expected a DNS name or an IP address, without a port".to_owned()),
    }
}
