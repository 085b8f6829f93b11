//! Writes a name server fixture: padding that gets purged, the checkpoint phase, a clean stop, the tail phase,
//! a digest mark and SIGKILL.

use mq_protocol::cluster::MarkDigestRequest;
use mq_protocol::cluster::registry_client::RegistryClient;

use super::archive::{
    NODE, PHASES, REMOVED_NODE, SEGMENT_BYTES, assert_ok, connect, leader_status, wait_for,
};
use super::generator::{Generator, Node, Process};
use super::{Manifest, SERVER, acl, kv, read_digests, routes};

const LOG_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;

fn spawn(generator: &Generator, node: &Node, members: &[&Node], join: bool) -> Process {
    let member = |Node { name, raft, api }: &Node| {
        format!(r#"{{ node = "{name}", raft = "{raft}", api = "{api}" }},"#)
    };
    let members: String = members.iter().copied().map(member).collect();
    let settings = format!(
        "
        join = {join}
        name.members = [{members}]
        log.bytes_max = {LOG_BYTES_MAX}
        limits.lost_after_ms = 1000
        "
    );
    generator.spawn(node, &settings)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a new fixture; see tests/README.md"]
async fn generate_fixture() {
    let generator = Generator::from_env(SERVER);
    let [leader, removed] = [NODE, REMOVED_NODE].map(Node::new);
    let (founders, api) = ([&leader, &removed], &leader.api);
    let learners = ["learner-1", "learner-2"].map(Node::new);
    let _learners = learners.each_ref().map(|learner| spawn(&generator, learner, &[learner], true));

    let [mut process, removed_process] = founders.map(|node| spawn(&generator, node, &founders, false));
    leader.remove_member(2).await;
    drop(removed_process);
    // Purging follows checkpoints, and an idle server writes none.
    wait_for("the first segment to be purged", async || {
        let status = leader_status(api).await;
        let padding = if status.log_end < LOG_BYTES_MAX + 2 * SEGMENT_BYTES { 8 << 10 } else { 1 };
        kv::put(api, "padding", "key", &vec![b'.'; padding], None).await.expect("write padding");
        (status.log_start > 0).then_some(())
    })
    .await;

    let mut revisions = Vec::new();
    for (phase, learner) in PHASES.into_iter().zip(&learners) {
        process.stop().await;
        process = spawn(&generator, &leader, &founders, false);
        leader.add_and_remove(learner).await;
        revisions.push(kv::write(api, phase).await);
        if generator.level >= 2 {
            routes::write_forgotten(api, phase).await;
        }
        if generator.level >= 3 {
            routes::write_placed(api, phase).await;
        }
        if generator.level >= 6 {
            acl::write(api, phase).await;
        }
        routes::write(api, phase).await;
    }
    routes::keep_alive(api, PHASES[0]).await;

    let marked = RegistryClient::new(connect(api)).mark_name_digest(MarkDigestRequest::default()).await;
    let marked = marked.expect("MarkNameDigest").into_inner();
    assert_ok(marked.result);
    let digests = read_digests(api, marked.mark).await;
    drop(process);

    generator.pack(&Manifest { digests, revisions });
    super::check(generator.level).await;
}
