//! Seeded bugs (`mq_store::seeded`) that lose part of each delivery's state in a failover.

use mq_store::WriteBatch;
use mq_store::seeded::{self, Bug};

use super::{Deliveries, InFlight};

impl Deliveries {
    /// Applies the first entry of a term, subject to the bug enabled in this process.
    pub(crate) fn begin_term(&mut self, batch: &mut WriteBatch) {
        let change: fn(u64, InFlight) -> InFlight = if seeded::has(Bug::AttemptsRestart) {
            |_, entry| InFlight { attempt: 0, last_attempt: false, ..entry }
        } else if seeded::has(Bug::MessageGroupUnlocked) {
            // A delivery without any message group would block its whole queue instead.
            |offset, entry| InFlight { message_group: entry.message_group.map(|_| offset + 1), ..entry }
        } else {
            return;
        };
        for key in self.keys() {
            let in_flight = self.queues[&key].in_flight.clone();
            in_flight
                .into_iter()
                .for_each(|(offset, entry)| self.put(key, offset, change(offset, entry), batch));
        }
    }
}
