//! Checks RocketMQ's topics, consumer groups and connected clients.

use std::collections::BTreeMap;

use mq_protocol::plan::Inventory;
use mq_remoting::routes::ORDER_TOPICS;
use mq_remoting::{Frame, request, response, version};
use serde_json::Value;

use super::Findings;
use crate::error::CliResult;
use crate::metadata::{Note, Outcome, import};
use crate::migrate::rocketmq::RocketMq;
use crate::migrate::{catalog, producers};

const EXPIRED_TRANSACTIONS: &str = "TRANS_CHECK_MAX_TIME_TOPIC";
const REPLACE: &str = "move its applications to an ordinary topic, and delete it";

impl Findings {
    pub(super) async fn topics_and_groups(&mut self, old: &RocketMq, new: &Inventory) -> CliResult {
        old.topics().into_iter().for_each(|topic| self.topic(old, topic));
        for (server, _) in &old.name_servers {
            let request = Frame::request(request::GET_KVLIST_BY_NAMESPACE).with("namespace", ORDER_TOPICS);
            let fixed: Value = server.find(request, response::QUERY_NOT_FOUND).await?.unwrap_or_default();
            for (topic, _) in fixed["table"].as_object().into_iter().flatten() {
                let problem =
                    format!("its {ORDER_TOPICS} entry can fix the write queues, whatever their permission");
                let remedy = "delete it with RocketMQ's `mqadmin updateOrderConf -m delete`, and move the topic with --ordered";
                self.error("order-config", &format!("topic {topic}"), &problem, remedy);
            }
        }
        for entry in import::preview(new.clone(), &catalog::export(old, new))? {
            let subject = &format!("{} {}", entry.kind, entry.name.1);
            if self.errors().any(|finding| finding.subject == *subject) {
                continue;
            }
            if entry.outcome == Outcome::Failed {
                let code = if entry.kind == "topic" { "invalid-topic" } else { "invalid-group" };
                self.error(code, subject, &entry.details.join("; "), "change or delete it on RocketMQ");
            }
            for note in &entry.notes {
                if let Note::Unsupported(note) = note {
                    self.warn(
                        "unsupported-setting",
                        subject,
                        note,
                        "make sure that no application depends on it",
                    );
                } else if let Note::Retention(note) = note {
                    self.warn(
                        "retention",
                        subject,
                        note,
                        "if its consumers need more time, raise or remove the attribute",
                    );
                }
            }
        }
        for (group, _) in old.masters.iter().filter_map(|master| master.forbidden.as_object()).flatten() {
            let problem = "RaftMQ does not copy the topics that it is forbidden to read";
            self.warn(
                "unsupported-setting",
                &format!("consumer group {group}"),
                problem,
                "deny them with createAcl",
            );
        }
        Ok(())
    }

    fn topic(&mut self, old: &RocketMq, topic: &str) {
        let subject = &format!("topic {topic}");
        for (master, copy) in old.copies(topic) {
            let has = |key: &str, wanted| {
                copy.attributes.get(key).is_some_and(|value| value.eq_ignore_ascii_case(wanted))
            };
            if master.static_topics.contains(topic) {
                self.error("static-topic", subject, "static topics are not supported", REPLACE);
            }
            if has("message.type", "LITE") {
                self.error("lite-topic", subject, "lite topics are not supported", REPLACE);
            }
            if has("cleanup.policy", "COMPACTION") {
                self.error("compacted-topic", subject, "compacted topics are not supported", REPLACE);
            }
            if copy.write_queue_nums > copy.read_queue_nums {
                let problem =
                    format!("{} has write queues that no consumer reads, so they cannot drain", master.name);
                self.warn("unread-queues", subject, &problem, "raise readQueueNums to writeQueueNums");
            }
        }
        if matches!(old.message_type(topic), None | Some("MIXED")) {
            self.warn(
                "untyped-topic",
                subject,
                "its type does not tell whether order matters",
                "move it with --ordered or --unordered",
            );
        }
    }

