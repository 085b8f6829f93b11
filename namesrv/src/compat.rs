//! Deprecated names.

use crate::kv::{Event, History};
use crate::route_table::Group;

#[doc(hidden)]
#[deprecated(note = "use `InvalidSetting`")]
pub type Unusable = crate::InvalidSetting;

impl History {
    #[doc(hidden)]
    #[deprecated(note = "use `since`")]
    pub fn behind(&self, revision: u64) -> Option<impl Iterator<Item = &Event>> {
        self.since(revision)
    }
}

impl Group {
    #[doc(hidden)]
    #[deprecated(note = "use `routing_state`")]
    pub fn shown_in_routes(&self) -> (String, bool) {
        self.routing_state()
    }
}
