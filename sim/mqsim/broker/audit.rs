//! Reads the queues and the reports, as an operator would, and gives them to the model.

use std::collections::BTreeMap;

use mq_model::{CLOCK_TOLERANCE, Checked, Place, QueueId, QueueReport, Stored, TopicReport, require};
use mq_protocol::cluster::explain_message_request::By;
use mq_protocol::cluster::{ExplainMessageRequest, GetConsumerProgressRequest, ReadQueueRequest};

use super::consume::Consumer;
use super::plan::Style;
use super::{Patience, Run, servers, verify_body};

impl Run {
    /// Waits until the reports agree with the model. A patient audit also waits for all that is due.
    pub(super) async fn audit(&mut self, is_patient: bool) -> Checked {
        self.audited_reports(is_patient).await.map(drop)
    }

    /// Like [`Self::audit`], and returns the reports that agree with the model.
    pub(super) async fn audited_reports(&mut self, is_patient: bool) -> Checked<Vec<TopicReport>> {
        self.recovered().await?;
        let was_suspended = std::mem::replace(&mut self.faults.is_suspended, true);
        let (mut patience, due) = (Patience::new(), if is_patient { servers::now() } else { 0 });
        self.observe().await?;
        let reports = loop {
            let (changes, mut reports) = (self.changes, self.progress().await?);
            self.observe().await?;
            reports.retain(|report| !self.is_only_announced(report));
            self.book_purges().await?;
            if changes != self.changes {
                patience = Patience::new();
                continue;
            }
            match self.model().check_arrivals(due).and_then(|()| self.model.reported(&reports)) {
                Ok(()) => break reports,
                Err(violation) => patience.wait(violation).await?,
            }
        };
        self.model.next_round();
        self.retention.forget_old_rules();
        (self.faults.is_suspended, self.faults.client_faults) = (was_suspended, 0);
        Ok(reports)
    }

    /// Returns whether a report may only reflect a member's heartbeat from before the topic was created.
    fn is_only_announced(&self, TopicReport { group, topic, .. }: &TopicReport) -> bool {
        let announces = |consumer: &Consumer| {
            consumer.plan.name == *group
                && consumer.plan.style != Style::Simple
                && consumer.topics().contains(topic)
        };
        self.model.topics.get(topic).is_some_and(|topic| !topic.was_subscribed(group))
            && self.consumers.iter().any(announces)
    }

    /// Lists all queues, and reads their new entries.
    pub(super) async fn observe(&mut self) -> Checked {
        let (mut copies, mut queues) = (BTreeMap::new(), BTreeMap::new());
        self.retention.sample(&self.cluster);
        for broker_group in self.broker_groups.clone() {
            for info in self.must("list topics", async |admin| admin.topics(broker_group, true).await).await?
            {
                for queue in &info.queue_info {
                    let id = QueueId { topic: info.name.clone(), broker_group, number: queue.queue };
                    queues.insert(id, (queue.min_offset as usize, queue.max_offset as usize));
                }
                self.model.retention_listed(&info.name, broker_group, 1_000 * info.retention_s)?;
                copies.insert((info.name.clone(), broker_group), info);
            }
        }
        self.copies = copies;
        for id in self.model.topics.values().flat_map(|topic| topic.queues.keys()) {
            require!(Balance, queues.contains_key(id), "{id:?} is gone");
        }
        // A dead letter follows its message, and the names of those topics sort first.
        for (id, (min, end)) in queues.into_iter().rev() {
            if self.model.queue(&id).is_none_or(|queue| (queue.min, queue.entries.len()) != (min, end)) {
                self.changes += 1;
                self.read_new_entries(&id, min, end).await?;
            }
        }
        Ok(())
    }

