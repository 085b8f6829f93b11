//! The producers that are connected to this node and accept commands, by topic. This is soft state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::model::{ClientCommand, Resource};

/// Queues a command for a client without blocking. Returns false if the client is gone or is not reading.
pub type CommandSink = Arc<dyn Fn(&ClientCommand) -> bool + Send + Sync>;

/// The registry of producers.
#[derive(Default)]
pub struct Producers {
    by_topic: Mutex<FxHashMap<Resource, BTreeMap<usize, CommandSink>>>,
    next: AtomicUsize,
}

/// A producer's entry in the registry. Dropping it removes the producer.
pub struct Registration {
    producers: Arc<Producers>,
    id: usize,
    topics: Vec<Resource>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut by_topic = self.producers.by_topic.lock();
        for topic in &self.topics {
            let Some(sinks) = by_topic.get_mut(topic) else { continue };
            sinks.remove(&self.id);
            if sinks.is_empty() {
                by_topic.remove(topic);
            }
        }
    }
}

impl Producers {
    /// Registers a producer of the given topics.
    pub fn register(self: &Arc<Self>, topics: Vec<Resource>, sink: &CommandSink) -> Registration {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let mut by_topic = self.by_topic.lock();
        for topic in &topics {
            by_topic.entry(topic.clone()).or_default().insert(id, Arc::clone(sink));
        }
        Registration { producers: Arc::clone(self), id, topics }
    }

    /// Pushes a command to one producer of the topic, round robin. Returns false if none accepts it.
    pub fn push(&self, topic: &Resource, command: &ClientCommand) -> bool {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        // The sinks encode the command, which must not happen under the lock.
        let sinks: Vec<_> =
            self.by_topic.lock().get(topic).into_iter().flat_map(BTreeMap::values).cloned().collect();
        sinks.iter().cycle().skip(turn % sinks.len().max(1)).take(sinks.len()).any(|sink| sink(command))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::model::resource;

    #[test]
    fn command_goes_to_one_live_producer_of_the_topic() {
        let producers = Arc::new(Producers::default());
        let command = ClientCommand::CheckTransaction(Default::default());
        let push = |namespace, topic| producers.push(&resource(namespace, topic), &command);
        let register = |topics: &[&str]| {
            let (sender, receiver) = mpsc::channel(1);
            let sink: CommandSink = Arc::new(move |_| sender.try_send(()).is_ok());
            (producers.register(topics.iter().map(|topic| resource("", topic)).collect(), &sink), receiver)
        };
        assert!(!push("", "t"));
        let ((first, mut a), (second, mut b)) = (register(&["t", "u", "t"]), register(&["t"]));
        assert!(push("", "t") && push("", "t"));
        assert!(a.try_recv().is_ok() && b.try_recv().is_ok(), "one each");
        assert!(!push("", "v") && !push("n", "t"));
        // Clients that are gone or are not reading are skipped.
        drop(b);
        assert!(push("", "t") && !push("", "t"));
        assert!(a.try_recv().is_ok());
        drop(first);
        assert!(!push("", "t"));
        drop(second);
        assert!(producers.by_topic.lock().is_empty());
    }
}
