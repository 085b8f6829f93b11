//! What a seed draws: the cluster, its applications, one large size, and the steps.

use std::fmt;

use mq_protocol::MessageType;

use super::dice::Dice;
use super::faults::Fault;
use super::operations::{self, Operation};

const DEFAULT_ATTEMPTS: u32 = 17;
const BROKER_GROUPS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];

/// Settings with their minimum and maximum, or the nearest values that leave the applications able to work.
const SETTINGS: [(&str, u64, u64); 17] = [
    ("limits.receive_batch_max", 1, 1_024),
    ("limits.pull_batch_max", 1, 1_024),
    ("limits.pull_bytes_max", 1, 4 << 20),
    ("limits.in_flight_bytes_max", 1 << 20, 4 << 30),
    ("limits.unflushed_bytes_max", 1 << 20, 4 << 30),
    ("limits.follower_bytes_max", 1 << 20, 1 << 30),
    ("limits.apply_lag_max", 16, 65_536),
    ("limits.queue_files_max", 16, 1_024),
    ("limits.segment_files_max", 16, 1_024),
    ("limits.metric_names_max", 0, 1_000_000),
    ("limits.leader_wait_ms_max", 0, 10_000),
    ("limits.commit_wait_ms_max", 100, 60_000),
    ("limits.unread_bytes_max", 32 << 20, 64 << 30),
    ("limits.clients_max", 1, 1_000_000),
    ("retention.clean_interval_ms", 100, 10_000),
    ("retention.wait_for_member_s", 0, 2_592_000),
    ("consume.unwanted_retry_ms", 1_000, 12 * 3_600_000),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    One,
    Three,
    /// Two brokers, and a witness on the name server.
    Pair,
}

/// The one size that is large.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Large {
    /// Such seeds are several times quicker, so a search tries more combinations of features.
    Nothing,
    Segments(u64),
    /// Small messages that are sent, and so are due, together.
    Burst(u64),
    Topics(u64),
    Groups(u64),
    Polls(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// gRPC's simple consumer. The others are Java's remoting consumers.
    Simple,
    Pop,
    Push,
    Orderly,
    LitePull,
}

#[derive(Debug)]
pub struct TopicPlan {
    pub name: &'static str,
    pub kind: MessageType,
}

#[derive(Clone, Debug)]
pub struct GroupPlan {
    pub name: String,
    pub style: Style,
    pub topics: Vec<String>,
    pub filters: bool,
    pub is_ordered: bool,
    pub from_first: bool,
    pub max_attempts: u32,
    /// The share of messages on which the application always fails, and of the other attempts that fail.
    pub poison_percent: u64,
    pub failure_percent: u64,
}

impl GroupPlan {
    /// Returns a simple consumer that processes every message at its first attempt.
    pub fn reliable(name: String, topics: Vec<String>) -> Self {
        Self {
            name,
            style: Style::Simple,
            topics,
            filters: false,
            is_ordered: false,
            from_first: true,
            max_attempts: DEFAULT_ATTEMPTS,
            poison_percent: 0,
            failure_percent: 0,
        }
    }
}

pub struct Step {
    pub operation: &'static Operation,
    pub seed: u64,
}

