#!/usr/bin/env bash
# Three name servers (n1 n2 n3) and three brokers (b1 b2 b3) on this machine; with --pair, two brokers and a witness.
#
#   deploy/cluster.sh up                        write settings, start, wait for leaders, print the table
#   deploy/cluster.sh prepare                   write settings only
#   deploy/cluster.sh status [--json]           processes and leaders; 10 when something is missing
#   deploy/cluster.sh kill NODE [--signal S]    KILL (default), STOP, CONT or TERM
#   deploy/cluster.sh start NODE|all            start what is not running
#   deploy/cluster.sh restart NODE|all          TERM, then start
#   deploy/cluster.sh rolling-restart           all nodes, one by one, leaders last, each once its /restartz allows it
#   deploy/cluster.sh add-node NODE             start a new name server (n4 ...) or broker (b4 ...), add it to its groups,
#                                               and promote it to voter once it has caught up; in a pair, a new broker
#                                               (b3 ...) replaces the witness
#   deploy/cluster.sh replace-node OLD [NEW]    NEW takes the place of OLD, which is stopped then; without NEW: OLD itself
#                                               comes back with an empty data directory and a new id
#   deploy/cluster.sh add-group NAME            add a broker group to every broker, with a rolling restart
#   deploy/cluster.sh remove-group NAME         remove a group after `mqadmin broker-group retire`, with a rolling restart
#   deploy/cluster.sh add-gateway NODE          start a gateway (b4 ...) and route all remoting clients through it
#   deploy/cluster.sh secure [--enforce]        secure a running cluster: two rolling restarts add TLS and the user admin but
#                                               reject no client; then, with --enforce, a third requires TLS and credentials
#   deploy/cluster.sh renew-certificates        replace the nodes' certificates, without a restart
#   deploy/cluster.sh logs [NODE] [-f]          last lines of the logs
#   deploy/cluster.sh endpoints                 addresses for clients, brokers' APIs and name servers, as NAME=value
#   deploy/cluster.sh demo [FILE] [--hold]      the demonstration (make demo FILE=...); --hold: leave it running
#   deploy/cluster.sh down [--purge]            stop everything; --purge removes the directory, too
#
# Options: --dir DIR        cluster directory (default ./cluster-data)
#          --port-base N    first of 120 ports, or "auto" for a free range (default: RocketMQ's ports, + 1000 per node)
#          --timers NAME    lan (default), wan (for long round trips) or test (wider, for loaded machines)
#          --groups N|A,B   number (1 to 26) or names of the broker groups; every broker is a member of each (default broker-a)
#          --pair           every broker group is a master/slave pair on b1 and b2, with its witness on n3
#          --rocketmq-defaults  the cluster name DefaultCluster, VIP ports, topics created on first send, no gRPC namespaces, 32 messages per receive
#          --secure         require TLS and credentials; the CA, certificates and admin.env go to DIR/security
#          --allow-plaintext  with --secure or --enforce: clients need credentials but no TLS, which some of them lack
#          --hosts PATTERN  host name under which the nodes are known, such as localhost; % stands for the node's number
#          --set KEY=VALUE  an extra setting of the brokers; may be repeated
#          --network A.B.C  node i listens on A.B.C.i instead of 127.0.0.1; needs --port-base with a number
#          --enter COMMAND  starts a node as COMMAND NODE PROGRAM ARGUMENT...; it must end in exec
#          --bin DIR        directory of the binaries (default $CARGO_TARGET_DIR/debug, else release)
#          --wait SECONDS   how long up, start and restart (the other commands: per node) wait for leaders (default 60; 0: not at all)
# Options except --dir, --bin and --wait are fixed when the cluster is created; a different value is rejected later.
# A node keeps the --bin that it was last started with.
#
# A process is known by its recorded pid and start time, never by its name.
# Exit status: 0 done, 1 failed, 2 invalid usage, 3 not found, 4 no leader, 10 reachable but unhealthy.
set -euo pipefail

CLUSTER=local
BROKER_GROUPS=broker-a
# The nodes, kept in the directory: some may come and go. The first ones of a group are its members at its birth.
NAME_NODES="n1 n2 n3" BROKER_NODES="b1 b2 b3" GATEWAY_NODES=""
# The name server that hosts the witness of every broker group, if they are pairs.
WITNESS_NODE=""
# Every broker group that the cluster ever had. Its position here decides its remoting port, which is never reused.
PORT_GROUPS=""
# See security.sh.
SECURITY="" PLAINTEXT=false
readonly DONE=0 FAILED=1 USAGE=2 NOT_FOUND=3 UNAVAILABLE=4 UNHEALTHY=10

dir=./cluster-data port_base="" timers="" bin="" network="" enter="" groups="" hosts="" wait_s=60
sets=() given=" " retired=" "
json=false pair_layout=false rocketmq_defaults=false secure=false enforce=false allow_plaintext=false hold=false follow=false purge=false signal=KILL file=""

say() { printf '%s\n' "$*"; }
fail() { local code=$1; shift; printf 'error: %s\n' "$*" >&2; exit "$code"; }
usage() { sed -n '2,45s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit "${1:-$DONE}"; }

# shellcheck source=deploy/security.sh
. "$(dirname "${BASH_SOURCE[0]}")/security.sh"

# ---- processes -------------------------------------------------------------------------------------------

# The functions that every wait calls use few command substitutions, because each one forks.

# Sets REPLY to field 22 of /proc/PID/stat; the name in field 2 may contain blanks and brackets, so count from its last ')'.
start_time() {
  local stat fields
  { read -r stat <"/proc/$1/stat"; } 2>/dev/null || return 1
  read -ra fields <<<"${stat##*) }"
  # The state is that of the main thread; the others (field 20 counts all) hold locks and ports until the last has ended.
  [ "${fields[0]}" != Z ] || [ "${fields[17]}" -gt 1 ] || return 1
  REPLY=${fields[19]}
}

process_state() { # letter of /proc/PID/stat: R S D T ...
  local stat
  { stat=$(<"/proc/$1/stat"); } 2>/dev/null || return 1
  [ -n "$stat" ] || return 1 # the process ended during the read
  stat=${stat##*) }
  printf '%s' "${stat%% *}"
}

# Prints the pid of a node when the recorded process still lives.
pid_of() {
  local pid started
  [ -f "$dir/$1/pid" ] || return 1
  read -r pid started <"$dir/$1/pid" || return 1
  start_time "$pid" && [ "$REPLY" = "$started" ] || return 1
  printf '%s' "$pid"
}

alive() { pid_of "$1" >/dev/null; }

# ---- ports and settings ----------------------------------------------------------------------------------

# port_of NODE WHAT; WHAT: client console api raft metrics
port_of() {
  local i=$((${1:1} - 1)) kind=${1:0:1} offset
  if [ -z "$PORT_BASE" ]; then
    case $kind$2 in
      napi) offset=9876 ;; nraft) offset=9878 ;; nmetrics) offset=9879 ;;
      bclient) offset=8081 ;; bconsole) offset=8082 ;; bapi) offset=10911 ;; braft) offset=10912 ;; bmetrics) offset=5557 ;;
    esac
    printf '%s' $((offset + 1000 * i))
  else
    case $kind$2 in
      napi) offset=10 ;; nraft) offset=11 ;; nmetrics) offset=12 ;;
      bclient) offset=0 ;; bconsole) offset=1 ;; bapi) offset=2 ;; braft) offset=3 ;; bmetrics) offset=4 ;;
    esac
    printf '%s' $((PORT_BASE + 20 * i + offset))
  fi
}

