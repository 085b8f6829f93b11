//! Runs a program as PID 1 of private mount, network and pid namespaces. However it exits, the kernel removes
//! its processes, mounts and networks.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use super::tool;

/// Environment variable set inside the sandbox, to the parent's pid.
const INSIDE: &str = "MQJEPSEN_SANDBOX";
/// Runtime directory: a new tmpfs that is invisible outside.
pub const RUN: &str = "/run";

/// Returns whether this process is PID 1 of a sandbox. The variable alone could be left over in a shell.
pub fn inside() -> bool {
    std::env::var_os(INSIDE).is_some() && std::process::id() == 1
}

/// Builds a command that runs `program` in a new sandbox. The program must call [`set_up`] first.
pub fn command(program: &Path) -> anyhow::Result<Command> {
    through(Command::new("unshare"), program)
}

/// Like [`command`], but the sandbox is killed when the thread that spawned it exits, whatever the cause.
pub fn child_command(program: &Path) -> anyhow::Result<Command> {
    let mut setpriv = Command::new("setpriv");
    setpriv.args(["--pdeathsig", "KILL", "unshare"]);
    through(setpriv, program)
}

/// Completes a command that ends with `unshare`.
fn through(mut command: Command, program: &Path) -> anyhow::Result<Command> {
    ensure!(rustix::process::geteuid().is_root(), "the sandbox needs root: namespaces, mounts, loop devices");
    command.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--"]);
    command.arg(program).env(INSIDE, std::process::id().to_string());
    // The tools are in sbin, which may not be on PATH.
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    Ok(command)
}

/// Makes mounts private, [`RUN`] empty and loopback usable.
pub fn set_up() -> anyhow::Result<()> {
    ensure!(inside(), "this is not the first process of a sandbox");
    tool("mount", &["--make-rprivate", "/"])?;
    tool("mount", &["-t", "tmpfs", "-o", "size=6g,mode=755", "mqjepsen", RUN])?;
    tool("ip", &["link", "set", "lo", "up"])?;
    std::fs::create_dir_all(Path::new(RUN).join("netns")).context("cannot create the netns directory")
}

#[doc(hidden)]
pub use self::set_up as furnish;
