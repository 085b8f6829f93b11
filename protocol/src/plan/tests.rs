//! Runs plans against a model of the broker groups, with interruptions and concurrent callers.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::MessageType;
use crate::cluster::{ListTopicsResponse, QueueInfo, SubscriptionGroupInfo};

const GROUPS: [&str; 3] = ["a", "b", "c"];
const NORMAL: u32 = MessageType::Normal as u32;
const FIFO: u32 = MessageType::Fifo as u32;

fn name() -> Name {
    (String::new(), "t".to_owned())
}

fn names(letters: &str) -> Vec<String> {
    letters.chars().map(String::from).collect()
}

fn spec(change: impl FnOnce(&mut PutTopicRequest)) -> TopicSpec {
    let mut topic = PutTopicRequest { name: "t".into(), ..Default::default() };
    change(&mut topic);
    topic.into()
}

fn fifo(placement: &str, messages: u64) -> TopicInfo {
    TopicInfo {
        name: "t".into(),
        queues: 4,
        permission: 6,
        message_type: FIFO,
        placement: names(placement),
        queue_info: vec![QueueInfo { queue: 0, min_offset: 0, max_offset: messages }],
        ..Default::default()
    }
}

/// The copies of the topic `t`.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model(BTreeMap<String, TopicInfo>);

impl Model {
    fn new<const N: usize>(copies: [(&str, TopicInfo); N]) -> Self {
        Self(copies.into_iter().map(|(group, copy)| (group.to_owned(), copy)).collect())
    }

    fn inventory(&self) -> Inventory {
        let contents = |group| Contents::new(group, Vec::from_iter(self.0.get(group).cloned()), Vec::new());
        Inventory::new(GROUPS.map(|group| (group.to_owned(), contents(group))))
    }

    fn copies(&self) -> Vec<(&str, &TopicInfo)> {
        self.0.iter().map(|(group, copy)| (group.as_str(), copy)).collect()
    }

    /// Applies a step as a leader and its state machine do.
    fn apply(&mut self, step: &Step) -> Result<(), String> {
        let Request::Topic(whole @ PlaceTopicRequest { topic: Some(request), write_queues, placement, .. }) =
            &step.request
        else {
            panic!("not a topic: {step:?}");
        };
        let old = self.0.get(&step.broker_group);
        check_expected(whole, old).map_err(|error| error.to_string())?;
        let new = TopicInfo {
            name: "t".into(),
            queues: 8,
            permission: 6,
            message_type: NORMAL,
            ..Default::default()
        };
        let mut copy = old.cloned().unwrap_or(new);
        copy.queues = request.queues.map_or(copy.queues, |count| count.max(old.map_or(0, |old| old.queues)));
        copy.write_queues = write_queues.or(request.queues).unwrap_or(copy.write_queue_count());
        copy.permission = request.permission.unwrap_or(copy.permission);
        copy.message_type = request.message_type.unwrap_or(copy.message_type);
        if !copy.takes_fifo() {
            copy.placement.clear();
        } else if copy.placement.is_empty() {
            copy.placement =
                first_placement(request, placement.clone(), &self.copies()).map_err(|e| e.to_string())?;
        } else if !placement.is_empty() {
            copy.placement.clone_from(placement);
        }
        let reorders = |old: &TopicInfo| {
            old.write_queue_count() != copy.write_queue_count()
                || old.takes_fifo() && old.placement != copy.placement
        };
        if copy.takes_fifo() && old.is_some_and(reorders) && !request.allow_reorder {
            return Err("it would reorder".to_owned());
        }
        self.0.insert(step.broker_group.clone(), copy);
        Ok(())
    }

    fn run(&mut self, steps: &[Step]) {
        for step in steps {
            self.apply(step).unwrap_or_else(|error| panic!("{step:?} in {self:?}: {error}"));
            self.assert_single_owners();
        }
    }

    /// Returns the broker groups that accept each of some message groups.
    fn owners(&self) -> Vec<Vec<String>> {
        let accepts = |group: &String, copy: &TopicInfo, key: &str| {
            copy.placement.iter().max_by_key(|placed| placement::rank(placed, key)) == Some(group)
        };
        let owners = |key: String| {
            Vec::from_iter(
                self.0
                    .iter()
                    .filter(|(group, copy)| accepts(group, copy, &key))
                    .map(|(group, _)| group.clone()),
            )
        };
        (0..48).map(|number| owners(number.to_string())).collect()
    }

