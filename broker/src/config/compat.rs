//! The settings types that programs may construct field by field, and that therefore never gain a field.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{
    AuthSection, BrokerConfig, BrokerSection, ConfigError, ConsoleSection, ConsumeSection, DiskSection,
    LimitsSection, LogSection, LoggingSection, NameSection, RemotingSection, RetentionSection, TimersSection,
};
use crate::Broker;
use crate::tls::{NodeTlsSection, TlsSection};

/// Drops the fields that `T` lacks. It is not `From`, so that no setting is lost by accident.
trait Narrow<T> {
    fn narrow(self) -> T;
}

impl<T> Narrow<T> for T {
    fn narrow(self) -> T {
        self
    }
}

/// Declares a struct with some of the fields of `$full`, and the conversions between the two.
macro_rules! subset {
    ($(#[$doc:meta])* $name:ident of $full:ident { $($field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Deserialize, Serialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct $name {
            $(
                #[doc = concat!("See [`", stringify!($full), "::", stringify!($field), "`].")]
                pub $field: $type,
            )*
        }

        impl Narrow<$name> for $full {
            fn narrow(self) -> $name {
                $name { $($field: self.$field.narrow(),)* }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                $full::default().narrow()
            }
        }

        /// Gives the other settings their defaults.
        impl From<$name> for $full {
            fn from(subset: $name) -> Self {
                Self { $($field: subset.$field.into(),)* ..Self::default() }
            }
        }
    };
}

subset! {
    /// The settings of [`BrokerConfig`] that release 0.1.1 has.
    Config of BrokerConfig {
        cluster: String,
        node: String,
        data: PathBuf,
        advertise: Option<String>,
        client_listen: String,
        api_listen: String,
        raft_listen: String,
        metrics_listen: String,
        admin_listen: String,
        auto_create_topics: bool,
        auto_create_groups: bool,
        join: bool,
        balance_leaders: bool,
        name: NameSection,
        broker: BrokerSection,
        timers: TimersSection,
        limits: Limits,
        log: LogSection,
        disk: DiskSection,
        retention: RetentionSection,
        tls: TlsSection,
        auth: AuthSection,
        console: ConsoleSection,
        node_tls: NodeTlsSection,
        consume: ConsumeSection,
        remoting: RemotingSection,
        logging: LoggingSection,
    }
}

subset! {
    /// The settings of [`LimitsSection`] that release 0.1.1 has.
    Limits of LimitsSection {
        body_bytes_max: u32,
        properties_bytes_max: u32,
        properties_count_max: u32,
        receive_batch_max: u32,
        poll_ms_max: u64,
        invisible_ms_min: u64,
        invisible_ms_max: u64,
        in_flight_bytes_max: u64,
        unflushed_bytes_max: u64,
        apply_lag_max: u64,
        follower_bytes_max: u64,
        queue_files_max: u32,
        segment_files_max: u32,
        open_files_max: u64,
        waiting_receives_max: u32,
        unread_bytes_max: u64,
        connections_max: u32,
        clients_max: u32,
        leader_wait_ms_max: u64,
        commit_wait_ms_max: u64,
        delay_ms_max: u64,
        transaction_check_after_ms: u64,
        transaction_check_interval_ms: u64,
        transaction_checks_max: u32,
        transaction_age_ms_max: u64,
    }
}

impl Config {
    /// Drops the settings that this type lacks.
    #[doc(hidden)]
    #[must_use]
    pub fn subset_of(full: BrokerConfig) -> Self {
        full.narrow()
    }

    pub(crate) fn to_full(&self) -> BrokerConfig {
        self.clone().into()
    }

    /// See [`BrokerConfig::validate`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.to_full().validate()
    }

    /// See [`BrokerConfig::is_gateway`].
    #[must_use]
    pub fn is_gateway(&self) -> bool {
        self.to_full().is_gateway()
    }

    /// See [`BrokerConfig::warnings`].
    #[must_use]
    pub fn warnings(&self, namesrv_addr: &str) -> Vec<String> {
        self.to_full().warnings(namesrv_addr)
    }

    /// See [`BrokerConfig::security_warnings`].
    #[must_use]
    pub fn security_warnings(&self) -> Vec<String> {
        self.to_full().security_warnings()
    }

    /// See [`BrokerConfig::membership_warnings`].
    #[must_use]
    pub fn membership_warnings(&self, broker: &Broker) -> Vec<String> {
        self.to_full().membership_warnings(broker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_keeps_the_values_and_adds_defaults() {
        let limits = Limits { body_bytes_max: 7, ..Limits::default() };
        let full = Config { node: "b1".into(), limits, ..Config::default() }.to_full();
        assert_eq!((full.node.as_str(), full.limits.body_bytes_max), ("b1", 7));
        assert_eq!((full.permission, full.limits.pull_batch_max), (6, 32));
    }
}
