//! Shifts the wall clock of single processes by preloading libfaketime. The monotonic clock is left alone.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::{sandbox, tool};
use crate::setup::write_new;

/// The thread-safe variant, below a library directory.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// Named clocks, each a file with its offset from real time.
#[derive(Debug)]
pub struct Clocks {
    library: PathBuf,
    dir: PathBuf,
}

impl Clocks {
    /// Finds the library. A clock exists once it has been [set](Self::set).
    pub fn create() -> anyhow::Result<Self> {
        ensure!(sandbox::inside(), "clocks can only be shifted in a sandbox");
        let debian = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        let candidates = [&debian, "/usr/lib64", "/usr/lib", "/usr/local/lib"];
        let library = candidates.iter().map(|dir| Path::new(dir).join(LIBRARY)).find(|path| path.exists());
        let library = library.with_context(|| format!("no {LIBRARY}; install the package libfaketime"))?;
        // The library names shared memory after the pid, and a killed process leaves it behind.
        tool("mount", &["-t", "tmpfs", "mqjepsen", "/dev/shm"])?;
        let dir = Path::new(sandbox::RUN).join("clocks");
        std::fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
        Ok(Self { library, dir })
    }

    /// Returns the arguments of `env` that make a program use the clock `name`.
    pub fn environment(&self, name: &str) -> Vec<String> {
        let fixed = [
            "FAKETIME_NO_CACHE=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            // This workaround would make waits on the monotonic clock end early.
            "FAKETIME_FORCE_MONOTONIC_FIX=0",
            "NO_FAKE_STAT=1",
        ];
        let mut variables = fixed.map(str::to_owned).to_vec();
        variables.push(format!("LD_PRELOAD={}", self.library.display()));
        variables.push(format!("FAKETIME_TIMESTAMP_FILE={}", self.dir.join(name).display()));
        variables
    }

    /// Steps a clock to `offset_ms` from real time, also for running processes.
    pub fn set(&self, name: &str, offset_ms: i64) -> anyhow::Result<()> {
        let next = self.dir.join(format!("{name}.next"));
        write_new(&next, seconds(offset_ms).as_bytes())?;
        // A process must never read a half-written file.
        #[expect(clippy::disallowed_methods, reason = "not a file of the product")]
        std::fs::rename(&next, self.dir.join(name)).with_context(|| next.display().to_string())
    }
}

fn seconds(offset_ms: i64) -> String {
    let (sign, ms) = (if offset_ms < 0 { '-' } else { '+' }, offset_ms.unsigned_abs());
    format!("{sign}{}.{:03}\n", ms / 1_000, ms % 1_000)
}

#[cfg(test)]
mod tests {
    #[test]
    fn offsets_keep_their_sign_below_one_second() {
        assert_eq!([0, -12, 61_005].map(super::seconds), ["+0.000\n", "-0.012\n", "+61.005\n"]);
    }
}
