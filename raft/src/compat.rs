//! Deprecated names of the released API.

use std::sync::Arc;
use std::time::Instant;

use mq_store::Term;
use mq_store::item::EncodedItem;

use crate::{CapacityCheck, CapacityExceeded, ProposeError, Proposed, RaftGroup};

#[doc(hidden)]
#[deprecated(note = "use `CapacityExceeded`")]
pub type NoRoom = CapacityExceeded;

impl RaftGroup {
    #[doc(hidden)]
    #[deprecated(note = "use `set_capacity_check`")]
    pub fn watch_room(&self, check: Arc<dyn CapacityCheck>) {
        self.set_capacity_check(check);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `propose_ignoring_capacity`")]
    pub async fn propose_for_room(
        &self,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        self.propose_ignoring_capacity(term, items, deadline).await
    }
}
