//! Cases for filters, response limits, long polls and message lookups.

use std::time::{Duration, Instant};

use mq_protocol::v2::MessageType;
use mq_remoting::compression::Codec;
use mq_remoting::{Frame, request, response};

use super::model::mids;
use crate::rpc::wire::{Draft, Seen};
use crate::workload::actor::{
    Actor, FILTERS, Member, Pull, Receive, Retry, Sender, Step, Stop, require, same,
};

const LONG_POLL: Duration = Duration::from_secs(15);

/// Every kind of consumer gets exactly what its own current filter selects.
pub(super) async fn filters(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    c.append(0, 20).await?;
    // More unwanted messages than one scan of the broker reads.
    for _ in 0..c.pick(&[0, 0, 0, 7]) {
        let unwanted = |draft| Draft {
            tag: None,
            properties: [("amount".into(), "9".into())].into(),
            codec: None,
            body: vec![1].into(),
            ..draft
        };
        let (sender, mut drafts) =
            (c.sender(160, true), Vec::from_iter(c.drafts(160).into_iter().map(unwanted)));
        c.store(sender, 0, &mut drafts).await?;
    }
    c.append(0, 20).await?;
    let (mut first, broadcasts) = (c.fork_group("members"), c.coin());
    let mut second = first.fork();
    let [own, other, changed, pulled, received] = [(); 5].map(|()| c.pick(&FILTERS[1..]));
    first.join(Member { filter: own, version: 1, broadcasts, pulls: false }).await?;
    second.join(Member { filter: other, version: 2, broadcasts, pulls: false }).await?;
    first.interlude().await;
    let pull = Pull { remoting: true, lite: false, ..c.any_pull(0) };
    first.expect_pulled(Pull { filter: own, version: Some(1), ..pull }).await?;
    // Java's pull can overtake the heartbeat that announces a new tag.
    if changed.sql || first.dialect.language == "GO" || c.stored(0).len() > 100 {
        first.join(Member { filter: changed, version: 3, broadcasts, pulls: false }).await?;
    }
    first.expect_pulled(Pull { filter: changed, version: Some(3), ..pull }).await?;
    c.reconnect();
    let pull = Pull { filter: pulled, ..c.any_pull(0) };
    c.fork_group("pull").expect_pulled(pull).await?;
    let expected = Vec::from_iter(c.stored(0).into_iter().filter(|mid| (received.selects)(&c.sent(mid))));
    let receive = Receive { filter: received, batch: c.pick(&[3, 32, 1_000]), ..Receive::default() };
    let messages = c.expect_received(&receive, &expected).await?;
    c.ack_all(&messages).await?;
    // Filtered messages leave no lag.
    while c.committed(false, 0).await? != Some(c.stored(0).len() as u64) {
        c.expect_received(&receive, &[]).await?;
        c.wait("the offset to pass the filtered messages").await?;
    }
    Ok(())
}

/// A response that is cut at a size limit, before or after inflation, continues at the first message that it omits.
pub(super) async fn large_responses(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let limit = |key| c.context.setting(key).map_or(usize::MAX, |limit| limit as usize);
    let largest = limit("limits.body_bytes_max").min(limit("log.frame_limit") / 2).min(4 << 20);
    let small = largest.min(60_000);
    let (size, codec) = c.pick(&[
        (small, None),
        (small, None),
        (1 << 20, Some(Codec::Lz4)),
        (1 << 20, Some(Codec::Zstd)),
        (largest, None),
    ]);
    c.append(0, 1).await?;
    for fill in 0..if size > 1 << 20 { 2 } else { 6 } {
        let (sender, draft) =
            (c.sender(1, true), Draft { body: vec![fill; size].into(), codec, ..c.draft() });
        c.store(sender, 0, &mut [draft]).await?;
        c.append(0, 1).await?;
    }
    for (remoting, reader) in [(true, "remoting"), (false, "grpc")] {
        c.fork_group(reader).expect_pulled(Pull { remoting, batch: 32, ..Pull::default() }).await?;
    }
    // This also limits the bytes that the case writes during a run.
    tokio::time::sleep(Duration::from_secs(3)).await;
    c.interlude().await;
    c.consume(&c.stored(0)).await
}

