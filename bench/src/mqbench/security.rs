//! TLS and credentials, for every protocol of RaftMQ.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use mq_client::raw::Connector;
use mq_client::{Client, Credentials, Tls};
use mq_protocol::signature::SigningKey;

const SECRET_VARIABLE: &str = "MQBENCH_SECRET_KEY";

#[derive(Debug, Args)]
pub(crate) struct Security {
    /// Connect with TLS and trust the certificates in this PEM file
    #[arg(long, env = "MQBENCH_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Sign requests as this user, with the secret in the variable MQBENCH_SECRET_KEY
    #[arg(long, env = "MQBENCH_ACCESS_KEY", value_name = "USER")]
    access_key: Option<String>,
}

impl Security {
    pub(crate) fn is_off(&self) -> bool {
        self.tls_ca.is_none() && self.access_key.is_none()
    }

    pub(crate) fn client(&self, name_servers: &[String]) -> Result<Client> {
        let mut builder = Client::builder().name_servers(name_servers);
        if let Some(tls) = self.tls()? {
            builder = builder.tls(tls);
        }
        if let Some(credentials) = self.credentials()? {
            builder = builder.credentials(credentials);
        }
        Ok(builder.build()?)
    }

    pub(crate) fn connector(&self) -> Result<Connector> {
        Ok(Connector::new(self.tls()?, self.credentials()?))
    }

    /// Returns the access key and the key that signs remoting requests.
    pub(crate) fn signer(&self) -> Result<Option<(String, SigningKey)>> {
        Ok(self.account()?.map(|(name, secret)| (name.to_owned(), SigningKey::new(&secret))))
    }

    fn tls(&self) -> Result<Option<Tls>> {
        Ok(self.tls_ca.as_ref().map(Tls::ca_file).transpose()?)
    }

    fn credentials(&self) -> Result<Option<Credentials>> {
        Ok(self.account()?.map(|(name, secret)| Credentials::new(name, &secret)).transpose()?)
    }

    fn account(&self) -> Result<Option<(&str, String)>> {
        let Some(name) = &self.access_key else { return Ok(None) };
        // The error of `var` would show the value.
        let secret = std::env::var(SECRET_VARIABLE).ok();
        Ok(Some((name, secret.with_context(|| format!("--access-key needs {SECRET_VARIABLE}"))?)))
    }
}
