//! The routes and the list of brokers, as a client reads them from a name server.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The broker id that takes sends.
pub const MASTER_ID: u64 = 0;

/// The response to `GET_BROKER_CLUSTER_INFO`.
#[derive(Debug, Default, Deserialize)]
pub struct ClusterInfo {
    /// By broker name.
    #[serde(default, rename = "brokerAddrTable")]
    pub brokers: BTreeMap<String, BrokerData>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct BrokerData {
    pub cluster: String,
    /// By broker id.
    #[serde(rename = "brokerAddrs")]
    pub addresses: BTreeMap<u64, String>,
}

/// The response to `GET_ROUTEINFO_BY_TOPIC`, without the addresses.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Route {
    #[serde(rename = "queueDatas")]
    pub queues: Vec<QueueData>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct QueueData {
    pub broker_name: String,
    pub read_queue_nums: u32,
    pub write_queue_nums: u32,
    pub perm: u32,
    #[serde(default)]
    pub topic_sys_flag: u32,
}
