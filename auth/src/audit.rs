//! The audit log: lines with the tracing target `audit`. Text from clients is always quoted.

mod fields;

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::field::display;

pub(crate) use self::fields::fields;
use crate::caller::Identity;
use crate::{Caller, Denial, DenialKind};

/// A denial of the same operation to the same user and host is logged once in this time.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of denials that are logged per window, and of those per host.
const LINES_MAX: usize = 200;
const LINES_PER_HOST_MAX: usize = 50;
/// The description of a change is truncated to this many bytes.
const DETAILS_MAX: usize = 256 << 10;

/// An administrative change in progress. It is logged when dropped, so also if the client goes away.
#[derive(Debug)]
pub struct AuditedChange {
    caller: Caller,
    operation: &'static str,
    details: String,
    result: String,
}

impl AuditedChange {
    /// Begins an entry. `details` must not contain a secret.
    pub fn new(caller: Caller, operation: &'static str, mut details: String) -> Self {
        if details.len() > DETAILS_MAX {
            details.truncate(details.floor_char_boundary(DETAILS_MAX));
            details.push_str(" (truncated)");
        }
        Self { caller, operation, details, result: "unknown".to_owned() }
    }

    /// Logs the change with the code of its response. The message is left out, since it may quote the request.
    pub fn finish(mut self, is_ok: bool, code: impl std::fmt::Display) {
        self.result = if is_ok { "ok".to_owned() } else { format!("error {code}") };
    }
}

impl Drop for AuditedChange {
    fn drop(&mut self) {
        let Self { caller, operation, details, result } = self;
        let (user, address) = (caller.proven_name(), caller.address.map(display));
        let claimed_user = Some(caller.name()).filter(|name| *name != user);
        tracing::info!(target: "audit", user, address, operation, result, request = details, claimed_user, "change");
    }
}

/// Logs denials at a limited rate.
#[derive(Debug, Default)]
pub(crate) struct DenialLog(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    started: Option<Instant>,
    logged: HashSet<(Option<IpAddr>, String, String)>,
    suppressed: u64,
}

impl Window {
    /// Returns the number of denials that were suppressed since the last line, or `None` to suppress this one.
    fn admit(&mut self, host: Option<IpAddr>, user: &str, operation: &str, now: Instant) -> Option<u64> {
        if self.started.is_none_or(|started| now - started >= WINDOW) {
            self.started = Some(now);
            self.logged.clear();
        }
        let has_room = self.logged.len() < LINES_MAX
            && self.logged.iter().filter(|(other, ..)| *other == host).count() < LINES_PER_HOST_MAX;
        if has_room && self.logged.insert((host, user.to_owned(), operation.to_owned())) {
            return Some(std::mem::take(&mut self.suppressed));
        }
        self.suppressed += 1;
        None
    }
}

impl DenialLog {
    pub(crate) fn record(&self, caller: &Caller, operation: &str, denial: &Denial, enforced: bool) {
        let (user, host) = (caller.name(), caller.address.map(|address| address.ip()));
        let Some(suppressed) = self.0.lock().admit(host, user, operation, Instant::now()) else { return };
        let reason = match &caller.identity {
            Identity::Unverified { reason, .. } if denial.kind == DenialKind::Unauthenticated => reason,
            Identity::User(account) if account.disabled => "the user is disabled",
            _ => denial.message.as_str(),
        };
        let address = caller.address.map(display);
        let event = if denial.kind == DenialKind::Unavailable { "not checked" } else { "denied" };
        tracing::warn!(target: "audit", user, address, operation, reason, enforced, suppressed, "{event}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_denials_are_counted_and_one_host_cannot_hide_another() {
        let (mut window, start) = (Window::default(), Instant::now());
        let [noisy, quiet] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(|octets| Some(IpAddr::from(octets)));
        let logged = (0..1_000).filter_map(|user| window.admit(noisy, &user.to_string(), "Send", start));
        assert_eq!(logged.count(), LINES_PER_HOST_MAX);
        assert_eq!(window.admit(quiet, "a", "Send", start), Some(950));
        assert_eq!(window.admit(quiet, "a", "Send", start + WINDOW / 2), None);
        assert_eq!(window.admit(quiet, "a", "Send", start + WINDOW), Some(1));
    }
}
