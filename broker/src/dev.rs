//! `mqbroker dev`: a single-node broker configured by flags instead of a settings file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mq_broker::config::{GroupSection, MemberSection};
use mq_broker::{Broker, Config};
use mq_runtime::config_file::ENVIRONMENT_PREFIX;
use mq_runtime::host_port::NAME_SERVER_VARIABLE;
use mq_runtime::telemetry::FILTER_VARIABLE;

use crate::NotStarted;

/// Options of `mqbroker dev`.
#[derive(Debug, Args)]
pub struct Dev {
    /// Data directory.
    #[arg(long, value_name = "DIR", default_value = "mq-dev-data")]
    data: PathBuf,
    /// Store data in a temporary directory that is deleted on exit.
    #[arg(long, conflicts_with = "data")]
    memory: bool,
    /// Host name or IP address that clients are given in topic routes.
    #[arg(long, value_name = "HOST", default_value = "127.0.0.1")]
    advertise: String,
    /// Listen address for gRPC clients. Here and in the other listen addresses, port 0 picks a free port.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8081")]
    client_listen: String,
    /// Listen address for `mqadmin` and other nodes.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:10911")]
    api_listen: String,
    /// Listen address for Raft replication.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:10912")]
    raft_listen: String,
    /// Listen address for the HTTP endpoint `/metrics`.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:5557")]
    metrics_listen: String,
    /// Listen address for the HTTP probes `/livez` and `/readyz`.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8082")]
    admin_listen: String,
}

/// Returns a warning for each environment variable that looks like a setting, since dev mode ignores them.
pub fn environment_warnings() -> Vec<String> {
    std::env::vars_os()
        .map(|(name, _)| name.to_string_lossy().escape_debug().to_string())
        .filter(|name| name.starts_with(ENVIRONMENT_PREFIX) || name == NAME_SERVER_VARIABLE)
        .filter(|name| name != FILTER_VARIABLE && name != mq_store::seeded::VARIABLE)
        .map(|name| format!("environment variable {name} has no effect on `mqbroker dev`"))
        .collect()
}

impl Dev {
    /// With `--memory`, creates a temporary data directory, which is deleted when the result is dropped.
    pub fn create_temporary_directory(&mut self) -> Result<Option<tempfile::TempDir>, NotStarted> {
        let failed = |source| NotStarted::System { what: "failed to create a temporary directory", source };
        let create = || tempfile::Builder::new().prefix("mq-dev-").tempdir().map_err(failed);
        Ok(self.memory.then(create).transpose()?.inspect(|directory| self.data = directory.path().to_owned()))
    }

    /// Builds the broker's settings.
    pub fn into_config(self) -> Config {
        let advertised = |listen: &str| {
            let port = listen.rsplit_once(':').map_or("0", |(_, port)| port);
            format!("{}:{port}", self.advertise)
        };
        let member = MemberSection {
            node: "dev".into(),
            raft: advertised(&self.raft_listen),
            api: advertised(&self.api_listen),
            client: advertised(&self.client_listen),
        };
        let mut config = Config {
            cluster: "dev".into(),
            node: "dev".into(),
            data: self.data,
            client_listen: self.client_listen,
            api_listen: self.api_listen,
            raft_listen: self.raft_listen,
            metrics_listen: self.metrics_listen,
            admin_listen: self.admin_listen,
            auto_create_topics: true,
            auto_create_groups: true,
            ..Config::default()
        };
        config.broker.group = vec![GroupSection { name: "broker-dev".into(), members: vec![member] }];
        config.log.segment_size = 256 << 20;
        config
    }
}

/// Waits until the broker serves requests, then prints its addresses.
pub async fn announce(broker: &Broker, data: &Path, probes: SocketAddr, metrics: SocketAddr) {
    let readiness = broker.readiness();
    while !readiness().ready || !broker.groups().iter().all(|group| group.leads()) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let endpoint = broker.client_address();
    println!(
        "endpoint   {endpoint}    (gRPC, RocketMQ 5 clients; topics and groups are created on first use)"
    );
    println!("admin      {}    (mqadmin --broker)", broker.api_address());
    println!("probes     http://{probes}/readyz    metrics http://{metrics}/metrics");
    println!("data       {}", data.display());
}
