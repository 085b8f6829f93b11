//! Runs openraft's storage suite on the production CommitLog and writer.

use std::path::Path;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_log_passes_the_openraft_storage_suite() {
    // The suite opens about sixty logs and does not test durability, so prefer a memory file system.
    let memory = Path::new("/dev/shm");
    let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    let dir = dir.expect("a temporary directory");
    mq_raft::testkit::storage_suite(dir.path().to_path_buf()).await.expect("no storage error");
}
