//! What has happened to each message of the stream.

use std::time::Instant;

use super::GROUPS;
use crate::checker::coverage::too_few;
use crate::cluster::timeline::Timeline;
use crate::rpc::wire::Seen;
use crate::workload::actor::{Step, require};
use crate::workload::driver::Context;

#[derive(Debug, Clone, Copy, Default)]
struct Message {
    acknowledged: Option<Instant>,
    /// Queue number and offset, and when they became known.
    position: Option<(u32, u64, Instant)>,
    /// When each group last finished it.
    settled: [Option<Instant>; 2],
    /// Whether an ack with an unknown outcome may have settled it.
    maybe_acked: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    messages: Vec<Message>,
    /// The start and the end of the load.
    pub began: Option<Instant>,
    pub ended: Option<Instant>,
    pub empty_polls: u64,
    pub send_backs: u64,
    pub is_violated: bool,
}

impl Tally {
    /// Returns the numbers of `count` new messages.
    pub(super) fn allocate(&mut self, count: usize) -> std::ops::Range<usize> {
        let first = self.messages.len();
        self.messages.resize(first + count, Message::default());
        first..first + count
    }

    pub(super) fn acknowledge(&mut self, number: usize) {
        self.messages[number].acknowledged = Some(Instant::now());
    }

    /// Requires that a message is stored once.
    pub(super) fn place(&mut self, number: usize, queue: u32, offset: u64, timeline: &Timeline) -> Step {
        let position = &mut self.messages[number].position;
        position.take_if(|(.., known)| timeline.may_have_lost(*known));
        let (first_queue, first_offset, _) = *position.get_or_insert((queue, offset, Instant::now()));
        require!(
            (first_queue, first_offset) == (queue, offset),
            "duplicate-offset",
            "s{number} is at offset {first_offset} of queue {first_queue} and at {offset} of {queue}"
        );
        Ok(())
    }

    /// Returns the number of a message that is intact and was sent.
    pub(super) fn identify(&self, seen: &Seen) -> Step<usize> {
        let (mid, intact) = seen.verify(true);
        require!(intact, "corrupt", "{mid} differs from what was sent");
        let number = mid.strip_prefix('s').and_then(|number| number.parse().ok()).unwrap_or(usize::MAX);
        require!(number < self.messages.len(), "phantom", "{mid} was delivered, but never sent");
        Ok(number)
    }

    /// Requires that no ack had succeeded when the receive `began`.
    pub(super) fn receive(&mut self, number: usize, began: Instant, timeline: &Timeline) -> Step {
        let acked = self.messages[number].settled[0]
            .filter(|acked| *acked < began && !timeline.may_have_lost(*acked));
        require!(
            acked.is_none(),
            "resurrected",
            "s{number} was delivered to {} again after its ack",
            GROUPS[0]
        );
        Ok(())
    }

    pub(super) fn settle(&mut self, number: usize, group: usize) {
        self.messages[number].settled[group] = Some(Instant::now());
    }

    pub(super) fn maybe_ack(&mut self, number: usize) {
        self.messages[number].maybe_acked = true;
    }

    /// Returns the acknowledged messages that a group has yet to finish, with the index of that group.
    pub(super) fn owed(&self, timeline: &Timeline) -> Vec<(usize, usize)> {
        let open = self.messages.iter().enumerate().flat_map(|(number, message)| {
            let is_open =
                |group: &usize| message.settled[*group].is_none() && !(*group == 0 && message.maybe_acked);
            (0..GROUPS.len()).filter(is_open).map(move |group| (number, group))
        });
        open.filter(|(number, _)| {
            self.messages[*number].acknowledged.is_some_and(|at| !timeline.may_have_lost(at))
        })
        .collect()
    }

    pub(super) fn summarize(&self, context: &Context) {
        let acknowledged = self.messages.iter().filter(|message| message.acknowledged.is_some()).count();
        let seconds = self.ended.zip(self.began).map_or(1, |(ended, began)| (ended - began).as_secs().max(1));
        let (sent, rate, send_backs) = (self.messages.len(), acknowledged as u64 / seconds, self.send_backs);
        context.phase(&format!("note: {acknowledged} of {sent} messages acknowledged in {seconds} s, {rate}/s; {send_backs} sent back"));
        let planned = context.settings.time_limit.as_secs() * u64::from(context.settings.rate);
        if let Some(missing) =
            too_few("acknowledged messages", acknowledged, (planned as usize * 3).div_ceil(10))
        {
            context.phase(&format!("unmet: {missing}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_rewind_excuses_a_loss_a_second_copy_or_a_redelivery() {
        for is_rewound in [false, true] {
            let (mut tally, timeline) = (Tally::default(), Timeline::default());
            if is_rewound {
                timeline.begin_loss();
            }
            tally.allocate(2);
            tally.acknowledge(0);
            tally.place(0, 1, 5, &timeline).expect("the first position");
            tally.settle(0, 0);
            assert_eq!(tally.owed(&timeline), if is_rewound { vec![] } else { vec![(0, 1)] });
            assert_eq!(tally.place(0, 1, 6, &timeline).is_ok(), is_rewound);
            assert_eq!(
                tally.receive(0, Instant::now() + Duration::from_secs(1), &timeline).is_ok(),
                is_rewound
            );
        }
    }
}
