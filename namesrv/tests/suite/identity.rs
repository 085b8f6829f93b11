//! A name server rejects a data directory that is locked, wiped, or belongs to another node or cluster.

use crate::cluster::{Cluster, deps};
use mq_namesrv::{Limits, NameServer};
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure;
use mq_runtime::shutdown::Shutdown;
use mq_timing::DEADLINE;

#[tokio::test(flavor = "multi_thread")]
async fn locked_or_foreign_directories_are_rejected() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let locked = NameServer::start(&cluster.config(0), deps(), Shutdown::new()).await.expect_err("locked");
    assert!(locked.to_string().contains("locked"), "{locked}");
    assert_eq!(locked.exit(), Exit::Config);

    cluster.stop(0).await;
    let mut foreign = cluster.config(0);
    foreign.cluster = "another".into();
    let error = NameServer::start(&foreign, deps(), Shutdown::new()).await.expect_err("another cluster");
    assert_eq!(error.exit(), Exit::Identity, "{error}");
    cluster.stop(1).await;
    let mut foreign = cluster.config(0);
    foreign.data = cluster.data(1);
    let error = NameServer::start(&foreign, deps(), Shutdown::new()).await.expect_err("another node");
    assert_eq!(error.exit(), Exit::Identity, "{error}");
    cluster.run(0).await;
    cluster.run(1).await;
    cluster.leader().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_wiped_directory_stops() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.stop(2).await;
    std::fs::remove_dir_all(cluster.data(2)).expect("emptied");
    let shutdown = Shutdown::new();
    let started = NameServer::start(&cluster.config(2), deps(), shutdown.clone()).await;
    let exit = match started {
        Err(error) => error.exit(),
        Ok(node) => {
            let token = shutdown.token();
            let stopped = tokio::time::timeout(DEADLINE, token.cancelled());
            let state = node.readiness();
            let stopped = stopped.await;
            assert!(stopped.is_ok(), "the node did not stop: {:?}", state().reason);
            node.stop().await;
            shutdown.exit()
        }
    };
    assert_eq!(exit, Exit::Identity);
}
