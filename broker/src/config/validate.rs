//! Validation of the broker's settings.

use mq_protocol::internal::{BODY_BYTES_LIMIT_MAX, RETENTION_S_MAX};
use mq_protocol::message::record::PROPERTIES_LIMIT;
use mq_runtime::host_port;

use super::{
    BrokerConfig, ConfigError, ConsumeSection, DiskSection, GroupSection, LimitsSection, LogSection,
    RetentionSection, WhenFull,
};

pub(super) fn invalid(key: impl Into<String>, problem: impl Into<String>) -> ConfigError {
    ConfigError { key: key.into(), problem: problem.into() }
}

impl BrokerConfig {
    /// Checks every setting that can be checked without opening files or ports.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check_name("cluster", &self.cluster)?;
        check_name("node", &self.node)?;
        if self.data.as_os_str().is_empty() {
            return Err(invalid("data", "is not set; specify the data directory"));
        }
        let is_ipv6 = |host: &str| host.starts_with('[') && host_port::is_host(host);
        if self
            .advertise
            .as_ref()
            .is_some_and(|host| host.is_empty() || (host.contains(':') && !is_ipv6(host)))
        {
            return Err(invalid(
                "advertise",
                "must be a host name, an IPv4 address or an IPv6 address in brackets, without a port",
            ));
        }
        for (key, address) in self.listen_addresses() {
            check_address(key, address)?;
        }
        self.validate_name_servers()?;
        self.validate_groups()?;
        self.log.validate()?;
        self.disk.validate()?;
        self.validate_retention()?;
        validate_consume(&self.consume)?;
        self.tls.validate().map_err(|(key, problem)| invalid(key, problem))?;
        self.auth.validate(self.node_tls.mode).map_err(|(key, problem)| invalid(key, problem))?;
        self.auth.validate_anonymous(self.allow_anonymous).map_err(|(key, problem)| invalid(key, problem))?;
        if self.auth.public_routes {
            return Err(invalid("auth.public_routes", "applies only to name servers"));
        }
        if self.auth.mode != super::AuthMode::Off && self.name.members.is_empty() {
            return Err(invalid(
                "auth.mode",
                "needs `name.members`, because the name servers store the users",
            ));
        }
        self.node_tls.validate().map_err(|(key, problem)| invalid(key, problem))?;
        self.validate_remoting()?;
        self.validate_limits()
    }

    /// Checks the limits and the other settings for clients that can change at run time.
    pub(crate) fn validate_limits(&self) -> Result<(), ConfigError> {
        in_range(
            "default_topic_queues",
            self.default_topic_queues.into(),
            1,
            crate::state::MAX_QUEUES.into(),
        )?;
        in_range("permission", self.permission.into(), 0, 7)?;
        self.limits.validate()?;
        self.validate_delay_levels()
    }

    pub(super) fn listen_addresses(&self) -> [(&'static str, &str); 5] {
        [
            ("client_listen", &self.client_listen),
            ("api_listen", &self.api_listen),
            ("raft_listen", &self.raft_listen),
            ("metrics_listen", &self.metrics_listen),
            ("admin_listen", &self.admin_listen),
        ]
    }

    /// One usable address is enough to register, so a malformed host next to it only causes a warning.
    fn validate_name_servers(&self) -> Result<(), ConfigError> {
        let any_usable = self.name.members.iter().any(|member| host_port::check(member).is_ok());
        for (index, member) in self.name.members.iter().enumerate() {
            let has_port = member.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            if !(any_usable && has_port) {
                check_address(&format!("name.members[{index}]"), member)?;
            }
        }
        Ok(())
    }

    fn validate_groups(&self) -> Result<(), ConfigError> {
        if self.broker.group.is_empty() && !self.is_gateway() {
            let problem =
                "is empty; a broker must belong to at least one group, or be a gateway with `remoting.port`";
            return Err(invalid("broker.group", problem));
        }
        GroupSection::validate_all(&self.broker.group, &self.node, self.join)
            .map_err(|(key, problem)| invalid(key, problem))
    }
}

impl LogSection {
    fn validate(&self) -> Result<(), ConfigError> {
        in_range("log.frame_limit", self.frame_limit.into(), 16 << 10, 8 << 20)?;
        in_range("log.snapshot_bytes_per_second", self.snapshot_bytes_per_second, 64 << 10, 16 << 30)?;
        in_range("log.segment_size", self.segment_size, 64 << 10, 8 << 30)?;
        if !self.segment_size.is_multiple_of(4_096) {
            return Err(invalid(
                "log.segment_size",
                format!("{} is not a multiple of 4096", self.segment_size),
            ));
        }
        if self.segment_size < 2 * u64::from(self.frame_limit) {
            let problem =
                format!("{} is less than twice log.frame_limit ({})", self.segment_size, self.frame_limit);
            return Err(invalid("log.segment_size", problem));
        }
        Ok(())
    }
}

