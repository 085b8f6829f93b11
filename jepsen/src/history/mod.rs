//! The history of a run, stored as JSON lines: a header, records and a footer.

pub mod consumers;
pub mod file;
pub mod meta;
pub mod operation;
pub mod queues;
pub mod record;
pub mod topics;

pub use file::{History, HistoryError, Recorder};
pub use operation::{Operation, Outcome};

#[doc(hidden)]
pub use self::{Operation as Call, operation as call};
