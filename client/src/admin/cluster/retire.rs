//! Takes a drained broker group out of the cluster.

use std::time::Duration;

use mq_protocol::cluster::{DeleteTopicRequest, PutSubscriptionGroupRequest};
use mq_protocol::feature_level::{FORGET_BROKER_GROUP, from_wire};
use mq_protocol::plan::{Name, WRITE, display, is_derived};

use super::editor::{Editor, Event, check_complete, in_service};
use super::obstacles::{Backlog, obstacles};
use super::{OperationError, Result};
use crate::admin::{Admin, AdminError, MemberGroup};

/// Longer than a broker group's heartbeat interval.
const CONFIRM_AFTER: Duration = Duration::from_millis(1_500);
/// A report that was already on its way can register the group once more.
const FORGET_ATTEMPTS: usize = 3;

/// The options of [`Admin::retire`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RetireOptions {
    /// Retire a broker group that is not drained or does not respond. Its messages are lost, and so are the topics and
    /// consumer groups that exist nowhere else.
    pub accept_data_loss: bool,
}

impl Admin {
    /// Deletes the topics of a drained broker group and removes it from the name servers, like `mqadmin broker-group
    /// retire`. Is rejected unless the group is drained.
    pub async fn retire(
        &self,
        broker_group: &str,
        options: &RetireOptions,
        on_event: impl Fn(Event<'_>) + Sync,
    ) -> Result {
        retire(Editor { admin: self, on_event: &on_event }, broker_group, options).await
    }
}

async fn retire(editor: Editor<'_>, group: &str, options: &RetireOptions) -> Result {
    let Editor { admin, on_event } = editor;
    editor.warn_without_name_servers();
    let others = editor.read_others(group).await?;
    check_name_servers(admin).await?;
    let own = match editor.read(group).await {
        Err(error @ (AdminError::Unavailable(_) | AdminError::NotFound(_))) if options.accept_data_loss => {
            on_event(Event::Warning(&format!("{group} keeps its topics and must never run again: {error}")));
            None
        }
        result => Some(result?),
    };
    if !admin.has_name_servers() {
        check_complete(&others, group, own.as_ref())?;
    }
    let others = in_service(others, None);
    if others.groups.is_empty() {
        return Err(OperationError::rejected(format!("{group} is the only broker group")));
    }
    let mut topics = Vec::new();
    if let Some(own) = &own {
        let backlog = Backlog::read(admin, group, &others).await?;
        let remaining = obstacles(group, own, &others, &backlog);
        if !remaining.is_empty() {
            on_event(Event::Remaining { obstacles: &remaining, is_final: true });
            if !options.accept_data_loss {
                let next = format!("run `mqadmin broker-group drain {group}`, or pass --accept-data-loss");
                return Err(OperationError::rejected(format!("{group} is not drained; {next}")));
            }
        }
        for (name, topic) in own.topics.iter().filter(|(_, topic)| topic.is_writable()) {
            editor.set_permission(group, name, topic.permission & !WRITE).await?;
        }
        // A topic that has appeared since `own` was read still takes sends, and stays.
        let is_closed = |name: &Name| own.topics.contains_key(name) || is_derived(&name.1);
        topics.extend(backlog.topics.into_keys().filter(is_closed));
    }
    for name in others.topic_names() {
        editor.hand_over(group, name, None, &others).await?;
    }
    if own.is_some() {
        close(editor, group, &topics).await?;
    }
    if admin.has_name_servers() {
        forget(admin, group).await?;
    }
    let next = "remove its [[broker.group]] and [[remoting.port]] tables from each member's settings and restart the \
                members one at a time, or stop those that have no other group";
    editor.report(group, &format!("retired; {next}"));
    Ok(())
}

/// Fails if the name servers cannot forget a group.
async fn check_name_servers(admin: &Admin) -> Result {
    if !admin.has_name_servers() {
        return Ok(());
    }
    match admin.members(&MemberGroup::Name).await {
        Err(error) => Err(error.into()),
        Ok(status) if from_wire(status.feature_level) >= FORGET_BROKER_GROUP => Ok(()),
        Ok(status) => Err(OperationError::rejected(format!(
            "the name servers are at feature level {}, but {FORGET_BROKER_GROUP} is required; run `mqadmin \
             feature-level raise --nameServers`",
            from_wire(status.feature_level)
        ))),
    }
}

/// Deletes the topics, and marks the group so that it stops serving and registering.
async fn close(editor: Editor<'_>, group: &str, topics: &[Name]) -> Result {
    let admin = editor.admin;
    for topic in topics {
        let (namespace, name) = topic.clone();
        match admin.delete_topic(DeleteTopicRequest { group: group.to_owned(), namespace, name }).await {
            Ok(_) | Err(AdminError::NotFound(_)) => {
                editor.report(group, &format!("deleted topic {}", display(topic)))
            }
            Err(error) => return Err(error.into()),
        }
    }
    if let Some(topic) = admin.topics(group, false).await?.first() {
        return Err(OperationError::rejected(format!(
            "topic {} was created in {group} meanwhile; drain it again",
            topic.name
        )));
    }
    let marker = PutSubscriptionGroupRequest {
        group: group.to_owned(),
        name: mq_protocol::names::retired_marker(group),
        consume_enabled: Some(false),
        ..Default::default()
    };
    admin.put_subscription_group(marker).await?;
    Ok(())
}

/// Deletes the group's registration and confirms that it stays deleted.
async fn forget(admin: &Admin, group: &str) -> Result {
    for _ in 0..FORGET_ATTEMPTS {
        match admin.forget_broker_group(group).await {
            Ok(()) | Err(AdminError::NotFound(_)) => tokio::time::sleep(CONFIRM_AFTER).await,
            Err(error) => return Err(error.into()),
        }
        if admin.broker_groups().await?.iter().all(|registered| registered.name != group) {
            return Ok(());
        }
    }
    Err(OperationError::failed(format!("{group} registers again, because it has a topic; drain it again")))
}
