//! Logs, counts and reports the limits that this process reaches. `docs/operations/sizing.md` lists them.

use std::fmt::{self, Display};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use mq_protocol::health::{Check, Finding};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;

/// The check fails for this long after a limit was reached.
const REPORTED_FOR: Duration = Duration::from_secs(300);
const LOG_INTERVAL: Duration = Duration::from_secs(30);

macro_rules! limits {
    ($($variant:ident = $name:literal, $remedy:literal;)+) => {
        /// A limit on what all clients of a server use together.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Limit {
            $(#[doc = $name] $variant,)+
        }

        /// The label and the remedy of each limit.
        const ALL: &[(&str, &str)] = &[$(($name, $remedy)),+];
    };
}

limits! {
    PendingSends = "pending_sends", "set a quota for that topic, or add a broker group";
    Quota = "quota", "slow the producers down, or raise it with `mqadmin quota set`";
    WaitingReceives = "waiting_receives", "raise limits.waiting_receives_max";
    UnreadBytes = "unread_bytes", "restart the consumers that do not read, or raise limits.unread_bytes_max";
    ConnectionRequests = "connection_requests", "spread that client's consumers over several instance names";
    CommitRetries = "commit_retries", "if it outlasts a failover, add CPUs or a broker group";
    Deliveries = "deliveries", "find out why that group's consumers do not acknowledge";
    Clients = "clients", "raise limits.clients_max";
    CreatedGroups = "created_groups", "delete unused consumer groups, or create new ones with `mqadmin group create`";
    Members = "members", "run fewer consumers or subscriptions in this broker group";
    QueueLocks = "queue_locks", "use fewer queues for orderly consumers in this broker group";
    RequestModes = "request_modes", "delete unused consumer groups";
    Monitored = "monitored_subscriptions", "add a broker group; no message is affected";
    CachedRoutes = "cached_routes", "delete unused topics";
    AdminResponse = "admin_response", "use RaftMQ's mqadmin or the console, which read in pages";
    KeyValueStore = "key_value_store", "delete unused keys with `mqadmin kv delete`";
}

#[derive(Default)]
struct Reached {
    count: Counter,
    last: Mutex<Option<Last>>,
}

struct Last {
    at: Instant,
    logged_at: Instant,
    /// The event that was logged.
    event: String,
}

static REACHED: LazyLock<Vec<Reached>> = LazyLock::new(|| ALL.iter().map(|_| Reached::default()).collect());

impl Limit {
    /// Records that the limit was reached. `event` says who was affected and how, and is formatted only to be logged.
    pub fn reached(self, event: impl Display) {
        let ((limit, remedy), Reached { count, last }) = (ALL[self as usize], &REACHED[self as usize]);
        let (total, now, mut last) = (count.inc() + 1, Instant::now(), last.lock());
        match last.as_mut().filter(|last| now - last.logged_at < LOG_INTERVAL) {
            Some(last) => last.at = now,
            None => {
                let event = event.to_string();
                tracing::warn!(limit, event, total, remedy, "reached a limit");
                *last = Some(Last { at: now, logged_at: now, event });
            }
        }
    }
}

pub(super) fn findings() -> impl Iterator<Item = Finding> {
    ALL.iter().zip(REACHED.iter()).filter_map(|((limit, remedy), reached)| {
        let last = reached.last.lock();
        let event = &last.as_ref().filter(|last| last.at.elapsed() < REPORTED_FOR)?.event;
        Some(Check::Limits.because(format!("has recently reached the limit {limit}: {event}; {remedy}")))
    })
}

/// Exports a counter per limit.
#[derive(Debug)]
pub(super) struct Counters;

impl Collector for Counters {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Times that a limit rejected a request or left something out.";
        let mut family =
            encoder.encode_descriptor("raftmq_limit_reached", help, None, MetricType::Counter)?;
        ALL.iter().zip(REACHED.iter()).try_for_each(|((limit, _), reached)| {
            reached.count.encode(family.encode_family(&[("limit", *limit)])?)
        })
    }
}
