//! Operations on the state of consumer groups.

use serde::{Deserialize, Serialize};

/// Function and values of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "v", rename_all = "kebab-case")]
pub enum ConsumerOp {}

impl ConsumerOp {
    /// Returns the function name, as in `f`.
    pub fn function(&self) -> &'static str {
        match *self {}
    }
}
