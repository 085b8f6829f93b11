//! A group's three clocks. The leader writes the first two into frames.
//!
//! - *Store time* is the leader's wall clock if that is at most [`LEAD_MS_MAX`] ahead of the median of the voters' clocks, and
//!   otherwise the median. It is never below an earlier frame's or the due time, except after [`GroupClock::correct`].
//! - *Lease time* starts at 0 and advances with the leader's monotonic clock. Each node extrapolates the
//!   highest value it received with its own monotonic clock, so a new leader continues where the old one
//!   stopped. Restarted members continue from their logs, so it can pause while a quorum is down. A member that kept
//!   running is then ahead, and would end leases early. Every member therefore takes over the lease time of the first
//!   frame that it gets from another leader, and ignores voters that lack that frame.
//! - *Due time* is for absolute deadlines (delays, retention). Append and heartbeat responses carry the
//!   member's wall clock; the leader extrapolates each and takes the lower median of the voters. One stepping
//!   clock therefore has no effect. It does not advance until a quorum has responded to this leader. Requests
//!   carry the highest value so far, so it does not decrease across leader changes.
//!
//! An even number of readings has two medians. The lower one counts, unless it contradicts the time that the group had
//! before, extrapolated by the monotonic clock. See [`Medians::resolve`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mq_runtime::clock::Clock;
use mq_store::{EntryId, Term};
use parking_lot::Mutex;

use crate::config::NodeId;

/// A follower's lease time is slewed back by at most one part in this many: enough for clock drift, not for
/// network delay.
const SLEW: u64 = 1_000;

/// How far a correct clock can be ahead of the median, whose readings are late: twice the longest supported round trip.
const LEAD_MS_MAX: u64 = 500;
/// Times that differ by no more than this agree.
const TOLERANCE_MS: u64 = 1_000;
/// A reading that is at most this old is current.
const CURRENT_MS: u64 = 5_000;

/// How the clocks of a group differ, as its leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockReport {
    /// The ms by which each responding member's clock is ahead of the median. If the voters are tied, both sides differ.
    pub offsets: BTreeMap<NodeId, i64>,
    /// The ms by which store time or due time is ahead of the median.
    pub ahead_ms: u64,
    /// Whether the voters' clocks disagree and neither side has a majority.
    pub is_tied: bool,
}

/// The two middle readings of the voters' clocks. They are the same if the number of readings is odd.
#[derive(Clone, Copy, Debug)]
struct Medians {
    lower: u64,
    upper: u64,
}

impl Medians {
    /// Returns the lower median, unless that is behind `expected`. The result then exceeds neither the upper one nor
    /// `expected`, so a clock that is ahead never wins a tie.
    fn resolve(self, expected: u64) -> u64 {
        if self.lower.saturating_add(TOLERANCE_MS) < expected { self.upper.min(expected) } else { self.lower }
    }
}

/// The clock values that a leader sends with each append request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderTimes {
    pub lease: u64,
    pub due: u64,
}

#[derive(Clone)]
pub(crate) struct GroupClock {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<Times>>,
}

#[derive(Debug, Default)]
struct Times {
    /// Greatest lease time received, and when by the monotonic clock.
    lease: u64,
    lease_at: u64,
    /// This node leads, so its clock is authoritative.
    leading: bool,
    /// The first frame of the newest term seen. Members whose logs reach it are not ahead of that term's leader.
    anchor: Option<EntryId>,
    /// The last term in which this node assigned times.
    own_term: Option<Term>,
    /// The store time and the lease time of the last frame appended here.
    appended: Option<(u64, u64)>,
    /// The lowest store time for the next frame of `own_term`.
    frame_store: u64,
    /// Greatest lease time of any frame appended or assigned here since the anchor.
    frame_lease: u64,
    /// Greatest due time returned or received.
    due: u64,
    /// The last median that was computed or received, and when by the monotonic clock.
    last_median: Option<(u64, u64)>,
    voters: BTreeSet<NodeId>,
    me: NodeId,
    /// Wall clocks of other members, and when they were received by the monotonic clock. Only a leader gets them.
    walls: BTreeMap<NodeId, (u64, u64)>,
}