    async fn read_new_entries(&mut self, id: &QueueId, min: usize, end: usize) -> Checked {
        let mut from = self.model().listed(id, min, end)?;
        while from < end {
            let (group, topic) = (id.broker_group.to_owned(), id.topic.clone());
            let request =
                ReadQueueRequest { group, topic, queue: id.number, from: from as u64, ..Default::default() };
            let page = self
                .must(&format!("read {id:?} from {from}"), async |admin| {
                    admin.read_queue(request.clone()).await
                })
                .await?;
            from = self.model().listed(id, page.min_offset as usize, page.max_offset as usize)?;
            require!(
                Balance,
                !page.records.is_empty() || from >= end,
                "{id:?} has nothing at {from}, below its end {end}"
            );
            for record in page.records {
                let (offset, number) = (record.offset as usize, verify_body(&self.model, &record.body)?);
                let log_offset = self.retention.position_of(id.broker_group, record.log_offset);
                let (offset_id, is_pointer) = (record.log_offset, record.record_offset != record.log_offset);
                let stored = Stored {
                    offset,
                    number,
                    store_time: record.store_time,
                    log_offset,
                    offset_id,
                    is_pointer,
                };
                tracing::debug!(?id, ?stored);
                self.model.stored(id, stored)?;
                from = offset + 1;
            }
        }
        Ok(())
    }

    /// Returns what `consumerProgress` reports.
    async fn progress(&mut self) -> Checked<Vec<TopicReport>> {
        let mut reports = Vec::new();
        for broker_group in self.broker_groups.clone() {
            let (request, before) = (
                GetConsumerProgressRequest { group: broker_group.to_owned(), ..Default::default() },
                servers::now(),
            );
            let page = self
                .must("get the progress", async |admin| admin.get_consumer_progress(request.clone()).await)
                .await?;
            let times = before - CLOCK_TOLERANCE..=servers::now() + CLOCK_TOLERANCE;
            require!(
                Time,
                times.contains(&page.now),
                "{broker_group} measures ages from {}, not {times:?}",
                page.now
            );
            for (group, topic) in page
                .consumer_groups
                .iter()
                .flat_map(|group| std::iter::repeat(&group.name).zip(&group.topics))
            {
                let skipped = topic.skipped.unwrap_or_default();
                let queues = topic.queues.iter().map(|queue| QueueReport {
                    number: queue.queue,
                    offset: queue.consumer_offset as usize,
                    lag: queue.lag,
                });
                reports.push(TopicReport {
                    group: group.clone(),
                    topic: topic.name.clone(),
                    broker_group,
                    skipped: [skipped.retention, skipped.reset, skipped.restore],
                    queues: queues.collect(),
                });
            }
        }
        Ok(reports)
    }

    /// Checks what `explain` says of a random message.
    pub(super) async fn explain(&mut self) -> Checked {
        let Some((group, place, number)) = self.choose_explainable() else { return Ok(()) };
        let request = ExplainMessageRequest {
            group: place.0.broker_group.to_owned(),
            topic: place.0.topic.clone(),
            consumer_group: group.clone(),
            by: Some(By::Key(number.to_string())),
            ..Default::default()
        };
        let report = self.must("explain", async |admin| admin.explain_message(request.clone()).await).await?;
        let check = |model: &mut mq_model::Model| match &report.messages[..] {
            _ if model.only_copy(&place).is_none() => Ok(()),
            [message] => {
                model.check_explained(&group, &place, message.state().as_str_name(), &message.skip_reason)
            }
            messages => Err(mq_model::violation!(
                Balance,
                "message {number} at {place:?} is explained as {messages:?}"
            )),
        };
        self.expect(check).await
    }

    fn choose_explainable(&self) -> Option<(String, Place, u64)> {
        let topic = self.dice.choose(self.model.topics.values())?;
        let (group, (id, queue)) = (self.dice.choose(topic.subscribers())?, self.dice.choose(&topic.queues)?);
        let retained = (queue.entries.len() - queue.min) as u64;
        let place = (id.clone(), queue.min + self.dice.below(retained.max(1)) as usize);
        Some((group.clone(), place.clone(), self.model.only_copy(&place)?))
    }
}
