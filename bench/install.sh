#!/usr/bin/env bash
# Installs a peer and its driver into RaftMQ's cache, unless they are there, and prints the directory.
#   install.sh nats|kafka|rocketmq|rocketmq-proxy|grpc|previous
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/build-env.sh

readonly PREVIOUS=af663d9c
peer=${1:-}
inputs=("bench/$peer"/*)
if [ "$peer" = grpc ]; then inputs+=(bench/rocketmq/ApplicationDriver.java); fi

need() {
  for program in "$@"; do
    command -v "$program" >/dev/null || { echo "error: $peer needs $program; run make setup" >&2; exit 1; }
  done
}

# Copies the jars to lib, and compiles the driver, if there is one, to classes.
install_java() {
  local input sources=()
  need mvn java javac
  mvn -q -B -f "bench/$peer/pom.xml" org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies \
    -DincludeScope=runtime "-DoutputDirectory=$1/lib"
  for input in "${inputs[@]}"; do
    if [[ $input == *.java ]]; then sources+=("$input"); fi
  done
  [ ${#sources[@]} -gt 0 ] || return 0
  # The path and classfile warnings are about the libraries' manifests and annotations.
  javac -Xlint:all,-path,-classfile -Werror -proc:none -cp "$1/lib/*" -d "$1/classes" "${sources[@]}"
}

install_nats() {
  need go
  CGO_ENABLED=0 go build -C bench/nats -mod=readonly -buildvcs=false -o "$1/nats-server" github.com/nats-io/nats-server/v2
  CGO_ENABLED=0 go build -C bench/nats -mod=readonly -buildvcs=false -o "$1/driver" .
}

# Shares its sources and lock with the upgrade test. The files get the commit's timestamp, so cargo builds them once.
build_previous() {
  local cache=$RAFTMQ_CACHE/release-$PREVIOUS
  git cat-file -e "$PREVIOUS^{commit}" || { echo "error: commit $PREVIOUS is missing; fetch the full history or use --previous-bin" >&2; exit 1; }
  mkdir -p "$cache"
  (
    flock --wait 3600 9
    git archive $PREVIOUS | tar -x -C "$cache"
    cd "$cache"
    # The baseline has the release's own profile, whatever the caller uses for this checkout.
    unset CARGO_INCREMENTAL "${!CARGO_PROFILE_@}"
    cargo build --release --locked --workspace --target-dir target --bin mqnamesrv --bin mqbroker --bin mqadmin
  ) 9>"$cache/lock" >&2
  echo "$cache/target/release"
}

case $peer in
  previous) build_previous ;;
  nats | kafka | rocketmq | rocketmq-proxy | grpc)
    # Named after its inputs, so that checkouts with different sources can share the cache.
    directory=$RAFTMQ_CACHE/bench/$peer-$(cat "${inputs[@]}" | sha256sum | cut -c1-16)
    mkdir -p "$RAFTMQ_CACHE/bench"
    (
      flock --wait 900 9
      if [ ! -d "$directory" ]; then
        echo "installing $peer"
        rm -rf "$directory.new"
        if [ "$peer" = nats ]; then install_nats "$directory.new"; else install_java "$directory.new"; fi
        mv "$directory.new" "$directory"
      fi
    ) 9>"$RAFTMQ_CACHE/bench/$peer.lock" >&2
    echo "$directory"
    ;;
  *) echo "error: unknown peer '$peer'; usage: install.sh nats|kafka|rocketmq|rocketmq-proxy|grpc|previous" >&2; exit 2 ;;
esac
