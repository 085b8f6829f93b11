#!/usr/bin/env bash
# Tests how deploy/setup.sh chooses RocksDB, with a mock conda client and a temporary cache.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
if [ "$(uname -sm)" != "Linux x86_64" ]; then
  echo "missing  setup test: no prebuilt packages are pinned for $(uname -sm)"
  exit 0
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset ROCKSDB_LIB_DIR ROCKSDB_COMPILE RUSTFLAGS CC CXX
export XDG_CACHE_HOME=$work/cache PATH=$work:$PATH

ln -s /bin/true "$work/ccache"
cat >"$work/micromamba" <<'MOCK'
#!/usr/bin/env bash
prefix=$4
mkdir -p "$prefix/conda-meta" "$prefix/lib"
grep -v '^#' deploy/conda/rocksdb.lock | while read -r name version build sha256; do
  echo "{\"sha256\": \"$sha256\"}" >"$prefix/conda-meta/$name-$version-$build.json"
done
cc -shared -x c /dev/null -o "$prefix/lib/librocksdb.so"
case $CHANNEL in
  offline) exit 1 ;;
  corrupt) echo "File not valid: SHA256 doesn't match expectation"; exit 1 ;;
  replaced) sed -i 's/: "./: "x/' "$prefix"/conda-meta/snappy-*.json ;;
  unpinned) touch "$prefix/conda-meta/extra-1-0.json" ;;
  unloadable) echo text >"$prefix/lib/librocksdb.so" ;;
esac
MOCK
chmod +x "$work/micromamba"

# expect CHANNEL STATUS MESSAGE ENVIRONMENT
expect() {
  local status=0 output environment
  output=$(CHANNEL=$1 bash deploy/setup.sh --build 2>&1) || status=$?
  environment=$(bash -c '. deploy/build-env.sh; . deploy/build-env.sh; echo "$CXX|$ROCKSDB_LIB_DIR|$RUSTFLAGS"')
  if [[ $status != "$2" || $output != *"$3"* || $environment != "$4" ]]; then
    printf 'not ok - %s: exit %s, environment %s\n%s\n' "$1" "$status" "$environment" "$output"
    exit 1
  fi
  echo "ok - $1: $3"
}

lib=$(bash -c '. deploy/build-env.sh; echo "$RAFTMQ_ROCKSDB/lib"')
readonly SOURCE="ccache c++||" PREBUILT="c++|$lib|-C link-arg=-Wl,-rpath,$lib"
expect offline 0 "is unavailable" "$SOURCE"
expect corrupt 1 "checksum mismatch" "$SOURCE"
expect replaced 1 "checksum mismatch: snappy" "$SOURCE"
expect unpinned 1 "extra-1-0" "$SOURCE"
expect working 0 "(prebuilt)" "$PREBUILT"
expect offline 0 "(prebuilt)" "$PREBUILT"
ROCKSDB_COMPILE=1 expect working 0 "ROCKSDB_COMPILE is set" "$SOURCE"
rm -rf "$XDG_CACHE_HOME"
expect unloadable 0 "does not load" "$SOURCE"