impl GroupClock {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let lease_at = clock.monotonic_ms();
        Self { clock, state: Arc::new(Mutex::new(Times { lease_at, ..Times::default() })) }
    }

    pub(crate) fn lease_now(&self) -> u64 {
        let now = self.clock.monotonic_ms();
        self.state.lock().lease_now(now)
    }

    /// Records the lease time of a voter whose log ends with `last`. Never moves the local value back.
    pub(crate) fn observe_voter(&self, lease: u64, last: Option<EntryId>) {
        let now = self.clock.monotonic_ms();
        let mut times = self.state.lock();
        if last >= times.anchor {
            times.raise(lease, now);
        }
    }

    /// Forgets the lease time, for a log that ends with `last` and has no items frame. The leader supplies it again.
    pub(crate) fn forget_lease(&self, last: Option<EntryId>) {
        let now = self.clock.monotonic_ms();
        let mut times = self.state.lock();
        (times.anchor, times.appended) = (last, None);
        times.restart_lease(0, now);
    }

    /// Records the times from a leader that Raft has accepted.
    pub(crate) fn observe_leader(&self, LeaderTimes { lease, due }: LeaderTimes) {
        let now = self.clock.monotonic_ms();
        let mut times = self.state.lock();
        if due > times.due {
            (times.due, times.last_median) = (due, Some((due, now)));
        }
        if times.leading {
            times.raise(lease, now);
        } else {
            times.follow(lease, now);
        }
    }

    pub(crate) fn times_to_send(&self) -> LeaderTimes {
        let due = self.due_now();
        LeaderTimes { lease: self.lease_now(), due }
    }

    pub(crate) fn wall_now(&self) -> u64 {
        self.clock.wall_ms()
    }

    /// Records the wall clock of member `from`. Network delay makes the reading late, never early.
    pub(crate) fn observe_wall(&self, from: NodeId, wall: u64) {
        let now = self.clock.monotonic_ms();
        let mut times = self.state.lock();
        if wall > 0 {
            times.walls.insert(from, (wall, now));
        }
    }

    pub(crate) fn set_voters(&self, voters: BTreeSet<NodeId>, me: NodeId) {
        let mut times = self.state.lock();
        times.walls.retain(|id, _| voters.contains(id));
        (times.voters, times.me) = (voters, me);
    }

    /// Returns the due time, which only a correction lowers.
    pub(crate) fn due_now(&self) -> u64 {
        let (wall, now) = (self.clock.wall_ms(), self.clock.monotonic_ms());
        let mut times = self.state.lock();
        times.advance_due(wall, now);
        times.due
    }

    /// Returns the time by the group's clocks. Unlike store time and due time, it follows them back.
    pub(crate) fn now(&self) -> u64 {
        self.due_and_current().1
    }

    /// Returns [`Self::due_now`] and [`Self::now`] from one reading.
    pub(crate) fn due_and_current(&self) -> (u64, u64) {
        let (wall, now) = (self.clock.wall_ms(), self.clock.monotonic_ms());
        let mut times = self.state.lock();
        let on_leader = times.advance_due(wall, now).map(|medians| times.current(medians, wall, now));
        let current = on_leader.or_else(|| Some(checked(wall, extrapolate(times.last_median?, now))));
        (times.due, current.unwrap_or(wall))
    }

    /// Compares the clocks. Returns `None` unless this member leads and a quorum has responded.
    pub(crate) fn report(&self) -> Option<ClockReport> {
        let (wall, now) = (self.clock.wall_ms(), self.clock.monotonic_ms());
        let times = self.state.lock();
        let Medians { lower, upper } = times.medians(wall, now)?;
        let offset = |wall: u64| wall.wrapping_sub(if wall >= upper { lower } else { upper }).cast_signed();
        let current = times.walls.iter().filter(|(_, (_, at))| now.saturating_sub(*at) <= CURRENT_MS);
        let walls = current.map(|(id, reading)| (*id, extrapolate(*reading, now))).chain([(times.me, wall)]);
        let newest = times.appended.map_or(0, |(store, _)| store).max(times.due);
        Some(ClockReport {
            offsets: walls.map(|(id, wall)| (id, offset(wall))).collect(),
            ahead_ms: newest.saturating_sub(upper),
            is_tied: upper - lower > TOLERANCE_MS,
        })
    }

    /// Sets due time and the store time of the next frame in `term` back to the median. Returns false, and changes nothing,
    /// unless this member leads and the voters' clocks have a majority.
    pub(crate) fn correct(&self, term: Term) -> bool {
        let (wall, now) = (self.clock.wall_ms(), self.clock.monotonic_ms());
        let mut times = self.state.lock();
        let agreed = times.medians(wall, now).filter(|medians| medians.upper - medians.lower <= TOLERANCE_MS);
        let Some(Medians { lower, .. }) = agreed.filter(|_| times.own_term <= Some(term)) else {
            return false;
        };
        (times.own_term, times.frame_store) = (Some(term), lower);
        (times.due, times.last_median) = (lower, Some((lower, now)));
        true
    }

    pub(crate) fn set_leading(&self, leading: bool) {
        let now = self.clock.monotonic_ms();
        let mut times = self.state.lock();
        if times.leading != leading {
            times.leading = leading;
            // The responses to a new leader's first entry can arrive before this call.
            times.walls.retain(|_, (_, at)| leading && now.saturating_sub(*at) <= CURRENT_MS);
        }
    }

    /// Records the times of the last items frame in the log.
    pub(crate) fn observe_frame(&self, id: EntryId, store_time: u64, lease_time: u64) {
        let now = self.clock.monotonic_ms();
        let mut times = self.state.lock();
        if times.anchor.is_none_or(|anchor| anchor.term != id.term) {
            times.anchor = Some(id);
            if times.own_term != Some(id.term) {
                times.restart_lease(lease_time, now);
            }
        }
        times.appended = Some((store_time, lease_time));
        // The frame is a correction, or it is old and the leader's request raises the due time again.
        if times.own_term != Some(id.term) && store_time.saturating_add(TOLERANCE_MS) < times.due {
            times.due = store_time;
        }
        times.frame_lease = times.frame_lease.max(lease_time);
        times.raise(lease_time, now);
    }

    /// Returns (store time, lease time) for this leader's next frame in `term`.
    pub(crate) fn next_frame(&self, term: Term) -> (u64, u64) {
        let (wall, now) = (self.clock.wall_ms(), self.clock.monotonic_ms());
        let mut times = self.state.lock();
        if times.own_term < Some(term) {
            (times.own_term, times.frame_store) = (Some(term), times.appended.map_or(0, |(store, _)| store));
        }
        let current = match times.advance_due(wall, now) {
            Some(medians) => times.current(medians, wall, now),
            // Until a quorum has responded, nothing confirms this node's clock.
            None if times.frame_store == 0 => wall,
            None => 0,
        };
        times.frame_store = times.frame_store.max(current).max(times.due);
        times.frame_lease = times.frame_lease.max(times.lease_now(now));
        (times.frame_store, times.frame_lease)
    }
}

