//! `mqbroker dev`: a single-node broker configured by flags instead of a settings file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mq_broker::config::{GroupSection, MemberSection};
use mq_broker::{Broker, Config};
use mq_node::listener::{Bound, Port};
use mq_protocol::internal::ROCKETMQ_RECEIVE_BATCH_MAX;
use mq_runtime::admin_http::BindError;
use mq_runtime::config_file::ENVIRONMENT_PREFIX;
use mq_runtime::host_port::NAME_SERVER_VARIABLE;
use mq_runtime::telemetry::FILTER_VARIABLE;

use crate::NotStarted;

const DEFAULT_API_LISTEN: &str = "127.0.0.1:10911";
const DEFAULT_NAMESRV_LISTEN: &str = "127.0.0.1:9876";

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
    /// Listen address for remoting clients, `mqadmin` and other nodes.
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_API_LISTEN)]
    api_listen: String,
    /// Listen address for the route queries of remoting clients (`namesrvAddr`) and `mqadmin -n`, which the API port serves too.
    /// Default: 127.0.0.1:9876 if it is free and `--api-listen` has its default.
    #[arg(long, value_name = "HOST:PORT")]
    namesrv_listen: Option<String>,
    /// Listen address for Raft replication.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:10912")]
    raft_listen: String,
    /// Listen address for the HTTP endpoint `/metrics`.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:5557")]
    metrics_listen: String,
    /// Listen address for the web console and the HTTP probes.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8082")]
    admin_listen: String,
    /// Use RocketMQ's defaults: the cluster name `DefaultCluster`, the VIP port (`--api-listen` minus 2), no gRPC
    /// namespaces and at most 32 messages per receive.
    #[arg(long)]
    pub rocketmq_defaults: bool,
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

/// Logs the remedy if the data directory has the other cluster name.
pub fn explain_failure(error: &NotStarted) {
    if error.to_string().contains("cluster is ") {
        tracing::warn!(
            "--rocketmq-defaults changes the cluster name; start as when the data was written, or choose another --data"
        );
    }
}

impl Dev {
    /// With `--memory`, creates a temporary data directory, which is deleted when the result is dropped.
    pub fn create_temporary_directory(&mut self) -> Result<Option<tempfile::TempDir>, NotStarted> {
        let failed = |source| NotStarted::System { what: "failed to create a temporary directory", source };
        let create = || tempfile::Builder::new().prefix("mq-dev-").tempdir().map_err(failed);
        Ok(self.memory.then(create).transpose()?.inspect(|directory| self.data = directory.path().to_owned()))
    }

    /// Binds the port for route queries, if there is to be one.
    pub async fn bind_routes_port(&self) -> Result<Option<Bound>, BindError> {
        let bind = |address| Bound::bind("--namesrv-listen", address, Port::Api);
        match &self.namesrv_listen {
            Some(address) => bind(address.as_str()).await.map(Some),
            None if self.api_listen == DEFAULT_API_LISTEN => {
                let warn = |error: &BindError| tracing::warn!("{error}; use the API port as namesrvAddr");
                Ok(bind(DEFAULT_NAMESRV_LISTEN).await.inspect_err(warn).ok())
            }
            None => Ok(None),
        }
    }

    /// Builds the broker's settings.
    pub fn to_config(&self) -> Config {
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
            data: self.data.clone(),
            client_listen: self.client_listen.clone(),
            api_listen: self.api_listen.clone(),
            raft_listen: self.raft_listen.clone(),
            metrics_listen: self.metrics_listen.clone(),
            admin_listen: self.admin_listen.clone(),
            auto_create_topics: true,
            auto_create_groups: true,
            ..Config::default()
        };
        config.broker.group = vec![GroupSection { name: "broker-dev".into(), members: vec![member] }];
        config.console.enabled = true;
        config.log.segment_size = 256 << 20;
        if self.rocketmq_defaults {
            config.cluster = "DefaultCluster".into();
            config.remoting.vip_channel = true;
            config.limits.receive_batch_max = ROCKETMQ_RECEIVE_BATCH_MAX;
        }
        config
    }
}

/// Waits until the broker serves requests, then prints its addresses.
pub async fn announce(
    broker: &Broker,
    data: &Path,
    routes: SocketAddr,
    probes: SocketAddr,
    metrics: SocketAddr,
) {
    let readiness = broker.readiness();
    while !readiness().ready || !broker.groups().iter().all(|group| group.leads()) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let endpoint = broker.client_address();
    let lines = [
        format!(
            "endpoint   {endpoint}    (gRPC, RocketMQ 5 clients; topics and groups are created on first use)"
        ),
        format!("admin      {}    (mqadmin --broker)", broker.api_address()),
        format!("probes     http://{probes}/readyz    metrics http://{metrics}/metrics"),
        format!("data       {}", data.display()),
        format!("namesrv    {routes}    (namesrvAddr of remoting clients, such as DefaultMQProducer)"),
        format!("console    http://{probes}/"),
    ];
    // One write, because a reader may close the pipe after the line that it wants.
    print!("{}", lines.join("\n") + "\n");
}
