//! Authentication, authorization and the audit log of both servers.
//!
//! [`grpc`] and [`remoting`] extract a request's [`Caller`] and look up its [`Requirement`]. [`Guard::authorize`] makes
//! every decision. It runs on the node that has the client's connection, before any handler.

mod audit;
mod caller;
pub mod grpc;
mod guard;
mod metrics;
pub mod remoting;
mod requirement;
mod settings;
mod table;

pub use audit::AuditedChange;
pub use caller::{Caller, Denial, DenialKind};
pub use guard::Guard;
pub use requirement::{Actions, Class, Requirement};
pub use settings::{AuthMode, AuthSection};
