//! The global options for credentials and TLS, and their environment variables.

use std::path::{Path, PathBuf};

use clap::Args;
use mq_client::{ClientBuilder, Credentials, Tls};
use mq_protocol::names::NODE_CERTIFICATE_NAME;

use crate::error::{CliError, CliResult};
use crate::input::Lines;

const ACCESS_KEY_VARIABLE: &str = "MQADMIN_ACCESS_KEY";
const SECRET_KEY_VARIABLE: &str = "MQADMIN_SECRET_KEY";
const TLS_VARIABLE: &str = "MQADMIN_TLS";
const TLS_CA_VARIABLE: &str = "MQADMIN_TLS_CA";

// clap does not read the variables: it would print their values in --help, and apply them at every subcommand level.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SecurityOptions {
    /// User name with which requests are signed [env: MQADMIN_ACCESS_KEY]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Security")]
    access_key: Option<String>,
    /// File that contains the user's password [default: the value of MQADMIN_SECRET_KEY]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Security")]
    secret_key_file: Option<PathBuf>,
    /// Connect with TLS and trust the system's CA certificates [env: MQADMIN_TLS]
    #[arg(long, global = true, help_heading = "Security")]
    tls: bool,
    /// Connect with TLS and trust only the CA certificates in this PEM file [env: MQADMIN_TLS_CA]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Security")]
    tls_ca: Option<PathBuf>,
    /// Act as a node, which may do everything on the API ports; requires --node-key and --tls-ca
    #[arg(long, global = true, value_name = "FILE", help_heading = "Security")]
    node_certificate: Option<PathBuf>,
    /// Private key of the node certificate
    #[arg(long, global = true, value_name = "FILE", help_heading = "Security")]
    node_key: Option<PathBuf>,
    /// DNS name that marks a certificate as a node's: the servers' node_tls.name [default: node.raftmq.internal]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Security")]
    node_name: Option<String>,
    #[arg(skip)]
    loaded: (Option<Credentials>, Option<Tls>),
}

impl SecurityOptions {
    /// Acts as the node whose certificate is in `dir`, whatever the environment says.
    pub(crate) fn of_node(dir: &Path, node_name: &str) -> CliResult<Self> {
        let tls = Tls::ca_file(dir.join("ca.pem")).and_then(|tls| {
            tls.node_certificate_files(dir.join("node.pem"), dir.join("node.key"), node_name)
        });
        Ok(Self { loaded: (None, Some(tls.map_err(CliError::usage)?)), ..Self::default() })
    }

    /// Reads the files and variables. Commands create several clients, but a file may be a pipe that can be read only once.
    pub(crate) fn load(&mut self) -> CliResult {
        self.loaded = (self.read_credentials()?, self.read_tls()?);
        Ok(())
    }

    pub(crate) fn loaded(&self) -> &(Option<Credentials>, Option<Tls>) {
        &self.loaded
    }

    pub(crate) fn apply(&self, builder: ClientBuilder) -> ClientBuilder {
        let (credentials, tls) = self.loaded.clone();
        let builder = credentials.into_iter().fold(builder, ClientBuilder::credentials);
        tls.into_iter().fold(builder, ClientBuilder::tls)
    }

    pub(crate) fn node_name(&self) -> &str {
        self.node_name.as_deref().unwrap_or(NODE_CERTIFICATE_NAME)
    }

    fn read_credentials(&self) -> CliResult<Option<Credentials>> {
        let secret = match &self.secret_key_file {
            Some(path) if path == Path::new("-") => {
                let text =
                    format!("--secret-key-file does not read standard input; set {SECRET_KEY_VARIABLE}");
                return Err(CliError::usage(text));
            }
            Some(path) => Some(read_secret(path)?),
            None => variable(SECRET_KEY_VARIABLE)?,
        };
        match (self.access_key.clone().or(variable(ACCESS_KEY_VARIABLE)?), secret) {
            (None, None) => Ok(None),
            (Some(name), Some(secret)) => Credentials::new(name, secret).map(Some).map_err(CliError::usage),
            (Some(_), None) => Err(CliError::usage(format!(
                "the access key has no secret key; set {SECRET_KEY_VARIABLE} or use --secret-key-file"
            ))),
            (None, Some(_)) => Err(CliError::usage(format!(
                "the secret key has no access key; set {ACCESS_KEY_VARIABLE} or use --access-key"
            ))),
        }
    }

    fn read_tls(&self) -> CliResult<Option<Tls>> {
        let ca = self.tls_ca.clone().or(variable(TLS_CA_VARIABLE)?.map(PathBuf::from));
        let tls = match (ca, &self.node_certificate, &self.node_key) {
            (Some(ca), Some(certificate), Some(key)) => Tls::ca_file(ca)
                .and_then(|tls| tls.node_certificate_files(certificate, key, self.node_name())),
            (_, Some(_), _) | (_, _, Some(_)) => {
                return Err(CliError::usage(
                    "to act as a node, give --node-certificate, --node-key and --tls-ca",
                ));
            }
            _ if self.node_name.is_some() => {
                return Err(CliError::usage("--node-name requires --node-certificate"));
            }
            (Some(ca), ..) => Tls::ca_file(ca),
            _ if self.tls || is_enabled(TLS_VARIABLE)? => Tls::system_roots(),
            _ => return Ok(None),
        };
        tls.map(Some).map_err(CliError::usage)
    }
}

/// Reads a file, or standard input for `-`, whose only text is a secret. Surrounding white space is not part of it.
pub(crate) fn read_secret(path: &Path) -> CliResult<String> {
    let mut lines = Lines::open(path)?.filter(|line| !line.as_ref().is_ok_and(|line| line.trim().is_empty()));
    match (lines.next().transpose().map_err(CliError::usage)?, lines.next()) {
        (Some(secret), None) => Ok(secret.trim().to_owned()),
        _ => {
            Err(CliError::usage(format!("{}: expected exactly one line, with the password", path.display())))
        }
    }
}

/// Returns the value of an environment variable, unless it is empty.
pub(crate) fn variable(name: &str) -> CliResult<Option<String>> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.into_string());
    value.transpose().map_err(|_| CliError::usage(format!("{name} is not valid UTF-8")))
}

fn is_enabled(name: &str) -> CliResult<bool> {
    match variable(name)?.unwrap_or_default().trim().to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "" | "0" | "false" | "no" | "off" => Ok(false),
        other => Err(CliError::usage(format!("{name} is {other:?}; expected true or false"))),
    }
}
