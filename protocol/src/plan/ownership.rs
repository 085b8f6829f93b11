//! Keeps every message group of a FIFO topic with at most one owner.
//!
//! A copy accepts the message groups for which its own broker group ranks highest in its placement. Two copies therefore
//! accept the same message group if each is in its own placement, unless both are in both.

use super::{Copies, Inventory, Name, Plan, PlanError, Step, display, require_responses};
use crate::cluster::{PlaceTopicRequest, PutTopicRequest, TopicInfo};
use crate::placement;

/// A broker group and the placement in its copy.
type Claim<'a> = (&'a str, &'a [String]);

fn includes(placement: &[String], broker_group: &str) -> bool {
    placement.iter().any(|placed| placed == broker_group)
}

fn overlap((one, of_one): Claim<'_>, (other, of_other): Claim<'_>) -> bool {
    includes(of_one, one)
        && includes(of_other, other)
        && !(includes(of_one, other) && includes(of_other, one))
}

/// Returns the broker groups over which a topic's message groups are spread; none unless it takes FIFO messages.
#[must_use]
pub fn placement_of(copies: &Copies<'_>) -> Vec<String> {
    let fifo = copies.iter().filter(|(_, copy)| copy.takes_fifo());
    let mut placement = placement::effective(fifo.map(|(group, copy)| (*group, &*copy.placement)));
    placement.sort();
    placement
}

fn stored<'a>(copies: &Copies<'a>) -> Vec<Claim<'a>> {
    let placed = copies.iter().filter(|(_, copy)| !copy.placement.is_empty());
    placed.map(|(group, copy)| (*group, &*copy.placement)).collect()
}

/// Copies of a topic that store different placements.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflict {
    /// Whether a message group has two owners. Otherwise some have none, and their sends fail.
    pub breaks_order: bool,
    /// The placement in each copy, such as `broker-a has [broker-a]`.
    pub description: String,
}

#[must_use]
pub fn conflict(copies: &Copies<'_>) -> Option<Conflict> {
    let claims = stored(copies);
    if claims.iter().all(|(_, placement)| *placement == claims[0].1) {
        return None;
    }
    let parts = claims.iter().map(|(group, placement)| format!("{group} has [{}]", placement.join(",")));
    Some(Conflict {
        breaks_order: claims.iter().any(|one| claims.iter().any(|other| overlap(*one, *other))),
        description: parts.collect::<Vec<_>>().join(", "),
    })
}

/// Gives all copies of a topic one placement. Every copy keeps its messages and stays readable.
///
/// A message group that has one owner keeps it, unless that owner competes for others. Among competing copies, one that
/// holds messages wins, and then the first by name, to which clients already send.
pub fn plan_repair(cluster: &Inventory, name: &Name) -> Result<Plan, PlanError> {
    require_responses(&format!("topic {}", name.1), cluster.unreachable_with(name, true), &[])?;
    let (mut copies, mut plan) = (cluster.topic(name), Plan { name: name.clone(), ..Plan::default() });
    let Some(Conflict { breaks_order, .. }) = conflict(&copies) else { return Ok(plan) };
    let effective = placement_of(&copies);
    copies.retain(|(_, copy)| copy.takes_fifo());
    copies.sort_by_key(|(_, copy)| (!copy.is_writable(), copy.stored() == 0));
    let mut owners: Vec<Claim<'_>> = Vec::new();
    for &(group, copy) in &copies {
        let claim = (group, if copy.placement.is_empty() { &*effective } else { &*copy.placement });
        if !includes(claim.1, group) {
            continue;
        }
        if !owners.iter().any(|owner| overlap(*owner, claim)) {
            owners.push(claim);
        } else if breaks_order && copy.stored() > 0 {
            plan.warnings.push(format!(
                "{group} takes no more message groups of topic {}; its {} messages stay readable, in no order with \
                 those of other broker groups",
                display(name),
                copy.stored()
            ));
        }
    }
    let mut placement: Vec<_> = owners.iter().map(|(group, _)| (*group).to_owned()).collect();
    if placement.is_empty() {
        placement.extend(copies.first().map(|(group, _)| (*group).to_owned()));
    }
    placement.sort();
    copies.sort_by_key(|(group, _)| includes(&placement, group));
    let outdated = copies.iter().filter(|(_, copy)| copy.placement != placement);
    plan.steps = outdated.map(|(group, _)| Step::place(group, name, &placement, true)).collect();
    plan.steps.iter_mut().for_each(|step| step.expect(&copies));
    Ok(plan)
}

