//! The module paths and names of release 0.1.0. The compatibility check skips hidden items, so this test names them:
//!
//! ```no_run
//! use mq_broker::api::grpc::MessagingApi;
//! use mq_broker::api::grpc::context::{Link, Peer, Port};
//! use mq_broker::api::listener::{Bound, Listener};
//! use mq_broker::clients::{Client, Clients, Use, Wanted};
//! use mq_broker::disk::headroom::{Headroom, HeadroomFs};
//! use mq_broker::disk::{DiskRoom, GroupRoom, MajorityRoom, members::MembersRoom};
//! use mq_broker::group::{BrokerGroup, Groups, decode_result, encode_command};
//! use mq_broker::produce::{Produce, delay::run, other_brokers::OtherBrokers, transaction::End};
//! use mq_broker::retention::{Cleaned, policy::{Facts, Why, decide}};
//! use mq_broker::routes::{Answer, Own, Routes};
//! use mq_broker::state::{DEFAULT_PAUSES_MS, MAX_REPEATS, MAX_RETRY_PAUSES, REPEAT_AGE_MS};
//! use mq_broker::state::{StateView, SubscriptionGroup};
//! use mq_broker::{dispatch, forward::Forward, ready::readiness, streams::Outgoing};
//!
//! let _ = (BrokerGroup::barrier, BrokerGroup::opened, Groups::expecting([]), Groups::expects);
//! let _ = (Groups::is_current, Groups::serving_named, Groups::to_ask);
//! let _ = (Client::silent, Clients::called, Clients::gone, Clients::heard_within);
//! let _ = (DiskRoom::admit, DiskRoom::available, DiskRoom::is_closed, DiskRoom::is_full, DiskRoom::watch);
//! let _ = (DiskRoom::measure, DiskRoom::refuse_percent, DiskRoom::used_percent, MajorityRoom::admit);
//! let _ = (Headroom::bytes, Headroom::give, Headroom::is_held, Headroom::take, HeadroomFs::new);
//! let _ = (MembersRoom::fullest, Routes::asked_once, Routes::may_learn, Routes::shows);
//! let _ = (StateView::topics_changed_behind, StateView::waiting, SubscriptionGroup::pause_ms);
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::registry_client::RegistryClient;
use tonic::transport::Channel;

pub use crate::cluster::registration;
use crate::cluster::routes::{NameServers, RegistryResponse, Routes};
use crate::group::{BrokerGroup, Groups, OpenState};
pub use crate::group::{consume, ready};
use crate::model::BrokerError;
use crate::service::clients::{Client, Clients};
pub use crate::service::metrics;
use crate::state::{ChangedTopics, StateView, SubscriptionGroup};

/// Moved to [`crate::model`].
pub mod error {
    pub use crate::model::BrokerError;
}

/// Moved to [`crate::model`].
pub mod refusal {
    pub use crate::model::InvalidRequest as Refusal;
}

#[doc(hidden)]
pub mod api {
    pub use mq_node::listener;

    pub mod grpc {
        pub use crate::frontend::grpc::GrpcFrontend as MessagingApi;

        pub mod context {
            pub use mq_node::listener::{Connection as Link, Peer, Port};
        }
    }
}

#[doc(hidden)]
pub mod clients {
    pub use crate::service::clients::*;
    pub use crate::service::clients::{ClientSelector as Wanted, TopicUse as Use};
}

#[doc(hidden)]
pub mod disk {
    pub use crate::group::disk::*;
    pub use crate::group::disk::{GroupCapacity as GroupRoom, QuorumCapacity as MajorityRoom};
}

/// Has no public items in any release.
#[doc(hidden)]
pub mod dispatch {}

#[doc(hidden)]
pub mod forward {
    pub use crate::cluster::forward::Forwarder as Forward;
    pub use crate::cluster::forward::*;
}

#[doc(hidden)]
pub mod produce {
    pub use crate::group::produce::*;
    pub use crate::group::{delay, transaction};