# remoting_port NODE GROUP: 0, for any free port, once the node's range is used up or if the group was added by hand
remoting_port() {
  local slot=0 group offsets=(2 7 8 15 9 14 5 6 13)
  if [[ ",$PORT_GROUPS," != *",$2,"* ]]; then printf 0; return 0; fi
  for group in ${PORT_GROUPS//,/ }; do
    if [ "$group" = "$2" ]; then break; fi
    slot=$((slot + 1))
  done
  if [ -z "$PORT_BASE" ]; then printf '%s' $(($(port_of "$1" api) + 10 * slot)); return 0; fi
  # The VIP channel needs each port minus 2 as well, which for the API port is the client port.
  if [[ " ${BROKER_SETS[*]:-} " == *" remoting.vip_channel=true "* ]]; then offsets=(7 8 15); fi
  printf '%s' $((slot < ${#offsets[@]} ? $(port_of "$1" client) + offsets[slot] : 0))
}

# Prints the value of `remoting.port` for a broker, or nothing if the default will do or its settings file has one.
remoting_ports() {
  local group names ports=""
  if grep -qF '[[remoting.port]]' "$dir/$1/config.toml"; then return 0; fi
  names=$(sed -n '/^\[\[broker\.group\]\]$/{n;s/^name = "\(.*\)"$/\1/p}' "$dir/$1/config.toml")
  for group in ${names:-${BROKER_GROUPS//,/ }}; do
    # A member's one group without a table shares the API port, however its settings file spells that address.
    if [ -n "$names" ] && [ "$(remoting_port "$1" "$group")" = "$(port_of "$1" api)" ]; then continue; fi
    ports+="${ports:+, }{ group = \"$group\", listen = \"$(listen_ip "$1"):$(remoting_port "$1" "$group")\" }"
  done
  printf '%s' "${ports:+[$ports]}"
}

# Releases without the remoting protocol reject its settings.
speaks_remoting() { [[ $("$1/mqbroker" dev --help 2>/dev/null) == *--namesrv-listen* ]]; }

listen_ip() { if [ -n "${NETWORK:-}" ]; then printf '%s.%s' "$NETWORK" "${1:1}"; else printf '127.0.0.1'; fi; }
host() { if [ -n "${HOSTS:-}" ]; then printf '%s' "${HOSTS//%/${1:1}}"; else listen_ip "$1"; fi; }
listener() { listen_ip "$1"; printf :; port_of "$1" "$2"; }
address() { host "$1"; printf :; port_of "$1" "$2"; }

# joined SEPARATOR WHAT NODE...: addresses of several nodes
joined() {
  local separator=$1 what=$2 before="" node
  shift 2
  for node in "$@"; do printf '%s' "$before"; address "$node" "$what"; before=$separator; done
}

listening() { true 2>/dev/null 3<>"/dev/tcp/127.0.0.1/$1"; }

# Ranges are handed out in rotation under a lock, so that concurrent callers get different ones even while a cluster
# is not listening. Runs in a command substitution, whose end releases the lock.
free_port_base() {
  local counter=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/port-range range base port
  { mkdir -p "${counter%/*}" && exec 9>>"$counter" && flock --wait 60 9; } || fail $FAILED "cannot lock $counter"
  range=$(<"$counter")
  [[ $range =~ ^[1-9][0-9]?$ ]] || range=0
  for _ in {1..95}; do
    range=$(((range + 1) % 95)) base=$((20000 + range * 120))
    for port in $(seq "$base" $((base + 119))); do
      if listening "$port"; then continue 2; fi
    done
    echo "$range" >"$counter"
    printf '%s' "$base"
    return 0
  done
  fail $FAILED "no free range of 120 ports between 20000 and 31400"
}

# Settings of a node; `true` behind it: one that waits to be added. It lists the others, too: if it is ever started with an
# empty directory and without `join`, they tell it that it was wiped, and it forms no group of its own.
name_settings() {
  local n group separator="" listed=$NAME_NODES
  case " $listed " in *" $1 "*) ;; *) listed+=" $1" ;; esac
  printf 'cluster = "%s"\nnode = "%s"\ndata = "%s"\n' "$CLUSTER" "$1" "$dir/$1/data"
  printf 'api_listen = "%s"\nraft_listen = "%s"\nmetrics_listen = "%s"\njoin = %s\n\n' \
    "$(listener "$1" api)" "$(listener "$1" raft)" "$(listener "$1" metrics)" "${2:-false}"
  printf '[name]\nmembers = ['
  for n in $listed; do
    printf '%s\n  { node = "%s", raft = "%s", api = "%s" }' "$separator" "$n" "$(address "$n" raft)" "$(address "$n" api)"
    separator=,
  done
  printf ',\n]\n\n'
  if [ "$1" = "$WITNESS_NODE" ]; then
    # shellcheck disable=SC2086 # a list of words
    for group in $(live_groups); do group_settings "$group" $BROKER_NODES; done
  fi
  security_settings "$1"
  printf '[timers]\nprofile = "%s"\n' "$TIMERS"
}

# group_settings GROUP NODE...
group_settings() {
  local b
  printf '[[broker.group]]\nname = "%s"\nmembers = [\n' "$1"
  for b in "${@:2}"; do
    printf '  { node = "%s", raft = "%s", api = "%s", client = "%s" },\n' "$b" \
      "$(address "$b" raft)" "$(address "$b" api)" "$(address "$b" client)"
  done
  if [ -n "$WITNESS_NODE" ]; then
    printf '  { node = "%s", raft = "%s", api = "%s", witness = true },\n' "$WITNESS_NODE" \
      "$(address "$WITNESS_NODE" raft)" "$(address "$WITNESS_NODE" api)"
  fi
  printf ']\n\n'
}

broker_settings() {
  local group listed=$BROKER_NODES
  case " $listed " in *" $1 "*) ;; *) listed+=" $1" ;; esac
  printf 'cluster = "%s"\nnode = "%s"\ndata = "%s"\nadvertise = "%s"\n' "$CLUSTER" "$1" "$dir/$1/data" "$(host "$1")"
  printf 'client_listen = "%s"\nadmin_listen = "%s"\napi_listen = "%s"\nraft_listen = "%s"\nmetrics_listen = "%s"\njoin = %s\n\n' \
    "$(listener "$1" client)" "$(listener "$1" console)" "$(listener "$1" api)" "$(listener "$1" raft)" "$(listener "$1" metrics)" \
    "${2:-false}"
  # shellcheck disable=SC2086 # the lists of nodes are words
  printf '[name]\nmembers = ["%s"]\n\n' "$(joined '", "' api $NAME_NODES)"
  # shellcheck disable=SC2086 # a list of words
  for group in $(live_groups); do [[ " $GATEWAY_NODES " == *" $1 "* ]] || group_settings "$group" $listed; done
  security_settings "$1"
  printf '[timers]\nprofile = "%s"\n' "$TIMERS"
}

binary_directory() {
  local candidate profile
  if [ -n "$bin" ] && [ ! -x "$bin/mqbroker" ]; then fail $NOT_FOUND "--bin $bin: no mqbroker in that directory"; fi
  for profile in debug release; do
    for candidate in "$bin" "${CARGO_TARGET_DIR:+$CARGO_TARGET_DIR/$profile}" \
      "${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/target/$profile" "$(dirname "${BASH_SOURCE[0]}")/../target/$profile"; do
      if [ -n "$candidate" ] && [ -x "$candidate/mqbroker" ]; then (cd "$candidate" && pwd); return 0; fi
    done
  done
  fail $NOT_FOUND "no binaries found (mqbroker); build them with 'make build' or name their directory with --bin"
}

create() {
  local node parent
  parent=$(dirname "$dir")
  [ -d "$parent" ] || fail $NOT_FOUND "directory $parent does not exist"
  if [ -d "$dir" ] && [ -n "$(ls -A "$dir")" ]; then
    fail $FAILED "$dir is not empty and holds no cluster"
  fi
  case $(cd "$parent" && pwd)/$dir in
    *[\"\\]*) fail $USAGE "--dir $dir: the path must not contain a double quote or a backslash" ;;
  esac
  BIN=$(binary_directory)
  if $secure; then require_security_support; fi
  mkdir -p "$dir"
  dir=$(cd "$dir" && pwd)
  if $secure; then SECURITY=required PLAINTEXT=$allow_plaintext; create_secrets; fi
  PORT_BASE=$port_base TIMERS=${timers:-lan} NETWORK=$network ENTER=$enter HOSTS=$hosts BROKER_GROUPS=${groups:-$BROKER_GROUPS}
  if [ "$PORT_BASE" = auto ]; then PORT_BASE=$(free_port_base); fi
  if $rocketmq_defaults; then
    CLUSTER=DefaultCluster
    sets=(auto_create_topics=true ignore_namespaces=true remoting.vip_channel=true limits.receive_batch_max=32 ${sets[@]+"${sets[@]}"})
  fi
  if $pair_layout; then BROKER_NODES="b1 b2" WITNESS_NODE=n3; fi
  for node in $NAME_NODES $BROKER_NODES; do mkdir -p "$dir/$node"; done
  for node in $NAME_NODES; do name_settings "$node" >"$dir/$node/config.toml"; done
  for node in $BROKER_NODES; do broker_settings "$node" >"$dir/$node/config.toml"; done
  BROKER_SETS=(${sets[@]+"${sets[@]}"})
  keep
}

# Writes down what the directory's cluster is.
keep() {
  {
    printf 'NAME_NODES=%q\nBROKER_NODES=%q\nBROKER_GROUPS=%q\nHOSTS=%q\n' "$NAME_NODES" "$BROKER_NODES" "$BROKER_GROUPS" "${HOSTS:-}"
    printf 'GATEWAY_NODES=%q\nWITNESS_NODE=%q\nPORT_GROUPS=%q\n' "$GATEWAY_NODES" "$WITNESS_NODE" "$PORT_GROUPS"
    printf 'CLUSTER=%q\nSECURITY=%q\nPLAINTEXT=%q\n' "$CLUSTER" "$SECURITY" "$PLAINTEXT"
    printf 'PORT_BASE=%q\nTIMERS=%q\nBIN=%q\nNETWORK=%q\nENTER=%q\nBROKER_SETS=(' \
      "$PORT_BASE" "$TIMERS" "$BIN" "$NETWORK" "$ENTER"
    if [ ${#BROKER_SETS[@]} -gt 0 ]; then printf '%q ' "${BROKER_SETS[@]}"; fi
    printf ')\n'
  } >"$dir/cluster.env.tmp"
  mv "$dir/cluster.env.tmp" "$dir/cluster.env"
  export_name_servers
}

# require_unchanged OPTION GIVEN STORED
require_unchanged() {
  [ -z "$2" ] || [ "$2" = "$3" ] ||
    fail $USAGE "$1 $2: the cluster in $dir was created with ${3:-the default}; omit the option or use another --dir"
}

load() {
  [ -f "$dir/cluster.env" ] || fail $NOT_FOUND "no cluster in $dir (deploy/cluster.sh up --dir $dir makes one)"
  dir=$(cd "$dir" && pwd)
  # shellcheck source=/dev/null
  . "$dir/cluster.env"
  PORT_GROUPS=${PORT_GROUPS:-$BROKER_GROUPS}
  local pair
  [ "$port_base" = auto ] || require_unchanged --port-base "$port_base" "$PORT_BASE"
  if $pair_layout && [ -z "$WITNESS_NODE" ]; then
    fail $USAGE "--pair: the cluster in $dir has no witness; omit the option or use another --dir"
  fi
  if $rocketmq_defaults && [ "$CLUSTER" != DefaultCluster ]; then
    fail $USAGE "--rocketmq-defaults: the cluster in $dir was created without it; omit the option or use another --dir"
  fi
  if $secure && [ "$SECURITY" != required ]; then
    fail $USAGE "--secure: the cluster in $dir is not secure; deploy/cluster.sh secure changes that"
  fi
  if $allow_plaintext && [ "$SECURITY" = required ] && ! $PLAINTEXT; then
    fail $USAGE "--allow-plaintext: the cluster in $dir already requires TLS; change tls.mode in its nodes' config.toml"
  fi
  require_unchanged --timers "$timers" "$TIMERS"
  require_unchanged --groups "$groups" "$BROKER_GROUPS"
  require_unchanged --hosts "$hosts" "${HOSTS:-}"
  require_unchanged --network "$network" "${NETWORK:-}"
  require_unchanged --enter "$enter" "${ENTER:-}"
  for pair in ${sets[@]+"${sets[@]}"}; do
    [[ " ${BROKER_SETS[*]:-} " == *" $pair "* ]] || require_unchanged --set "$pair" "${BROKER_SETS[*]:-}"
  done
  if [ -n "$bin" ]; then BIN=$(binary_directory); fi
}

# Prints the nodes that NODE means.
resolve() {
  local all="$NAME_NODES $BROKER_NODES${GATEWAY_NODES:+ $GATEWAY_NODES}"
  case " $all all " in
    *" ${1:-none} "*) if [ "$1" = all ]; then printf '%s' "$all"; else printf '%s' "$1"; fi ;;
    *) fail $NOT_FOUND "no node '${1:-}'; there are: $all" ;;
  esac
}

# ---- start, stop -----------------------------------------------------------------------------------------

launch() {
  local node=$1 program=mqbroker pid pair ports arguments=() enter=()
  if alive "$node"; then return 0; fi
  case $node in
    n*) program=mqnamesrv ;;
    b*) for pair in ${BROKER_SETS[@]+"${BROKER_SETS[@]}"}; do arguments+=(--set "$pair"); done ;;
  esac
  rm -f "$dir/$node/pid" "$dir/$node/stopping"
  if grep -qxF '[node_tls]' "$dir/$node/config.toml"; then
    sed -n '/^\[node_tls\]$/{n;s/^mode = "\(.*\)"$/\1/p}' "$dir/$node/config.toml" >"$dir/$node/stage"
  fi
  printf -- '---- %s: start\n' "$(date -u +%FT%TZ)" >>"$dir/$node/log"
  if [ -n "${ENTER:-}" ]; then enter=("$ENTER" "$node"); fi
  if [ -n "$bin" ] || [ ! -f "$dir/$node/bin" ]; then printf '%s\n' "$BIN" >"$dir/$node/bin"; fi
  if [ $program = mqbroker ] && ports=$(remoting_ports "$node") && [ -n "$ports" ] && speaks_remoting "$(<"$dir/$node/bin")"; then
    arguments=(--set "remoting.port=$ports" ${arguments[@]+"${arguments[@]}"})
  fi
  setsid nohup ${enter[@]+"${enter[@]}"} "$(<"$dir/$node/bin")/$program" --config "$dir/$node/config.toml" ${arguments[@]+"${arguments[@]}"} \
    </dev/null >>"$dir/$node/log" 2>&1 &
  pid=$!
  if ! start_time "$pid"; then
    early_exit "$node"
    return 1
  fi
  printf '%s %s\n' "$pid" "$REPLY" >"$dir/$node/pid.tmp"
  mv "$dir/$node/pid.tmp" "$dir/$node/pid"
}

early_exit() {
  printf 'error: %s stopped right after its start; the end of %s:\n' "$1" "$dir/$1/log" >&2
  tail -n 15 "$dir/$1/log" | sed 's/^/  | /' >&2
}

# Names the nodes of a list whose processes are gone, and shows their logs.
report_dead() {
  local node dead=0
  for node in "$@"; do
    if ! alive "$node"; then early_exit "$node"; dead=1; fi
  done
  return $dead
}

mqadmin() {
  # shellcheck disable=SC2086 # a list of words
  as_node --namesrv "$(joined , api $NAME_NODES)" "$@"
}

# Prints the broker groups that are not known to be retired.
live_groups() {
  local group
  for group in ${BROKER_GROUPS//,/ }; do [[ $retired == *" $group "* ]] || printf '%s\n' "$group"; done
}

# True when every broker group appears in status.json or is retired.
all_registered() {
  local group missing=0
  for group in $(live_groups); do
    if grep -qF "\"name\":\"$group\"" "$dir/status.json"; then continue; fi
    # shellcheck disable=SC2086 # a list of words
    case $(as_node --broker "$(joined , api $BROKER_NODES)" --timeout 1s --json group list 2>/dev/null) in
      *"\"%RETIRED%$group\""*) retired+="$group " ;;
      *) missing=1 ;;
    esac
  done
  return $missing
}

