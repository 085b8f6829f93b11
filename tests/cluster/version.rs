//! The output of `--version`.

use std::process::Command;

use mq_tests::{CommandExt, bin_dir, command, repository};

#[test]
fn every_program_prints_its_version_and_commit() {
    let git = Command::new("git").args(["rev-parse", "--short=8", "HEAD"]).current_dir(repository()).output();
    let commit = match git {
        Ok(git) if git.status.success() => format!(" ({})", String::from_utf8_lossy(&git.stdout).trim()),
        // A source archive has no commit.
        _ => String::new(),
    };
    for program in ["mqbroker", "mqnamesrv", "mqadmin", "mqjepsen"] {
        let printed = command(bin_dir().join(program), "--version").run();
        assert_eq!(printed.trim(), format!("{program} {}{commit}", env!("CARGO_PKG_VERSION")));
    }
}
