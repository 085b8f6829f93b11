//! The module paths of release 0.1.

pub use crate::cluster::{forward, registration, routes};
pub use crate::group::{consume, disk, produce, ready, retention};
pub use crate::service::{clients, metrics};

/// Moved to [`crate::model`].
pub mod error {
    pub use crate::model::BrokerError;
}

/// Moved to [`crate::model`].
pub mod refusal {
    pub use crate::model::InvalidRequest as Refusal;
}