read_status() { mqadmin status --json >"$dir/status.json" 2>"$dir/status.err"; }

# True when all Raft groups have leaders and every broker group is registered with all of its members.
healthy() { read_status && all_registered; }

find_retired() {
  read_status || true
  all_registered || true
}

# await_healthy NODE...: fails early if one of the nodes exits
await_healthy() {
  local end=$((SECONDS + wait_s))
  until healthy; do
    report_dead "$@" || exit $FAILED
    if [ $SECONDS -ge $end ]; then
      tail -n 5 "$dir/status.err" | sed 's/^/  | /' >&2
      fail $UNAVAILABLE "no healthy cluster within $wait_s s; see: deploy/cluster.sh status --dir $dir"
    fi
    sleep 0.3
  done
}

await_leaders() {
  [ "$wait_s" -gt 0 ] || return 0
  await_healthy "$@"
  create_administrator
}

# signal_node NODE SIGNAL; a process that ended in between is not an error
signal_node() {
  local pid
  pid=$(pid_of "$1") || return 0
  kill -s "$2" "$pid" 2>/dev/null || ! alive "$1"
}

# Asks the named nodes to end, wakes stopped ones, and kills what is still there after 50 s: a broker keeps serving
# its remoting clients for 35 s.
stop_nodes() {
  local node end=$((SECONDS + 50)) left
  for node in "$@"; do touch "$dir/$node/stopping" 2>/dev/null || true; signal_node "$node" TERM; signal_node "$node" CONT; done
  while :; do
    left=""
    for node in "$@"; do if alive "$node"; then left+=" $node"; fi; done
    if [ -z "$left" ]; then break; fi
    if [ $SECONDS -ge $end ]; then
      say "killing$left: still there 50 s after SIGTERM"
      for node in $left; do signal_node "$node" KILL; done
      end=$((SECONDS + 15))
    fi
    sleep 0.1
  done
  for node in "$@"; do rm -f "$dir/$node/pid" "$dir/$node/stopping"; done
}

