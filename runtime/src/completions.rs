//! The `completions` subcommand of every program.

use std::io::{self, Write};
use std::process::ExitCode;

use clap_complete::Shell;

/// Arguments of `completions`.
#[derive(Debug, clap::Args)]
pub struct Completions {
    /// Shell to print the script for.
    #[arg(value_enum, ignore_case = true)]
    shell: Shell,
}

impl Completions {
    /// Prints the completion script of `program` to standard output.
    pub fn print(&self, mut program: clap::Command) -> io::Result<()> {
        // The generator panics on a write error, so it writes to memory.
        let (name, mut script) = (program.get_name().to_owned(), Vec::new());
        clap_complete::generate(self.shell, &mut program, name, &mut script);
        let mut stdout = io::stdout().lock();
        match stdout.write_all(&script).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(io::Error::new(error.kind(), format!("cannot write the completion script: {error}")))
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::print`], but reports a failure and returns the exit code.
    pub fn run(&self, program: clap::Command) -> ExitCode {
        let printed = self.print(program).inspect_err(|error| eprintln!("error: {error}"));
        printed.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
    }
}
