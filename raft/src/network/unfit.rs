//! Members that reported in their last response that they must not lead.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::config::NodeId;

#[derive(Debug, Default)]
pub(crate) struct Unfit(Mutex<BTreeSet<NodeId>>);

impl Unfit {
    pub(crate) fn record(&self, member: NodeId, unfit: bool) {
        let mut members = self.0.lock();
        if unfit {
            members.insert(member);
        } else {
            members.remove(&member);
        }
    }

    pub(crate) fn is(&self, member: NodeId) -> bool {
        self.0.lock().contains(&member)
    }
}