# ---- commands --------------------------------------------------------------------------------------------

command_prepare() {
  if [ -f "$dir/cluster.env" ]; then fail $FAILED "$dir is a cluster already"; fi
  create
  explain_security
}

command_up() {
  local node
  if [ -f "$dir/cluster.env" ]; then load; else create; load; fi
  for node in $NAME_NODES $BROKER_NODES $GATEWAY_NODES; do launch "$node" || exit $FAILED; done
  # shellcheck disable=SC2086 # the lists of nodes are words
  await_leaders $NAME_NODES $BROKER_NODES
  if [ "$wait_s" -gt 0 ]; then show_healthy; fi
  explain_security
}

# On a busy machine, a cluster that was just healthy can miss a status request or be in another election.
show_healthy() {
  local end=$((SECONDS + wait_s)) table
  until table=$(show 2>"$dir/status.err"); do
    if [ $SECONDS -ge $end ]; then show; return; fi
    # shellcheck disable=SC2086 # the lists of nodes are words
    report_dead $NAME_NODES $BROKER_NODES || exit $FAILED
    sleep 0.1
  done
  say "$table"
  cat "$dir/status.err" >&2
}

show() {
  local node pid state
  printf '%-5s %-8s %-8s %s\n' node pid state address
  for node in $NAME_NODES $BROKER_NODES $GATEWAY_NODES; do
    state=dead pid=-
    if pid=$(pid_of "$node"); then
      state=running
      if [ "$(process_state "$pid")" = T ]; then state=stopped; fi
    else
      pid=-
    fi
    case $node in
      n*) printf '%-5s %-8s %-8s registry %s\n' "$node" "$pid" "$state" "$(address "$node" api)" ;;
      b*) printf '%-5s %-8s %-8s clients %s  api %s\n' "$node" "$pid" "$state" "$(address "$node" client)" "$(address "$node" api)" ;;
    esac
  done
  # shellcheck disable=SC2086 # a list of words
  say "remoting clients: namesrvAddr=$(joined ';' api $NAME_NODES)"
  if mqadmin status; then return 0; else return $?; fi
}