impl DiskSection {
    fn validate(&self) -> Result<(), ConfigError> {
        let Self { clean_percent, clean_forcibly_percent, refuse_percent, headroom_bytes } = self;
        in_range("disk.clean_percent", *clean_percent, 1, 99)?;
        in_range("disk.clean_forcibly_percent", *clean_forcibly_percent, 1, 99)?;
        in_range("disk.refuse_percent", *refuse_percent, 1, 99)?;
        in_range("disk.headroom_bytes", *headroom_bytes, 0, 16 << 30)
    }
}

impl BrokerConfig {
    pub(super) fn validate_retention(&self) -> Result<(), ConfigError> {
        in_range("dead_letter_reserved_s", self.dead_letter_reserved_s, 0, RETENTION_S_MAX)?;
        self.retention.validate(self.log.segment_size)
    }
}

impl RetentionSection {
    fn validate(&self, segment_size: u64) -> Result<(), ConfigError> {
        let Self {
            file_reserved_s,
            delete_when,
            log_bytes_max,
            clean_interval_ms,
            wait_for_member_s,
            when_full: WhenFull::Refuse | WhenFull::Delete,
        } = self;
        in_range("retention.file_reserved_s", *file_reserved_s, 1, RETENTION_S_MAX)?;
        for hour in delete_when {
            in_range("retention.delete_when", (*hour).into(), 0, 23)?;
        }
        if *log_bytes_max != 0 {
            in_range("retention.log_bytes_max", *log_bytes_max, 3 * segment_size, u64::MAX)?;
        }
        in_range("retention.clean_interval_ms", *clean_interval_ms, 100, 600_000)?;
        in_range("retention.wait_for_member_s", *wait_for_member_s, 0, 2_592_000)
    }
}

fn validate_consume(consume: &ConsumeSection) -> Result<(), ConfigError> {
    let ConsumeSection {
        renewed_invisible_ms,
        renew_step_ms,
        renew_ahead_ms,
        client_silence_ms,
        renew_ms_max,
        unwanted_retry_ms,
    } = consume;
    in_range("consume.renewed_invisible_ms", *renewed_invisible_ms, 500, 600_000)?;
    in_range("consume.renew_step_ms", *renew_step_ms, 500, 600_000)?;
    in_range("consume.renew_ahead_ms", *renew_ahead_ms, 200, renew_step_ms / 2)?;
    in_range("consume.client_silence_ms", *client_silence_ms, 500, 600_000)?;
    in_range("consume.renew_ms_max", *renew_ms_max, 1_000, 12 * 3_600_000)?;
    in_range("consume.unwanted_retry_ms", *unwanted_retry_ms, 1_000, 12 * 3_600_000)
}

impl LimitsSection {
    fn validate(&self) -> Result<(), ConfigError> {
        in_range("limits.body_bytes_max", self.body_bytes_max.into(), 1, BODY_BYTES_LIMIT_MAX as u64)?;
        in_range(
            "limits.properties_bytes_max",
            self.properties_bytes_max.into(),
            1,
            PROPERTIES_LIMIT as u64,
        )?;
        in_range(
            "limits.properties_count_max",
            self.properties_count_max.into(),
            1,
            Self::PROPERTIES_COUNT_LIMIT.into(),
        )?;
        in_range("limits.pull_batch_max", self.pull_batch_max.into(), 1, Self::RECEIVE_BATCH_LIMIT.into())?;
        in_range("limits.pull_bytes_max", self.pull_bytes_max.into(), 1, 4 << 20)?;
        in_range(
            "limits.receive_batch_max",
            self.receive_batch_max.into(),
            1,
            Self::RECEIVE_BATCH_LIMIT.into(),
        )?;
        in_range("limits.poll_ms_max", self.poll_ms_max, 100, 60_000)?;
        in_range("limits.invisible_ms_max", self.invisible_ms_max, 1_000, 7 * 86_400_000)?;
        in_range("limits.invisible_ms_min", self.invisible_ms_min, 1, self.invisible_ms_max)?;
        in_range("limits.in_flight_bytes_max", self.in_flight_bytes_max, 1 << 20, 4 << 30)?;
        in_range("limits.unflushed_bytes_max", self.unflushed_bytes_max, 1 << 20, 4 << 30)?;
        in_range("limits.apply_lag_max", self.apply_lag_max, 16, 65_536)?;
        in_range("limits.follower_bytes_max", self.follower_bytes_max, 1 << 20, 1 << 30)?;
        in_range("limits.queue_files_max", self.queue_files_max.into(), 16, 65_536)?;
        in_range("limits.segment_files_max", self.segment_files_max.into(), 16, 65_536)?;
        if self.open_files_max != 0 {
            in_range("limits.open_files_max", self.open_files_max, 512, 1 << 30)?;
        }
        in_range("limits.unread_bytes_max", self.unread_bytes_max, 32 << 20, 64 << 30)?;
        in_range("limits.waiting_receives_max", self.waiting_receives_max.into(), 1, 1_000_000)?;
        in_range("limits.connections_max", self.connections_max.into(), 1, 1_000_000)?;
        in_range("limits.clients_max", self.clients_max.into(), 1, 1_000_000)?;
        in_range("limits.metric_names_max", self.metric_names_max.into(), 0, 1_000_000)?;
        in_range("limits.leader_wait_ms_max", self.leader_wait_ms_max, 0, 10_000)?;
        in_range("limits.commit_wait_ms_max", self.commit_wait_ms_max, 100, 60_000)?;
        in_range("limits.delay_ms_max", self.delay_ms_max, 1_000, mq_protocol::internal::DELAY_MS_LIMIT_MAX)?;
        in_range("limits.transaction_check_after_ms", self.transaction_check_after_ms, 100, 3_600_000)?;
        in_range("limits.transaction_check_interval_ms", self.transaction_check_interval_ms, 100, 3_600_000)?;
        in_range("limits.transaction_checks_max", self.transaction_checks_max.into(), 1, 1_000)?;
        in_range("limits.transaction_age_ms_max", self.transaction_age_ms_max, 1_000, 31_536_000_000)?;
        if self.in_flight_bytes_max < 2 * u64::from(self.body_bytes_max) {
            let problem = format!(
                "{} is less than twice limits.body_bytes_max ({})",
                self.in_flight_bytes_max, self.body_bytes_max
            );
            return Err(invalid("limits.in_flight_bytes_max", problem));
        }
        Ok(())
    }
}

