#!/usr/bin/env bash
# Tests the harness and lints the Go and Java drivers. It runs no benchmark; clippy, ruff and nextest cover the rest.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

python3 -B -m unittest discover -q
unformatted=$(gofmt -l nats)
[ -z "$unformatted" ] || { echo "error: run gofmt on $unformatted" >&2; exit 1; }
CGO_ENABLED=0 go vet -C nats -mod=readonly .
# Compiles the drivers with all warnings as errors.
for peer in kafka rocketmq grpc; do ./install.sh "$peer" >/dev/null; done
