//! Runs a test in a simulation.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Set in the process that runs the test's body.
const CHILD: &str = "MQ_SIMULATED_TEST";
const TIME_LIMIT: Duration = Duration::from_secs(600);

static PANICS: AtomicUsize = AtomicUsize::new(0);

/// Runs the body of the calling test in a simulation with the seed in `SEED`, by default 1.
///
/// The test starts itself again, because a simulation needs a process of its own.
///
/// # Panics
/// The body panics, or any of its tasks and threads.
pub fn scenario(body: impl FnOnce() + Send) {
    let parse = |seed: String| seed.parse().unwrap_or_else(|_| panic!("SEED must be a number, not {seed:?}"));
    let seed = std::env::var("SEED").map_or(1, parse);
    if std::env::var_os(CHILD).is_some() {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICS.fetch_add(1, Ordering::Relaxed);
            report(panic);
        }));
        return crate::run(seed, || {
            std::thread::spawn(|| {
                std::thread::sleep(TIME_LIMIT);
                crate::kernel::abort(&format!("the test still runs after {TIME_LIMIT:?} of simulated time"))
            });
            body();
            assert_eq!(PANICS.load(Ordering::Relaxed), 0, "a task or a thread has panicked");
        });
    }
    let thread = std::thread::current();
    let name = thread.name().expect("libtest names the thread after the test");
    // Simulations with the same seed draw the same names for temporary files.
    let dir = tempfile::tempdir().expect("a temporary directory");
    let output = Command::new(std::env::current_exe().expect("the path of the test binary"))
        .args([name, "--exact", "--include-ignored", "--nocapture"])
        .env(CHILD, "1")
        .env("TMPDIR", dir.path())
        .output()
        .expect("the test binary starts");
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    print!("{stdout}{stderr}");
    assert!(
        output.status.success() && stdout.contains(" 1 passed;"),
        "the simulation failed ({}); replay: SEED={seed} cargo nextest run --workspace {name}",
        output.status
    );
}
