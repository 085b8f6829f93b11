//! Reports the offsets and the lag of consumer groups, in pages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::{
    ConsumerGroupLag, ConsumerProblem, GetConsumerProgressRequest, GetConsumerProgressResponse, QueueLag,
    TopicLag,
};
use mq_store::QueueId;

use super::consumers::{Consumer, Kind};
use super::{blocking, check_deadline, find_topic};
use crate::group::BrokerGroup;
use crate::model::{BrokerError, InvalidRequest, RequestContext, Result};
use crate::service::admin::{AdminService, ok};
use crate::service::members::Diagnosis;
use crate::state::keys::ProgressKey;
use crate::state::{SubscriptionGroup, Topic};

/// A page ends with the topic that reaches this many queues. Each costs two record reads.
const PAGE_QUEUES: u32 = 1_024;
const CLIENTS_PER_QUEUE: usize = 4;

/// Whether a consumer group is going to read a topic.
enum Consumption {
    /// It is, or nothing is known.
    Expected,
    Dropped,
    /// It cannot, which is a problem only if it has a lag there.
    Blocked(ConsumerProblem),
}

/// A consumer group with those of its topics that are on the page.
struct Row {
    consumer: Arc<SubscriptionGroup>,
    topics: Vec<(Arc<Topic>, Consumption)>,
    problems: Vec<ConsumerProblem>,
    /// `None` unless the request asks for clients.
    clients: Option<Vec<Consumer>>,
}

impl AdminService {
    /// Returns one page of the offsets and the lag of consumer groups in a broker group.
    pub async fn get_consumer_progress(
        &self,
        cx: &RequestContext,
        request: &GetConsumerProgressRequest,
    ) -> Result<GetConsumerProgressResponse> {
        let report = |group: Arc<BrokerGroup>, _, deadline| async move {
            let (rows, next_page_token) = self.page(&group, request).await?;
            let (raft, totals) = (group.raft.clone(), request.totals);
            let measure = move || rows.iter().map(|row| measure(&group, row, totals, deadline)).collect();
            let consumer_groups = blocking(measure).await?;
            let now = raft.now();
            Ok(GetConsumerProgressResponse { result: Some(ok(false)), consumer_groups, next_page_token, now })
        };
        self.on_any_leader(cx, &request.group, request, report).await
    }

    /// Selects the rows of a page. A page token is the ids of the consumer group and the topic that come next.
    async fn page(
        &self,
        broker: &BrokerGroup,
        request: &GetConsumerProgressRequest,
    ) -> Result<(Vec<Row>, String)> {
        let GetConsumerProgressRequest { namespace, consumer_group, topic, page_token, .. } = request;
        let open = broker.open()?;
        let (view, first) = (&open.view, parse_token(page_token)?);
        let named = if topic.is_empty() { None } else { Some(find_topic(view, namespace, topic)?) };
        let consumers = match (consumer_group.as_str(), &named) {
            ("", None) => view.groups_from(first.0, PAGE_QUEUES as usize + 1),
            ("", Some(topic)) => view.groups_of(topic),
            (name, _) => vec![self.consumer_group_in(view, namespace, name).await?],
        };
        let (mut rows, mut queues, diagnosis) = (Vec::new(), 0, Diagnosis::new(&self.broker));
        for consumer in consumers.into_iter().filter(|consumer| consumer.id >= first.0) {
            if queues >= PAGE_QUEUES {
                return Ok((rows, format!("{}:0", consumer.id)));
            }
            queues += 1;
            let mut topics = Self::consumed_topics(view, &consumer);
            let is_reader = |topic: &Arc<Topic>| !consumer_group.is_empty() || topics.contains_key(&topic.id);
            if !named.iter().all(is_reader) || !namespace.is_empty() && consumer.namespace != *namespace {
                continue;
            }
            if let Some(topic) = &named {
                topics = BTreeMap::from([(topic.id, Arc::clone(topic))]);
            }
            let clients = request.with_clients.then(|| self.consumers(view, &consumer));
            let mut problems = if request.totals { Vec::new() } else { diagnosis.problems(open, &consumer) };
            problems
                .retain(|problem| topic.is_empty() || problem.topic.is_empty() || problem.topic == *topic);
            let (id, mut row) = (consumer.id, Row { consumer, topics: Vec::new(), problems, clients });
            for topic in topics.into_values().filter(|topic| (id, topic.id) >= first) {
                if queues > PAGE_QUEUES {
                    rows.push(row);
                    return Ok((rows, format!("{id}:{}", topic.id)));
                }
                queues += if request.totals { 1 } else { topic.queues };
                let consumption = match (diagnosis.has_dropped(view, &row.consumer, &topic), request.totals) {
                    (true, true) => Consumption::Dropped,
                    (false, true) => Consumption::Expected,
                    (true, false) => {
                        row.problems.extend(diagnosis.dropped(view, &row.consumer, &topic));
                        Consumption::Dropped
                    }
                    (false, false) => diagnosis
                        .unreachable((broker, view), &row.consumer, &topic)
                        .map_or(Consumption::Expected, Consumption::Blocked),
                };
                row.topics.push((topic, consumption));
            }
            rows.push(row);
        }
        Ok((rows, String::new()))
    }
}

