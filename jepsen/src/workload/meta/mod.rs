//! The meta workload: clients of the name servers' key-value store and routes.

mod kv;
mod routes;

use std::time::{Duration, Instant};

use super::Workload;
use super::api_client::ApiClient;
use super::driver::{Context, DRAIN_PROCESS, Driver, FINAL_OPERATIONS, PROBE_PROCESS, SCAN_PROCESS};
use super::streak::Streak;
use super::workers::Workers;
use kv::KvWorker;
use routes::{Grower, RouteReader};

const KV_WORKERS: u64 = 8;
const ROUTE_READERS: u64 = 3;
/// Time for an acknowledged change of the topic to reach the routes of a healthy cluster.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const WORKLOAD: Workload = Workload {
    varies_requests: false,
    targets_name_servers: true,
    ..Workload::new(
        "meta",
        "Write, compare-and-set, delete, read and list keys on the name servers; read routes that change",
        |_| Box::<Meta>::default(),
    )
};

#[derive(Default)]
struct Meta {
    kv: Workers<KvWorker>,
    readers: Workers<RouteReader>,
    growers: Workers<Grower>,
    stopped: (Vec<RouteReader>, Vec<Grower>),
}

fn name_client(context: &Context, process: u64) -> ApiClient {
    ApiClient::new(context, process, &context.cluster.names)
}

#[tonic::async_trait(?Send)]
impl Driver for Meta {
    fn start(&mut self, context: &Context) {
        let kv = |index| KvWorker::new(name_client(context, index), index, context.settings.rate);
        self.kv = Workers::start((0..KV_WORKERS).map(kv));
        let reader = |index| RouteReader::new(context, name_client(context, KV_WORKERS + index));
        self.readers = Workers::start((0..ROUTE_READERS).map(reader));
        self.growers = Workers::start([Grower::new(context, KV_WORKERS + ROUTE_READERS)]);
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        let (_, readers, growers) =
            tokio::try_join!(self.kv.stop(), self.readers.stop(), self.growers.stop())?;
        self.stopped = (readers, growers);
        Ok(())
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        let (readers, growers) = &mut self.stopped;
        for reader in readers {
            reader.read_registrations().await;
        }
        let mut reader = RouteReader::new(context, name_client(context, DRAIN_PROCESS));
        let end = Instant::now() + ROUTE_TIMEOUT;
        while Instant::now() < end {
            let route = reader.read_route(false).await;
            if route.is_some_and(|route| growers.iter().all(|grower| grower.is_shown_by(&route))) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        context.phase("drained");
        // Reading first shows what the faults left. It also lets each node renew its connection to the leader.
        for (process, node) in (SCAN_PROCESS..).zip(context.cluster.names.chunks(1)) {
            let mut worker = KvWorker::new(ApiClient::new(context, process, node), process, 0);
            worker.await_forwarding().await;
        }
        let mut worker = KvWorker::new(name_client(context, PROBE_PROCESS), PROBE_PROCESS, 0);
        let mut streak = Streak::new(FINAL_OPERATIONS);
        while streak.needs_more() {
            let is_acknowledged = worker.compare_and_set().await;
            streak.record(is_acknowledged, worker.last_failure());
            worker.list(false).await;
            reader.read_route(false).await;
        }
        context.expect_acknowledged(streak.acknowledged(), "writes");
        Ok(())
    }
}
