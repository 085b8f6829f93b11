//! Two bugs, built in on purpose (`mq_store::seeded`): sends are confirmed that no majority has.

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

/// What a call came to.
pub(super) enum Outcome {
    /// As it should be.
    Proposed(Proposed),
    /// Made up.
    Told(Vec<MessageResult>),
}

/// Next offset to make up, per term and queue. The lock also keeps proposals in the order of their offsets.
static TOLD: Mutex<BTreeMap<(Term, QueueId), u64>> = Mutex::const_new(BTreeMap::new());

/// Proposes, with the bug of this process.
pub(super) async fn propose(
    group: &BrokerGroup,
    call: &Produce<'_>,
    items: Vec<EncodedItem>,
    queues: &[u32],
) -> Result<Outcome, BrokerError> {
    let (raft, term, deadline) = (group.raft.clone(), call.term, call.deadline);
    if seeded::has(Bug::ConfirmBeforeCommit) {
        let mut told = TOLD.lock().await;
        let mut proposing = Box::pin(async move { raft.propose(term, items, deadline).await });
        if let std::task::Poll::Ready(outcome) = futures::poll!(&mut proposing) {
            return outcome.map(Outcome::Proposed).map_err(BrokerError::from);
        }
        #[expect(clippy::disallowed_methods, reason = "a bug needs no owner")]
        tokio::spawn(proposing);
        return made_up(group, call, queues, &mut told);
    }
    match raft.propose(term, items, deadline).await {
        Err(ProposeError::NoQuorum) if seeded::has(Bug::RemovedNodeConfirms) => {
            made_up(group, call, queues, &mut *TOLD.lock().await)
        }
        outcome => outcome.map(Outcome::Proposed).map_err(BrokerError::from),
    }
}

fn made_up(
    group: &BrokerGroup,
    call: &Produce<'_>,
    queues: &[u32],
    told: &mut BTreeMap<(Term, QueueId), u64>,
) -> Result<Outcome, BrokerError> {
    let view = &group.open()?.view;
    let (topic_id, incarnation) = (call.topic.id, call.topic.incarnation);
    let result = |queue: &u32| {
        let id = QueueId::new(topic_id, incarnation, *queue);
        let next = told.entry((call.term, id)).or_default();
        *next = (*next).max(view.queue_range(id).1) + 1;
        MessageResult {
            topic_id,
            incarnation,
            queue: *queue,
            queue_offset: *next - 1,
            store_time: call.received_ms,
            ..MessageResult::default()
        }
    };
    Ok(Outcome::Told(queues.iter().map(result).collect()))
}