    pub(super) async fn clients(&mut self, old: &RocketMq) -> CliResult {
        let (connected, producers) = (old.connected().await?, producers::connected(old).await?);
        for (group, members) in connected {
            let subject = &format!("consumer group {group}");
            if members.subscription_table.values().any(|subscription| subscription.class_filter_mode) {
                self.error(
                    "class-filter",
                    subject,
                    "class filters are not supported",
                    "use a tag or SQL filter",
                );
            }
            if members.pull() {
                let problem = "a pull consumer that assigns its own queues may not notice RaftMQ's";
                self.warn(
                    "pull-consumer",
                    subject,
                    problem,
                    "restart such a consumer after `move --until reading`",
                );
            }
        }
        let consumers = connected.values().flat_map(|members| &members.connection_set);
        for client in
            consumers.chain(producers.iter().map(|it| &it.connection)).filter(|client| client.uses_vip_port())
        {
            let problem = "Java clients before 4.5.1 use the VIP port";
            let remedy = "keep remoting.vip_channel = true, and forward those ports at a load balancer";
            self.warn("old-client", &format!("client {}", client.client_id), problem, remedy);
        }
        for master in old.masters.iter().filter(|master| master.version < version::V4_9_4) {
            let problem = "releases before 4.9.4 do not list their producers, so no command verifies them";
            self.warn(
                "unchecked",
                &master.name,
                problem,
                "after `move --until reading`, look for them with producerConnection",
            );
        }
        for topic in old.topics() {
            for group in old.subscribers(topic) {
                if connected.get(group).is_none_or(|members| !members.subscription_table.contains_key(topic))
                {
                    let problem = format!(
                        "it has offsets in topic {topic}, but no consumer of it is connected to a broker"
                    );
                    let remedy = "unless it runs behind a proxy: start it to consume its backlog, or pass it to `move --abandon`";
                    self.warn("stopped-group", &format!("consumer group {group}"), &problem, remedy);
                }
            }
        }
        Ok(())
    }

    pub(super) async fn unmeasured(&mut self, old: &RocketMq) -> CliResult {
        let (broadcasting, clustering): (BTreeMap<_, _>, BTreeMap<_, _>) =
            old.connected().await?.iter().partition(|(_, members)| members.broadcast());
        for (group, members) in clustering.iter().filter(|(_, members)| members.pull()) {
            for topic in members
                .subscription_table
                .keys()
                .filter(|topic| !old.subscribers(topic).contains(group.as_str()))
            {
                let problem =
                    format!("it has committed no offset in topic {topic}, so no command sees its backlog");
                let remedy = "keep it caught up until RocketMQ's brokers stop";
                self.warn("no-offsets", &format!("consumer group {group}"), &problem, remedy);
            }
        }
        for group in broadcasting.keys() {
            let problem =
                "its members keep their own offsets, so one that is stopped or lags can miss messages";
            let remedy = "keep every member running and caught up until RocketMQ's brokers stop";
            self.warn("broadcasting", &format!("consumer group {group}"), problem, remedy);
        }
        let is_unread = |topic: &&str| {
            old.subscribers(topic).is_empty()
                && broadcasting.values().all(|members| !members.subscription_table.contains_key(*topic))
        };
        for topic in old.topics().into_iter().chain([EXPIRED_TRANSACTIONS]).filter(is_unread) {
            let mut count = 0;
            for (master, queue) in
                old.copies(topic).flat_map(|(master, copy)| copy.queues().map(move |queue| (master, queue)))
            {
                let stored = master.stored(topic, queue, 0).await?;
                count += stored.end - stored.start;
            }
            if count > 0 {
                let problem =
                    format!("no consumer group has an offset for its {count} messages, which are not copied");
                self.warn(
                    "unconsumed-topic",
                    &format!("topic {topic}"),
                    &problem,
                    "read those that you need before RocketMQ's brokers stop",
                );
            }
        }
        Ok(())
    }
}
