//! An operator's changes of topics and broker groups.

use std::time::Duration;

use mq_client::admin::{Admin, AdminError, DrainOptions, OperationError, RetireOptions, Scope};
use mq_model::{Checked, require, violation};
use mq_protocol::MessageType;
use mq_protocol::cluster::{DeleteTopicRequest, PutTopicRequest};
use mq_remoting::request;

use super::plan::TopicPlan;
use super::wire::frame;
use super::{Outcome, PATIENCE, Run, note};

pub fn cause(error: OperationError) -> AdminError {
    tracing::info!(%error);
    error.cause().clone()
}

pub async fn delete_topic(admin: &Admin, group: impl Into<String>, name: String) -> Result<(), AdminError> {
    admin.delete_topic(DeleteTopicRequest { group: group.into(), name, ..Default::default() }).await.map(drop)
}

impl Run {
    async fn put_topic(
        &mut self,
        topic: &TopicPlan,
        request: PutTopicRequest,
        scope: Scope,
    ) -> Checked<Result<(), AdminError>> {
        let request =
            PutTopicRequest { name: topic.name.to_owned(), message_type: Some(topic.kind as u32), ..request };
        self.operate(async |admin| admin.create_topic(request.clone(), &scope).await.map(drop).map_err(cause))
            .await
    }

    pub(super) async fn create_topic(&mut self, topic: &TopicPlan) -> Checked {
        let one = self.dice.choose(&self.broker_groups).expect("a broker group");
        let scope = if self.dice.coin() { Scope::Default } else { Scope::Named(vec![(*one).to_owned()]) };
        self.create_copy(topic, scope).await
    }

    pub(super) async fn create_copy(&mut self, topic: &TopicPlan, scope: Scope) -> Checked {
        let queues = Some(self.dice.pick([1, 2, 2, 4]));
        let created = self.put_topic(topic, PutTopicRequest { queues, ..Default::default() }, scope).await?;
        created.map_err(|error| violation!(Progress, "failed to create {}: {error}", topic.name))
    }

    /// Runs a change that the planner may reject.
    async fn change_topic(&mut self, topic: &TopicPlan, request: PutTopicRequest, scope: Scope) -> Outcome {
        match self.put_topic(topic, request, scope).await? {
            Ok(()) => Ok(Some(String::new())),
            Err(AdminError::Refused(cause)) => Ok(Some(format!("rejected: {cause}"))),
            Err(error) => Err(violation!(Progress, "failed to change {}: {error}", topic.name)),
        }
    }

    pub(super) async fn resize(&mut self) -> Outcome {
        let (topic, queues) =
            (self.dice.choose(&self.plan.topics).expect("a topic"), self.dice.pick([1, 2, 3, 5]));
        let allow_reorder = topic.kind == MessageType::Fifo;
        note(&format!("{} to {queues}", topic.name));
        if allow_reorder {
            self.model.reordered(topic.name);
        }
        self.change_topic(
            topic,
            PutTopicRequest { queues: Some(queues), allow_reorder, ..Default::default() },
            Scope::Default,
        )
        .await
    }

    /// Gives a retry or dead-letter topic the defaults of RocketMQ's `updateTopic`.
    pub(super) async fn update_system_topic(&mut self) -> Outcome {
        let copies =
            self.copies.iter().filter(|((name, _), info)| name.starts_with('%') && info.is_writable());
        let Some(((name, broker_group), _)) = self.dice.choose(copies) else { return Ok(None) };
        let (name, broker_group) = (name.clone(), *broker_group);
        let update = frame(request::UPDATE_AND_CREATE_TOPIC).with("topic", &name).with("perm", 6);
        self.call(("tools", broker_group), update.with("readQueueNums", 8).with("writeQueueNums", 8)).await?;
        Ok(Some(format!("{name} in {broker_group}")))
    }