/// Returns a topic's placement once `drained` has left it, given its other copies. No other message group moves.
#[must_use]
pub fn placement_without(drained: &str, others: &Copies<'_>) -> Option<Vec<String>> {
    let mut others = others.to_vec();
    others.sort_by_key(|(_, copy)| !copy.is_writable());
    let claims = stored(&others);
    // An interrupted drain has already chosen it.
    if let Some((_, chosen)) = claims.iter().find(|(_, placement)| !includes(placement, drained)) {
        return Some(chosen.to_vec());
    }
    let rest: Vec<_> = claims.first()?.1.iter().filter(|placed| *placed != drained).cloned().collect();
    Some(if rest.is_empty() { vec![others.first()?.0.to_owned()] } else { rest })
}

/// Fails if the placement in `copy` has changed since `request` was planned, other than by an earlier attempt of it.
pub fn check_expected(request: &PlaceTopicRequest, copy: Option<&TopicInfo>) -> Result<(), PlanError> {
    let stored = copy.map_or(&[][..], |copy| &copy.placement);
    match &request.expected {
        Some(expected) if expected.placement != stored && request.placement != stored => {
            Err(PlanError::Invalid(format!(
                "another request has changed the placement from {:?} to {stored:?}; repeat the request",
                expected.placement
            )))
        }
        _ => Ok(()),
    }
}

/// Returns the placement to store in a FIFO copy that has none, or why `request` must be rejected. The leader of
/// `request.group` calls it while no other copy can get its first placement. `copies` includes its own.
pub fn first_placement(
    request: &PutTopicRequest,
    requested: Vec<String>,
    copies: &Copies<'_>,
) -> Result<Vec<String>, PlanError> {
    let (group, name, claims) = (request.group.as_str(), &request.name, stored(copies));
    let reject = |text| Err(PlanError::Invalid(text));
    if requested.is_empty() {
        // A caller that allows several broker groups may go on to any others, so its first copy stores no placement.
        if request.allow_several_broker_groups {
            return match claims.first() {
                Some((_, placement)) => first_placement(request, placement.to_vec(), copies),
                None => Ok(requested),
            };
        }
        return match copies.iter().find(|(holder, _)| *holder != group) {
            Some((other, _)) => reject(format!(
                "FIFO topic {name:?} already exists in broker group {other:?}; give it a placement, or set \
                 allow_several_broker_groups to accept that a new copy can move message groups"
            )),
            None => Ok(vec![group.to_owned()]),
        };
    }
    let fifo = |(_, copy): &&(&str, &TopicInfo)| copy.takes_fifo();
    let current = placement_of(copies);
    // Without a stored placement, the copies that exist so far may be the first ones of this same placement.
    let moves = match !claims.is_empty() || copies.iter().filter(fifo).any(|(holder, _)| *holder == group) {
        true => current != requested,
        false => copies.iter().filter(fifo).any(|(holder, _)| !includes(&requested, holder)),
    };
    if moves && !request.allow_reorder {
        return reject(format!(
            "changing FIFO topic {name:?} from the broker groups {current:?} to {requested:?} would make message \
             groups lose their order; if another caller has just created it, repeat the request, or else set \
             allow_reorder to proceed"
        ));
    }
    match claims.iter().find(|claim| overlap(**claim, (group, &requested))) {
        Some((other, placement)) => reject(format!(
            "FIFO topic {name:?} has the placement {placement:?} in broker group {other:?}, so {requested:?} would \
             give message groups two owners; change that copy first"
        )),
        None => Ok(requested),
    }
}