    fn assert_single_owners(&self) {
        assert!(self.owners().iter().all(|owners| owners.len() <= 1), "{self:?}");
    }
}

fn subset() -> impl Strategy<Value = Vec<String>> {
    proptest::sample::subsequence(names("abc"), 1..=3)
}

fn request() -> impl Strategy<Value = (TopicSpec, Scope)> {
    use proptest::option::of;
    use proptest::sample::select;
    let scope = prop_oneof![Just(Scope::Default), Just(Scope::Everywhere), subset().prop_map(Scope::Named)];
    let settings =
        (of(select(&[NORMAL, FIFO, FIFO][..])), of(select(&[2, 4][..])), of(select(&[4, 6, 6][..])));
    (settings, any::<(bool, bool)>(), scope).prop_map(|(settings, flags, scope)| {
        let wanted = spec(|topic| {
            (topic.message_type, topic.queues, topic.permission) = settings;
            (topic.allow_reorder, topic.allow_several_broker_groups) = flags;
        });
        (wanted, scope)
    })
}

/// Returns the state after some requests, with or without messages.
fn history() -> impl Strategy<Value = Model> {
    (proptest::collection::vec(request(), 0..4), 0..2u64).prop_map(|(requests, messages)| {
        let mut model = Model::default();
        for (wanted, scope) in requests {
            model.run(&plan_topic(&model.inventory(), &wanted, &scope).unwrap_or_default().steps);
        }
        model.0.values_mut().for_each(|copy| copy.queue_info = fifo("", messages).queue_info);
        model
    })
}

proptest! {
    #[test]
    fn planning_again_changes_nothing(mut model in history(), (wanted, scope) in request()) {
        if let Ok(plan) = plan_topic(&model.inventory(), &wanted, &scope) {
            model.run(&plan.steps);
            let before = model.clone();
            model.run(&plan_topic(&model.inventory(), &wanted, &scope).expect("still valid").steps);
            prop_assert_eq!(model, before);
        }
    }

    #[test]
    fn an_interrupted_plan_can_be_completed(mut model in history(), (wanted, scope) in request(), done in 0..3usize) {
        let Ok(plan) = plan_topic(&model.inventory(), &wanted, &scope) else { return Ok(()) };
        let mut whole = model.clone();
        whole.run(&plan.steps);
        let (applied, remaining) = plan.steps.split_at(done.min(plan.steps.len()));
        model.run(applied);
        // The error of an executor names the remaining broker groups if one of them has no copy yet.
        let scope = match remaining.iter().any(|step| step.creates) {
            true => Scope::Named(topic_targets(&whole.inventory(), &wanted, &scope).expect("targets")),
            false => scope,
        };
        model.run(&plan_topic(&model.inventory(), &wanted, &scope).expect("still valid").steps);
        if wanted.topic.queues.is_none() {
            // A new copy may have taken its queues from another model.
            model.0.values_mut().chain(whole.0.values_mut()).for_each(|copy| (copy.queues, copy.write_queues) = (0, 0));
        }
        prop_assert_eq!(model, whole);
    }

    #[test]
    fn message_groups_move_only_if_allowed(mut model in history(), (mut wanted, scope) in request()) {
        wanted.topic.allow_reorder = false;
        let (before, is_used) = (model.owners(), model.0.values().any(|copy| copy.takes_fifo() && copy.stored() > 0));
        if is_used && wanted.topic.message_type != Some(NORMAL) {
            model.run(&plan_topic(&model.inventory(), &wanted, &scope).unwrap_or_default().steps);
            prop_assert_eq!(model.owners(), before);
        }
    }

    /// Each caller has a list of requests, as RocketMQ's tools have one for each broker group.
    #[test]
    fn concurrent_creations_agree(
        mut scopes in [(); 3].map(|()| proptest::collection::vec(subset(), 1..4)),
        turns in proptest::collection::vec(0..3usize, 0..40),
    ) {
        let wanted = spec(|topic| (topic.message_type, topic.allow_several_broker_groups) = (Some(FIFO), true));
        let (mut model, mut remaining) = (Model::default(), [const { Vec::new() }; 3]);
        for caller in turns.into_iter().chain([0, 1, 2].into_iter().flat_map(|caller| [caller; 20])) {
            let (scopes, steps): (_, &mut Vec<Step>) = (&mut scopes[caller], &mut remaining[caller]);
            let Some(scope) = scopes.last() else { continue };
            if steps.is_empty() {
                *steps = plan_topic(&model.inventory(), &wanted, &Scope::Named(scope.clone())).expect("valid").steps;
            } else if model.apply(&steps.remove(0)).is_err() {
                steps.clear();
            } else if steps.is_empty() {
                scopes.pop();
            }
            model.assert_single_owners();
        }
        prop_assert!(scopes.iter().all(Vec::is_empty));
        prop_assert_eq!(conflict(&model.copies()), None);
    }

    #[test]
    fn a_repair_leaves_one_owner(placements in [subset(), subset(), subset()], messages in [0..2u64, 0..2, 0..2]) {
        let copy = |index: usize| (GROUPS[index], fifo(&placements[index].concat(), messages[index]));
        let mut model = Model::new([0, 1, 2].map(copy));
        let (before, found) = (model.owners(), conflict(&model.copies()));
        let is_shared = before.iter().any(|owners| owners.len() > 1);
        prop_assert_eq!(found.is_some_and(|conflict| conflict.breaks_order), is_shared);
        for step in plan_repair(&model.inventory(), &name()).expect("a plan").steps {
            model.apply(&step).expect("accepted");
            prop_assert!(is_shared || model.owners().iter().all(|owners| owners.len() <= 1));
        }
        prop_assert_eq!(conflict(&model.copies()), None);
        for (old, new) in before.iter().zip(model.owners()) {
            prop_assert!(new.len() == 1 && (is_shared || old.is_empty() || *old == new), "{old:?} became {new:?}");
        }
    }
}