    pub mod other_brokers {
        pub use crate::cluster::other_brokers::OtherBrokers;
    }
}

#[doc(hidden)]
pub mod retention {
    pub use crate::group::retention::{PurgeResult, PurgeResult as Cleaned};

    pub mod policy {
        pub use crate::group::retention::policy::*;
        pub use crate::group::retention::policy::{PurgeReason as Why, RetentionInput as Facts};
    }
}

#[doc(hidden)]
pub mod routes {
    pub use crate::cluster::routes::*;
    pub use crate::cluster::routes::{IsLocal as Own, RegistryResponse as Answer};
}

#[doc(hidden)]
pub mod streams {
    pub type Outgoing = Result<mq_protocol::v2::TelemetryCommand, tonic::Status>;
}

#[doc(hidden)]
impl BrokerGroup {
    #[deprecated(note = "use `read_barrier`")]
    pub async fn barrier(&self, deadline: Instant) -> Result<(), BrokerError> {
        self.read_barrier(deadline).await
    }

    #[deprecated(note = "internal to the broker")]
    pub fn opened(&self, open: OpenState) {
        self.set_open(open);
    }
}

#[doc(hidden)]
impl Groups {
    #[deprecated(note = "use `new`")]
    pub fn expecting(names: impl IntoIterator<Item = String>) -> Self {
        Self::new(names)
    }

    #[deprecated(note = "use `is_caught_up`")]
    pub fn is_current(&self, name: &str) -> bool {
        self.is_caught_up(name)
    }

    #[deprecated(note = "internal to the broker")]
    pub fn expects(&self, name: &str) -> bool {
        self.is_configured(name)
    }

    #[deprecated(note = "use `fallback`")]
    pub fn to_ask(&self) -> Option<&Arc<BrokerGroup>> {
        self.fallback()
    }
}

#[doc(hidden)]
impl Client {
    #[deprecated(note = "use `idle_time`")]
    pub fn silent(&self) -> Duration {
        self.idle_time()
    }
}

#[doc(hidden)]
impl Clients {
    #[deprecated(note = "use `touch`")]
    pub fn called(&self, id: &str) {
        self.touch(id);
    }

    #[deprecated(note = "use `seen_within`")]
    pub fn heard_within(&self, id: &str, within: Duration) -> bool {
        self.seen_within(id, within)
    }

    #[deprecated(note = "use `remove`")]
    pub fn gone(&self, id: &str) -> Option<Client> {
        self.remove(id)
    }
}

#[doc(hidden)]
impl NameServers {
    #[deprecated(note = "use `request`")]
    pub async fn ask<T, F>(&self, deadline: Instant, send: impl Fn(RegistryClient<Channel>) -> F) -> Option<T>
    where
        T: RegistryResponse,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.request(deadline, send).await
    }
}

#[doc(hidden)]
impl Routes {
    #[deprecated(note = "use `has_routes_for`")]
    pub fn shows(&self, group: &str) -> bool {
        self.has_routes_for(group)
    }

    #[deprecated(note = "use `has_name_servers`")]
    pub fn may_learn(&self) -> bool {
        self.has_name_servers()
    }

    #[deprecated(note = "use `wait_for_first_refresh`")]
    pub async fn asked_once(&self) {
        self.wait_for_first_refresh().await;
    }
}

#[doc(hidden)]
impl StateView {
    #[deprecated(note = "use `topics_changed_since`")]
    pub fn topics_changed_behind(&self, index: u64) -> Option<ChangedTopics> {
        self.topics_changed_since(index)
    }

    #[deprecated(note = "use `pending_counts`")]
    pub fn waiting(&self) -> [u64; 3] {
        self.pending_counts()
    }
}

#[doc(hidden)]
impl SubscriptionGroup {
    #[deprecated(note = "use `backoff_ms`")]
    pub fn pause_ms(&self, attempt: u32) -> u64 {
        self.backoff_ms(attempt)
    }
}
