# shellcheck shell=bash
# Sourced by tests that need a cluster of their own. Defines the temporary directory `work` and the command `cluster`.
# On exit the cluster is stopped. A failed test prints the logs and keeps the directory.
work=$(mktemp -d)
cluster() { bash deploy/cluster.sh "$@" --dir "$work/cluster"; }

clean_up() {
  local status=$?
  cluster down >/dev/null 2>&1 || true
  if [ "$status" -eq 0 ]; then
    rm -rf "$work"
  else
    cluster logs >&2 || true
    echo "kept: $work" >&2
  fi
}
trap clean_up EXIT
