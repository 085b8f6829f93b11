//! The health checks behind `mqadmin status`, the probes, the console and the alerts.
//!
//! The checks of a Raft group are functions of a member's status. A node runs its own checks and reports the results.

use crate::cluster::{GetNameStatusResponse, GetStatusResponse, GroupStatus};

/// The start of `waiting_for` in the status of a witness that is low on space.
pub const WAITING_FOR_DISK: &str = "disk space";

/// A clock or a store time may differ by this much from the median of the voters' clocks.
pub const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// A condition that needs an operator. `docs/operations/monitoring.md` describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Serving,
    Peers,
    NameServers,
    Registration,
    Copies,
    Clock,
    StoreTime,
    Disk,
    WitnessDisk,
    Certificate,
    CertificateExpiry,
    CertificateFiles,
    CertificateNames,
    Connections,
    Limits,
    Cleaning,
    OrderedConsumers,
    MigrationPause,
    Migration,
    Tasks,
    AuxiliaryTasks,
}

impl Check {
    /// Every check, with its label in the metrics.
    pub const ALL: [(Self, &str); 21] = [
        (Self::Serving, "serving"),
        (Self::Peers, "peers"),
        (Self::NameServers, "name_servers"),
        (Self::Registration, "registration"),
        (Self::Copies, "copies"),
        (Self::Clock, "clock"),
        (Self::StoreTime, "store_time"),
        (Self::Disk, "disk"),
        (Self::WitnessDisk, "witness_disk"),
        (Self::Certificate, "certificate"),
        (Self::CertificateExpiry, "certificate_expiry"),
        (Self::CertificateFiles, "certificate_files"),
        (Self::CertificateNames, "certificate_names"),
        (Self::Connections, "connections"),
        (Self::Limits, "limits"),
        (Self::Cleaning, "cleaning"),
        (Self::OrderedConsumers, "ordered_consumers"),
        (Self::MigrationPause, "migration_pause"),
        (Self::Migration, "migration"),
        (Self::Tasks, "tasks"),
        (Self::AuxiliaryTasks, "auxiliary_tasks"),
    ];

    /// Returns whether the cluster counts as healthy although this check fails.
    #[must_use]
    pub fn is_warning(self) -> bool {
        matches!(
            self,
            Self::Copies
                | Self::Clock
                // A rolling upgrade waits for a healthy cluster, and the correction needs that upgrade.
                | Self::StoreTime
                | Self::CertificateExpiry
                | Self::CertificateFiles
                | Self::CertificateNames
                | Self::Connections
                | Self::Limits
                | Self::Cleaning
                | Self::OrderedConsumers
                | Self::MigrationPause
                | Self::AuxiliaryTasks
        )
    }

    /// Returns a failure of this check.
    #[must_use]
    pub fn because(self, text: impl Into<String>) -> Finding {
        Finding { check: self, text: text.into() }
    }
}

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub check: Check,
    pub text: String,
}

impl Finding {
    /// Names the Raft group in a finding of one of its tasks.
    #[must_use]
    pub fn in_group(self, group: &str) -> Self {
        self.check.because(format!("{group} has {}", self.text))
    }
}

/// Returns the `warnings` and the `failures` of a status response.
#[must_use]
pub fn warnings_and_failures(findings: &[Finding]) -> [Vec<String>; 2] {
    [true, false].map(|is_warning| {
        let selected = findings.iter().filter(|finding| finding.check.is_warning() == is_warning);
        selected.map(|finding| finding.text.clone()).collect()
    })
}

/// Checks a member. Each text follows the member's name. An unreachable peer is left out unless `peer_name` names it.
pub fn of_member(
    status: &GroupStatus,
    is_voter: bool,
    peer_name: impl Fn(u64) -> Option<String>,
) -> Vec<Finding> {
    let GroupStatus { state, waiting_for, unavailable, name_server_error, registration_error, .. } = status;
    let obstacle = match state.as_str() {
        "stopped" if waiting_for.is_empty() => Some("is stopped".to_owned()),
        "stopped" => Some(format!("is stopped: {waiting_for}")),
        _ if !waiting_for.is_empty() => Some(format!("is waiting for {waiting_for}")),
        _ if !unavailable.is_empty() => Some(format!("is not ready: {unavailable}")),
        "leader" | "follower" => None,
        "learner" if !is_voter => None,
        _ => Some(format!("is {state}")),
    };
    let check = if waiting_for.starts_with(WAITING_FOR_DISK) { Check::WitnessDisk } else { Check::Serving };
    let mut findings = Vec::from_iter(obstacle.map(|text| check.because(text)));
    findings.extend(status.unreachable.iter().filter_map(|peer| {
        Some(Check::Peers.because(format!("cannot reach {}: {}", peer_name(peer.node_id)?, peer.reason)))
    }));
    if !name_server_error.is_empty() {
        findings
            .push(Check::NameServers.because(format!("cannot reach the name servers: {name_server_error}")));
    }
    if !registration_error.is_empty() {
        findings
            .push(Check::Registration.because(format!("cannot register the group: {registration_error}")));
    }
    findings
}

/// Checks the membership of a group.
#[must_use]
pub fn of_membership(status: &GroupStatus) -> Option<Finding> {
    let voters: Vec<_> = status.data_members().filter(|member| member.voter).collect();
    let [only] = voters[..] else { return None };
    Some(
        Check::Copies
            .because(format!("{} has the only copy, so the loss of its disk loses the data", only.node)),
    )
}

/// Checks the clock of a member, which is `offset_ms` ahead of those of the other voters of its broker group.
#[must_use]
pub fn of_clock(group: &str, node: &str, offset_ms: i64) -> Option<Finding> {
    let (skew_ms, direction) = (offset_ms.unsigned_abs(), if offset_ms > 0 { "ahead of" } else { "behind" });
    (skew_ms > CLOCK_SKEW_MS_MAX).then(|| {
        Check::Clock.because(format!(
            "the clock of {node} is {} {direction} the other voters of {group}; check NTP on that host before a second \
             clock goes wrong",
            rounded(skew_ms)
        ))
    })
}

/// Checks the store time of a broker group, which is `ahead_ms` ahead of its voters' clocks.
#[must_use]
pub fn of_store_time(group: &str, ahead_ms: u64) -> Option<Finding> {
    (ahead_ms > CLOCK_SKEW_MS_MAX).then(|| {
        Check::StoreTime.because(format!(
            "the store time of {group} is {} ahead of its voters' clocks, so messages do not expire and searches by time \
             fail; set those clocks if they are behind, and otherwise run `mqadmin broker-group correct-time {group}`",
            rounded(ahead_ms)
        ))
    })
}

/// Formats a duration in the largest unit of which it has at least two.
fn rounded(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min")];
    let (unit_ms, unit) = units.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms).unwrap_or((1_000, "s"));
    format!("{} {unit}", ms.saturating_add(unit_ms / 2) / unit_ms)
}

/// Converts the status of a name server to the form of a broker's.
#[must_use]
pub fn node_status(response: GetNameStatusResponse) -> GetStatusResponse {
    let GetNameStatusResponse { node, group, warnings, failures, disk_used_percent, result: _ } = response;
    let groups = Vec::from_iter(group);
    GetStatusResponse { node, groups, warnings, failures, disk_used_percent, ..Default::default() }
}
