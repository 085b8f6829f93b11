//! Checks the queue locks of remoting consumers.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `two-holders` | a queue is not granted while another client holds it |
//! | `lock-lost` | a holder can renew its lock |
//! | `lock-stuck` | a released or expired lock can be taken |
//!
//! A client certainly holds a lock from the grant until it begins to release it, or until the lease can have ended.
//! It may hold one from the start of its request until a release has succeeded, or until the lease must have ended.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{effective, end, nanos};
use crate::checker::{Anomaly, Findings, coverage};
use crate::history::consumers::{ConsumerOp, EXPIRY_TESTED_FROM, LATE_REQUEST, LOCK_LEASE};
use crate::history::{History, Operation, Outcome, queues};

/// Clocks of different machines run at slightly different speeds.
const SLACK_NS: u64 = nanos(Duration::from_millis(500));
/// How long a broker keeps the grant of a slow request for its retry.
const LATE_GRANT: Duration = Duration::from_secs(15);
const REJECTIONS_MIN: usize = 10;

/// A lock request for one queue that may have taken effect.
struct Request<'a> {
    op: &'a Operation,
    client: &'a str,
    /// Absent if the outcome is unknown.
    granted: Option<bool>,
}

/// The requests for the lock of one consumer group and queue, in invocation order.
#[derive(Default)]
struct Lock<'a> {
    requests: Vec<Request<'a>>,
    releases: BTreeMap<&'a str, Vec<&'a Operation>>,
}

pub(super) fn check(history: &History, operations: &[Operation]) -> Findings {
    let time_of = |phase| coverage::time_of(&history.records, phase);
    let (heal, recovered) = (time_of("heal").unwrap_or(u64::MAX), time_of("final").unwrap_or(u64::MAX));
    let mut grants = vec![0; history.header.broker_groups.len()];
    let (mut anomalies, mut rejections, mut expired) = (Vec::new(), 0, 0);
    for ((group, queue), lock) in locks(operations) {
        let in_main = |granted| lock.responses(granted).filter(|request| request.op.start < heal).count();
        if let Some(grants) = grants.get_mut(queues::broker_group(queue)) {
            *grants += in_main(true);
        }
        rejections += in_main(false);
        expired += lock.expiries();
        let found = lock.exclusion().into_iter().chain(lock.stuck(recovered));
        anomalies.extend(
            found.map(|found| Anomaly { text: format!("{group}, queue {queue}: {}", found.text), ..found }),
        );
    }
    let mut findings = Findings { anomalies, ..coverage::stored(history, "locks", &grants) };
    findings.require("rejected lock requests", rejections, REJECTIONS_MIN);
    let main = time_of("heal").zip(time_of("main")).map_or(0, |(heal, main)| heal.saturating_sub(main));
    let least = if main >= nanos(EXPIRY_TESTED_FROM) { grants.len().max(1) } else { 0 };
    findings.require("expired locks taken over", expired, least);
    findings
}

fn locks(operations: &[Operation]) -> BTreeMap<(&str, u32), Lock<'_>> {
    let mut found: BTreeMap<_, Lock<'_>> = BTreeMap::new();
    for (op, values) in effective(operations) {
        let (ConsumerOp::Lock(locks) | ConsumerOp::Unlock(locks)) = values else { continue };
        for queue in &locks.queues {
            let lock = found.entry((locks.group.as_str(), *queue)).or_default();
            if let ConsumerOp::Lock(_) = values {
                let granted = (op.outcome == Outcome::Ok).then(|| locks.granted.contains(queue));
                lock.requests.push(Request { op, client: &locks.client, granted });
            } else {
                lock.releases.entry(&locks.client).or_default().push(op);
            }
        }
    }
    found
}

