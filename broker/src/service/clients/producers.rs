//! The open streams of producers, by the topics that they announced: where a command of the server can be sent. Soft
//! state; as many as there are streams.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mq_protocol::v2;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::mpsc;

/// What goes out on a stream.
pub type Outgoing = Result<v2::TelemetryCommand, tonic::Status>;

/// (namespace, name).
type TopicName = (String, String);

#[derive(Debug, Default)]
struct Open {
    streams: FxHashMap<u64, (mpsc::Sender<Outgoing>, Vec<TopicName>)>,
    by_topic: BTreeMap<TopicName, Vec<u64>>,
}

impl Open {
    fn remove(&mut self, id: u64) {
        let Some((_, topics)) = self.streams.remove(&id) else { return };
        for topic in topics {
            let Some(ids) = self.by_topic.get_mut(&topic) else { continue };
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                self.by_topic.remove(&topic);
            }
        }
    }
}

/// The streams of producers.
#[derive(Debug, Default)]
pub struct Streams {
    open: Mutex<Open>,
    next: AtomicU64,
}

/// A stream's entry; ends with it.
#[derive(Debug)]
pub struct StreamEntry {
    streams: Arc<Streams>,
    id: u64,
}

impl Drop for StreamEntry {
    fn drop(&mut self) {
        self.streams.open.lock().remove(self.id);
    }
}

impl StreamEntry {
    /// A stream that has announced nothing yet.
    pub fn new(streams: &Arc<Streams>) -> Self {
        Self { streams: Arc::clone(streams), id: streams.next.fetch_add(1, Ordering::Relaxed) }
    }

    /// The stream's client produces to these topics, and to no others.
    pub fn announce(&self, out: &mpsc::Sender<Outgoing>, topics: &[v2::Resource]) {
        let mut names: Vec<TopicName> =
            topics.iter().map(|topic| (topic.resource_namespace.clone(), topic.name.clone())).collect();
        names.sort_unstable();
        names.dedup();
        let mut open = self.streams.open.lock();
        open.remove(self.id);
        for name in &names {
            open.by_topic.entry(name.clone()).or_default().push(self.id);
        }
        open.streams.insert(self.id, (out.clone(), names));
    }
}

impl Streams {
    /// Sends a command to one producer of the topic, each in its turn; false when there is none that takes it.
    pub fn offer(&self, namespace: &str, topic: &str, command: &v2::TelemetryCommand) -> bool {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let open = self.open.lock();
        let Some(ids) = open.by_topic.get(&(namespace.to_owned(), topic.to_owned())) else { return false };
        let first = (turn % ids.len().max(1) as u64) as usize;
        let mut in_turn = ids.iter().cycle().skip(first).take(ids.len());
        in_turn.any(|id| {
            // Closed, or full because its client does not read: another one is asked.
            open.streams.get(id).is_some_and(|(out, _)| out.try_send(Ok(command.clone())).is_ok())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(name: &str) -> v2::Resource {
        v2::Resource { resource_namespace: String::new(), name: name.into() }
    }

    #[test]
    fn command_goes_to_one_living_producer_of_the_topic() {
        let streams = Arc::new(Streams::default());
        let command = v2::TelemetryCommand::default();
        assert!(!streams.offer("", "t", &command));
        let (a, mut at_a) = mpsc::channel(1);
        let (b, mut at_b) = mpsc::channel(1);
        let (first, second) = (StreamEntry::new(&streams), StreamEntry::new(&streams));
        first.announce(&a, &[topic("t"), topic("u"), topic("t")]);
        second.announce(&b, &[topic("t")]);
        assert!(streams.offer("", "t", &command) && streams.offer("", "t", &command));
        assert!(at_a.try_recv().is_ok() && at_b.try_recv().is_ok(), "one each");
        assert!(!streams.offer("", "v", &command) && !streams.offer("n", "t", &command));
        // A client that is gone is not asked, one that does not read is passed over.
        drop(at_b);
        assert!(streams.offer("", "t", &command) && !streams.offer("", "t", &command));
        first.announce(&a, &[topic("u")]);
        assert!(at_a.try_recv().is_ok());
        assert!(!streams.offer("", "t", &command));
        drop((first, second));
        let open = streams.open.lock();
        assert!(open.streams.is_empty() && open.by_topic.is_empty());
    }
}