/// Advances a reading of a wall clock by the monotonic time since it was taken.
fn extrapolate((wall, at): (u64, u64), now: u64) -> u64 {
    // A difference of two times in whole ms may be 1 ms too long, which would be early.
    wall.saturating_add(now.saturating_sub(at).saturating_sub(1))
}

/// Returns this node's wall clock, which is more exact, if the median confirms it.
fn checked(wall: u64, median: u64) -> u64 {
    if (median..=median.saturating_add(LEAD_MS_MAX)).contains(&wall) { wall } else { median }
}

impl Times {
    fn lease_now(&self, now: u64) -> u64 {
        self.lease + now.saturating_sub(self.lease_at)
    }

    /// Adopts the leader's lease time. Ignores stale values from delayed requests, and gradually corrects a
    /// fast local clock.
    fn follow(&mut self, lease: u64, now: u64) {
        let slack = now.saturating_sub(self.lease_at) / SLEW;
        if lease >= self.lease_now(now).saturating_sub(slack) {
            (self.lease, self.lease_at) = (lease, now);
        }
    }

    /// Returns `None` until a quorum of the voters' clocks is known. `wall` is this node's.
    fn medians(&self, wall: u64, now: u64) -> Option<Medians> {
        if !self.leading {
            return None;
        }
        let others = self.walls.iter().filter(|(id, _)| **id != self.me && self.voters.contains(id));
        let mut walls: Vec<u64> = others.map(|(_, reading)| extrapolate(*reading, now)).collect();
        if self.voters.contains(&self.me) {
            walls.push(wall);
        }
        if walls.len() * 2 <= self.voters.len() {
            return None;
        }
        walls.sort_unstable();
        Some(Medians { lower: walls[(walls.len() - 1) / 2], upper: walls[walls.len() / 2] })
    }

