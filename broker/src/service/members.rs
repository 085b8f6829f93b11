//! The members of remoting consumer groups.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::BrokerService;
use crate::group::BrokerGroup;

pub(crate) async fn run(_service: Arc<BrokerService>, _group: Arc<BrokerGroup>, _stop: CancellationToken) {}