pub struct Plan {
    pub layout: Layout,
    pub name_servers: u8,
    pub broker_groups: &'static [&'static str],
    pub disk_bytes: u64,
    pub segment_size: u64,
    pub frame_limit: u64,
    pub settings: Vec<(&'static str, u64)>,
    pub large: Large,
    pub topics: Vec<TopicPlan>,
    pub groups: Vec<GroupPlan>,
    pub faults: Vec<Fault>,
    /// The share of steps with a server's fault, and of requests with a client's.
    pub server_fault_percent: u64,
    pub client_fault_percent: u64,
    pub steps: Vec<Step>,
    /// Whether a kept file takes seconds to write, as that of a large segment does.
    pub has_slow_copies: bool,
    /// Whether a member may run out of space during a thinning.
    pub exhausts_disks: bool,
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let dice = Dice::new(seed);
        let layout =
            dice.pick([Layout::One, Layout::One, Layout::One, Layout::One, Layout::Three, Layout::Pair]);
        let large = match dice.below(16) {
            0..3 => Large::Segments(dice.scale(3, 1_000)),
            3..5 => Large::Burst(dice.scale(10, 30_000)),
            5 => Large::Topics(dice.scale(100, 10_000)),
            6 => Large::Groups(dice.scale(100, 10_000)),
            7 => Large::Polls(dice.scale(1_000, 100_000)),
            _ => Large::Nothing,
        };
        let segment_size = if matches!(large, Large::Segments(_)) {
            64 << 10
        } else {
            dice.pick([64 << 10, 64 << 10, 64 << 10, 1 << 20, 1 << 30])
        };
        let kinds = [
            ("plain", MessageType::Normal),
            ("fifo", MessageType::Fifo),
            ("delay", MessageType::Delay),
            ("txn", MessageType::Transaction),
        ];
        let topics = dice.shuffled(kinds).into_iter().take(dice.pick([1, 2, 2, 3, 4]));
        let topics = Vec::from_iter(topics.map(|(name, kind)| TopicPlan { name, kind }));
        let mut settings = Vec::new();
        for (key, min, max) in SETTINGS {
            // The default frame size allows bodies that the least of these limits does not.
            let is_valid = key != "limits.in_flight_bytes_max" || segment_size <= 1 << 20;
            settings.extend((dice.percent(12) && is_valid).then(|| (key, dice.pick([min, min, max]))));
        }
        Self {
            layout,
            name_servers: if layout == Layout::Three && dice.percent(30) { 3 } else { 1 },
            broker_groups: &BROKER_GROUPS[..dice.pick([1, 1, 2, 2, 2, 3])],
            disk_bytes: dice.pick([256 << 20, 1 << 30, 1 << 40]),
            segment_size,
            frame_limit: dice.pick([16 << 10, (segment_size / 2).min(8 << 20)]),
            settings,
            large,
            groups: draw_groups(&dice, &topics),
            topics,
            faults: Fault::ALL.into_iter().filter(|_| dice.percent(60)).collect(),
            server_fault_percent: dice.pick([0, 2, 5, 15]),
            client_fault_percent: dice.pick([0, 5, 25, 75]),
            steps: draw_steps(&dice),
            has_slow_copies: dice.percent(40) && !matches!(large, Large::Segments(_)),
            // A larger state does not fit into the remaining space.
            exhausts_disks: dice.percent(70) && layout != Layout::One && large == Large::Nothing,
        }
    }
}

/// Draws consumer groups until each topic has one.
fn draw_groups(dice: &Dice, topics: &[TopicPlan]) -> Vec<GroupPlan> {
    let (mut groups, least) = (Vec::<GroupPlan>::new(), dice.pick([1, 1, 2, 3]));
    loop {
        let unread = topics
            .iter()
            .find(|topic| groups.iter().all(|group| !group.topics.iter().any(|name| name == topic.name)));
        let Some(first) = unread.or_else(|| dice.choose(topics).filter(|_| groups.len() < least)) else {
            return groups;
        };
        let others = topics.iter().filter(|topic| topic.name != first.name && dice.percent(40));
        let mut names = Vec::from_iter([first].into_iter().chain(others).map(|topic| topic.name.to_owned()));
        names.extend(
            dice.choose(&groups)
                .filter(|_| dice.percent(30))
                .map(|other| mq_model::dead_letter_topic(&other.name)),
        );
        let style = dice.pick([
            Style::Simple,
            Style::Simple,
            Style::Pop,
            Style::Push,
            Style::Push,
            Style::Orderly,
            Style::LitePull,
        ]);
        let has_fifo = names.iter().any(|name| name == "fifo");
        groups.push(GroupPlan {
            name: format!("{style:?}{}", groups.len()).to_lowercase(),
            style,
            topics: names,
            filters: dice.percent(30),
            is_ordered: style == Style::Orderly || (style == Style::Simple && has_fifo && dice.percent(80)),
            from_first: dice.percent(30),
            max_attempts: if dice.coin() { DEFAULT_ATTEMPTS } else { dice.pick([1, 2, 3]) },
            poison_percent: dice.pick([0, 0, 10, 100]),
            failure_percent: dice.pick([0, 0, 10, 40]),
        });
    }
}

fn draw_steps(dice: &Dice) -> Vec<Step> {
    let enabled = operations::RANDOM.iter().filter(|operation| dice.percent(operation.percent));
    let weighted =
        Vec::from_iter(enabled.flat_map(|operation| std::iter::repeat_n(operation, operation.weight)));
    let random = (0..dice.scale(15, 80)).filter_map(|_| dice.choose(weighted.iter().copied()));
    let random = random.flat_map(|operation| {
        [operation].into_iter().chain(dice.shuffled(operations::sequels(operation)).into_iter().take(3))
    });
    let last = operations::LAST.iter().filter(|operation| dice.percent(operation.percent));
    random.chain(last).map(|operation| Step { operation, seed: dice.below(u64::MAX) }).collect()
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { layout, broker_groups, segment_size, frame_limit, settings, large, .. } = self;
        let disk = self.disk_bytes >> 20;
        write!(
            f,
            "{broker_groups:?} in layout {layout:?}, disks of {disk} MiB, segment size {segment_size}, frame limit {frame_limit}, \
             large size {large:?}, settings {settings:?}"
        )?;
        self.groups.iter().try_for_each(|group| write!(f, "\n  {group:?}"))
    }
}