show_json() {
  local node pid separator="" status=0 cluster
  cluster=$(mqadmin status --json 2>/dev/null) || status=$?
  printf '{"nodes":['
  for node in $NAME_NODES $BROKER_NODES $GATEWAY_NODES; do
    if pid=$(pid_of "$node"); then
      printf '%s{"node":"%s","pid":%s,"state":"%s"}' "$separator" "$node" "$pid" \
        "$(if [ "$(process_state "$pid")" = T ]; then printf stopped; else printf running; fi)"
    else
      printf '%s{"node":"%s","pid":null,"state":"dead"}' "$separator" "$node"
    fi
    separator=,
  done
  printf '],"cluster":%s}\n' "${cluster:-null}"
  return $status
}

command_status() {
  local node status=0
  load
  if $json; then show_json || status=$?; else show || status=$?; fi
  for node in $NAME_NODES $BROKER_NODES $GATEWAY_NODES; do
    if ! alive "$node" && [ $status -eq 0 ]; then status=$UNHEALTHY; fi
  done
  case $status in 0 | $UNAVAILABLE | $UNHEALTHY) return $status ;; *) return $FAILED ;; esac
}

command_kill() {
  local nodes node
  load
  nodes=$(resolve "$1")
  for node in $nodes; do
    if ! alive "$node"; then
      if [ "$1" = all ]; then continue; fi
      fail $NOT_FOUND "$node is not running"
    fi
    signal_node "$node" "$signal" || fail $FAILED "cannot send SIG$signal to $node"
    say "$node: SIG$signal sent"
  done
  # A killed process is there for some ms more: whoever starts the node again at once must not take it for alive.
  if [ "$signal" = KILL ]; then
    for node in $nodes; do
      for _ in {1..500}; do
        alive "$node" || break
        sleep 0.02
      done
    done
  fi
}

command_start() {
  local nodes node
  load
  nodes=$(resolve "$1")
  for node in $nodes; do launch "$node" || exit $FAILED; done
  # shellcheck disable=SC2086 # a list of words
  await_leaders $nodes
}

command_restart() {
  local nodes
  load
  nodes=$(resolve "$1")
  # shellcheck disable=SC2086 # a list of words
  stop_nodes $nodes
  command_start "$1"
}

# Prints the nodes named like LETTER that lead a group.
# Columns of `mqadmin status`, two blanks or more apart: GROUP NODE STATE TERM LAST COMMITTED APPLIED LAG ROLE ...
leader_among() {
  { mqadmin status 2>/dev/null || true; } | awk -F '  +' -v letter="$1" 'NR > 1 && substr($2, 1, 1) == letter && $9 != "witness" && $3 ~ /\*/ { print $2 }'
}

# Prints a node's HTTP response to /restartz.
restart_probe() (
  local port=console
  if [[ $1 == n* ]]; then port=metrics; fi
  exec 3<>"/dev/tcp/$(listen_ip "$1")/$(port_of "$1" $port)" &&
    printf 'GET /restartz HTTP/1.0\r\n\r\n' >&3 && timeout 5 cat <&3
)

# Waits until the groups of a node have a quorum without it. For a release that lacks the probe, a healthy cluster has to do.
await_restartable() {
  local end=$((SECONDS + wait_s)) response
  while :; do
    response=$(restart_probe "$1" 2>/dev/null) || response="no response"
    case $response in
      HTTP/1.?" 200 "*) return 0 ;;
      HTTP/1.?" 404 "*) await_healthy "$1"; return 0 ;;
    esac
    report_dead "$1" || exit $FAILED
    if [ $SECONDS -ge $end ]; then fail $UNAVAILABLE "$1 is not safe to restart after $wait_s s: ${response##*$'\n'}"; fi
    sleep 0.1
  done
}

# Prints one mqadmin option for each Raft group of NODE.
group_options() { case $1 in n*) echo --nameServers ;; *) live_groups | sed 's/^/--brokerName=/' ;; esac; }

# Settings and a process for a node that waits to be added.
launch_joining() {
  mkdir -p "$dir/$1"
  case $1 in
    n*) name_settings "$1" true >"$dir/$1/config.toml" ;;
    *) broker_settings "$1" true >"$dir/$1/config.toml" ;;
  esac
  launch "$1" || exit $FAILED
}