impl<'a> Lock<'a> {
    fn responses(&self, granted: bool) -> impl Iterator<Item = &Request<'a>> {
        self.requests.iter().filter(move |request| request.granted == Some(granted))
    }

    /// Returns the releases that a client began at or after `time`.
    fn releases_from(&self, client: &str, time: u64) -> &[&'a Operation] {
        let releases = self.releases.get(client).map_or(&[][..], Vec::as_slice);
        &releases[releases.partition_point(|release| release.start < time)..]
    }

    /// Returns the time until which a granted lock is certainly held. The broker ignores earlier releases that
    /// arrive late. A retry can get the grant of a request that had timed out, whose lease began earlier.
    fn held_until(&self, grant: &Request<'_>) -> u64 {
        let earlier =
            &self.requests[..self.requests.partition_point(|other| other.op.start < grant.op.start)];
        let recent =
            earlier.iter().rev().take_while(|other| grant.op.start - other.op.start < nanos(LATE_GRANT));
        let attempts = recent.filter(|other| other.client == grant.client && other.granted.is_none());
        let renewed = attempts.map(|attempt| attempt.op.start).fold(grant.op.start, u64::min);
        let released = self.releases_from(grant.client, grant.op.start).first();
        (renewed + nanos(LOCK_LEASE) - SLACK_NS).min(released.map_or(u64::MAX, |release| release.start))
    }

    /// Returns the time by which a lock from this request is certainly gone. Lease time may stand still until
    /// the cluster has `recovered`.
    fn gone_by(&self, request: &Request<'_>, recovered: u64) -> u64 {
        let applied = match request.granted {
            Some(_) => end(request.op),
            None => end(request.op).max(recovered).saturating_add(nanos(LATE_REQUEST)),
        };
        let released =
            self.releases_from(request.client, applied).iter().find(|op| op.outcome == Outcome::Ok);
        let expired = applied.max(recovered).saturating_add(nanos(LOCK_LEASE) + nanos(LATE_REQUEST));
        expired.min(released.map_or(u64::MAX, |release| end(release)))
    }

    /// Finds the first response that contradicts a lock that is certainly held.
    fn exclusion(&self) -> Option<Anomaly> {
        let mut responses: Vec<_> = self.responses(true).chain(self.responses(false)).collect();
        responses.sort_by_key(|request| request.op.end);
        let mut holder: Option<(&Request<'_>, u64)> = None;
        for request in responses {
            let (client, is_granted) = (request.client, request.granted == Some(true));
            if let Some((held, _)) = holder.filter(|(_, until)| end(request.op) < *until) {
                let records = [held.op.invoked, request.op.invoked];
                if is_granted && held.client != client {
                    let text = format!("{client} got the lock while {} held it", held.client);
                    return Some(Anomaly::new("two-holders", text, records));
                }
                if !is_granted && held.client == client {
                    return Some(Anomaly::new(
                        "lock-lost",
                        format!("{client} could not renew its lock"),
                        records,
                    ));
                }
            }
            if is_granted {
                holder = Some((request, self.held_until(request)));
            }
        }
        None
    }

    /// Finds the first rejection at a time when no other client can have held the lock.
    fn stuck(&self, recovered: u64) -> Option<Anomaly> {
        let mut rejections: Vec<_> = self.responses(false).collect();
        rejections.sort_by_key(|request| request.op.end);
        let mut claims = self.requests.iter().filter(|request| request.granted != Some(false)).peekable();
        let mut gone: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        rejections.into_iter().find_map(|rejection| {
            while let Some(claim) = claims.next_if(|claim| claim.op.start <= end(rejection.op)) {
                let latest = gone.entry(claim.client).or_default();
                *latest = (self.gone_by(claim, recovered), claim.op.invoked).max(*latest);
            }
            let last =
                gone.iter().filter(|(client, _)| **client != rejection.client).map(|(_, last)| *last).max();
            last.is_none_or(|(gone_by, _)| gone_by < rejection.op.start).then(|| {
                let text = format!("{} was denied a lock that nobody else held", rejection.client);
                let records = last.map(|(_, index)| index).into_iter().chain([rejection.op.invoked]);
                Anomaly::new("lock-stuck", text, Vec::from_iter(records))
            })
        })
    }

    /// Counts the grants that follow one to another client that never released it.
    fn expiries(&self) -> usize {
        let grants: Vec<_> = self.responses(true).collect();
        let is_expiry = |pair: &&[&Request<'_>]| {
            pair[0].client != pair[1].client
                && self.releases_from(pair[0].client, pair[0].op.start).is_empty()
        };
        grants.windows(2).filter(is_expiry).count()
    }
}
