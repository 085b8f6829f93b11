//! Above the disk watermark, sends are rejected with a retryable code while other requests continue.

use crate::support::{Client, OK, code, dev_config, message, receive, start};

/// On a single node. No acknowledged message is lost.
#[tokio::test(flavor = "multi_thread")]
async fn sends_are_rejected_above_the_watermark_while_receives_and_acks_continue() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.disk.refuse_percent = 99;
    let brokers = start(std::slice::from_ref(&config)).await;
    Client::for_node(&config).store(message("t", "kept")).await;
    crate::support::stop(brokers).await;

    // Restart with a watermark that any file system in use exceeds.
    config.disk.refuse_percent = 1;
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    let rejected = client.send(message("t", "refused")).await.status.expect("a status");
    assert_eq!(rejected.code, 42_900, "retryable and certainly not stored: {}", rejected.message);
    assert!(
        rejected.message.contains("percent") && rejected.message.contains("the limit is 1"),
        "{rejected:?}"
    );
    let (status, messages) = client.receive(receive("g", "t", 2_000)).await;
    assert_eq!((status, messages.len()), (OK, 1));
    assert_eq!(messages[0].body, "kept");
    assert_eq!(code(&client.ack("g", &messages[0]).await.status), OK);
    crate::support::stop(brokers).await;

    config.disk.refuse_percent = 99;
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    client.store(message("t", "again")).await;
    let (_, messages) = client.receive(receive("g", "t", 2_000)).await;
    let bodies: Vec<_> = messages.iter().map(|message| message.body.clone()).collect();
    assert_eq!(bodies, ["again"], "the rejected message is not stored and the acked one is not redelivered");
    crate::support::stop(brokers).await;
}
