//! The stream and push consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use mq_client::{Client, FilterExpression, MessageStream, MessageView, PushConsumerBuilder};
use mq_tests::TIMEOUT;
use mq_timing::speed_bounds;
use tokio::time::{Instant, sleep};

use super::{ACCOUNTS, HALF, Ledger, Run, TOTAL, killed, number, until};

/// Renewal starts after half of it, and the other half must cover a failover. That takes up to 3 s per election with `wan` timers.
fn invisible() -> Duration {
    Duration::from_secs(if speed_bounds() { 6 } else { 20 })
}

fn messages(client: &Client, group: &str, topic: &str, invisible: Duration) -> MessageStream {
    let builder = client.stream_consumer(group).subscribe(topic, FilterExpression::all());
    builder.timeout(TIMEOUT).prefetch(48).invisible_duration(invisible).messages().expect("valid settings")
}

fn push(client: &Client, group: &str, topic: &str) -> PushConsumerBuilder {
    client
        .push_consumer(group)
        .subscribe(topic, FilterExpression::all())
        .timeout(TIMEOUT)
        .shutdown_timeout(TIMEOUT)
        .invisible_duration(invisible())
}

async fn ack_until(messages: &mut MessageStream, ledger: &Ledger, count: u64) {
    let mut chunks = messages.ready_chunks(16);
    while ledger.acked() < count {
        let chunk = chunks.next().await.expect("the stream is endless");
        join_all(chunk.into_iter().map(|message| message.expect("a message").ack())).await;
    }
}

async fn dead_letters(run: &Run, group: &str, count: usize) -> BTreeSet<u64> {
    let (client, topic) = (run.client().0, format!("%DLQ%{group}"));
    // The topic exists only from the first dead letter on.
    let letters = messages(&client, "undertaker", &topic, invisible()).filter_map(|letter| async {
        let letter = letter.ok()?;
        let number = number(&letter);
        letter.ack().await.ok().map(|()| number)
    });
    letters.take(count).collect().await
}

pub async fn stream(run: &Run) {
    let (client, ledger) = run.client();
    let mut messages = messages(&client, "stream", "events", invisible());
    ack_until(&mut messages, &ledger, HALF / 3).await;
    let held = messages.next().await.expect("endless").expect("a message");
    run.kill().await;
    held.ack().await.expect("a delivery outlives its leader");
    ack_until(&mut messages, &ledger, TOTAL).await;
    messages.close().await;
    ledger.assert_all_acked_except(&[]);
}

/// The invisible duration exceeds the test's timeout, so only a release lets the last consumer finish.
pub async fn closing_releases_messages(run: &Run) {
    let ((client, ledger), forever) = (run.client(), 10 * TIMEOUT);
    let mut first = messages(&client, "closing", "events", forever);
    ack_until(&mut first, &ledger, 1).await;
    let (stuck_client, stuck_ledger) = run.client();
    let stuck = push(&stuck_client, "closing", "events").concurrency(2).invisible_duration(forever);
    let stuck = stuck.shutdown_timeout(Duration::from_millis(50));
    let stuck = stuck.start(|_| std::future::pending::<Result<(), String>>()).await.expect("failed to start");
    until(|| stuck_ledger.entries().received.len() == 2).await;
    run.kill().await;
    first.close().await;
    stuck.shutdown().await.expect_err("the handlers never finish");
    assert_eq!(stuck_ledger.entries().received.len(), 2, "the concurrency limit");
    ack_until(&mut messages(&client, "closing", "events", invisible()), &ledger, TOTAL).await;
    ledger.assert_all_acked_except(&[]);
    assert!(
        stuck_ledger
            .entries()
            .received
            .iter()
            .all(|(number, _)| ledger.attempts(*number).iter().all(|at| *at > 1))
    );
}

