use mq_protocol::plan::{READ, WRITE};

use super::*;

fn seen(end: u64, remaining: &[Kind]) -> Observation {
    let remaining = remaining.iter().map(|kind| Remainder::new(*kind, "").of("group").count(5)).collect();
    Observation { backlog: Some(Backlog { remaining, end }), ..Observation::default() }
}

fn at(seconds: u64, state: &Move, seen: &Observation) -> Move {
    advance(
        state,
        seen,
        Times { now: seconds * 1_000, observed: seconds * 1_000, route_refresh: 30_000 },
        Stage::Drained,
        MayClose::Now,
    )
    .0
}

/// Returns the state after each second of five minutes.
fn run(state: Move, observe: impl Fn(u64) -> Observation) -> Vec<Move> {
    let mut states = vec![state];
    for second in 0..300 {
        states.push(at(second, &states[states.len() - 1], &observe(second)));
    }
    states
}

fn last(state: Move, observe: impl Fn(u64) -> Observation) -> (Stage, bool) {
    run(state, observe).pop().map(|state| (state.stage, state.held)).expect("a state")
}

fn permissions(state: &Move) -> [u32; 2] {
    [state.rocketmq_permission("a", READ | WRITE), state.raftmq_permission()]
}

fn switched() -> Move {
    Move { stage: Stage::Switched, ordered: true, held: true, ..Move::default() }
}

#[test]
fn reversing_at_any_time_keeps_an_unordered_topic_open_and_never_opens_an_ordered_one_twice() {
    for ordered in [false, true] {
        let forward = run(Move { ordered, ..Move::default() }, |_| seen(0, &[]));
        for (second, state) in forward.iter().enumerate().skip(1) {
            let Ok(reversed) = reverse(state, Direction::Back) else {
                assert!(state.held && state.stage == Stage::Switched);
                continue;
            };
            let states = [&forward[..=second], &run(reversed, |_| seen(0, &[]))].concat();
            for pair in states.windows(2) {
                // Either side may change first.
                let [before, after] = [&pair[0], &pair[1]].map(permissions);
                for [old, new] in [[before[0], after[1]], [after[0], before[1]], after] {
                    assert!(
                        if ordered { old & new & WRITE == 0 } else { (old | new) & WRITE != 0 },
                        "{pair:?}"
                    );
                }
            }
            assert_eq!(
                states.last().map(|state| (state.stage, permissions(state))),
                Some((Stage::Drained, [6, 4]))
            );
        }
    }
}

#[test]
fn consumers_get_two_refreshes_before_the_first_send_and_a_pause_lasts_as_long() {
    for (pause, closed) in [(false, 1), (true, 61)] {
        let states = run(Move { ordered: true, pause, ..Move::default() }, |_| seen(0, &[]));
        let seconds = |stage| states.iter().filter(|state| state.stage == stage).count();
        assert_eq!([Stage::Reading, Stage::Closing, Stage::Switched].map(seconds), [61, closed, 61]);
    }
}

#[test]
fn only_an_ordered_topic_that_is_ready_waits_for_its_turn_to_close() {
    let decide = |stage, ordered, seconds: u64, may_close| {
        let state = Move { stage, ordered, confirmed_at: Some(0), ..Move::default() };
        let times = Times { now: seconds * 1_000, observed: seconds * 1_000, route_refresh: 30_000 };
        let (next, waits) = advance(&state, &seen(0, &[]), times, Stage::Drained, may_close);
        (next.stage, next.held, waits.iter().any(|wait| wait.detail.contains("--within")))
    };
    assert_eq!(decide(Stage::Reading, true, 60, MayClose::Now), (Stage::Closing, true, false));
    assert_eq!(decide(Stage::Reading, true, 60, MayClose::Later), (Stage::Reading, false, false));
    assert_eq!(decide(Stage::Reading, true, 60, MayClose::TooLate), (Stage::Reading, false, true));
    assert_eq!(decide(Stage::Reading, true, 59, MayClose::TooLate), (Stage::Reading, false, false));
    for may_close in [MayClose::Later, MayClose::TooLate] {
        assert_eq!(decide(Stage::Reading, false, 60, may_close).0, Stage::Opening);
        assert_eq!(decide(Stage::Closing, true, 60, may_close).0, Stage::Switched);
    }
}

#[test]
fn time_alone_advances_no_stage() {
    let wrong = || Differences { remaining: vec![Remainder::new(Kind::Route, "")], ..Differences::default() };
    for stage in [Stage::Reading, Stage::Opening, Stage::Closing, Stage::Switched] {
        assert_eq!(
            last(Move { stage, ..Move::default() }, |_| Observation { routes: wrong(), ..seen(0, &[]) }).0,
            stage
        );
    }
    let absent = |_| Observation { consumers: vec![Remainder::new(Kind::Consumers, "")], ..seen(0, &[]) };
    assert_eq!(last(Move::default(), absent).0, Stage::Announced);
    let stranded = |_| Observation { clients: vec![Remainder::new(Kind::Producers, "")], ..seen(0, &[]) };
    assert_eq!(last(Move { stage: Stage::Reading, ..Move::default() }, stranded).0, Stage::Reading);
    assert_eq!(last(switched(), |_| Observation::default()), (Stage::Switched, true));
}

#[test]
fn an_ordered_topic_is_held_for_its_backlog_and_late_sends_but_not_for_timers() {
    assert_eq!(last(switched(), |_| seen(0, &[Kind::Backlog])), (Stage::Switched, true));
    assert_eq!(last(switched(), |second| seen(second / 20, &[])), (Stage::Switched, true));
    assert_eq!(last(switched(), |_| seen(0, &[Kind::Timers])), (Stage::Switched, false));
    assert_eq!(last(switched(), |_| seen(0, &[])), (Stage::Drained, false));
}

#[test]
fn a_late_send_undoes_drained() {
    assert_eq!(last(switched(), |second| seen(u64::from(second > 290), &[])).0, Stage::Switched);
}

#[test]
fn an_ordered_topic_switches_under_load_but_not_with_a_stopped_group() {
    let ordered = || Move { ordered: true, ..Move::default() };
    assert_eq!(last(ordered(), |second| seen(second, &[Kind::Backlog])).0, Stage::Switched);
    assert_eq!(last(ordered(), |_| seen(9, &[Kind::Backlog])).0, Stage::Reading);
    let stopped_at_the_start = |second| if second < 30 { seen(0, &[]) } else { seen(5, &[Kind::Backlog]) };
    assert_eq!(last(ordered(), stopped_at_the_start).0, Stage::Reading);
}

#[test]
fn a_consumer_that_connects_late_gets_time_to_rebalance() {
    let connecting = |second| Observation {
        consumers: Vec::from_iter((second <= 200).then(|| Remainder::new(Kind::Consumers, ""))),
        ..seen(0, &[])
    };
    let states = run(Move { stage: Stage::Reading, ..Move::default() }, connecting);
    assert_eq!(states.iter().position(|state| state.stage == Stage::Opening), Some(231));
}
