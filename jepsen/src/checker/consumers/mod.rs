//! Checkers for the state of consumer groups.

use super::Checker;

pub(super) const CHECKERS: &[Checker] = &[];
