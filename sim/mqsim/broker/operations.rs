//! The operations that a seed draws from. A new feature adds its own here.

use std::collections::BTreeSet;

use futures::future::LocalBoxFuture;

use super::{Outcome, Run};

pub struct Operation {
    pub name: &'static str,
    /// The share of seeds that have it. Leaving most out makes the others frequent.
    pub percent: u64,
    /// Its frequency among the steps of those seeds.
    pub weight: usize,
    pub run: fn(&mut Run) -> LocalBoxFuture<'_, Outcome>,
}

macro_rules! operations {
    ($($name:ident: $percent:literal % x $weight:literal,)+) => {
        &[$(Operation { name: stringify!($name), percent: $percent, weight: $weight, run: |run| Box::pin(run.$name()) }),+]
    };
}

pub const RANDOM: &[Operation] = operations! {
    send: 100 % x 10,
    flood: 80 % x 2,
    recall: 50 % x 1,
    end_transactions: 80 % x 3,
    answer_checks: 50 % x 1,
    consume: 100 % x 10,
    catch_up: 80 % x 3,
    poll: 40 % x 1,
    seek: 40 % x 2,
    restart_consumer: 50 % x 2,
    change_style: 30 % x 2,
    broadcast: 30 % x 1,
    update_system_topic: 30 % x 1,
    resize: 40 % x 2,
    extend: 50 % x 2,
    recreate_topic: 30 % x 1,
    drain: 50 % x 2,
    retire: 30 % x 1,
    reset: 60 % x 3,
    unsubscribe: 30 % x 1,
    delete_group: 30 % x 1,
    redrive: 50 % x 2,
    change_retention: 40 % x 2,
    set_topic_retention: 40 % x 2,
    set_dead_letter_retention: 25 % x 1,
    bury: 50 % x 2,
    damage_kept_file: 50 % x 1,
    fill_disk: 40 % x 2,
    expire: 30 % x 1,
    wait: 50 % x 1,
    skip_time: 70 % x 3,
    set_clock: 70 % x 3,
    crash: 50 % x 1,
    stop_or_start_member: 50 % x 2,
    reload: 30 % x 1,
    back_up: 30 % x 1,
    restore: 100 % x 1,
    force_recover: 40 % x 1,
    replace_member: 30 % x 1,
};

/// Some of these follow each `bury`, so that they meet kept messages before those are consumed.
const AFTER_BURY: &[&str] = &[
    "consume",
    "catch_up",
    "catch_up",
    "redrive",
    "redrive",
    "reset",
    "end_transactions",
    "skip_time",
    "delete_group",
    "recreate_topic",
    "set_topic_retention",
    "damage_kept_file",
    "damage_kept_file",
    "damage_kept_file",
    "crash",
    "stop_or_start_member",
    "reload",
    "back_up",
    "force_recover",
    "replace_member",
];

/// Returns the operations that may follow one, whether or not the seed has them otherwise.
pub fn sequels(operation: &Operation) -> impl Iterator<Item = &'static Operation> {
    let names = if operation.name == "bury" { AFTER_BURY } else { &[] };
    names.iter().map(|name| RANDOM.iter().find(|other| other.name == *name).expect("a listed operation"))
}

/// These end a run, in this order.
pub const LAST: &[Operation] = operations! {
    start_member: 100 % x 1,
    measure_work: 100 % x 1,
    clean_all: 70 % x 1,
    finish: 100 % x 1,
    reload: 100 % x 1,
    read_all: 100 % x 1,
    idle: 20 % x 1,
    delete_all: 40 % x 1,
};

pub fn names() -> BTreeSet<&'static str> {
    RANDOM.iter().chain(LAST).map(|operation| operation.name).collect()
}
