//! Random appends, truncations, purges and votes, interleaved with kills and power loss, also during
//! recovery.

use std::sync::Arc;

use mq_store::fs::{CrashingFs, Failure};
use mq_store::{EntryId, VoteRecord};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::model::{Model, Op, Submitted};
use super::{OpenLog, entry, open};

/// A random history, determined by a seed.
pub struct History {
    rng: StdRng,
    fs: CrashingFs,
    durable: Model,
    pending: Vec<Op>,
    /// Whether to acknowledge appends before they are synced.
    bug: bool,
}

impl History {
    pub fn new(seed: u64, bug: bool) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            fs: CrashingFs::new(),
            durable: Model::default(),
            pending: Vec::new(),
            bug,
        }
    }

    pub fn run(mut self) -> Result<(), String> {
        for _ in 0..self.rng.random_range(1..4) {
            let open = self.recover()?;
            self.work(open)?;
            match self.rng.random_range(0..3) {
                0 => self.fs = self.fs.kill(),
                1 => self.power_cut(),
                _ => {
                    // Entries that survive a kill count as flushed once recovered.
                    self.fs = self.fs.kill();
                    drop(self.recover()?);
                    self.power_cut();
                }
            }
        }
        self.recover().map(|_| ())
    }

    fn power_cut(&mut self) {
        self.fs = self.fs.power_cut(self.rng.random());
    }

    /// Opens the log, possibly crashing during recovery first, and compares it with the model.
    fn recover(&mut self) -> Result<OpenLog, String> {
        while self.rng.random_range(0..4) == 0 {
            self.fs.fail(Failure::ForEver(self.rng.random_range(0..25)));
            let opened = open(Arc::new(self.fs.clone()));
            if let Err(error) = opened
                && !error.to_string().contains("injected failure")
            {
                return Err(format!("recovery before a crash: {error}"));
            }
            if self.rng.random() {
                self.power_cut();
            } else {
                self.fs = self.fs.kill();
            }
        }
        let open = open(Arc::new(self.fs.clone())).map_err(|e| format!("recovery: {e}"))?;
        let found = Model::from_log(&open.log, &open.files).map_err(|e| format!("reading: {e}"))?;
        let outcomes = self.durable.outcomes(&self.pending);
        if !outcomes.contains(&found) {
            return Err(format!(
                "found {}\nacknowledged {}\npending {:?}",
                found.summary(),
                self.durable.summary(),
                outcomes.iter().map(Model::summary).collect::<Vec<_>>()
            ));
        }
        let lost = open.files.meta().and_then(|meta| meta.lost_tail);
        if lost.is_some_and(|lost| lost.synced.is_some()) {
            return Err(format!("a crash was mismistaken for corruption: {lost:?}"));
        }
        let flushed = open.log.watermark().flushed();
        if flushed != found.last() {
            return Err(format!("flushed {flushed:?}, the log ends at {:?}", found.last()));
        }
        (self.durable, self.pending) = (found, Vec::new());
        Ok(open)
    }

    /// Submits random operations until an injected failure or a clean stop.
    fn work(&mut self, open: OpenLog) -> Result<(), String> {
        let OpenLog { log, .. } = open;
        if self.bug {
            log.inject_report_before_sync();
        }
        let mut submitted = Submitted::default();
        let mut live = self.durable.clone();
        let count = self.rng.random_range(1..12);
        let dies_at = self.rng.random_range(0..count * 2);
        for number in 0..count {
            if number == dies_at {
                self.fs.fail(Failure::ForEver(self.rng.random_range(0..8)));
            }
            let op = self.op(&live);
            live.apply(&op);
            submitted.submit(&log, op);
            if self.rng.random() {
                while !submitted.settled() {
                    std::thread::yield_now();
                }
            }
        }
        log.stop();
        drop(log);
        let (acknowledged, pending) = submitted.outcome()?;
        for op in &acknowledged {
            self.durable.apply(op);
        }
        self.pending = pending;
        Ok(())
    }

    fn op(&mut self, live: &Model) -> Op {
        let rng = &mut self.rng;
        let last = live.last().unwrap_or_default();
        let next = live.last().map_or(0, |l| l.index.0 + 1);
        match rng.random_range(0..10) {
            0 => {
                let vote = live.vote.map_or(1, |v| v.term + rng.random_range(1..3));
                Op::Vote(VoteRecord { term: vote, node: rng.random_range(1..4), committed: rng.random() })
            }
            1 | 2 if !live.entries.is_empty() => {
                let below = live.entries[rng.random_range(0..live.entries.len())].0.index.0;
                Op::Truncate(below.checked_sub(1).or(live.purged.map(|p| p.index.0)))
            }
            3 if rng.random_range(0..4) == 0 => {
                let beyond = EntryId::new(last.term.0 + 1, next + 3);
                let held = live.entries.first().map(|(id, _)| *id);
                Op::Purge(held.filter(|_| rng.random_range(0..3) > 0).unwrap_or(beyond))
            }
            _ => {
                let mut term = last.term.0.max(1);
                let entries = (0..rng.random_range(1..5))
                    .map(|at| {
                        term += u64::from(rng.random_range(0..5u8) == 0);
                        let len = match rng.random_range(0..8) {
                            0 => 0,
                            1..4 => rng.random_range(0..60),
                            4..7 => rng.random_range(0..600),
                            _ => rng.random_range(1500..1976),
                        };
                        entry(term + rng.random_range(0..2), next + at, len)
                    })
                    .collect();
                Op::Append(entries)
            }
        }
    }
}
