//! Deprecated aliases of renamed public items.

use crate::admin::{ClusterStatus, GroupView};

impl GroupView {
    #[doc(hidden)]
    #[deprecated(note = "use `problems`")]
    pub fn complaints(&self) -> Vec<String> {
        self.problems()
    }
}

impl ClusterStatus {
    #[doc(hidden)]
    #[deprecated(note = "use `problems`")]
    pub fn complaints(&self) -> Vec<String> {
        self.problems()
    }
}
