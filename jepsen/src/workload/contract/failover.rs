//! Cases whose requests overlap a fault, instead of waiting for its end.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, request, response};

use crate::rpc::RequestError;
use crate::rpc::wire::{Dialect, Draft};
use crate::workload::actor::{Actor, Pull, Receipt, Retry, Sender, Step, Stop, require, same};

const PAUSE: Duration = Duration::from_millis(250);
/// The requests of a case in a run without faults.
const ROUNDS_MIN: u64 = 4;
const ROUNDS_MAX: u64 = 60;

/// Yields rounds until two faults have ended.
fn rounds(c: &Actor) -> impl Iterator<Item = u64> + use<> {
    let cluster = std::sync::Arc::clone(&c.context.cluster);
    let end = (cluster.timeline.changes() | 1) + 3;
    (1..ROUNDS_MAX).take_while(move |round| {
        *round <= ROUNDS_MIN || (cluster.timeline.expects_faults() && cluster.timeline.changes() < end)
    })
}

/// A counter that only rises.
#[derive(Debug, Clone, Copy)]
enum Counter {
    QueueEnd,
    ConsumerOffset,
    Setting,
}

impl Counter {
    async fn raise(self, c: &mut Actor, to: u64) -> Step {
        match self {
            Self::QueueEnd => {
                let (sender, mut drafts) = (Sender::Official, c.drafts(1));
                c.store(sender, 0, &mut drafts).await.map(drop)
            }
            Self::ConsumerOffset => super::offsets::raise_shared(c, to).await,
            // Each value has its own key, so that a late write lowers nothing.
            Self::Setting => c
                .remoting(Retry::Safe, setting(c, request::PUT_KV_CONFIG, to).with("value", to), &[])
                .await
                .map(drop),
        }
    }

    async fn expect(self, mut c: Actor, least: u64) -> Step {
        let remoting = c.coin();
        let found = match self {
            Self::QueueEnd => c.end(0).await?,
            Self::ConsumerOffset => c.committed(remoting, 1).await?.unwrap_or(0),
            Self::Setting => {
                let request = setting(&c, request::GET_KV_CONFIG, least);
                c.remoting(Retry::Safe, request, &[response::QUERY_NOT_FOUND])
                    .await?
                    .optional("value")?
                    .unwrap_or(0)
            }
        };
        require!(found >= least, "stale-read", "{self:?} was read as {found} after {least} was acknowledged");
        Ok(())
    }
}

fn setting(c: &Actor, code: i32, key: u64) -> Frame {
    Frame::request(code).with("namespace", &c.topic).with("key", key)
}

/// A read includes every acknowledged write, also at a node that is paused, cut off or deposed.
pub(super) async fn fresh_reads(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let mut offsets = c.fork_topic(format!("{}-offsets", c.topic));
    offsets.create(MessageType::Normal, 2).await?;
    offsets.append(1, ROUNDS_MAX as usize).await?;
    let race = async |counter: Counter, mut writer: Actor| {
        let (reads, started) = futures::channel::mpsc::unbounded();
        let writes = async move {
            for round in rounds(&writer) {
                counter.raise(&mut writer, round).await?;
                let mut reader = writer.fork();
                reader.reconnect();
                let _ = reads.unbounded_send(counter.expect(reader, round));
                tokio::time::sleep(2 * PAUSE).await;
            }
            Ok(())
        };
        let (written, read) =
            tokio::join!(writes, started.buffer_unordered(ROUNDS_MAX as usize).collect::<Vec<_>>());
        Stop::worst(read.into_iter().chain([written]))
    };
    let counters =
        [(Counter::QueueEnd, c.fork()), (Counter::ConsumerOffset, offsets), (Counter::Setting, c.fork())];
    Stop::worst(join_all(counters.map(|(counter, writer)| race(counter, writer))).await)
}

/// A remoting send that fails and is repeated on its connection is stored once, and one that is rejected is not stored.
pub(super) async fn connection_retries(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let lost = |error: RequestError| Stop::Abandoned(error.to_string());
    for _ in rounds(c) {
        let count = c.pick(&[1, 1, 3]);
        let drafts = Vec::from_iter(c.drafts(count).into_iter().map(|draft| Draft { born_ms: 1, ..draft }));
        let (request, mut is_unknown) = ([Draft::to_remoting(&drafts, &c.topic, 0, true)], false);
        loop {
            let response = c.pipeline(&request).await.map_err(lost)?.remove(0);
            match response.code {
                response::SUCCESS => {
                    let offsets =
                        Receipt::from_remoting(&response)?.into_iter().map(|receipt| receipt.offset);
                    let expected = Vec::from_iter(drafts.iter().map(|draft| c.enqueue(0, draft)));
                    same("offsets of a send after retries and rejections", offsets.collect(), expected)?;
                    break;
                }
                response::SYSTEM_BUSY | response::SERVICE_NOT_AVAILABLE if !is_unknown && c.coin() => break,
                code => is_unknown |= code == response::SYSTEM_ERROR,
            }
            c.wait("the retry of a send").await?;
        }
        tokio::time::sleep(PAUSE / 2).await;
    }
    c.expect_queue(0).await.map(drop)
}

/// Pulls and offset queries never move a remoting consumer or tell it that it has no offset.
pub(super) async fn idle_consumers(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    c.append(0, 5).await?;
    c.dialect = Dialect::JAVA;
    c.join(Default::default()).await?;
    let pull = Pull { remoting: true, batch: 32, version: Some(0), ..Pull::default() };
    let messages = c.expect_pulled(pull).await?;
    c.commit(true, 0, 2).await?;
    let mut other = c.fork();
    let pulls = async {
        for _ in rounds(c) {
            let pulled = c.pull(Pull { offset: 5, commit: Some(2), poll: 4 * PAUSE, ..pull }).await?;
            same("result of an idle pull", (pulled.moved, pulled.next), (false, 5))?;
        }
        Ok(())
    };
    let queries = async {
        for _ in rounds(&other) {
            match other.pick(&[0, 0, 1]) {
                0 => same("start of a consumer", other.start_offset(0).await?, 2)?,
                _ => other.send_back(&messages[0], 18, 16).await.or_else(Stop::ignore_abandoned)?,
            }
            tokio::time::sleep(2 * PAUSE).await;
        }
        Ok(())
    };
    Stop::worst(<[Step; 2]>::from(tokio::join!(pulls, queries)))
}
