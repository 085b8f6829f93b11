//! The `[console]` settings.

use serde::{Deserialize, Serialize};

/// `[console]`: the web console on `admin_listen`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConsoleSection {
    /// Serve the web console. While `auth.mode` is `off`, anyone who reaches `admin_listen` can read and send
    /// messages through it. Default false.
    pub enabled: bool,
    /// Further host names under which the console may be opened while `auth.mode` is `off`. IP addresses, `localhost`
    /// and this node's own host names are always accepted. Default: none.
    pub hosts: Vec<String>,
}