/// Queries by key, id and offset id find exactly the matching messages.
pub(super) async fn lookups(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let mut drafts = c.drafts(5);
    let receipts = c.store(Sender::Remoting, 0, &mut drafts).await?;
    c.append(0, 8).await?;
    c.interlude().await;
    c.append(0, 8).await?;
    let all = c.expect_queue(0).await?;
    for (draft, receipt) in drafts.iter().zip(receipts) {
        let request =
            c.request(request::VIEW_MESSAGE_BY_ID, 0).with("offset", receipt.physical_offset.unwrap_or(0));
        same("message at an offset id", find(c, request).await?, vec![draft.mid.clone()])?;
    }
    for round in 0..6 {
        let (one, by_id) = (c.pick(&all), round < 2);
        let key = if by_id {
            one.mid().to_owned()
        } else {
            c.pick(&[format!("key-{}", one.mid()), format!("shared-{}", round % 2)])
        };
        let times = c.pick(&[0, one.store_ms])..=c.pick(&[one.store_ms, i64::MAX as u64]);
        let matches = |seen: &&Seen| {
            times.contains(&seen.store_ms) && (seen.mid() == key || seen.content.keys.contains(&key))
        };
        let max = c.pick(&[2, 32]);
        let expected = all.iter().rev().filter(matches).take(max).map(|seen| seen.mid().to_owned()).collect();
        let request =
            (c.request(request::QUERY_MESSAGE, 0).with("key", &key).with("_UNIQUE_KEY_QUERY", by_id))
                .with("beginTimestamp", times.start())
                .with("endTimestamp", times.end());
        same("messages with a key", find(c, request.with("maxNum", max)).await?, expected)?;
    }
    Ok(())
}

async fn find(c: &mut Actor, request: Frame) -> Step<Vec<String>> {
    let response = c.remoting(Retry::Safe, request, &[response::QUERY_NOT_FOUND]).await?;
    let found = Seen::from_remoting(&response.body, c.dialect)
        .map_err(|error| Stop::Violation("corrupt", error.to_string()))?;
    c.verify(&found)?;
    Ok(mids(&found))
}

/// A new message wakes a waiting pull and a waiting receive.
pub(super) async fn long_polls(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 2).await?;
    let (mut puller, mut receiver, queue) = (c.fork_group("pull"), c.fork(), c.pick(&[0, 1]));
    let pull = Pull { poll: LONG_POLL, ..c.any_pull(queue) };
    let receive = Receive { poll: LONG_POLL, ..Receive::default() };
    let (before, polled) = (c.conditions().await, tokio::sync::Notify::new());
    let began = Instant::now();
    let polls = async {
        let results = tokio::try_join!(puller.pull(pull), receiver.receive(&receive));
        polled.notify_one();
        results
    };
    let send = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let (sent, began) = (c.append(queue, 1).await?, Instant::now());
        // Round trips that overtake the polls show that the broker is not merely slow.
        for _ in 0..50 {
            if tokio::time::timeout(Duration::from_millis(40), polled.notified()).await.is_ok() {
                return Ok(sent);
            }
            c.end(queue).await?;
        }
        let waited = began.elapsed();
        require!(!c.is_undisturbed(before).await, "stuck", "a poll still waits {waited:?} after a send");
        Ok(sent)
    };
    let ((pulled, received), sent) = tokio::try_join!(polls, send)?;
    if pulled.messages.is_empty() || received.is_empty() {
        require!(
            began.elapsed() > LONG_POLL / 2 || !c.is_undisturbed(before).await,
            "early",
            "a long poll ended without a message"
        );
        return Err(Stop::Abandoned("a poll ended early".into()));
    }
    same("results of the polls", [mids(&pulled.messages), mids(&received)], [sent.clone(), sent])
}
