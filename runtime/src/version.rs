//! The output of `--version`.

pub use git_version::git_version;

/// Expands to `VERSION (COMMIT)`, or to `VERSION` outside a Git checkout.
///
/// This is a macro so that a new commit recompiles only the binaries that use it.
#[doc(hidden)]
#[macro_export]
macro_rules! version {
    () => {
        $crate::version::git_version!(
            args = ["--always", "--abbrev=8", "--exclude=*"],
            prefix = concat!(env!("CARGO_PKG_VERSION"), " ("),
            suffix = ")",
            fallback = env!("CARGO_PKG_VERSION")
        )
    };
}
