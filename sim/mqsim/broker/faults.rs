//! Faults that fall between or into requests, and the operations on time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use mq_model::{Checked, Exception, Millis, violation};

use super::plan::Layout;
use super::servers::Server;
use super::{Outcome, Patience, Run, note, servers};
use crate::node::End;

pub const DAY: Millis = 86_400_000;
/// The voters compare their clocks in heartbeats within this time.
const CLOCK_EXCHANGE: Duration = Duration::from_secs(2);
/// The faults of clients in one round.
const CLIENT_FAULTS_MAX: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Reconnect,
    LostResponse,
    Kill,
    PowerCut,
    LeaderChange,
}

impl Fault {
    pub const ALL: [Self; 5] =
        [Self::Reconnect, Self::LostResponse, Self::Kill, Self::PowerCut, Self::LeaderChange];

    fn is_of_client(self) -> bool {
        matches!(self, Self::Reconnect | Self::LostResponse)
    }
}

#[derive(Default)]
pub struct Faults {
    /// A server's fault, and the number of requests before it.
    scheduled: Option<(Fault, u64)>,
    /// The thread that crashes and restarts servers.
    crash: Option<JoinHandle<()>>,
    /// The cluster may not have recovered from a server's fault.
    pub is_disturbed: bool,
    /// That fault was only a leadership transfer.
    is_transfer: bool,
    /// A member may not have repaired a kept file yet.
    pub is_damaged: bool,
    pub client_faults: u32,
    pub is_suspended: bool,
}

impl Faults {
    /// Spares the rest of this step a server's fault.
    pub fn cancel(&mut self) {
        self.scheduled = None;
    }
}

impl Run {
    pub(super) fn schedule_fault(&mut self) {
        let fault = self.dice.choose(self.plan.faults.iter().filter(|fault| !fault.is_of_client()));
        let (is_due, requests) =
            (self.dice.percent(self.plan.server_fault_percent), self.dice.scale(1, 30) - 1);
        self.faults.scheduled = fault.filter(|_| is_due).map(|fault| (*fault, requests));
    }

    /// Injects the server's fault that is due before a request.
    pub(super) async fn server_fault(&mut self) {
        match &mut self.faults.scheduled {
            _ if self.faults.is_suspended => {}
            Some((_, requests @ 1..)) => *requests -= 1,
            Some((fault, 0)) => {
                let fault = *fault;
                self.faults.scheduled = None;
                self.inject(fault).await;
            }
            None => {}
        }
    }

    /// Injects a fault before a client's request. Returns the client's own fault, if any.
    pub(super) async fn fault(&mut self) -> Option<Fault> {
        self.server_fault().await;
        let is_due = self.faults.client_faults < CLIENT_FAULTS_MAX
            && !self.faults.is_suspended
            && self.dice.percent(self.plan.client_fault_percent);
        let fault =
            *self.dice.choose(self.plan.faults.iter().filter(|fault| is_due && fault.is_of_client()))?;
        tracing::info!(?fault);
        self.faults.client_faults += 1;
        self.model().disturbed();
        Some(fault)
    }

    async fn inject(&mut self, fault: Fault) {
        self.faults.is_transfer = fault == Fault::LeaderChange && !self.faults.is_disturbed;
        self.note_server_fault();
        if fault == Fault::LeaderChange {
            let group = self.dice.choose(&self.broker_groups).expect("a broker group");
            if self.plan.layout != Layout::One {
                note(&format!("new leader of {group}"));
                self.admin.transfer_leadership(group, 0).await.ok();
            }
            return;
        }
        let mut victims = self.dice.shuffled(self.cluster.all().chain(&self.cluster.brokers).cloned());
        victims.truncate(self.dice.pick([1, 1, usize::MAX]));
        victims.sort_by_key(|server| server.name.clone());
        victims.dedup_by(|one, other| Arc::ptr_eq(one, other));
        note(&format!("{fault:?} of {victims:?}"));
        let [delay, outage] =
            [self.dice.below(5_000), self.dice.scale(1_000, 3_000_000)].map(Duration::from_micros);
        // After a torn write, the others would wait for the stopped member.
        let end =
            if fault == Fault::Kill || self.cluster.stopped.is_some() { End::Kill } else { End::PowerCut };
        self.faults.crash = Some(std::thread::spawn(move || {
            std::thread::sleep(delay);
            victims.iter().for_each(|server| server.crash(end));
            std::thread::sleep(outage);
            victims.iter().for_each(|server| server.start());
        }));
    }

    /// Restarts the brokers, which otherwise serve the newest 16 MiB of each log from memory and not from kept files.
    pub(super) async fn empty_caches(&mut self) -> Checked {
        self.faults.cancel();
        self.recovered().await?;
        for broker in &self.cluster.brokers {
            broker.crash(End::Kill);
            broker.start();
        }
        self.note_server_fault();
        self.recovered().await
    }

    /// Tells the model of a server's fault, and makes [`Self::recovered`] wait for its end.
    pub(super) fn note_server_fault(&mut self) {
        self.faults.is_disturbed = true;
        self.model().disturbed();
    }