/// Returns the broker group and placement of each request.
fn placements(model: &Model, wanted: &TopicSpec, targets: &str) -> Result<Vec<String>, PlanError> {
    let plan = plan_topic(&model.inventory(), wanted, &Scope::Named(names(targets)))?;
    let describe = |step: &Step| match &step.request {
        Request::Topic(request) => format!("{}:{}", step.broker_group, request.placement.concat()),
        Request::ConsumerGroup(_) => panic!("not a topic"),
    };
    Ok(plan.steps.iter().map(describe).collect())
}

#[test]
fn message_groups_move_only_if_nothing_is_stored_or_reordering_is_allowed() {
    let in_a = |messages| Model::new([("a", fifo("a", messages))]);
    assert!(placements(&in_a(0), &spec(|_| {}), "b").is_err());
    let mut several = spec(|topic| topic.allow_several_broker_groups = true);
    assert_eq!(placements(&Model::default(), &several, "ab").expect("valid"), ["a:", "b:"]);
    assert_eq!(placements(&in_a(0), &several, "b").expect("valid"), ["a:ab", "b:ab"]);
    assert_eq!(placements(&in_a(1), &several, "b").expect("valid"), ["b:a"]);
    let conflicting = Model::new([("a", fifo("a", 1)), ("b", fifo("b", 1))]);
    assert!(
        placements(&conflicting, &several, "b")
            .is_err_and(|error| error.to_string().contains("topic repair"))
    );
    several.topic.allow_reorder = true;
    assert_eq!(placements(&in_a(1), &several, "b").expect("valid"), ["a:ab", "b:ab"]);
}

#[test]
fn drained_copy_rejoins_the_placement_only_if_it_becomes_writable() {
    let model = Model::new([("a", fifo("a", 0)), ("b", TopicInfo { permission: 4, ..fifo("a", 0) })]);
    let mut several = spec(|topic| topic.allow_several_broker_groups = true);
    assert_eq!(placements(&model, &several, "abc").expect("valid"), ["b:ac", "a:ac", "c:ac"]);
    several.topic.permission = Some(6);
    assert_eq!(placements(&model, &several, "ab").expect("valid"), ["a:ab", "b:ab"]);
}

#[test]
fn a_broker_group_drains_only_if_its_sends_go_elsewhere() {
    let new = |in_b| {
        let copy = |permission| TopicInfo { permission, ..fifo("b", 0) };
        let cluster = Model::new([("a", copy(4)), ("b", copy(in_b))]).inventory();
        topic_targets(&cluster, &spec(|topic| topic.name = "new".into()), &Scope::Default).expect("targets")
    };
    assert_eq!((new(6), new(4)), (names("bc"), names("abc")));
}

