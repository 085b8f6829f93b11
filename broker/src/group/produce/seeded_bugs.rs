//! Seeded bugs (`mq_store::seeded`) that acknowledge sends before a quorum has stored them.

use std::collections::BTreeMap;

use mq_protocol::cluster::MessageResult;
use mq_raft::{ProposeError, Proposed};
use mq_store::item::EncodedItem;
use mq_store::seeded::{self, Bug};
use mq_store::{QueueId, Term};
use tokio::sync::Mutex;

use super::Produce;
use crate::group::BrokerGroup;
use crate::model::BrokerError;

pub(super) enum Outcome {
    Proposed(Proposed),
    Fabricated(Vec<MessageResult>),
}

/// The next fabricated offset per term and queue. The lock also keeps proposals in offset order.
static NEXT_OFFSETS: Mutex<BTreeMap<(Term, QueueId), u64>> = Mutex::const_new(BTreeMap::new());

/// Proposes the items, subject to the bug enabled in this process.
pub(super) async fn propose(
    group: &BrokerGroup,
    user: Option<&str>,
    request: &Produce<'_>,
    items: Vec<EncodedItem>,
    queues: &[u32],
) -> Result<Outcome, BrokerError> {
    let (raft, term, deadline) = (group.raft.clone(), request.term, request.deadline);
    if seeded::has(Bug::ConfirmBeforeCommit) {
        let mut next_offsets = NEXT_OFFSETS.lock().await;
        let mut proposing = Box::pin(async move { raft.propose(term, items, deadline).await });
        if let std::task::Poll::Ready(outcome) = futures::poll!(&mut proposing) {
            return outcome.map(Outcome::Proposed).map_err(BrokerError::from);
        }
        #[expect(clippy::disallowed_methods, reason = "the seeded bug deliberately detaches the proposal")]
        tokio::spawn(proposing);
        return fabricate(group, request, queues, &mut next_offsets);
    }
    match group.propose_messages(user, request, items).await {
        Err(ProposeError::NoQuorum) if seeded::has(Bug::RemovedNodeConfirms) => {
            fabricate(group, request, queues, &mut *NEXT_OFFSETS.lock().await)
        }
        outcome => outcome.map(Outcome::Proposed).map_err(BrokerError::from),
    }
}

fn fabricate(
    group: &BrokerGroup,
    request: &Produce<'_>,
    queues: &[u32],
    next_offsets: &mut BTreeMap<(Term, QueueId), u64>,
) -> Result<Outcome, BrokerError> {
    let view = &group.open()?.view;
    let (topic_id, incarnation) = (request.topic.id, request.topic.incarnation);
    let result = |queue: &u32| {
        let id = QueueId::new(topic_id, incarnation, *queue);
        let next = next_offsets.entry((request.term, id)).or_default();
        *next = (*next).max(view.queue_range(id).1) + 1;
        MessageResult {
            topic_id,
            incarnation,
            queue: *queue,
            queue_offset: *next - 1,
            store_time: request.received_ms,
            ..MessageResult::default()
        }
    };
    Ok(Outcome::Fabricated(queues.iter().map(result).collect()))
}
