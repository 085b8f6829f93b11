//! An operator's changes of consumer groups.

use std::collections::BTreeMap;

use mq_client::admin::{Admin, AdminError, Scope};
use mq_model::{Checked, Group, Place, QueueId, dead_letter_topic, require, retry_topic, violation};
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{
    DeadLetterInfo, DeleteSubscriptionGroupRequest, EndSubscriptionRequest, ListDeadLettersRequest,
    PutSubscriptionGroupRequest, RedriveDeadLettersRequest, ResetOffsetRequest, redrive_result,
};

use super::plan::{GroupPlan, Style};
use super::topics::cause;
use super::{Outcome, Run, note, servers};

pub async fn delete_group(admin: &Admin, group: impl Into<String>, name: String) -> Result<(), AdminError> {
    let request = DeleteSubscriptionGroupRequest { group: group.into(), name, ..Default::default() };
    admin.delete_subscription_group(request).await.map(drop)
}

impl Run {
    /// Creates a consumer's group unless it exists, in all broker groups or in one.
    pub(super) async fn create_group(&mut self, consumer: usize) -> Checked {
        let GroupPlan { name, style, filters, is_ordered, from_first, max_attempts, .. } =
            self.consumers[consumer].plan.clone();
        if self.model.groups.contains_key(&name) {
            return Ok(());
        }
        let one = self.dice.choose(&self.broker_groups).filter(|_| self.dice.percent(30));
        let scope = one.map_or(Scope::Default, |one| Scope::Named(vec![(*one).to_owned()]));
        let request = PutSubscriptionGroupRequest {
            name: name.clone(),
            ordered: Some(is_ordered),
            max_attempts: Some(max_attempts),
            ..Default::default()
        };
        // In an outage, a copy of the group would get the defaults.
        self.recovered().await?;
        let created = self.admin.create_consumer_group(request, &scope).await.map_err(cause);
        created.map_err(|error| violation!(Progress, "failed to create {name}: {error}"))?;
        if matches!(scope, Scope::Named(_)) {
            self.faults.cancel();
        }
        let starts_at_oldest = style == Style::Simple || (from_first && style != Style::LitePull);
        self.model.groups.insert(name, Group { filters, is_ordered, max_attempts, starts_at_oldest });
        Ok(())
    }

    /// Returns a random consumer with a topic to which its group subscribes.
    fn any_subscription(&self) -> Option<(usize, String, String)> {
        let consumer = self.any_consumer();
        let name = self.consumers[consumer].plan.name.clone();
        let (topic, _) =
            self.dice.choose(self.model.topics.iter().filter(|(_, topic)| topic.is_subscribed(&name)))?;
        Some((consumer, name, topic.clone()))
    }

    /// Resets a group to a time in all queues of a topic, or to an offset in one.
    pub(super) async fn reset(&mut self) -> Outcome {
        let Some((_, name, topic)) = self.any_subscription() else { return Ok(None) };
        self.audit(false).await?;
        let queues = &self.model.topics[&topic].queues;
        let known = BTreeMap::from_iter(queues.iter().map(|(id, queue)| (id.clone(), queue.entries.len())));
        let (id, queue) = self.dice.choose(queues).expect("a queue");
        let (id, offset) =
            (id.clone(), self.dice.choose(queue.min..=queue.entries.len()).expect("an offset"));
        let to = match self.dice.below(5) {
            0 => To::Offset(offset as u64),
            1 | 2 => To::StoreTime(0),
            3 => To::StoreTime(queue.entries.get(offset).map_or(0, |entry| entry.store_time)),
            _ => To::StoreTime(servers::now()),
        };
        let is_single = matches!(to, To::Offset(_));
        note(&format!("{name} in {} to {to:?}", if is_single { format!("{id:?}") } else { topic.clone() }));
        let copies = self
            .copies
            .keys()
            .filter(|(own, broker_group)| *own == topic && (!is_single || *broker_group == id.broker_group));
        let mut places = Vec::<Place>::new();
        for broker_group in self.dice.shuffled(copies.map(|(_, broker_group)| *broker_group)) {
            let (group, subscription_group, queue) =
                (broker_group.to_owned(), name.clone(), is_single.then_some(id.number));
            let request = ResetOffsetRequest {
                group,
                topic: topic.clone(),
                subscription_group,
                queue,
                to: Some(to),
                ..Default::default()
            };
            let resets = self.must("reset", async |admin| admin.reset_offset(request.clone()).await).await?;
            places.extend(resets.iter().map(|reset| {
                (QueueId { topic: topic.clone(), broker_group, number: reset.queue }, reset.after as usize)
            }));
        }
        self.observe().await?;
        require!(
            Balance,
            places.len() == if is_single { 1 } else { known.len() },
            "the reset covers {places:?} of {known:?}"
        );
        for place in places {
            match to {
                To::StoreTime(time) => self.model.check_offset_at(&place, time, known[&place.0])?,
                To::Offset(_) => require!(
                    Balance,
                    place.1 == offset.max(self.model.topics[&topic].queues[&id].min.min(place.1)),
                    "the reset chose {place:?}"
                ),
            }
            self.model().reset(&name, &place);
        }
        self.model.set_split(&name, &topic, is_single);
        Ok(Some(String::new()))
    }