new_node() {
  case $1 in
    n[4-6] | b[3-6]) ;;
    *) fail $USAGE "a further node is called n4 to n6 or b4 to b6 (in a pair also b3), not '$1'" ;;
  esac
  case " $NAME_NODES $BROKER_NODES $GATEWAY_NODES " in *" $1 "*) fail $FAILED "$1 is there already" ;; esac
  if [ -d "$dir/$1/data" ] && [ -n "$(ls -A "$dir/$1/data")" ]; then
    fail $FAILED "$dir/$1/data is not empty: remove it, or name another node"
  fi
}

# Calls mqadmin until it says yes: a node that was just started may not listen yet, a member may still lack entries.
admin_until() {
  local end=$((SECONDS + wait_s)) output
  until output=$(mqadmin "$@" 2>&1); do
    if [ $SECONDS -ge $end ]; then fail $UNAVAILABLE "$output"; fi
    sleep 0.2
  done
  say "$output"
}

command_add_node() {
  local group
  load
  new_node "$1"
  find_retired
  launch_joining "$1"
  if [ "$wait_s" -eq 0 ]; then
    say "$1 waits to be added to its group: mqadmin addMember"
    return 0
  fi
  if [[ $1 == b* && -n $WITNESS_NODE ]]; then
    replace_witness "$1"
  else
    for group in $(group_options "$1"); do
      admin_until addMember "$group" --node "$1" --raftAddr "$(address "$1" raft)"
      admin_until promoteMember "$group" --member "$1"
    done
  fi
  case $1 in n*) NAME_NODES+=" $1" ;; *) BROKER_NODES+=" $1" ;; esac
  keep
  name_servers_changed
  await_healthy "$1"
}

# Turns the pairs into groups of three replicas, and frees the name server of its witnesses.
replace_witness() {
  local group host=$WITNESS_NODE
  for group in $(group_options "$1"); do
    admin_until replaceMember "$group" --old "$(member_id "$host" "$group")" --node "$1" --raftAddr "$(address "$1" raft)" --within "${wait_s}s"
  done
  WITNESS_NODE=""
  stop_nodes "$host"
  for group in ${BROKER_GROUPS//,/ }; do
    remove_group_table "$host" "$group"
    rm -rf "${dir:?}/$host/data/$group"
  done
  launch "$host" || exit $FAILED
}

# remove_group_table NODE GROUP; a table is a paragraph
remove_group_table() {
  awk -v RS= -v ORS='\n\n' -v start="[[broker.group]]\nname = \"$2\"\n" 'index($0, start) != 1' "$dir/$1/config.toml" >"$dir/$1/config.tmp"
  mv "$dir/$1/config.tmp" "$dir/$1/config.toml"
}

# The brokers learn of other name servers while they run; this is for their next start.
name_servers_changed() {
  local b
  for b in $BROKER_NODES $GATEWAY_NODES; do
    # shellcheck disable=SC2086 # the lists of nodes are words
    sed -i 's/^members = \["[^{]*$/members = ["'"$(joined '", "' api $NAME_NODES)"'"]/' "$dir/$b/config.toml"
  done
}

# member_id NODE GROUP_OPTION: prints the node's id in that group, the oldest one if the name appears twice
member_id() {
  mqadmin memberList "$2" | awk -v node="$1" 'NR > 1 && $2 == node { print $1; exit }'
}

command_replace_node() {
  local old=$1 new=${2:-$1} group nodes options
  local -A ids
  load
  nodes=$(resolve "$old")
  [ "$nodes" = "$old" ] || fail $USAGE "replace-node takes one node, not '$old'"
  [ "$old" != "$GATEWAY_NODES" ] || fail $USAGE "$old is a gateway and has no data: use 'restart $old'"
  if [ "$new" != "$old" ]; then
    [ "${new:0:1}" = "${old:0:1}" ] || fail $USAGE "$new is of another kind than $old"
    new_node "$new"
  elif alive "$old"; then
    fail $FAILED "$old is running: stop it first, and empty its data directory"
  elif [ -d "$dir/$old/data" ] && [ -n "$(ls -A "$dir/$old/data")" ]; then
    fail $FAILED "$dir/$old/data is not empty: 'start $old' takes it as it is, only an empty one needs this"
  fi
  find_retired
  options=$(group_options "$old")
  if [ "$old" = "$WITNESS_NODE" ]; then options+=" $(group_options b)" WITNESS_NODE=$new; fi
  for group in $options; do
    ids[$group]=$(member_id "$old" "$group")
    [ -n "${ids[$group]}" ] || fail $NOT_FOUND "$old is not a member of its group ($group)"
  done
  launch_joining "$new"
  for group in $options; do
    admin_until replaceMember "$group" --old "${ids[$group]}" --node "$new" --raftAddr "$(address "$new" raft)" --within "${wait_s}s"
  done
  if [ "$new" != "$old" ]; then
    case $old in
      n*) NAME_NODES=$(renamed "$old" "$new" "$NAME_NODES") ;;
      *) BROKER_NODES=$(renamed "$old" "$new" "$BROKER_NODES") ;;
    esac
    stop_nodes "$old"
    keep
    name_servers_changed
  fi
  await_healthy "$new"
}

