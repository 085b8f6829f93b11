#!/usr/bin/env bash
# Fuzzes SQL-92 conditions or the remoting codec:  protocol/fuzz/run.sh [SECONDS [sql|remoting]]
# Coverage counters come from the stable compiler, in our own crates only and without a sanitizer. What was found interesting stays
# in FUZZ_CORPUS (default below the target folder), so that the next run goes on; an input that breaks something is printed and
# kept beside it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
target=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/target}/fuzz
name=${2:-sql}
corpus=${FUZZ_CORPUS:-$target/corpus/$name}
mkdir -p "$corpus"
cat >"$target/counted" <<'WRAPPER'
#!/bin/sh
case " $* " in
  *" --crate-name mq_protocol "* | *" --crate-name sql "* | *" --crate-name mq_remoting "* | *" --crate-name remoting "*)
    exec "$@" -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
      -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares ;;
  *) exec "$@" ;;
esac
WRAPPER
chmod +x "$target/counted"
RUSTC_WRAPPER=$target/counted cargo build --locked --quiet --target-dir "$target"
exec "$target/debug/$name" -max_total_time="${1:-30}" -max_len=4096 -timeout=5 -rss_limit_mb=1024 -dict="$name.dict" \
  -artifact_prefix="$target/corpus/" -print_final_stats=1 "$corpus"
