//! Decides where pull consumers start, when they are redirected, and which commits are stored. `docs/internals/positions.md`
//! has the decision tables.
//!
//! Invariants:
//! - A subscribed group never starts after a message that was stored since its first request, unless a consumer seeks.
//! - A commit counts the messages that it passes and that nobody has pulled.
//! - A consumer is moved to another offset only after a read barrier or a proposal.
//! - Only `rules` decides. It reads `input` and `observed`, and leaves all I/O to `execute`.
//!
//! | State of a cursor | Entered by | Pulls | One-way commits |
//! |---|---|---|---|
//! | Absent | A new group or queue | Corrected if they could miss messages | Likewise |
//! | Fenced | A reset, recovery or correction | Redirected | Ignored |
//! | Followed | A pull at the cursor | Served | Stored if they are known to be new |
//! | Active | A commit or pop that moves it | Served | Stored |

mod change;
mod execute;
mod flush;
mod input;
mod lookup;
#[cfg(test)]
mod model;
mod observed;
mod rules;

use parking_lot::Mutex;

pub(crate) use input::{Reader, Request};
pub(crate) use lookup::start_offset;
pub(crate) use rules::{Rejection, nearest_offset};

#[derive(Debug, Default)]
pub(super) struct Positions {
    observed: Mutex<observed::Observed>,
    pub flushing: tokio::sync::Mutex<()>,
}