pub(super) fn in_range(key: &str, value: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    mq_runtime::config_file::in_range(value, min, max).map_err(|problem| invalid(key, problem))
}

pub(super) fn check_name(key: &str, name: &str) -> Result<(), ConfigError> {
    GroupSection::check_name(name).map_err(|problem| invalid(key, problem))
}

pub(super) fn check_address(key: &str, address: &str) -> Result<(), ConfigError> {
    host_port::check(address).map_err(|problem| invalid(key, problem))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{BrokerSection, MemberSection};
    use crate::tls::{TlsMode, TlsSection};

    fn valid_config() -> BrokerConfig {
        let member = |n: u16| MemberSection {
            node: format!("b{n}"),
            raft: format!("127.0.0.1:{}", 10912 + n),
            api: format!("127.0.0.1:{}", 20911 + n),
            client: format!("127.0.0.1:{}", 8081 + n),
        };
        let group = GroupSection { name: "broker-a".into(), members: (1..=3).map(member).collect() };
        BrokerConfig {
            cluster: "c".into(),
            node: "b2".into(),
            data: "/tmp/x".into(),
            broker: BrokerSection { group: vec![group] },
            ..BrokerConfig::default()
        }
    }

    fn problem(change: impl FnOnce(&mut BrokerConfig)) -> String {
        let mut config = valid_config();
        change(&mut config);
        config.validate().expect_err("must be rejected").to_string()
    }

    #[test]
    fn defaults_are_valid() {
        assert_eq!(valid_config().validate(), Ok(()));
        assert_eq!(BrokerConfig { advertise: Some("[fd00::1]".into()), ..valid_config() }.validate(), Ok(()));
    }

    #[test]
    fn errors_name_key_value_and_range() {
        let text = problem(|c| c.limits.body_bytes_max = 0);
        assert_eq!(text, "setting `limits.body_bytes_max`: 0 is out of range; expected 1 to 8388608");
        assert!(problem(|c| c.node = "b9".into()).contains("`b9` is not among [b1, b2, b3]"));
        assert!(problem(|c| c.cluster = "../x".into()).contains("`../x` is not a valid name"));
        assert!(problem(|c| c.api_listen = "nowhere".into()).contains("`nowhere`"));
        assert!(problem(|c| c.broker.group[0].members[1].raft = "b1".into()).contains("members[1].raft"));
        assert!(problem(|c| c.broker.group.clear()).contains("broker.group"));
        assert!(problem(|c| c.log.segment_size = 1 << 20).contains("less than twice log.frame_limit"));
        let text = problem(|c| c.disk.refuse_percent = 250);
        assert_eq!(text, "setting `disk.refuse_percent`: 250 is out of range; expected 1 to 99");
        assert!(problem(|c| c.retention.delete_when = vec![4, 24]).contains("retention.delete_when`: 24"));
        assert!(problem(|c| c.retention.file_reserved_s = 0).contains("retention.file_reserved_s`: 0"));
        assert!(problem(|c| c.retention.log_bytes_max = 1 << 30).contains("expected 3221225472 to"));
        let certificate = || Some("a.pem".into());
        assert!(problem(|c| c.tls.certificate = certificate()).contains("tls.key`: is not set"));
        assert!(problem(|c| c.tls.mode = TlsMode::Required).contains("tls.certificate`: is not set"));
        let off = |c: &mut BrokerConfig| {
            c.tls = TlsSection { mode: TlsMode::Off, certificate: certificate(), key: certificate() };
        };
        assert!(problem(off).contains("uses no certificate"));
        assert!(problem(|c| c.name.members = vec![":1".into()]).contains("name.members[0]"));
    }
}