renamed() { local list=" $3 "; list=${list/ $1 / $2 }; list=${list# }; printf '%s' "${list% }"; }

# rolling_restart LETTER NODES
rolling_restart() {
  local letter=$1 left=" $2 " node leader first=""
  while [ -n "${left// /}" ]; do
    leader=$(leader_among "$letter")
    for node in $left; do grep -qx "$node" <<<"$leader" || break; done
    await_restartable "$node"
    say "$node: restart"
    stop_nodes "$node"
    launch "$node" || exit $FAILED
    await_healthy "$node"
    left=${left/ $node / } first=${first:-$node}
  done
  # Another member's probe shows that the last one has caught up.
  if [ -n "$first" ]; then await_restartable "$first"; fi
}

command_rolling_restart() {
  load
  [ "$wait_s" -gt 0 ] || fail $USAGE "rolling-restart cannot do without waiting"
  rolling_restart n "$NAME_NODES"
  rolling_restart b "$BROKER_NODES"
}

has_group() { [[ ",$BROKER_GROUPS," == *",$1,"* ]]; }

command_add_group() {
  local b joiners=()
  load
  if has_group "$1"; then fail $FAILED "$1 is there already"; fi
  [[ ",$PORT_GROUPS," == *",$1,"* ]] || PORT_GROUPS+=,$1
  for b in $BROKER_NODES $WITNESS_NODE; do
    if ! grep -qxF "name = \"$1\"" "$dir/$b/config.toml"; then
      if [ -e "$dir/$b/data/$1" ]; then fail $FAILED "$dir/$b/data/$1 exists: remove it, or choose another name"; fi
      # shellcheck disable=SC2086 # a list of words
      { echo; group_settings "$1" $BROKER_NODES; } >>"$dir/$b/config.toml"
    fi
    # With `join`, a node would wait to be added instead of founding the group.
    if grep -qx 'join = true' "$dir/$b/config.toml"; then joiners+=("$dir/$b/config.toml"); fi
  done
  keep
  for b in ${joiners[@]+"${joiners[@]}"}; do sed -i 's/^join = true$/join = false/' "$b"; done
  rolling_restart n "$WITNESS_NODE"
  rolling_restart b "$BROKER_NODES"
  for b in ${joiners[@]+"${joiners[@]}"}; do sed -i 's/^join = false$/join = true/' "$b"; done
  BROKER_GROUPS+=,$1
  keep
  await_healthy "${BROKER_NODES%% *}"
  if [ -n "$GATEWAY_NODES" ]; then start_gateway; fi
  say "$1 has no topics yet: mqadmin broker-group extend $1"
}

command_remove_group() {
  local b rest
  load
  has_group "$1" || fail $NOT_FOUND "no broker group '$1'; there are: $BROKER_GROUPS"
  healthy || fail $UNAVAILABLE "the cluster is not healthy; see: deploy/cluster.sh status --dir $dir"
  if [[ $retired != *" $1 "* ]]; then
    fail $FAILED "$1 is in service: run 'mqadmin broker-group drain $1' and 'mqadmin broker-group retire $1' first"
  fi
  for b in $BROKER_NODES $WITNESS_NODE; do remove_group_table "$b" "$1"; done
  rest=,$BROKER_GROUPS, rest=${rest/,$1,/,} rest=${rest#,}
  BROKER_GROUPS=${rest%,}
  rolling_restart n "$WITNESS_NODE"
  rolling_restart b "$BROKER_NODES"
  for b in $BROKER_NODES $WITNESS_NODE; do rm -rf "${dir:?}/$b/data/$1"; done
  keep
  if [ -n "$GATEWAY_NODES" ]; then start_gateway; fi
}

# Starts the gateway with a port for every broker group, and makes it their stable address.
start_gateway() {
  local group port end
  stop_nodes "$GATEWAY_NODES"
  launch "$GATEWAY_NODES" || exit $FAILED
  end=$((SECONDS + wait_s))
  until mqadmin kv get --namespace REMOTING_GATEWAY --key "$GATEWAY_NODES" >/dev/null 2>&1; do
    report_dead "$GATEWAY_NODES" || exit $FAILED
    if [ $SECONDS -ge $end ]; then fail $UNAVAILABLE "$GATEWAY_NODES has not registered within $wait_s s"; fi
    sleep 0.1
  done
  for group in ${BROKER_GROUPS//,/ }; do
    port=$(remoting_port "$GATEWAY_NODES" "$group")
    [ "$port" -ne 0 ] || fail $FAILED "--port-base leaves the gateway no fixed port for $group"
    admin_until kv put --namespace CLASSIC_ADDRESS --key "$group" --value "$(host "$GATEWAY_NODES"):$port" >/dev/null
    say "$group: remoting clients use $(host "$GATEWAY_NODES"):$port"
  done
}

command_add_gateway() {
  load
  [ -z "$GATEWAY_NODES" ] || fail $FAILED "$GATEWAY_NODES is the gateway already"
  [[ $1 == b[4-6] ]] || fail $USAGE "a gateway is called b4 to b6, not '$1'"
  speaks_remoting "$BIN" || fail $FAILED "$BIN/mqbroker is too old to be a gateway; name a newer one with --bin"
  new_node "$1"
  GATEWAY_NODES=$1
  mkdir -p "$dir/$1"
  broker_settings "$1" >"$dir/$1/config.toml"
  keep
  start_gateway
}

command_logs() {
  local nodes node files=()
  load
  nodes=$(resolve "${1:-all}")
  for node in $nodes; do files+=("$dir/$node/log"); done
  if $follow; then exec tail -n 20 -F "${files[@]}"; fi
  tail -n 20 "${files[@]}"
}

command_endpoints() {
  load
  # shellcheck disable=SC2086 # the lists of nodes are words
  printf 'CLIENTS=%s\nBROKERS=%s\nNAMES=%s\nBIN=%s\n' \
    "$(joined , client $BROKER_NODES)" "$(joined , api $BROKER_NODES)" "$(joined , api $NAME_NODES)" "$BIN"
  # shellcheck disable=SC2086 # a list of words
  printf "NAMESRV_ADDR='%s'\n" "$(joined ';' api $NAME_NODES)"
  if mutual_tls; then printf 'TLS_CA=%s\nADMIN_ENV=%s\n' "$dir/security/ca.pem" "$dir/security/admin.env"; fi
}

command_down() {
  if [ ! -d "$dir" ]; then say "no cluster in $dir" >&2; return 0; fi
  load
  # shellcheck disable=SC2086 # the lists of nodes are words
  stop_nodes $NAME_NODES $BROKER_NODES $GATEWAY_NODES
  if $purge; then rm -rf "$dir"; fi
}

command_demo() {
  local arguments=(--script "$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)/cluster.sh")
  if [[ $given != *" --dir "* ]]; then dir=./demo-data; fi
  if $json; then arguments+=(--json); fi
  if $hold; then arguments+=(--hold); fi
  if [ -n "$port_base" ]; then arguments+=(--port-base "$port_base"); fi
  if [ -n "$timers" ]; then arguments+=(--timers "$timers"); fi
  bin=$(binary_directory)
  exec "$bin/mqjepsen" demo --dir "$dir" --bin "$bin" "${arguments[@]}" ${file:+--file "$file"}
}

# ---- arguments -------------------------------------------------------------------------------------------

[ $# -ge 1 ] || usage $USAGE >&2
command=$1 node="" second=""
shift
value() { [ $# -ge 2 ] || fail $USAGE "$1 needs a value"; printf '%s' "$2"; }
while [ $# -gt 0 ]; do
  case $1 in -*) given+="$1 " ;; esac
  case $1 in
    --dir) dir=$(value "$@"); shift ;;
    --port-base) port_base=$(value "$@"); shift ;;
    --timers) timers=$(value "$@"); shift ;;
    --set) sets+=("$(value "$@")"); shift ;;
    --groups) groups=$(value "$@"); shift ;;
    --hosts) hosts=$(value "$@"); shift ;;
    --network) network=$(value "$@"); shift ;;
    --enter) enter=$(value "$@"); shift ;;
    --bin) bin=$(value "$@"); shift ;;
    --wait) wait_s=$(value "$@"); shift ;;
    --signal) signal=$(value "$@"); signal=${signal#SIG}; shift ;;
    --pair) pair_layout=true ;;
    --rocketmq-defaults) rocketmq_defaults=true ;;
    --secure) secure=true ;;
    --enforce) enforce=true ;;
    --allow-plaintext) allow_plaintext=true ;;
    --json) json=true ;;
    --hold) hold=true ;;
    --purge) purge=true ;;
    -f | --follow) follow=true ;;
    -h | --help) usage ;;
    -*) fail $USAGE "unknown option '$1' (deploy/cluster.sh --help)" ;;
    *)
      if [ -z "$node" ]; then
        node=$1
      elif [ "$command" = replace-node ] && [ -z "$second" ]; then
        second=$1
      else
        fail $USAGE "one argument too many: '$1'"
      fi
      ;;
  esac
  shift