    /// Waits until the cluster has recovered from a server's fault.
    pub(super) async fn recovered(&mut self) -> Checked {
        if let Some(crash) = self.faults.crash.take() {
            crash.join().expect("a panic ends the run");
        }
        if self.faults.is_disturbed {
            self.await_health().await?;
            // A restarted leader may have heard from only one other voter so far.
            let has_restarted = !std::mem::take(&mut self.faults.is_transfer);
            let clock_error =
                self.wrong_clock().map_or(0, |server| server.clock_error.load(Ordering::Relaxed));
            if has_restarted && clock_error < 0 {
                self.model.exceptions.insert(Exception::SlowClockInTie);
                tokio::time::sleep(CLOCK_EXCHANGE).await;
            }
            self.wire.disconnect_all();
            self.model().disturbed();
            self.faults.is_disturbed = false;
        }
        Ok(())
    }

    pub(super) async fn await_health(&mut self) -> Checked {
        let patience = Patience::new();
        loop {
            let problems = match self.admin.clone().timeout(Duration::from_secs(1)).cluster_status().await {
                Ok(status) if status.broker_groups.len() < self.broker_groups.len() => {
                    vec!["a broker group is missing".to_owned()]
                }
                Ok(status) => {
                    let is_expected = |text: &String| {
                        self.cluster.stopped.as_ref().is_some_and(|server| text.contains(&server.name))
                    };
                    status.problems().into_iter().filter(|text| !is_expected(text)).collect()
                }
                Err(error) => vec![error.to_string()],
            };
            if problems.is_empty() {
                return Ok(());
            }
            patience.wait(violation!(Progress, "the cluster does not recover: {problems:?}")).await?;
        }
    }

    pub(super) async fn crash(&mut self) -> Outcome {
        self.faults.cancel();
        self.inject(self.dice.pick([Fault::Kill, Fault::PowerCut, Fault::LeaderChange])).await;
        Ok(Some(String::new()))
    }

    /// Takes one broker down until a later step, so that it can fall behind retention.
    pub(super) async fn stop_or_start_member(&mut self) -> Outcome {
        if self.cluster.stopped.is_some() || self.plan.layout == Layout::One || self.wrong_clock().is_some() {
            return self.start_member().await;
        }
        self.faults.cancel();
        let moment = self.moment().await?;
        // A follower may be a moment behind.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let server = self.cluster.brokers.remove(self.dice.below(self.cluster.brokers.len() as u64) as usize);
        server.crash(self.dice.pick([End::Kill, End::PowerCut]));
        let description = format!("stop {server:?}");
        (self.cluster.stopped, self.faults.is_disturbed) = (Some(server), true);
        self.recovered().await?;
        self.recovery.stopped_at = self.confirm(moment).await?;
        self.book_purges().await?;
        self.retention.at_stop = (servers::now(), self.retention.logs.clone());
        Ok(Some(description))
    }

    pub(super) async fn start_member(&mut self) -> Outcome {
        let Some(server) = self.cluster.stopped.clone() else { return Ok(None) };
        self.recovered().await?;
        server.start();
        self.cluster.brokers.extend(self.cluster.stopped.take());
        self.faults.is_disturbed = true;
        self.recovered().await.map(|()| Some(format!("start {server:?}")))
    }

    pub(super) fn wrong_clock(&self) -> Option<&Arc<Server>> {
        self.cluster.all().find(|server| server.clock_error.load(Ordering::Relaxed) != 0)
    }

    pub(super) async fn wait(&mut self) -> Outcome {
        let time = Duration::from_millis(self.dice.scale(100, 20_000));
        tokio::time::sleep(time).await;
        Ok(Some(format!("{time:?}")))
    }

    pub(super) async fn skip_time(&mut self) -> Outcome {
        let time = self.dice.scale(1_000, 40 * DAY);
        self.skip_to(servers::now() + time).await?;
        Ok(Some(format!("{} s", time / 1_000)))
    }

    /// Moves all clocks forward, while no server is down.
    pub(super) async fn skip_to(&mut self, time: Millis) -> Checked {
        self.recovered().await?;
        let ms = time.saturating_sub(servers::now());
        tracing::info!(ms, "skipping");
        servers::skip(ms);
        // A name server's last contact with its leader has aged too. A linearizable read renews it.
        self.admin.list_kv("").await.ok();
        Ok(())
    }

    /// Corrects the wrong clock, or makes one of three voters' clocks wrong.
    pub(super) async fn set_clock(&mut self) -> Outcome {
        if let Some(wrong) = self.wrong_clock() {
            wrong.clock_error.store(0, Ordering::Relaxed);
            tokio::time::sleep(CLOCK_EXCHANGE).await;
            return Ok(Some(format!("{wrong:?} is right again")));
        }
        let Some(server) = self
            .dice
            .choose(self.cluster.all())
            .filter(|_| self.plan.layout != Layout::One && self.cluster.stopped.is_none())
        else {
            return Ok(None);
        };
        let error = self.dice.scale(1_000, 365 * DAY).cast_signed() * self.dice.pick([1, -1]);
        server.clock_error.store(error, Ordering::Relaxed);
        Ok(Some(format!("{server:?} is wrong by {} s", error / 1_000)))
    }
}
