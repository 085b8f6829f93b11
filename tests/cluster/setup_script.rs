//! How `deploy/setup.sh` chooses RocksDB, with a mock conda client and a temporary cache.

// Prebuilt packages are pinned for this platform only.
#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use mq_tests::{CommandExt, command, repository, write};

const MOCK_MICROMAMBA: &str = r#"#!/usr/bin/env bash
prefix=$4 lock=rocksdb
[[ $* != *sysroot_linux* ]] || lock=sysroot
mkdir -p "$prefix/conda-meta" "$prefix/lib"
grep -v '^#' deploy/conda/$lock.lock | while read -r name version build sha256; do
  echo "{\"sha256\": \"$sha256\"}" >"$prefix/conda-meta/$name-$version-$build.json"
done
cc -shared -x c /dev/null -o "$prefix/lib/librocksdb.so"
case $CHANNEL in
  offline) exit 1 ;;
  no-sysroot) [ $lock != sysroot ] ;;
  corrupt) echo "File not valid: SHA256 doesn't match expectation"; exit 1 ;;
  replaced) sed -i 's/: "./: "x/' "$prefix"/conda-meta/snappy-*.json ;;
  unpinned) touch "$prefix/conda-meta/extra-1-0.json" ;;
  unloadable) echo text >"$prefix/lib/librocksdb.so" ;;
esac
"#;

#[test]
fn uses_prebuilt_rocksdb_only_if_verified_and_loadable() {
    let work = tempfile::tempdir().expect("tempdir");
    let (cache, mock) = (work.path().join("cache"), work.path().join("micromamba"));
    symlink("/bin/true", work.path().join("ccache")).expect("symlink");
    write(&mock, MOCK_MICROMAMBA);
    fs::set_permissions(&mock, fs::Permissions::from_mode(0o755)).expect("chmod");
    let path = format!("{}:{}", work.path().display(), std::env::var("PATH").expect("PATH"));
    let bash = |variables: &str, script: &str| {
        let mut bash = command("env", "-u ROCKSDB_LIB_DIR -u ROCKSDB_COMPILE -u RUSTFLAGS -u CC -u CXX");
        bash.args(variables.split_whitespace()).args(["bash", "-c", script]);
        bash.current_dir(repository()).env("XDG_CACHE_HOME", &cache).env("PATH", &path);
        bash
    };
    let check = |variables: &str, code: i32, message: &str, environment: &str| {
        bash(variables, "bash deploy/setup.sh --build").exits(code, message);
        // Sourcing twice must not add the flags twice.
        let show =
            r#". deploy/build-env.sh; . deploy/build-env.sh; echo -n "$CXX|$ROCKSDB_LIB_DIR|$RUSTFLAGS""#;
        assert_eq!(bash(variables, show).run(), environment, "with {variables}");
    };

    let lib = bash("", r#". deploy/build-env.sh; echo -n "$RAFTMQ_ROCKSDB/lib""#).run();
    let (source, prebuilt) = ("ccache c++||", format!("c++|{lib}|-C link-arg=-Wl,-rpath,{lib}"));
    check("CHANNEL=offline", 0, "is unavailable", source);
    check("CHANNEL=corrupt", 1, "checksum mismatch", source);
    check("CHANNEL=replaced", 1, "checksum mismatch: snappy", source);
    check("CHANNEL=unpinned", 1, "extra-1-0", source);
    check("CHANNEL=no-sysroot", 0, "this machine's glibc", &prebuilt);
    let root = bash("", r#". deploy/build-env.sh; echo -n "$RAFTMQ_SYSROOT""#).run();
    let flags = format!(" --sysroot={root} -B{root}/usr/lib64 -L{root}/usr/lib64 -L{lib}");
    let prebuilt = prebuilt + &flags.replace(" -", " -C link-arg=-");
    check("CHANNEL=working", 0, "(prebuilt)", &prebuilt);
    check("CHANNEL=offline", 0, "(prebuilt)", &prebuilt);
    check("CHANNEL=working ROCKSDB_COMPILE=1", 0, "ROCKSDB_COMPILE is set", source);
    fs::remove_dir_all(&cache).expect("delete the cache");
    check("CHANNEL=unloadable", 0, "does not load", source);
}
