# shellcheck shell=bash
# The build environment of `make`. Source it in bash to share that build with your own cargo commands:
#   . deploy/build-env.sh
# It installs nothing (deploy/setup.sh does). ROCKSDB_COMPILE=1 selects the source build of RocksDB.

RAFTMQ_CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq
RAFTMQ_LOCKS=$(dirname "${BASH_SOURCE[0]}")/conda
RAFTMQ_ROCKSDB=$RAFTMQ_CACHE/rocksdb-$(awk '$1 == "rocksdb" { print $2 }' "$RAFTMQ_LOCKS/rocksdb.lock")
RAFTMQ_GLIBC=$RAFTMQ_CACHE/glibc-$(awk '$1 == "sysroot_linux-64" { print $2 }' "$RAFTMQ_LOCKS/sysroot.lock")
RAFTMQ_SYSROOT=$RAFTMQ_GLIBC/x86_64-conda-linux-gnu/sysroot
RAFTMQ_NEXTEST=$RAFTMQ_CACHE/cargo-nextest-$(awk '$1 == "cargo-nextest" { print $2 }' "$RAFTMQ_LOCKS/cargo-nextest.lock")
RAFTMQ_DENY=$RAFTMQ_CACHE/cargo-deny-$(awk '$1 == "cargo-deny" { print $2 }' "$RAFTMQ_LOCKS/cargo-deny.lock")
RAFTMQ_SEMVER_CHECKS=$RAFTMQ_CACHE/cargo-semver-checks-0.51.0
export RAFTMQ_LINTERS=$RAFTMQ_CACHE/linters
export RAFTMQ_CONTAINER_TOOLS=$RAFTMQ_CACHE/container-tools
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$RAFTMQ_CACHE/target}
[[ :$PATH: == *":$RAFTMQ_NEXTEST/bin:"* ]] || export PATH=$RAFTMQ_NEXTEST/bin:$RAFTMQ_DENY/bin:$RAFTMQ_SEMVER_CHECKS/bin:$PATH

# Accepts the same values as the build script of librocksdb-sys.
rocksdb_source_requested() { [[ ${ROCKSDB_COMPILE:-} =~ ^(1|[Tt][Rr][Uu][Ee])$ ]]; }

# Prints why the prebuilt RocksDB cannot be used, or nothing if it can.
prebuilt_rocksdb_problem() {
  local output
  if rocksdb_source_requested; then
    echo "ROCKSDB_COMPILE is set"
  elif ! cmp -s "$RAFTMQ_LOCKS/rocksdb.lock" "$RAFTMQ_ROCKSDB/verified.lock"; then
    echo "the prebuilt library is unavailable"
  elif [[ $RAFTMQ_ROCKSDB == *[[:space:],:]* ]]; then
    echo "the path $RAFTMQ_ROCKSDB contains a space, comma or colon"
  elif ! output=$(env LD_BIND_NOW=1 LD_PRELOAD="$RAFTMQ_ROCKSDB/lib/librocksdb.so" true 2>&1) || [ -n "$output" ]; then
    echo "the prebuilt library does not load: $output"
  fi
}

if [ -z "$(prebuilt_rocksdb_problem)" ]; then export ROCKSDB_LIB_DIR=${ROCKSDB_LIB_DIR:-$RAFTMQ_ROCKSDB/lib}; fi
if [ -n "${ROCKSDB_LIB_DIR:-}" ] && ! rocksdb_source_requested; then
  [[ ${RUSTFLAGS:-} == *"-rpath,$ROCKSDB_LIB_DIR"* ]] ||
    export RUSTFLAGS="${RUSTFLAGS:+$RUSTFLAGS }-C link-arg=-Wl,-rpath,$ROCKSDB_LIB_DIR"
  export CC=${CC:-cc} CXX=${CXX:-c++}
elif command -v ccache >/dev/null; then
  export CC=${CC:-ccache cc} CXX=${CXX:-ccache c++}
fi

# Builds against the old glibc that the prebuilt RocksDB needs, so that the programs run wherever it does.
if [ "${ROCKSDB_LIB_DIR:-}" = "$RAFTMQ_ROCKSDB/lib" ] && ! rocksdb_source_requested &&
  cmp -s "$RAFTMQ_LOCKS/sysroot.lock" "$RAFTMQ_GLIBC/verified.lock" && [[ $RUSTFLAGS != *--sysroot=* ]]; then
  # Even with --sysroot, gcc prefers the host's start files and libraries unless -B and -L name others.
  RUSTFLAGS+=$(printf ' -C link-arg=%s' "--sysroot=$RAFTMQ_SYSROOT" -{B,L}"$RAFTMQ_SYSROOT/usr/lib64" "-L$ROCKSDB_LIB_DIR")
  # Only Cargo's build scripts read this name.
  export CFLAGS_x86_64_unknown_linux_gnu=--sysroot=$RAFTMQ_SYSROOT
fi
