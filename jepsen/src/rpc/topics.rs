//! Changes and reads whole topics over a broker's API port.

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{
    DeleteTopicRequest, PutTopicRequest, QueueOffsetsRequest, ReadQueueRequest, TopicInfo,
};
use mq_protocol::v2::Code;

use super::admin::{check_or, parse_record, with_deadline};
use super::{Channel, RequestError, with_timeout};
use crate::history::record::Cause;
use crate::history::topics::{Action, StoredMessage, TopicContent};

/// A topic in one broker group.
#[derive(Debug, Clone)]
pub(crate) struct TopicCopy {
    pub(crate) topic: String,
    pub(crate) broker_group: String,
}

impl TopicCopy {
    /// Returns whether the action changed anything. It is no error if the topic already exists, or is already
    /// deleted.
    pub(crate) async fn change(&self, channel: Channel, action: Action) -> Result<bool, RequestError> {
        let mut client = BrokerAdminClient::new(channel);
        let (group, name) = (self.broker_group.clone(), self.topic.clone());
        let (result, no_change) = match action {
            Action::Create(queues) | Action::Put(queues) => {
                let create_only = action == Action::Create(queues);
                let request =
                    PutTopicRequest { group, name, queues: Some(queues), create_only, ..Default::default() };
                (with_timeout(client.put_topic(with_deadline(request))).await?, Code::PreconditionFailed)
            }
            Action::Delete => {
                let request = DeleteTopicRequest { group, name, ..Default::default() };
                (with_timeout(client.delete_topic(with_deadline(request))).await?, Code::TopicNotFound)
            }
        };
        check_or(Some(&result), no_change)?;
        Ok(result.changed)
    }

    /// Returns the topic with the offsets of its queues, if it exists.
    pub(crate) async fn info(
        &self,
        channel: Channel,
        local: bool,
    ) -> Result<Option<TopicInfo>, RequestError> {
        let (group, topic) = (self.broker_group.clone(), self.topic.clone());
        let request = with_deadline(QueueOffsetsRequest { group, topic, local, ..Default::default() });
        let response = with_timeout(BrokerAdminClient::new(channel).queue_offsets(request)).await?;
        check_or(response.result.as_ref(), Code::TopicNotFound)?;
        Ok(response.topic)
    }

    /// Reads the settings, then at least the messages that the topic had at that time. Fails if the topic is
    /// deleted meanwhile.
    pub(crate) async fn read(
        &self,
        channel: Channel,
        local: bool,
    ) -> Result<Option<TopicContent>, RequestError> {
        let Some(info) = self.info(channel.clone(), local).await? else { return Ok(None) };
        let mut client = BrokerAdminClient::new(channel);
        let mut queues = Vec::new();
        for queue in &info.queue_info {
            let (mut stored, mut from) = (Vec::new(), 0);
            while from < queue.max_offset {
                let (group, topic) = (self.broker_group.clone(), self.topic.clone());
                let request =
                    ReadQueueRequest { group, topic, queue: queue.queue, from, local, ..Default::default() };
                let page = with_timeout(client.read_queue(with_deadline(request))).await?;
                check_or(page.result.as_ref(), Code::Ok)?;
                if page.incarnation != info.incarnation {
                    let msg = format!("incarnation {} replaced {}", page.incarnation, info.incarnation);
                    return Err(RequestError::Fail(Cause { code: "recreated".into(), msg }));
                }
                let records = page.records.iter().map(parse_record);
                stored.extend(records.map(|record| StoredMessage(record.offset, record.mid, record.intact)));
                let Some(last) = page.records.last().filter(|last| last.offset >= from) else { break };
                from = last.offset.saturating_add(1);
            }
            queues.push(stored);
        }
        let write_queues = if info.write_queues == 0 { info.queues } else { info.write_queues };
        Ok(Some(TopicContent { incarnation: info.incarnation, write_queues, queues }))
    }
}
