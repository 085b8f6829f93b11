//! Brokers whose leases, delays and retention advance only when the test says so. Elections and long polls use
//! real time.

use std::sync::Arc;

use mq_broker::{Broker, Config, Deps};
use mq_runtime::clock::{ManualClock, SystemClock};
use mq_runtime::shutdown::Shutdown;

use crate::support::{deps, leader, wait_until};

/// Starts brokers that share a new clock, and waits until one of them leads.
pub async fn start(configs: &[Config]) -> (Arc<ManualClock>, Vec<Broker>) {
    let clock = Arc::new(ManualClock::new(SystemClock::wall_now_ms()));
    let brokers = join(configs, &clock).await;
    wait_until("a leader is ready", async || leader(&brokers).is_some()).await;
    (clock, brokers)
}

/// Starts brokers on an existing clock and waits until all of them know a leader.
pub async fn join(configs: &[Config], clock: &Arc<ManualClock>) -> Vec<Broker> {
    let mut brokers = Vec::new();
    for config in configs {
        let deps = Deps { clock: clock.clone(), ..deps() };
        brokers.push(Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts"));
    }
    for broker in &brokers {
        wait_until("a broker is ready", async || broker.readiness()().ready).await;
    }
    brokers
}
