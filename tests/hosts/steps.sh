# shellcheck shell=bash
# Sourced first by every scenario, which run.sh starts in new namespaces.
# shellcheck source=tests/hosts/machines.sh
. "$(dirname "${BASH_SOURCE[0]}")/machines.sh"
# shellcheck source=tests/hosts/load.sh
. "$HERE/load.sh"

fail() { echo "error: $*" >&2; exit 1; }
step() { printf '\n==== %3d s  %s\n' $SECONDS "$*"; }

# follow PAGE HEADING: runs the `sh` blocks of that section of docs/operations/PAGE.md in this shell
follow() {
  step "$1.md: $2"
  awk -v heading="$2" '
    /^ *```/ { fenced = !fenced; run = fenced && level && $1 == "```sh"; next }
    !fenced && /^#+ / { if (length($1) <= level) exit; if (substr($0, length($1) + 2) == heading) level = length($1) }
    run' "$HERE/../../docs/operations/$1.md" >"$WORK/section.sh"
  [ -s "$WORK/section.sh" ] || fail "$1.md has no commands under '$2'"
  # shellcheck source=/dev/null
  . "$WORK/section.sh"
}

# For hosts that share this machine with other tests.
widen_timers() {
  sed -i 's/^profile = "lan"$/profile = "test"/' raftmq-cluster/hosts/*/*.toml
  sed -i 's/advert_int .*/advert_int 1/; s/interval .*/interval 3/' raftmq-cluster/hosts/*/keepalived.conf
}

# expect WHAT EXPECTED ACTUAL
expect() { [ "$2" = "$3" ] || fail "$1: expected '$2', got '$3'"; }

await_health() {
  local deadline=$((SECONDS + 120))
  until mqadmin status >/run/status 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "the cluster is not healthy: $(</run/status)"
    sleep 0.5
  done
}

# expect_members NUMBER...: every group is healthy and has exactly these nodes, as voters
expect_members() {
  local group members
  await_health
  for group in --nameServers --brokerName=broker-{a,b,c}; do
    members=$(mqadmin memberList "$group" --json | jq -r '[.members[] | if .voter then .node[1:] else "learner" end] | sort | join(" ")')
    expect "members of $group" "$*" "$members"
  done
}
