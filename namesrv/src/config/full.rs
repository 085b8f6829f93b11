//! All settings of `mqnamesrv`. Programs construct [`Config`] field by field, so it cannot gain one.

use std::path::PathBuf;

use mq_auth::AuthSection;
use mq_node::tls::{NodeTlsSection, TlsSection};
use serde::{Deserialize, Serialize};

use super::{BrokerSection, Config, Limits, LogSection, LoggingSection, NameSection, TimersSection};

/// Takes the fields of `Config`. Serde's `flatten` would hide the keys from the loader.
macro_rules! full_config {
    ($($field:ident: $type:ty,)*) => {
        /// The settings of [`Config`], and those that were added later.
        #[derive(Debug, Clone, Deserialize, Serialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct FullConfig {
            $($field: $type,)*
            pub(crate) allow_anonymous: bool,
        }

        impl From<Config> for FullConfig {
            fn from(config: Config) -> Self {
                Self { $($field: config.$field,)* allow_anonymous: false }
            }
        }

        impl FullConfig {
            /// Returns the settings that [`Config`] has.
            #[must_use]
            pub fn base(&self) -> Config {
                let all = self.clone();
                Config { $($field: all.$field,)* }
            }
        }
    };
}

full_config! {
    cluster: String,
    node: String,
    data: PathBuf,
    api_listen: String,
    raft_listen: String,
    metrics_listen: String,
    join: bool,
    name: NameSection,
    broker: BrokerSection,
    timers: TimersSection,
    limits: Limits,
    log: LogSection,
    tls: TlsSection,
    auth: AuthSection,
    node_tls: NodeTlsSection,
    logging: LoggingSection,
}

impl Default for FullConfig {
    fn default() -> Self {
        Config::default().into()
    }
}
