//! Harness for tests that run real name servers and brokers on loopback.
//!
//! Start a [`Cluster`], put a [`Load`] on it, disturb it, and check the result. The harness is synchronous and
//! reports every failure by panicking.

#![expect(clippy::disallowed_methods, reason = "tests write their own files, outside the store's file layer")]

mod cluster;
mod command;
mod load;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use cluster::{Cluster, ClusterBuilder, Member};
pub use command::{Background, CommandExt, command};
pub use load::{Load, LoadReport};

/// Default limit for a command or a wait.
pub const TIMEOUT: Duration = mq_timing::DEADLINE;

/// Returns the root of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is inside the repository")
}

/// Returns the directory of the binaries under test: `MQ_BIN`, or else those that cargo built with this test.
pub fn bin_dir() -> PathBuf {
    if std::env::var_os("MQ_BIN").is_some() {
        return bin_dir_from("MQ_BIN");
    }
    let test = std::env::current_exe().expect("failed to locate the test program");
    let dir = test.ancestors().nth(2).expect("cargo puts tests in PROFILE/deps");
    with_programs(dir.to_owned(), "run `cargo test --workspace` or set MQ_BIN")
}

/// Returns the directory of binaries that an environment variable names. A relative path starts at the
/// repository root.
pub fn bin_dir_from(variable: &str) -> PathBuf {
    let Some(dir) = std::env::var_os(variable) else {
        panic!("{variable} is not set: it must name a directory of RaftMQ binaries (see tests/README.md)");
    };
    with_programs(repository().join(dir), &format!("correct {variable}"))
}

/// Returns `dir` after checking that it has the servers and `mqadmin`.
fn with_programs(dir: PathBuf, remedy: &str) -> PathBuf {
    for program in ["mqnamesrv", "mqbroker", "mqadmin"] {
        assert!(dir.join(program).is_file(), "no {program} in {}; {remedy}", dir.display());
    }
    dir
}

/// Polls `condition` until it holds, for at most [`TIMEOUT`].
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, TIMEOUT, || condition().then_some(()));
}

/// Polls `probe` until it returns a value, for at most `timeout`.
#[track_caller]
pub fn wait_for<T>(description: &str, timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting until {description}");
        // Many probes start a process, so a long wait polls less often.
        std::thread::sleep(
            (started.elapsed() / 4).clamp(Duration::from_millis(20), Duration::from_millis(400)),
        );
    }
}

/// Runs a future on a new runtime. Clients must be created and dropped inside the future.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("failed to start a runtime").block_on(future)
}

/// Reads a text file.
#[track_caller]
pub fn read(path: impl AsRef<Path>) -> String {
    match std::fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => panic!("failed to read {}: {error}", path.as_ref().display()),
    }
}

/// Creates or replaces a text file.
#[track_caller]
pub fn write(path: impl AsRef<Path>, text: &str) {
    if let Err(error) = std::fs::write(&path, text) {
        panic!("failed to write {}: {error}", path.as_ref().display());
    }
}

/// Asserts that `actual` holds each of the numbers `1..=count` exactly once, in any order.
#[track_caller]
pub fn assert_exactly_once(actual: &[u64], count: u64) {
    let mut sorted = actual.to_vec();
    sorted.sort_unstable();
    let missing: Vec<_> = (1..=count).filter(|n| sorted.binary_search(n).is_err()).take(20).collect();
    let duplicates: Vec<_> = sorted.windows(2).filter(|w| w[0] == w[1]).map(|w| w[0]).take(20).collect();
    assert!(
        sorted.iter().copied().eq(1..=count),
        "received {} messages, expected {count}; missing: {missing:?}, duplicates: {duplicates:?}",
        actual.len()
    );
}
