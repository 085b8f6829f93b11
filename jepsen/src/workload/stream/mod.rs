//! The stream workload: batches at a high rate, for a gRPC consumer group and a group of remoting push consumers.
//!
//! It keeps a few bytes per message instead of a history, so it can run for hours. It also knows what a restore, a forced
//! recovery and the retirement of a broker group may do.

mod clients;
mod tally;

use std::sync::Arc;
use std::time::{Duration, Instant};

use clients::{Client, Role};
use parking_lot::Mutex;
use tally::Tally;

use super::Workload;
use super::actor::Actor;
use super::driver::{Context, DRAIN_TIMEOUT, Driver};
use super::workers::Workers;

/// The group that receives, and the one that pulls.
const GROUPS: &[&str] = &["jepsen-stream-grpc", "jepsen-stream-remoting"];
const PRODUCERS: u32 = 6;

pub(super) const WORKLOAD: Workload = Workload {
    groups: GROUPS,
    settings: &[super::NO_STOP_GRACE],
    receives: true,

    ..Workload::new(
        "stream",
        "Send batches to gRPC and remoting consumers that crash and stop; suits high rates and long runs",
        |_| Box::new(Stream::default()),
    )
};

#[derive(Default)]
struct Stream {
    tally: Arc<Mutex<Tally>>,
    producers: Workers<Client>,
    consumers: Workers<Client>,
}

#[tonic::async_trait(?Send)]
impl Driver for Stream {
    fn start(&mut self, context: &Context) {
        let (context, mut index) = (Arc::new(context.clone()), 0..);
        let mut client = |(at, role)| Client::new(&context, &self.tally, index.next().unwrap_or(0), at, role);
        self.tally.lock().began = Some(Instant::now());
        self.producers = Workers::start((0..PRODUCERS).map(|_| (0, Role::Producer)).map(&mut client));
        let roles = [Role::Receiver, Role::Receiver, Role::Puller(0), Role::Puller(1), Role::RetryPuller];
        let groups = 0..context.cluster.broker_groups.len();
        self.consumers = Workers::start(groups.flat_map(|at| roles.map(|role| (at, role))).map(client));
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.producers.request_stop();
        self.tally.lock().ended = Some(Instant::now());
        Ok(())
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        self.producers.stop().await?;
        let (mut least, mut progressed, mut polls) = (usize::MAX, Instant::now(), 0);
        while !self.tally.lock().is_violated {
            let (owed, empty_polls) = {
                let tally = self.tally.lock();
                (tally.owed(&context.cluster.timeline), tally.empty_polls)
            };
            let Some((number, group)) = owed.first() else { break };
            if owed.len() < least {
                (least, progressed, polls) = (owed.len(), Instant::now(), empty_polls);
            } else if progressed.elapsed() > DRAIN_TIMEOUT + context.settings.invisible {
                // Consumers that get no responses, or that retention has overtaken, prove nothing.
                let verdict =
                    if empty_polls - polls > DRAIN_TIMEOUT.as_secs() && !is_overtaken(context, &owed).await {
                        "broken lost"
                    } else {
                        "unmet"
                    };
                context.phase(&format!(
                    "{verdict}: {least} deliveries are missing, the first of s{number} to {}",
                    GROUPS[*group]
                ));
                break;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        self.consumers.stop().await?;
        self.tally.lock().summarize(context);
        Ok(())
    }
}

/// Returns whether the brokers count at least the missing deliveries of each group as skipped by the run's retention.
async fn is_overtaken(context: &Context, owed: &[(usize, usize)]) -> bool {
    let mut actor = Actor::new(&Arc::new(context.clone()), &context.settings.workload.topic());
    for (index, group) in GROUPS.iter().enumerate() {
        let mut skipped = 0;
        for at in (0..context.cluster.lasting_groups()).filter(|_| context.retention().is_some()) {
            (actor.at, actor.group) = (at, (*group).to_owned());
            skipped += actor.progress().await.unwrap_or_default().skipped.unwrap_or_default().retention;
        }
        if skipped < owed.iter().filter(|(_, owed_to)| *owed_to == index).count() as u64 {
            return false;
        }
    }
    true
}