done
case $port_base in
  "" | auto) ;;
  *[!0-9]*) fail $USAGE "--port-base takes a number or auto, not '$port_base'" ;;
  *) if [[ ! $port_base =~ ^0*[0-9]{1,5}$ ]] || [ "$port_base" -lt 1024 ] || [ "$port_base" -gt 65000 ]; then fail $USAGE "--port-base must be between 1024 and 65000, not $port_base"; fi ;;
esac
case $signal in KILL | STOP | CONT | TERM) ;; *) fail $USAGE "--signal takes KILL, STOP, CONT or TERM, not '$signal'" ;; esac
case $network in
  "") ;;
  *[!0-9.]* | *.*.*.* | *..*) fail $USAGE "--network takes the first three numbers of an IPv4 address, not '$network'" ;;
  *.*.*) case $port_base in "" | auto) fail $USAGE "--network needs --port-base with a number" ;; esac ;;
  *) fail $USAGE "--network takes the first three numbers of an IPv4 address, not '$network'" ;;
esac
case $timers in "" | lan | wan | test) ;; *) fail $USAGE "--timers takes lan, wan or test, not '$timers'" ;; esac
[[ $wait_s =~ ^[0-9]{1,9}$ ]] || fail $USAGE "--wait takes seconds, not '$wait_s'"
# Shell arithmetic reads a leading zero as octal.
wait_s=$((10#$wait_s))
case $port_base in 0*) port_base=$((10#$port_base)) ;; esac
octet='(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])'
[[ -z $network || $network =~ ^$octet\.$octet\.$octet$ ]] ||
  fail $USAGE "--network takes three numbers from 0 to 255 without leading zeros, not '$network'"
if [[ $groups =~ ^[0-9]+$ ]]; then
  if [[ ! $groups =~ ^[1-9][0-9]?$ ]] || [ "$groups" -gt 26 ]; then fail $USAGE "--groups takes a number from 1 to 26, not $groups"; fi
  groups=$(printf 'broker-%s\n' {a..z} | sed -n "1,${groups}p" | paste -sd,)
fi
[[ $hosts =~ ^[A-Za-z0-9.%-]*$ ]] || fail $USAGE "--hosts takes a host name, in which % stands for the node's number, not '$hosts'"
[[ -z $groups || $groups =~ ^[A-Za-z0-9_-]+(,[A-Za-z0-9_-]+)*$ ]] || fail $USAGE "--groups takes names separated by commas, not '$groups'"
[ -z "$(tr , '\n' <<<"$groups" | sort | uniq -d)" ] || fail $USAGE "--groups names a group twice: '$groups'"
[ -n "$dir" ] || fail $USAGE "--dir must not be empty"
for pair in ${sets[@]+"${sets[@]}"}; do
  [[ $pair == ?*=* ]] || fail $USAGE "--set takes KEY=VALUE, not '$pair'"
done
if $allow_plaintext && ! $secure && ! $enforce; then fail $USAGE "--allow-plaintext needs --secure or --enforce"; fi
for option in $given; do
  case $command:$option in
    kill:--signal | status:--json | demo:--json | demo:--hold | down:--purge | logs:-f | logs:--follow | secure:--enforce) ;;
    *:--signal | *:--json | *:--hold | *:--purge | *:-f | *:--follow | *:--enforce | demo:--secure | demo:--set | demo:--pair | demo:--rocketmq-defaults | demo:--groups | demo:--hosts | demo:--network | demo:--enter)
      fail $USAGE "$command does not take $option (deploy/cluster.sh --help)" ;;
    prepare:--wait | status:--wait | kill:--wait | logs:--wait | endpoints:--wait | down:--wait | demo:--wait | renew-certificates:--wait)
      say "warning: --wait has no effect on $command" >&2 ;;
  esac
done

case $command in
  kill | start | restart | add-node | replace-node) if [ -z "$node" ]; then fail $USAGE "$command needs a node: $NAME_NODES $BROKER_NODES"; fi ;;
  add-gateway | secure) [ "$wait_s" -gt 0 ] || fail $USAGE "$command cannot do without waiting" ;;
  add-group | remove-group)
    [[ $node =~ ^[A-Za-z0-9_-]{1,64}$ ]] || fail $USAGE "$command needs a name of 1 to 64 letters, digits, - and _, not '$node'"
    [ "$wait_s" -gt 0 ] || fail $USAGE "$command cannot do without waiting"
    ;;
  demo) file=$node ;;
  logs) ;;
  *) if [ -n "$node" ]; then fail $USAGE "$command takes no argument, got '$node'"; fi ;;
esac
case $command in
  prepare) command_prepare ;;
  up) command_up ;;
  down) command_down ;;
  status) command_status ;;
  kill) command_kill "$node" ;;
  start) command_start "$node" ;;
  restart) command_restart "$node" ;;
  rolling-restart) command_rolling_restart ;;
  add-node) command_add_node "$node" ;;
  replace-node) command_replace_node "$node" "$second" ;;
  add-group) command_add_group "$node" ;;
  remove-group) command_remove_group "$node" ;;
  add-gateway) command_add_gateway "$node" ;;
  secure) command_secure ;;
  renew-certificates) command_renew_certificates ;;
  logs) command_logs "$node" ;;
  endpoints) command_endpoints ;;
  demo) command_demo ;;
  -h | --help | help) usage ;;
  *) fail $USAGE "unknown command '$command' (deploy/cluster.sh --help)" ;;
esac
exit $DONE
