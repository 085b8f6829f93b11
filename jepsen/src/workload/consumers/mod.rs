//! Workloads for the state of consumer groups.

use super::Workload;

pub(super) const WORKLOADS: &[Workload] = &[];
