//! Installs the package and a host's files with the system's `ssh`. `install.sh` has the steps that run on the host.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use tokio::io::AsyncRead;
use tokio::process::Command;

use super::directory::{self, DEFAULT_CONFIG_DIR, Directory, Host, KEEPALIVED, Pending};
use super::settings::Role;
use crate::error::{CliError, CliResult};
use crate::files::at;
use crate::init::quote;
use crate::output;

const FUNCTIONS: &str = include_str!("install.sh");
const FILES: [&str; 6] =
    ["namesrv.toml", "broker.toml", KEEPALIVED, "tls/ca.pem", "tls/node.pem", "tls/node.key"];
const TIME_LIMIT: Duration = Duration::from_secs(900);
/// The extension of each kind of package, and the command that installs the file `raftmq.EXTENSION`.
const PACKAGES: [(&str, &str); 3] = [
    ("deb", "dpkg --force-confold --refuse-downgrade --install raftmq.deb"),
    ("rpm", "rpm --upgrade --replacepkgs raftmq.rpm"),
    ("gz", "tar -xf raftmq.gz --no-same-owner --strip-components 1; sh ./install.sh"),
];

/// What an installation does to a host's services.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Services {
    Leave,
    Start,
    Restart,
}

#[derive(Debug, Args)]
pub(super) struct Installer {
    /// Install this .deb, .rpm or .tar.gz first
    #[arg(long, value_name = "FILE", value_parser = package)]
    package: Option<(PathBuf, String)>,
    /// Replace files that were changed on the host, and keep them as FILE.old
    #[arg(long)]
    overwrite: bool,
}

impl Installer {
    /// Installs the hosts' files. A host that fails does not hold up the others.
    pub(super) async fn install(
        &self,
        directory: &Directory,
        names: &[String],
        services: Services,
    ) -> CliResult {
        let script = |name: &String| {
            let host = directory.host(name)?;
            Ok(copy_script(directory, host, self.overwrite)? + &start_script(host, services))
        };
        let mut result = Ok(());
        for (name, script) in names.iter().zip(names.iter().map(script).collect::<CliResult<Vec<_>>>()?) {
            result = combine(result, self.install_on(name, &script).await);
        }
        result
    }

    async fn install_on(&self, host: &str, script: &str) -> CliResult {
        if let Some((path, command)) = &self.package {
            output::note(format!("{host}: installing {}", path.display()));
            run(host, command, tokio::fs::File::open(path).await.map_err(at(path))?).await?;
        }
        run_script(host, script).await
    }

    /// Updates the files of every broker's host, and starts nothing.
    pub(super) async fn copy_settings(directory: &Directory) -> CliResult {
        let mut result = Ok(());
        for host in directory.members().filter(|host| host.server(Role::Broker).is_some()) {
            result = combine(result, run_script(&host.name, &copy_script(directory, host, false)?).await);
        }
        result
    }
}

fn combine(first: CliResult, second: CliResult) -> CliResult {
    match (first, second) {
        (Err(first), Err(second)) => Err(first.with_note(&second.to_string())),
        (first, second) => first.and(second),
    }
}

/// Returns the path, and the command that installs the package from standard input.
fn package(text: &str) -> Result<(PathBuf, String), String> {
    let path = Path::new(text);
    let kind = PACKAGES
        .iter()
        .find(|(extension, _)| path.extension().is_some_and(|found| found.eq_ignore_ascii_case(extension)));
    let (extension, install) = kind.ok_or("expected a .deb, .rpm or .tar.gz file")?;
    path.metadata().map_err(|error| error.to_string())?;
    // The temporary directory can be mounted noexec.
    let command = format!(
        r#"d=$(mktemp -d /var/lib/.raftmq.XXXXXX); trap 'rm -rf "$d"' EXIT; cd "$d"; cat >raftmq.{extension}; {install} >/dev/null"#
    );
    Ok((path.to_owned(), command))
}

fn copy_script(directory: &Directory, host: &Host, overwrite: bool) -> CliResult<String> {
    if let Some(dir) = &directory.manifest.config_dir {
        return Err(CliError::usage(format!(
            "the systemd units read {DEFAULT_CONFIG_DIR}, but these settings are for {dir}; copy {} yourself",
            host.path.display()
        )));
    }
    let mut script = format!("begin {}\n", quote(&host.name));
    for name in FILES.iter().filter(|name| host.path.join(name).exists()) {
        script += &format!("stage {name} {}\n", quote(&directory::read(&host.path.join(name))?));
    }
    for server in &host.servers {
        let is_renamed = matches!(host.pending, Some(Pending::Renames(_)));
        script += &format!("check_node {} {} {is_renamed}\n", server.role.name(), quote(server.node()));
        script += &format!("check_settings {} {}\n", server.role.name(), quote(server.data()));
    }
    Ok(script + &format!("install_files {overwrite}\n"))
}

fn start_script(host: &Host, services: Services) -> String {
    let (mut script, starts) = (String::new(), services != Services::Leave);
    for server in &host.servers {
        let name = server.role.name();
        script += &format!("allow_data_dir {name} {}\n", quote(server.data()));
        if services == Services::Restart {
            script += &format!("stop_when_safe {name} {}\n", quote(&server.probe_address()));
        }
        if starts {
            script += &format!("start {name}\n");
        }
    }
    script + if starts && host.path.join(KEEPALIVED).exists() { "start keepalived\n" } else { "" }
}

/// The script goes to standard input, because it contains a private key. In braces, none of it runs unless all arrives.
async fn run_script(host: &str, script: &str) -> CliResult {
    run(host, "exec sh -s", format!("{FUNCTIONS}\n{{\n{script}}} </dev/null\n").as_bytes()).await
}

/// Runs a shell command as root. Its output goes to standard error.
async fn run(host: &str, command: &str, mut input: impl AsyncRead + Unpin) -> CliResult {
    let failed = |reason: String| CliError::failed(format!("{host}: {reason}"));
    let as_root = format!(r#"$([ "$(id -u)" = 0 ] || echo sudo -n) sh -ec {}"#, quote(command));
    let mut ssh = Command::new("ssh");
    ssh.args(["-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=15", host, &as_root]);
    let child = ssh.stdin(Stdio::piped()).stdout(std::io::stderr()).kill_on_drop(true).spawn();
    let mut child = child.map_err(|error| failed(format!("failed to run ssh: {error}")))?;
    let session = async {
        let mut stdin = child.stdin.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
        let copied = tokio::io::copy(&mut input, &mut stdin).await;
        drop(stdin);
        let status = child.wait().await?;
        if status.success() { copied.map(|_| status) } else { Ok(status) }
    };
    match tokio::time::timeout(TIME_LIMIT, session).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) if status.code() == Some(255) => {
            Err(CliError::unavailable(format!("{host}: the ssh connection failed")))
        }
        Ok(Ok(status)) => Err(failed(format!("the installation failed ({status})"))),
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed(format!("the installation did not finish in {} s", TIME_LIMIT.as_secs()))),
    }
}