#[test]
fn new_fifo_topic_avoids_a_broker_group_that_rejects_sends() {
    let targets = |rejecting: &str| {
        let contents = |group| {
            let read_only = rejecting.contains(group);
            Contents::listed(group, ListTopicsResponse { read_only, ..Default::default() }, Vec::new())
        };
        let cluster = Inventory::new(GROUPS.map(|group| (group.to_owned(), contents(group))));
        topic_targets(&cluster, &spec(|topic| topic.message_type = Some(FIFO)), &Scope::Default)
            .expect("targets")
    };
    assert_eq!(["", "a", "ab", "abc"].map(targets), ["a", "b", "c", "a"].map(names));
}

#[test]
fn a_dead_letter_topic_gets_its_retention_in_every_broker_group() {
    let model = Model::new([("a", TopicInfo { name: "%DLQ%g".into(), queues: 1, ..Default::default() })]);
    let targets = |retention_s| {
        let wanted = spec(|topic| (topic.name, topic.retention_s) = ("%DLQ%g".into(), retention_s));
        let plan = plan_topic(&model.inventory(), &wanted, &Scope::Default).expect("a plan");
        Vec::from_iter(plan.steps.into_iter().map(|step| step.broker_group))
    };
    assert_eq!([targets(Some(60)), targets(None)], [names("abc"), names("a")]);
}

#[test]
fn queues_are_never_removed() {
    let queues = |write, read_queues, write_queues| {
        let copy = TopicInfo { queues: 8, write_queues, message_type: NORMAL, ..fifo("", 0) };
        let (mut model, wanted) = (Model::new([("a", copy)]), spec(|topic| topic.queues = write));
        model.run(
            &plan_topic(&model.inventory(), &TopicSpec { read_queues, ..wanted }, &Scope::Default)
                .ok()?
                .steps,
        );
        Some((model.0["a"].queues, model.0["a"].write_queue_count()))
    };
    assert_eq!(queues(Some(4), None, 0), Some((8, 4)));
    assert_eq!(queues(Some(4), Some(4), 0), Some((8, 4)));
    assert_eq!(queues(Some(12), None, 4), Some((12, 12)));
    assert_eq!(queues(None, Some(12), 0), Some((12, 12)));
    assert_eq!(queues(None, Some(12), 4), Some((12, 4)));
    assert_eq!(queues(None, Some(4), 4), Some((8, 4)));
    assert_eq!(queues(None, Some(4), 0), Some((8, 8)));
    assert_eq!(queues(Some(16), Some(8), 0), Some((16, 16)));
}

#[test]
fn only_the_drained_group_leaves_the_placement() {
    let next = |in_b, in_c| {
        let model = Model::new([("b", fifo(in_b, 0)), ("c", fifo(in_c, 0))]);
        placement_without("a", &model.copies()).map(|placement| placement.concat())
    };
    assert_eq!(next("abc", "abc").as_deref(), Some("bc"));
    assert_eq!(next("ac", "ac").as_deref(), Some("c"), "b must not take message groups from c");
    assert_eq!(next("a", "a").as_deref(), Some("b"));
    assert_eq!(next("a", "c").as_deref(), Some("c"), "c may already have messages");
    assert_eq!(placement_without("a", &[]), None);
}

#[test]
fn a_stored_placement_is_in_effect_before_the_list_of_copies() {
    assert_eq!(placement_of(&[("c", &fifo("", 0)), ("a", &fifo("", 0))]), ["a", "c"]);
    assert_eq!(placement_of(&[("c", &fifo("", 0)), ("a", &fifo("ab", 0))]), ["a", "b"]);
}

#[test]
fn only_a_group_with_its_own_marker_and_no_topic_is_retired() {
    let state = |group, topics| {
        let marker = SubscriptionGroupInfo { name: "%RETIRED%a|1".into(), ..Default::default() };
        Contents::new(group, topics, vec![marker]).state
    };
    assert_eq!(state("a.1", Vec::new()), GroupState::Retired);
    assert_eq!(state("b", Vec::new()), GroupState::Active);
    assert_eq!(state("a.1", vec![fifo("", 0)]), GroupState::Active);
}
