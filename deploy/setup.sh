#!/usr/bin/env bash
# Installs what the build and the tests need. Packages of apt or dnf are installed only as root; otherwise the command is printed.
#   deploy/setup.sh [--build | --test | --dist] [--check]
# By default, everything that `make test-all` needs.     --build: only what the build and the demo need
# --test: that and the test runner     --dist: that and the packaging tools     --check: never installs
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

check_only=false build_only=false packaging=true test_runner=true
for argument in "$@"; do
  case $argument in
    --check) check_only=true ;;
    --build) build_only=true packaging=false test_runner=false ;;
    --test) build_only=true packaging=false ;;
    --dist) build_only=true test_runner=false ;;
    *) echo "error: unknown argument '$argument'; usage: deploy/setup.sh [--build | --test | --dist] [--check]" >&2; exit 2 ;;
  esac
done
. deploy/build-env.sh

fail() { echo "error: $*" >&2; exit 1; }
# Some tools are in sbin, which not every PATH has.
have() { PATH=$PATH:/usr/sbin:/sbin command -v "$1" >/dev/null; }
have_venv() { python3 -c 'import venv, ensurepip' 2>/dev/null; }
missing=()
if have apt-get || ! have dnf; then manager=apt-get; else manager=dnf; fi
# need PACKAGE [NAME IN DNF]
need() { if [ $manager = dnf ]; then missing+=("${2:-$1}"); else missing+=("$1"); fi; }

# exists PATTERN...
exists() {
  local pattern
  for pattern in "$@"; do ! compgen -G "$pattern" >/dev/null || return 0; done
  return 1
}