fn parse_token(token: &str) -> Result<(u32, u32), InvalidRequest> {
    if token.is_empty() {
        return Ok((0, 0));
    }
    let ids =
        token.split_once(':').and_then(|(group, topic)| Some((group.parse().ok()?, topic.parse().ok()?)));
    ids.ok_or_else(|| InvalidRequest::BadRequest("the page token is not from an earlier response".into()))
}

/// Blocks on disk.
fn measure(
    group: &BrokerGroup,
    row: &Row,
    totals: bool,
    deadline: Instant,
) -> Result<ConsumerGroupLag, BrokerError> {
    let (open, consumer) = (group.open()?, &row.consumer);
    let (mut topics, mut problems) = (Vec::new(), row.problems.clone());
    for (topic, consumption) in &row.topics {
        let mut queues = Vec::new();
        for queue in (0..if totals { 1 } else { topic.queues })
            .map(|queue| QueueId::new(topic.id, topic.incarnation, queue))
        {
            check_deadline("reading consumer progress", deadline)?;
            let mut lag = match totals {
                true => open.consumer.total_lag(consumer, topic)?,
                false => open.consumer.queue_lag(consumer, queue)?,
            };
            if matches!(consumption, Consumption::Dropped) {
                lag = QueueLag { lag: 0, in_flight: 0, oldest_store_time: None, ..lag };
            }
            if let Some(clients) = &row.clients {
                let holder = open
                    .view
                    .lock_holder(&ProgressKey { group: consumer.key(), queue }, group.raft.lease_now())?;
                lag.clients = holder.map_or_else(|| readers(clients, topic), |(holder, _)| vec![holder]);
            }
            queues.push(lag);
        }
        if let Consumption::Blocked(problem) = consumption
            && queues.iter().any(|queue| queue.lag > 0)
        {
            problems.push(problem.clone());
        }
        topics.push(TopicLag {
            namespace: topic.namespace.clone(),
            name: topic.name.clone(),
            queues,
            skipped: open.view.skipped_by(consumer, topic),
        });
    }
    let (namespace, name) = (consumer.namespace.clone(), consumer.name.clone());
    Ok(ConsumerGroupLag { namespace, name, topics, problems })
}

/// Returns the consumers of a queue that is not locked. Several remoting consumers divide the queues without telling the
/// broker, and those that do not subscribe to the topic get a share too.
fn readers(clients: &[Consumer], topic: &Topic) -> Vec<String> {
    let mut readers: Vec<_> = clients.iter().filter(|client| client.filter(topic).is_some()).collect();
    if readers.len() > 1 || clients.iter().filter(|client| client.kind != Kind::Grpc).count() > 1 {
        readers.retain(|client| client.kind != Kind::Remoting);
    }
    readers.into_iter().take(CLIENTS_PER_QUEUE).map(|client| client.id.clone()).collect()
}
