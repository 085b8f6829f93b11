#!/usr/bin/env bash
# Builds every crate from its `cargo package` archive, then installs HEAD with `cargo install --git` and runs it.
# Both build without optimisation, share their dependencies, and link the RocksDB of deploy/build-env.sh.
set -euo pipefail
top=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")

build() (
  cd "$top"
  . deploy/build-env.sh
  # A new directory, because cargo assumes that the archive of a version never changes and would verify an earlier one.
  CARGO_TARGET_DIR=$(mktemp -d)
  trap 'rm -rf "$CARGO_TARGET_DIR"' EXIT
  export CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0
  cargo package --workspace --exclude mq-tests --locked --allow-dirty
  cd /
  cargo install --git "file://$top" --rev "$(git -C "$top" rev-parse HEAD)" --locked --force --root "$installed" \
    --debug --config 'profile.dev.package."*".opt-level=0' mq-broker mq-namesrv mq-client
)

installed=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/cargo-install
[ -n "${RAFTMQ_SANDBOX:-}" ] || build
# shellcheck source=tests/package/sandbox.sh
. "$top/tests/package/sandbox.sh"
# shellcheck source=tests/package/round-trip.sh
. "$top/tests/package/round-trip.sh"

from_path() { exec "mq$1" -c "$work/$1.toml"; }

cd "$work"
# The installed programs must not need their sources.
for dir in "$top" "${CARGO_HOME:-$HOME/.cargo}/git"; do mount -t tmpfs tmpfs "$dir"; done
write_settings "$work" "$work/data"
PATH=$installed/bin:$PATH MQ_LOG=error with_servers from_path round_trip
echo "install: cargo package and cargo install passed"
