//! `dump`: inspects a stopped node's data directory. Only the servers know their file formats, so this runs
//! `mqbroker dump` or `mqnamesrv dump`, from this program's directory if present and otherwise from `PATH`.

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;

#[derive(Debug, Args)]
pub(crate) struct DumpArguments {
    /// Data directory; must precede the server's options
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Options passed to the server; see `mqbroker dump --help` and `mqnamesrv dump --help`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<String>,
}

/// Returns the program that owns a data directory. A name server has a single group, without consume queues.
fn server_for(data: &Path) -> &'static str {
    let group = data.join("name");
    let is_name_server = group.join("commitlog").exists() && !group.join("consumequeue").exists();
    if is_name_server { "mqnamesrv" } else { "mqbroker" }
}

pub(crate) fn run(options: &GlobalOptions, arguments: &DumpArguments) -> CliResult {
    if options.cluster_name.is_some() {
        return Err(CliError::usage("dump reads a local directory and does not take -c"));
    }
    if options.namesrv.is_some() || options.broker.is_some() || options.timeout.is_some() {
        crate::output::warning(
            "dump reads a local directory: --namesrv, --broker and --timeout have no effect",
        );
    }
    let name = server_for(&arguments.data);
    let sibling = std::env::current_exe().ok().map(|program| program.with_file_name(name));
    let program = sibling.filter(|path| path.is_file()).unwrap_or_else(|| PathBuf::from(name));
    let mut command = Command::new(&program);
    command.arg("dump").arg("--data").arg(&arguments.data).args(&arguments.options);
    let has_json = arguments.options.iter().any(|option| option == "--json");
    command.args((options.json && !has_json).then_some("--json"));
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(CliError::failed(format!("{} dump: {status}", program.display()))),
        Err(error) => Err(CliError::failed(format!("failed to run {}: {error}", program.display()))),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        dump: DumpArguments,
    }

    #[test]
    fn options_are_passed_through() {
        let line = ["dump", "--data", "d", "--group=a,b", "--from", "1", "--bodies", "--json"];
        let DumpArguments { data, options } = Cli::parse_from(line).dump;
        assert_eq!(data, Path::new("d"));
        assert_eq!(options, ["--group=a,b", "--from", "1", "--bodies", "--json"]);
    }

    #[test]
    fn server_is_detected_from_the_directory_layout() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let create = |path: &str| std::fs::create_dir_all(dir.path().join(path)).expect("create dir");
        assert_eq!(server_for(dir.path()), "mqbroker");
        create("name/commitlog");
        assert_eq!(server_for(dir.path()), "mqnamesrv");
        create("name/consumequeue");
        assert_eq!(server_for(dir.path()), "mqbroker", "a broker group called `name`");
    }
}
