//! Runs programs in the foreground and in the background.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ExitStatus, Stdio};

use assert_cmd::Command;
use serde_json::Value;

use crate::{TIMEOUT, read, wait_for};

/// Returns a command that is killed after [`TIMEOUT`]. `args` is split at whitespace, so add paths with `arg`.
pub fn command(program: impl AsRef<OsStr>, args: &str) -> Command {
    let mut command = Command::new(program);
    command.args(args.split_whitespace()).env_remove("NAMESRV_ADDR").timeout(TIMEOUT);
    command
}

/// Shorthands that run a command and check its result.
pub trait CommandExt {
    /// Asserts success and returns the standard output.
    #[track_caller]
    fn run(&mut self) -> String;

    /// Adds `--json`, asserts success and parses the output.
    #[track_caller]
    fn json(&mut self) -> Value;

    /// Adds `--json` and parses the output, or returns `None` if the command fails.
    fn try_json(&mut self) -> Option<Value>;

    /// Asserts the exit code and that the output, including standard error, contains `fragment`.
    #[track_caller]
    fn exits(&mut self, code: i32, fragment: &str) -> String;
}

impl CommandExt for Command {
    fn run(&mut self) -> String {
        String::from_utf8_lossy(&self.assert().success().get_output().stdout).into_owned()
    }

    fn json(&mut self) -> Value {
        serde_json::from_str(&self.arg("--json").run()).expect("the output is not JSON")
    }

    fn try_json(&mut self) -> Option<Value> {
        let output = self.arg("--json").ok().ok()?;
        Some(serde_json::from_slice(&output.stdout).expect("the output is not JSON"))
    }

    fn exits(&mut self, code: i32, fragment: &str) -> String {
        let assert = self.assert().code(code);
        let output = assert.get_output();
        let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned();
        assert!(text.contains(fragment), "no {fragment:?} in the output of {self:?}:\n{text}");
        text
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Background {
    child: Child,
    files: PathBuf,
}

impl Background {
    /// Starts `command` with its output in `files` plus the extensions `.out` and `.log`.
    pub fn spawn(command: &mut std::process::Command, files: &Path) -> Self {
        let open = |extension| {
            let file = OpenOptions::new().create(true).append(true).open(files.with_extension(extension));
            file.expect("failed to create an output file")
        };
        let child = command.stdin(Stdio::piped()).stdout(open("out")).stderr(open("log")).spawn();
        Self { child: child.expect("failed to start a process"), files: files.to_owned() }
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Takes the standard input of the process.
    pub fn take_stdin(&mut self) -> ChildStdin {
        self.child.stdin.take().expect("the standard input was already taken")
    }

    /// Returns the file that receives the standard output.
    pub fn stdout_file(&self) -> PathBuf {
        self.files.with_extension("out")
    }

    /// Returns the standard output so far, without an incomplete last line.
    pub fn stdout(&self) -> String {
        let mut text = read(self.stdout_file());
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
        text
    }

    /// Returns the standard error so far.
    pub fn stderr(&self) -> String {
        read(self.files.with_extension("log"))
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        wait_for("the process exits", TIMEOUT, || self.child.try_wait().expect("failed to wait"))
    }

    /// Sends SIGTERM and waits for the process to exit.
    #[track_caller]
    pub fn terminate(&mut self) -> ExitStatus {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("failed to send SIGTERM");
        self.wait()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
