//! The `[auth]` settings.

use mq_node::tls::NodeTlsMode;
use serde::{Deserialize, Serialize};

/// `[auth]`: authentication and authorization of clients and administrators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuthSection {
    /// `off` (default): anyone may do anything. `permissive`: requests are checked and denials are logged, but all
    /// are served; needs `node_tls.mode` `preferred` or `required`. `required`: a request needs a valid signature and
    /// a rule that allows it; needs `node_tls.mode = "required"`.
    pub mode: AuthMode,
    /// Name servers only: serve remoting route queries and the list of brokers without credentials. The pull consumer
    /// of the Go remoting client 2.1.2 does not sign them. Default false.
    pub public_routes: bool,
}

impl AuthSection {
    /// Checks that nodes can be told from clients in this mode. The error is a key and its problem.
    pub fn validate(&self, node_tls: NodeTlsMode) -> Result<(), (&'static str, &'static str)> {
        match self.mode {
            AuthMode::Permissive if node_tls < NodeTlsMode::Preferred => {
                Err(("auth.mode", "`permissive` needs `node_tls.mode` `preferred` or `required`"))
            }
            AuthMode::Required if node_tls < NodeTlsMode::Required => {
                Err(("auth.mode", "`required` needs `node_tls.mode = \"required\"`"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the servers' setting `allow_anonymous`, for which this struct has no room.
    #[doc(hidden)]
    pub fn validate_anonymous(&self, allow_anonymous: bool) -> Result<(), (&'static str, &'static str)> {
        if allow_anonymous && self.mode != AuthMode::Required {
            return Err((
                "allow_anonymous",
                "needs `auth.mode = \"required\"`; the other modes deny no client",
            ));
        }
        Ok(())
    }

    /// Returns the startup warning about `allow_anonymous`.
    #[doc(hidden)]
    pub fn anonymous_warning(allow_anonymous: bool) -> Option<String> {
        let text = "allow_anonymous is set, so anyone who reaches a client or API port can read, send and delete messages; \
                    see docs/operations/security.md";
        allow_anonymous.then(|| text.to_owned())
    }
}

/// Whether requests need credentials.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthMode {
    /// Credentials are ignored.
    #[default]
    Off,
    /// Denials are logged but not enforced.
    Permissive,
    /// Denials are enforced.
    Required,
}
