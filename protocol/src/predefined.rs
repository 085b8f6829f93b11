//! The topics that every RocketMQ broker has from its start, and that tools and RocketMQ's proxy rely on.
//!
//! Routes list them at once, and a broker group stores its copy when a remoting client first uses it.

use crate::plan::{WRITE, is_derived};

/// The default topic of RocketMQ's benchmark. Releases below feature level 9 reject the name.
pub const BENCHMARK_TOPIC: &str = "BenchmarkTest";

/// The queues of a stored copy of a topic.
#[derive(Clone, Copy, Debug)]
pub struct StoredCopy {
    pub write_queues: u32,
    pub takes_fifo: bool,
}

/// Returns the number of queues of `topic` in a broker group that does not store it, or `None` if it has no such topic.
///
/// An operator may have created a topic of that name with other settings. It gets no further copies, which would move its keys.
pub fn queues(
    (cluster, broker_group): (&str, &str),
    topic: &str,
    stored: impl IntoIterator<Item = StoredCopy>,
) -> Option<u32> {
    let queues = match topic {
        BENCHMARK_TOPIC => 1_024,
        _ if topic == broker_group => 1,
        _ if topic == cluster => 16,
        _ => return None,
    };
    stored.into_iter().all(|copy| copy.write_queues == queues && !copy.takes_fifo).then_some(queues)
}

/// Returns whether a broker group has topics of its own and none of them takes sends, given their names and permissions.
pub fn is_closed<'a>(topics: impl IntoIterator<Item = (&'a str, u32)>) -> bool {
    let mut own = topics.into_iter().filter(|(name, _)| !is_derived(name)).peekable();
    own.peek().is_some() && own.all(|(_, permission)| permission & WRITE == 0)
}