pub async fn concurrent_push(run: &Run) {
    const SLOW: u64 = 1;
    const PANICS_ONCE: u64 = 2;
    const POISON: [u64; 2] = [3, TOTAL];
    let ((client, ledger), signal) = (run.client(), run.killed.subscribe());
    let failures = Arc::new(Mutex::new(Vec::new()));
    let failed_at = Arc::clone(&failures);
    let handler = move |message: MessageView| {
        let (number, signal) = (number(&message), signal.clone());
        assert!(number != PANICS_ONCE || message.delivery_attempt() > 1, "expected panic");
        failed_at.lock().expect("poisoned").extend((number == POISON[0]).then(Instant::now));
        async move {
            if number == SLOW {
                tokio::join!(killed(signal), sleep(invisible() + Duration::from_secs(1)));
            }
            if POISON.contains(&number) { Err("poison") } else { Ok(()) }
        }
    };
    let consumer = push(&client, "concurrent", "events").start(handler).await.expect("failed to start");
    until(|| ledger.acked() == HALF - 2 && ledger.attempts(POISON[0]).len() == 3).await;
    run.kill().await;
    assert_eq!(dead_letters(run, "concurrent", 2).await, POISON.into());
    until(|| ledger.entries().acked.iter().filter(|number| **number != SLOW).count() as u64 == TOTAL - 3)
        .await;
    consumer.shutdown().await.expect("the slow handler finishes in time");
    ledger.assert_all_acked_except(&POISON);
    let attempts = [SLOW, PANICS_ONCE, POISON[0]].map(|number| ledger.attempts(number));
    assert_eq!(attempts, [&[1][..], &[1, 2], &[1, 2, 3]]);
    let failures = failures.lock().expect("poisoned");
    assert!(failures.windows(2).all(|pair| pair[1] - pair[0] >= Duration::from_millis(290)), "{failures:?}");
}

/// Consumes with an ordered group, in which some messages fail once and one spans the kill. Returns the messages in the
/// order of the handler's calls.
async fn consume_in_order(run: &Run, group: &str, topic: &str, poison: &'static [u64]) -> Vec<MessageView> {
    const SPANS_KILL: u64 = HALF / 2 + 1;
    let ((client, ledger), signal) = (run.client(), run.killed.subscribe());
    let calls = Arc::new(Mutex::new(Vec::new()));
    let called = Arc::clone(&calls);
    let handler = move |message: MessageView| {
        let (number, signal, called) = (number(&message), signal.clone(), Arc::clone(&called));
        async move {
            called.lock().expect("poisoned").push(message.clone());
            match number {
                SPANS_KILL => killed(signal).await,
                _ => sleep(Duration::from_millis(number % 3)).await,
            }
            // Recorded again, so that a successor that starts too early shows as disorder.
            called.lock().expect("poisoned").push(message.clone());
            let fails = poison.contains(&number) || number % 25 == 0 && message.delivery_attempt() == 1;
            if fails { Err("failed") } else { Ok(()) }
        }
    };
    let consumer = push(&client, group, topic).start(handler).await.expect("failed to start");
    until(|| !ledger.attempts(SPANS_KILL).is_empty()).await;
    run.kill().await;
    until(|| ledger.acked() == TOTAL - poison.len() as u64).await;
    consumer.shutdown().await.expect("nothing is running");
    ledger.assert_all_acked_except(poison);
    calls.lock().expect("poisoned").clone()
}

pub async fn message_group_order(run: &Run) {
    let calls = consume_in_order(run, "by-account", "payments", &[]).await;
    for account in 0..ACCOUNTS {
        let numbers: Vec<_> =
            calls.iter().map(number).filter(|number| number % ACCOUNTS == account).collect();
        assert!(numbers.is_sorted(), "account {account}: {numbers:?}");
    }
}

pub async fn queue_order(run: &Run) {
    let mut offsets = BTreeMap::<_, Vec<_>>::new();
    for message in consume_in_order(run, "by-queue", "events", &[7]).await {
        offsets.entry(message.message_queue()).or_default().push(message.queue_offset());
    }
    assert!(offsets.values().all(|offsets| offsets.is_sorted()), "{offsets:?}");
    assert_eq!(dead_letters(run, "by-queue", 1).await, [7].into());
}