    pub(super) async fn unsubscribe(&mut self) -> Outcome {
        let Some((consumer, name, topic)) = self.any_subscription() else { return Ok(None) };
        note(&format!("{name} from {topic}"));
        self.stop_consumer(consumer, true).await?;
        self.consumers[consumer].is_retired = true;
        let request = EndSubscriptionRequest {
            consumer_group: name.clone(),
            topic: topic.clone(),
            ..Default::default()
        };
        self.delete_everywhere(&format!("{name}'s subscription"), async |admin, group| {
            admin.end_subscription(EndSubscriptionRequest { group, ..request.clone() }).await
        })
        .await?;
        self.model.unsubscribed(&name, &topic);
        Ok(Some(String::new()))
    }

    pub(super) async fn delete_group(&mut self) -> Outcome {
        let (consumer, with_topics) = (self.any_consumer(), self.dice.coin());
        if !self.model.groups.contains_key(&self.consumers[consumer].plan.name) {
            return Ok(None);
        }
        note(&format!("{}, with its topics: {with_topics}", self.consumers[consumer].plan.name));
        self.remove_group(consumer, with_topics).await.map(|()| Some(String::new()))
    }

    /// Stops a consumer, and deletes its group as `mqadmin group delete` does.
    pub(super) async fn remove_group(&mut self, consumer: usize, with_topics: bool) -> Checked {
        let name = self.consumers[consumer].plan.name.clone();
        self.stop_consumer(consumer, true).await?;
        self.consumers[consumer].is_retired = true;
        self.delete_everywhere(&name, async |admin, group| delete_group(admin, group, name.clone()).await)
            .await?;
        self.observe().await?;
        self.model.group_deleted(&name);
        for topic in [retry_topic(&name), dead_letter_topic(&name)] {
            let is_empty = self
                .model
                .topics
                .get(&topic)
                .is_some_and(|topic| topic.queues.values().all(|queue| queue.min == queue.entries.len()));
            if with_topics || is_empty {
                self.delete_topic(&topic).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn redrive(&mut self) -> Outcome {
        let consumer = self.any_consumer();
        let count = self.redrive_all(consumer).await?;
        Ok(count.map(|count| format!("{count} of {}", self.consumers[consumer].plan.name)))
    }

    /// Redrives all dead letters of a group, and returns their number.
    pub(super) async fn redrive_all(&mut self, consumer: usize) -> Checked<Option<usize>> {
        let name = self.consumers[consumer].plan.name.clone();
        let Some(letters) = self
            .model
            .topics
            .get(&dead_letter_topic(&name))
            .filter(|_| self.model.groups.contains_key(&name))
        else {
            return Ok(None);
        };
        let (time, mut redriven) = (servers::now(), Vec::new());
        // Dead letters go to the first queue, also after `updateTopic` has added more.
        let first_queues = letters.queues.iter().filter(|(id, _)| id.number == 0);
        for (id, end) in
            Vec::from_iter(first_queues.map(|(id, queue)| (id.clone(), queue.entries.len() as u64)))
        {
            let (group, consumer_group, mut next) = (id.broker_group.to_owned(), name.clone(), Some(0));
            let all = RedriveDeadLettersRequest {
                group,
                consumer_group,
                all: true,
                end: Some(end),
                ..Default::default()
            };
            while let Some(from) = next {
                let page = match self
                    .operate(async |admin| {
                        admin.redrive_dead_letters(RedriveDeadLettersRequest { from, ..all.clone() }).await
                    })
                    .await?
                {
                    // The group has no copy here.
                    Err(AdminError::NotFound(_)) => break,
                    page => page.map_err(|error| violation!(Progress, "failed to redrive: {error}"))?,
                };
                tracing::debug!(?page.results);
                let done = page
                    .results
                    .into_iter()
                    .filter(|result| result.outcome() != redrive_result::Outcome::Failed);
                redriven.extend(done.filter_map(|result| Some((id.clone(), result.letter?))));
                next = page.next;
            }
            // A repeated request does not report what the first has done.
            if self.faults.is_disturbed || self.faults.is_damaged {
                let letters = self.list_redriven(id.broker_group, &name).await?;
                redriven.extend(letters.into_iter().map(|letter| (id.clone(), letter)));
            }
        }
        for (id, letter) in &redriven {
            self.model().redriven(&(id.clone(), letter.offset as usize), &letter.topic, time)?;
        }
        // An entry does not say for which group it is.
        self.observe().await?;
        Ok(Some(redriven.len()))
    }

    async fn list_redriven(&mut self, broker_group: &str, name: &str) -> Checked<Vec<DeadLetterInfo>> {
        let list = ListDeadLettersRequest {
            group: broker_group.to_owned(),
            consumer_group: name.to_owned(),
            with_redriven: true,
            max: 1_000,
            ..Default::default()
        };
        let (mut letters, mut next) = (Vec::new(), Some(0));
        while let Some(from) = next {
            let request = ListDeadLettersRequest { from, ..list.clone() };
            let page = self
                .operate(async |admin| admin.list_dead_letters(request.clone()).await)
                .await?
                .unwrap_or_default();
            letters.extend(page.letters.into_iter().filter(|letter| letter.redriven));
            next = page.next;
        }
        Ok(letters)
    }
}