    /// Gives a broker group a writable copy, which also cancels a drain.
    pub(super) async fn extend(&mut self) -> Outcome {
        let topic = self.dice.choose(&self.plan.topics).expect("a topic");
        let is_closed = |name: &&&'static str| {
            self.copies.get(&(topic.name.to_owned(), **name)).is_none_or(|info| !info.is_writable())
        };
        let Some(broker_group) = self.dice.choose(self.broker_groups.iter().filter(is_closed)).copied()
        else {
            return Ok(None);
        };
        note(&format!("{} to {broker_group}", topic.name));
        let is_fifo = topic.kind == MessageType::Fifo;
        let request = PutTopicRequest {
            permission: Some(6),
            allow_several_broker_groups: is_fifo,
            allow_reorder: is_fifo,
            ..Default::default()
        };
        self.change_topic(topic, request, Scope::Named(vec![broker_group.to_owned()])).await
    }

    pub(super) async fn delete_topic(&mut self, name: &str) -> Checked {
        self.delete_everywhere(name, async |admin, group| delete_topic(admin, group, name.to_owned()).await)
            .await?;
        self.model.topic_deleted(name);
        self.consumers.iter_mut().for_each(|consumer| consumer.outdate(|topic| topic == name));
        self.producer.pending.retain(|pending| pending.topic.name != name);
        Ok(())
    }

    /// Deletes a topic and creates it again, under its running consumers.
    pub(super) async fn recreate_topic(&mut self) -> Outcome {
        let topic = self.dice.choose(&self.plan.topics).expect("a topic");
        note(topic.name);
        self.audit(true).await?;
        self.delete_topic(topic.name).await?;
        self.create_topic(topic).await?;
        Ok(Some(String::new()))
    }

    /// Drains a broker group, usually after all consumer groups or all but one have caught up.
    pub(super) async fn drain(&mut self) -> Outcome {
        let broker_group = *self.dice.choose(&self.broker_groups).expect("a broker group");
        let is_open = |((_, name), info): (&(String, &str), &mq_protocol::cluster::TopicInfo)| {
            *name != broker_group && info.is_writable()
        };
        let is_unused =
            |name: &&str| *name != broker_group && self.copies.keys().all(|(_, used)| used != name);
        if !self.copies.iter().any(is_open) && !self.broker_groups.iter().any(is_unused) {
            return Ok(None);
        }
        note(broker_group);
        if self.dice.percent(80) {
            self.consume_everything(self.dice.percent(30).then(|| self.any_consumer())).await?;
        }
        self.audit(true).await?;
        let (is_finished, mut options) = (self.model.is_finished(broker_group), DrainOptions::default());
        options.within = if is_finished { PATIENCE } else { Duration::from_secs(2) };
        let drained = self
            .operate(async |admin| {
                Ok(admin.drain(broker_group, &options, |event| tracing::info!(?event)).await)
            })
            .await?;
        let was_disturbed = self.faults.is_disturbed;
        match drained.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => self
                .expect(|model| model.check_drained(broker_group))
                .await
                .map(|()| Some("drained".to_owned())),
            Err(error) if was_disturbed => {
                // An interrupted drain can leave message groups paused.
                self.recovered().await?;
                options.within = Duration::from_secs(2);
                Ok(Some(format!(
                    "{error}; again: {:?}",
                    self.admin.drain(broker_group, &options, |_| {}).await.is_ok()
                )))
            }
            Err(error) => {
                require!(
                    Progress,
                    !is_finished || matches!(error.cause(), AdminError::Refused(_)),
                    "nothing is left in {broker_group}, but {error}"
                );
                Ok(Some("not drained".to_owned()))
            }
        }
    }

    pub(super) async fn retire(&mut self) -> Outcome {
        let is_closed = |name: &&'static str| {
            self.copies
                .iter()
                .all(|((topic, own), info)| own != name || !info.is_writable() || topic.starts_with('%'))
        };
        let Some(broker_group) = self.dice.choose(self.broker_groups.iter().copied().filter(is_closed))
        else {
            return Ok(None);
        };
        note(broker_group);
        self.audit(true).await?;
        match self.admin.retire(broker_group, &RetireOptions::default(), |event| tracing::info!(?event)).await
        {
            Ok(()) => self.model.check_drained(broker_group)?,
            Err(error) if matches!(error.cause(), AdminError::Refused(_)) => {
                return Ok(Some("rejected".to_owned()));
            }
            Err(error) => return Err(violation!(Progress, "failed to retire {broker_group}: {error}")),
        }
        self.model.retired(broker_group);
        self.broker_groups.retain(|name| *name != broker_group);
        Ok(Some("retired".to_owned()))
    }
}
