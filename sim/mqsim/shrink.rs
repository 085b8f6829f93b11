//! Drops steps from a failed run of the brokers for as long as it violates the same property.

use std::time::{Duration, Instant};

/// No further run starts after this time.
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// Returns the report of the shortest failing run that it finds. `run` runs the steps with the given indexes.
pub async fn shrink(mut report: String, run: impl AsyncFn(&[usize]) -> Result<String, String>) -> String {
    let (started, mut steps) = (Instant::now(), steps_of(&report));
    let (mut size, mut at) = (steps.len().div_ceil(2), 0);
    while size > 0 && started.elapsed() < TIME_LIMIT {
        if at >= steps.len() {
            (size, at) = (if size == 1 { 0 } else { size.div_ceil(2) }, 0);
            continue;
        }
        let rest = [&steps[..at], &steps[steps.len().min(at + size)..]].concat();
        match run(&rest).await {
            Err(shorter) if property(&shorter) == property(&report) => {
                (steps, report) = (steps_of(&shorter), shorter)
            }
            _ => at += size,
        }
    }
    report
}

fn steps_of(report: &str) -> Vec<usize> {
    report.lines().filter_map(|line| line.strip_prefix("  ")?.split_once(':')?.0.parse().ok()).collect()
}

/// Returns the word after the time and the host in the first line.
fn property(report: &str) -> Option<&str> {
    report.split_once(" failed: ")?.1.split(' ').nth(2)
}