install_missing() {
  [ ${#missing[@]} -gt 0 ] || return 0
  local line="apt-get install --yes --no-install-recommends ${missing[*]}" log
  if [ $manager = dnf ]; then line="dnf install --assumeyes ${missing[*]}"; fi
  have $manager || fail "install this system's equivalents of these Debian packages: ${missing[*]}"
  if $check_only || [ "$(id -u)" -ne 0 ]; then
    printf 'missing packages; type:\n\n    sudo %s\n\n' "$line" >&2
    exit 1
  fi
  echo "setup    installing ${missing[*]}"
  export DEBIAN_FRONTEND=noninteractive
  if ! log=$({ $line || { [ $manager = apt-get ] && apt-get update && $line; }; } 2>&1); then
    tail -n 15 <<<"$log" >&2
    printf 'error: the packages could not be installed; type:\n\n    %s\n\n' "$line" >&2
    exit 1
  fi
  missing=()
}

# install_prebuilt NAME PREFIX: false if the package is unavailable; exits on any other failure
install_prebuilt() {
  bash deploy/conda/install.sh "$RAFTMQ_LOCKS/$1.lock" "$2" || { [ $? -eq 3 ] || exit 1; return 1; }
}

find_build_packages() {
  have g++ || need g++ gcc-c++
  # bindgen, for RocksDB's wrapper, loads libclang at build time and needs clang's own headers; libclang-cpp is another library.
  if [ -z "${LIBCLANG_PATH:-}" ]; then
    local dirs=(/usr{,/local}/lib{,64}{,'/llvm*/lib*','/llvm/*/lib*'}) library='/libclang[-.][0-9s]*' header='/clang/*/include/stddef.h'
    if ! exists "${dirs[@]/%/$library}" || ! exists "${dirs[@]/%/$header}"; then need libclang-dev clang-devel; fi
  fi
  # The build needs Python only to download RocksDB without a conda client.
  if ! $build_only || ! { have micromamba || have mamba || have conda; }; then have_venv || need python3-venv python3; fi
}

find_packaging_packages() {
  have rpmbuild || need rpm rpm-build
  have patchelf || need patchelf
  have python3 || need python3
  if have dpkg-deb; then have dpkg-shlibdeps || need dpkg-dev; fi
}

find_test_packages() {
  have systemd-analyze || need systemd
  have openssl || need openssl
  have keepalived || need keepalived
  have haproxy || need haproxy
  have jq || need jq
  have shellcheck || need shellcheck
  # The fault suite's sandbox.
  have ss || need iproute2
  have nft || need nftables
  have mkfs.ext4 || need e2fsprogs
  have nsenter || need util-linux
  have losetup || need mount
  have strace || need strace
  compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || need libfaketime
  have chromium || have chromium-browser || need chromium
  # The official clients. Debian's Go is too old for the Go client.
  have go || fail "no go; make test-all needs Go 1.26 or newer, from https://go.dev/dl"
  have node || need nodejs
  have npm || need npm
  have javac || need default-jdk-headless
  have mvn || need maven
  have protoc || need protobuf-compiler
}

set_up_rocksdb() {
  local version=${RAFTMQ_ROCKSDB##*-} problem
  # The bindings are generated from the crate's own headers, so the library must have the same version.
  [[ $(grep -A 1 '^name = "librocksdb-sys"' Cargo.lock) == *"+$version\"" ]] ||
    fail "$RAFTMQ_LOCKS/rocksdb.lock pins RocksDB $version, but librocksdb-sys in Cargo.lock has another version"
  if ! rocksdb_source_requested; then
    if [ "${ROCKSDB_LIB_DIR:-$RAFTMQ_ROCKSDB/lib}" != "$RAFTMQ_ROCKSDB/lib" ]; then
      rocksdb="from $ROCKSDB_LIB_DIR"
      return
    fi
    if ! $check_only && install_prebuilt rocksdb "$RAFTMQ_ROCKSDB"; then
      install_prebuilt sysroot "$RAFTMQ_GLIBC" || echo "setup    the programs will need this machine's glibc, because the sysroot is unavailable"
    fi
  fi
  rocksdb="$version (prebuilt)"
  problem=$(prebuilt_rocksdb_problem)
  if [ -n "$problem" ]; then
    echo "setup    RocksDB will be compiled from source (10 to 16 minutes on two cores, once) because $problem"
    rocksdb="$version (source)"
    have ccache || need ccache
    install_missing
  fi
}

# Unpacks Debian's Prometheus into the cache, because installing the package would start a system service.
set_up_prometheus() {
  local target=$RAFTMQ_CACHE/prometheus work package
  if [ -d "$target" ] || { have prometheus && have promtool; }; then return; fi
  if $check_only; then fail "Prometheus is missing; run make setup"; fi
  have apt-get || fail "no prometheus or promtool; install both from https://prometheus.io/download"
  echo "setup    unpacking Prometheus"
  mkdir -p "$RAFTMQ_CACHE"
  work=$(mktemp -d "$target.XXXXXX")
  # Later Debian releases have promtool in a package of its own.
  for package in prometheus promtool; do
    [ ! -e "$work/root/usr/bin/$package" ] || continue
    (cd "$work" && apt-get download -qq "$package" 2>log && dpkg-deb --extract "$package"_*.deb root) ||
      { cat "$work/log" >&2; rm -r "$work"; fail "failed to download $package; run apt-get update"; }
  done
  mv "$work/root/usr/bin" "$target"
  rm -r "$work"
}

# set_up_cargo_tool NAME PREFIX: installs the prebuilt package if one is pinned and available, and otherwise compiles it
set_up_cargo_tool() {
  local name=$1 prefix=$2
  # .crates.toml is the mark of `cargo install`.
  if cmp -s "$RAFTMQ_LOCKS/$name.lock" "$prefix/verified.lock" || [ -s "$prefix/.crates.toml" ]; then return; fi
  if $check_only; then fail "$name is missing; run make setup"; fi
  if [ -e "$RAFTMQ_LOCKS/$name.lock" ] && install_prebuilt "$name" "$prefix"; then return; fi
  echo "setup    compiling $name (a few minutes, once)"
  env -u CARGO_TARGET_DIR CARGO_INCREMENTAL=0 cargo install "$name" --quiet --locked --version "${prefix##*-}" --root "$prefix" \
    --config 'profile.quick.inherits="release"' --config profile.quick.opt-level=0 --config 'profile.quick.lto="off"' \
    --config profile.quick.debug=false --profile quick
}

set_up_linters() {
  local pins
  pins=$(cat .ci/linters/{requirements.txt,package-lock.json} | sha256sum)
  [ "$(cat "$RAFTMQ_LINTERS/installed" 2>/dev/null)" != "$pins" ] || return 0
  if $check_only; then fail "the linters are missing; run make setup"; fi
  echo "setup    installing ruff, mypy, ESLint and TypeScript"
  python3 -m venv "$RAFTMQ_LINTERS"
  "$RAFTMQ_LINTERS/bin/pip" install --quiet --disable-pip-version-check --requirement .ci/linters/requirements.txt
  cp .ci/linters/package{,-lock}.json "$RAFTMQ_LINTERS"
  (cd "$RAFTMQ_LINTERS" && npm ci --ignore-scripts --no-audit --no-fund --loglevel error >/dev/null)
  echo "$pins" >"$RAFTMQ_LINTERS/installed"
}

set_up_test_tools() {
  set_up_prometheus
  set_up_linters
  set_up_cargo_tool cargo-deny "$RAFTMQ_DENY"
  set_up_cargo_tool cargo-semver-checks "$RAFTMQ_SEMVER_CHECKS"
  if $check_only; then tests/package/install-tools.sh --check; else tests/package/install-tools.sh; fi
}

have cargo || fail "no cargo; install Rust 1.95 or newer from https://rustup.rs"
rust=$(rustc --version | cut -d' ' -f2)
printf '%s\n' 1.95.0 "$rust" | sort -V -C || fail "rust $rust is older than 1.95"
find_build_packages
if $packaging; then find_packaging_packages; fi
$build_only || find_test_packages
install_missing
set_up_rocksdb
if $test_runner; then set_up_cargo_tool cargo-nextest "$RAFTMQ_NEXTEST"; fi
$build_only || set_up_test_tools
echo "setup    g++ $(g++ -dumpversion)  rust $rust  RocksDB $rocksdb   ok"