    fn expected(&self, now: u64) -> u64 {
        self.last_median.map_or(0, |median| extrapolate(median, now))
    }

    fn advance_due(&mut self, wall: u64, now: u64) -> Option<Medians> {
        let (medians, expected) = (self.medians(wall, now)?, self.expected(now));
        let median = medians.resolve(expected);
        // Extrapolating from an extrapolation would lose 1 ms each time.
        if median != expected {
            self.last_median = Some((median, now));
        }
        self.due = self.due.max(median);
        Some(medians)
    }

    /// Returns the leader's time. After a restart, only the log can break a tie. Due time must not rely on that, because the log
    /// may be ahead.
    fn current(&self, medians: Medians, wall: u64, now: u64) -> u64 {
        let by_log = self.appended.map_or(0, |(store, lease)| {
            let elapsed = self.lease_now(now).saturating_sub(lease);
            store.saturating_add(elapsed - elapsed / SLEW)
        });
        checked(wall, medians.resolve(self.expected(now).max(by_log)))
    }

    fn restart_lease(&mut self, lease: u64, now: u64) {
        (self.lease, self.lease_at, self.frame_lease) = (lease, now, lease);
    }

    /// Only moves the clock forward: the leader observes its own frames some time after creating them.
    fn raise(&mut self, lease: u64, now: u64) {
        if lease > self.lease_now(now) {
            (self.lease, self.lease_at) = (lease, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use mq_runtime::clock::ManualClock;
    use mq_store::LogIndex;

    use super::*;

    const TERM: Term = Term(1);

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term: Term(term), index: LogIndex(index) }
    }

    fn clock() -> (Arc<ManualClock>, GroupClock) {
        let manual = Arc::new(ManualClock::new(1_000));
        (manual.clone(), GroupClock::new(manual))
    }

    #[test]
    fn new_leader_continues_from_received_lease_time() {
        let (manual, clock) = clock();
        clock.observe_leader(LeaderTimes { lease: 5_000, due: 0 });
        manual.advance(40);
        clock.set_leading(true);
        assert_eq!(clock.next_frame(TERM).1, 5_040);
        manual.advance(10);
        assert_eq!(clock.next_frame(TERM).1, 5_050);
    }

    #[test]
    fn stale_voter_does_not_set_the_clock_back() {
        let (manual, clock) = clock();
        clock.observe_leader(LeaderTimes { lease: 5_000, due: 0 });
        manual.advance(600_000);
        clock.observe_voter(5_002, None);
        assert_eq!(clock.lease_now(), 605_000);
        clock.observe_voter(700_000, None);
        assert_eq!(clock.lease_now(), 700_000);
    }

    #[test]
    fn first_frame_of_another_leader_sets_the_clock_back() {
        let (manual, clock) = clock();
        manual.advance(9_000);
        let (store, lease) = clock.next_frame(TERM);
        clock.observe_frame(id(1, 7), store, lease);
        clock.observe_frame(id(2, 7), store, 5_000);
        manual.advance(10);
        clock.observe_frame(id(2, 8), store, 5_001);
        clock.observe_voter(9_010, Some(id(1, 7)));
        clock.observe_voter(9_010, Some(id(2, 6)));
        assert_eq!(clock.next_frame(Term(3)).1, 5_010);
        clock.observe_voter(5_020, Some(id(2, 7)));
        assert_eq!(clock.lease_now(), 5_020);
        clock.forget_lease(Some(id(3, 20)));
        clock.observe_voter(9_010, Some(id(2, 7)));
        assert_eq!(clock.lease_now(), 0);
    }

    #[test]
    fn own_frames_do_not_slow_the_leader_down() {
        let (manual, clock) = clock();
        clock.set_leading(true);
        let (store, lease) = clock.next_frame(TERM);
        manual.advance(100);
        clock.observe_frame(id(1, 1), store, lease);
        assert_eq!(clock.lease_now(), lease + 100);
    }

    #[test]
    fn store_time_does_not_decrease_with_the_wall_clock() {
        let (manual, clock) = clock();
        let first = clock.next_frame(TERM).0;
        manual.set_wall(first - 500);
        assert_eq!(clock.next_frame(TERM).0, first);
        clock.observe_frame(id(1, 1), first + 9_000, 0);
        assert_eq!(clock.next_frame(Term(2)).0, first + 9_000);
    }

    #[test]
    fn lease_time_continues_across_leader_changes() {
        let (old, new) = (Arc::new(ManualClock::new(50_000_000)), Arc::new(ManualClock::new(50_000_000)));
        let leader = GroupClock::new(old.clone());
        let follower = GroupClock::new(new.clone());
        leader.set_leading(true);
        let mut stalled = None;
        for step in 0..1_000_u64 {
            old.advance(50);
            new.advance(50);
            old.set_wall(if step % 2 == 0 { 53_600_000 } else { 46_400_000 });
            let sent = leader.times_to_send();
            stalled = stalled.or(Some(sent));
            follower.observe_leader(sent);
        }
        assert_eq!(leader.lease_now(), 50_000);
        assert_eq!(follower.lease_now(), 50_000);
        // A request delayed by 50 s does not set the clock back.
        follower.observe_leader(stalled.expect("sent"));
        assert_eq!(follower.lease_now(), 50_000);
        // The leader dies; the follower is elected 700 ms later, with its wall clock an hour back.
        new.advance(700);
        new.set_wall(1);
        follower.set_leading(true);
        assert_eq!(follower.next_frame(TERM).1, 50_700);
        new.advance(300);
        assert_eq!(follower.next_frame(TERM).1, 51_000);
    }

    #[test]
    fn fast_follower_clock_is_corrected_gradually() {
        let (manual, clock) = clock();
        let mut leader = 0;
        for _ in 0..100_000 {
            leader += 50_000;
            // 500 ppm fast.
            manual.advance(50);
            if leader % 2_000_000 == 0 {
                manual.advance(1);
            }
            clock.observe_leader(LeaderTimes { lease: leader / 1_000, due: 0 });
        }
        let ahead = clock.lease_now() - leader / 1_000;
        assert!(ahead < 20, "{ahead} ms ahead after 5,000 s");
    }

    fn leading(voters: u64) -> (Arc<ManualClock>, GroupClock) {
        let manual = Arc::new(ManualClock::new(100_000_000));
        let clock = GroupClock::new(manual.clone());
        clock.set_voters((1..=voters).collect(), 1);
        clock.set_leading(true);
        (manual, clock)
    }

    const HOUR: u64 = 3_600_000;

    #[test]
    fn due_time_follows_the_majority_when_one_clock_jumps_or_strobes() {
        for jumping in 1..=3_u64 {
            let (manual, clock) = leading(3);
            let mut last = 0;
            for step in 0..2_000_u64 {
                manual.advance(50);
                let correct = 100_000_000 + (step + 1) * 50;
                let skewed = if step % 2 == 0 { correct + HOUR } else { correct - HOUR };
                let wall = |id| if id == jumping { skewed } else { correct };
                manual.set_wall(wall(1));
                clock.observe_wall(2, wall(2));
                clock.observe_wall(3, wall(3));
                let due = clock.due_now();
                assert!(due <= correct, "voter {jumping} jumps: {} ms early", due - correct);
                assert!(due >= last, "due time decreased");
                assert!(correct - due <= 50, "voter {jumping} jumps: {} ms late", correct - due);
                last = due;
            }
        }
    }

    #[test]
    fn due_time_waits_for_quorum_then_extrapolates() {
        let (manual, clock) = leading(5);
        clock.observe_leader(LeaderTimes { lease: 0, due: 90_000_000 });
        clock.observe_wall(2, 100_000_000);
        assert_eq!(clock.due_now(), 90_000_000, "2 of 5");
        clock.observe_wall(7, 100_000_000);
        assert_eq!(clock.due_now(), 90_000_000, "a learner does not count");
        clock.observe_wall(3, 100_000_000);
        assert_eq!(clock.due_now(), 100_000_000);
        manual.advance(10_000);
        manual.set_wall(1);
        assert_eq!(clock.due_now(), 100_009_999, "extrapolated without new responses");
        clock.set_leading(false);
        clock.set_leading(true);
        manual.advance(10_000);
        assert_eq!(clock.due_now(), 100_009_999, "readings from an earlier leadership do not count");
    }

    #[test]
    fn due_time_does_not_decrease_when_the_leader_changes() {
        let (_, old) = leading(3);
        old.observe_wall(2, 100_000_000);
        let sent = old.times_to_send();
        let (manual, new) = leading(3);
        new.set_leading(false);
        new.observe_leader(sent);
        assert_eq!(new.due_now(), 100_000_000, "a follower returns the received value");
        new.set_leading(true);
        manual.set_wall(99_000_000);
        new.observe_wall(2, 99_500_000);
        assert_eq!(new.due_now(), 100_000_000);
        manual.advance(2_000_000);
        assert_eq!(new.due_now(), 101_499_999, "the lower clock is behind the group's previous time");
    }

    #[test]
    fn store_time_is_never_below_due_time() {
        let leader = GroupClock::new(Arc::new(ManualClock::new(1_000_000)));
        leader.set_voters([1, 2, 3].into(), 1);
        leader.set_leading(true);
        for other in [2, 3] {
            leader.observe_wall(other, 4_600_000);
        }
        assert_eq!((leader.next_frame(TERM).0, leader.due_now()), (4_600_000, 4_600_000));
    }

    /// Returns a leader of three voters whose first `skews` are known, and which last heard of the due time 10 s ago.
    fn successor(skews: &[i64], has_restarted: bool) -> (u64, GroupClock) {
        let (before, now) = (1_000 * HOUR, 1_000 * HOUR + 10_000);
        let manual = Arc::new(ManualClock::new(before));
        let clock = GroupClock::new(manual.clone());
        clock.observe_frame(id(1, 1), before, 0);
        if !has_restarted {
            clock.observe_leader(LeaderTimes { lease: 0, due: before });
        }
        manual.advance(10_000);
        manual.set_wall(now.saturating_add_signed(skews[0]));
        for (other, skew) in (2..).zip(&skews[1..]) {
            clock.observe_wall(other, now.saturating_add_signed(*skew));
        }
        clock.set_voters([1, 2, 3].into(), 1);
        clock.set_leading(true);
        (now, clock)
    }

    const MONTH: i64 = 720 * HOUR.cast_signed();

    #[test]
    fn one_wrong_clock_does_not_move_the_first_frame_of_a_leader() {
        for (readings, has_restarted) in [(3, false), (3, true), (2, false), (2, true)] {
            for (wrong, skew) in (0..readings).flat_map(|at| [-MONTH, -2_000, 501, MONTH].map(|ms| (at, ms)))
            {
                let skews = Vec::from_iter((0..readings).map(|at| if at == wrong { skew } else { 0 }));
                let (now, clock) = successor(&skews, has_restarted);
                let (store, due) = (clock.next_frame(Term(2)).0, clock.due_now());
                assert!((now - 10..=now).contains(&store), "{skews:?}: store time {store} at {now}");
                assert_eq!(clock.now(), store);
                assert!(
                    due <= now && (has_restarted || now - due <= 1),
                    "{skews:?}: due time {due} at {now}"
                );
            }
        }
        let (now, alone) = successor(&[MONTH], false);
        assert_eq!(alone.next_frame(Term(2)).0, now - 10_000, "no quorum has responded");
    }

    #[test]
    fn a_log_that_is_ahead_does_not_break_a_tie_for_due_time() {
        let (now, clock) = successor(&[MONTH, 0], true);
        clock.observe_frame(id(1, 2), now.saturating_add_signed(MONTH), 10_000);
        assert_eq!(clock.due_now(), now);
        assert!(!clock.correct(Term(2)));
        let offsets = [(1, MONTH), (2, -MONTH)].into();
        assert_eq!(clock.report(), Some(ClockReport { offsets, ahead_ms: 0, is_tied: true }));
    }

    #[test]
    fn a_correction_lowers_the_times_of_the_leader_and_its_successors() {
        let ((now, leader), (_, follower)) = (successor(&[0, 0, 0], false), successor(&[0, 0, 0], false));
        let ahead = now.saturating_add_signed(MONTH);
        follower.set_leading(false);
        for clock in [&leader, &follower] {
            clock.observe_frame(id(1, 2), ahead, 10_000);
            clock.observe_leader(LeaderTimes { lease: 10_000, due: ahead });
        }
        assert_eq!(leader.report().map(|report| report.ahead_ms), Some(ahead - now));
        assert_eq!(leader.next_frame(Term(2)).0, ahead);
        assert!(leader.correct(Term(2)));
        leader.observe_frame(id(2, 3), ahead, 10_000);
        assert_eq!((leader.next_frame(Term(2)).0, leader.due_now()), (now, now));
        follower.observe_frame(id(2, 4), now, 10_000);
        assert_eq!((follower.next_frame(Term(3)).0, follower.due_now()), (now, now));
    }
}
