# Sourced by the test scripts: a cluster of a test's own, the clients' topics and groups, and clients that run on it.
# Needs `bin`, `here` and `clients`. Gives a folder `work`, the cluster in `dir`, `nodes` (its client ports), `names`, and:
#   up OPTION...               starts the cluster, makes the topics and groups of the clients
#   leaders                    prints "GROUP NODE" for every broker group
#   within SECONDS COMMAND...  repeats the command until it succeeds
#   authority                  a certificate of an authority of the test's own for all nodes: authority.pem, node.pem, node.key
#   run_client NAME ENDPOINT WHAT FILE    runs a client's program beside everything else; WHAT: cells or failover. With TLS
#                              what uses it by itself (Java, Go, which check no certificate), or all with TLS=1
#   hold_senders               keeps the failover programs sending beyond COMPAT_SECONDS
#   release_senders FILE       lets them end, once each has had sends acknowledged after this call
#   wait_for_clients           until all of them have ended, whatever their outcome
# COMPAT_LAYOUT is `names` (default: three broker groups, nodes known by host name) or `ip` (one group, IP addresses).
# COMPAT_SECURE=1: a secure cluster. Each client is a user that may use only its own topics and groups, and all but Rust use TLS.
# The clients print stack traces of their own about every call that meets a dead node; they are shown when something fails.
# shellcheck source=tests/timing/timers.sh
. "$here/../timing/timers.sh"
cluster=$here/../../deploy/cluster.sh
work=$(mktemp -d)
dir=$work/cluster
export COMPAT_HOLD=$work/hold
running=()
forwarders=()
layout=${COMPAT_LAYOUT:-names}
case $layout in
  names) layout_options=(--groups 3 --hosts "${host_pattern:-localhost}") ;;
  ip) layout_options=(--groups 1) ;;
  *) echo "error: COMPAT_LAYOUT must be names or ip, not '$layout'" >&2; exit 2 ;;
esac
secure=${COMPAT_SECURE:-0}
case $secure in
  0) ;;
  1) layout_options+=(--secure); if [[ " ${clients[*]} " == *" rust "* ]]; then layout_options+=(--allow-plaintext); fi ;;
  *) echo "error: COMPAT_SECURE must be 0 or 1, not '$secure'" >&2; exit 2 ;;
esac
unset MQADMIN_ACCESS_KEY MQADMIN_SECRET_KEY MQADMIN_TLS MQADMIN_TLS_CA COMPAT_ACCESS_KEY COMPAT_SECRET_KEY

finish() {
  local status=$?
  rm -f "$COMPAT_HOLD"
  [ ${#forwarders[@]} -eq 0 ] || kill "${forwarders[@]}" 2>/dev/null || true
  "$cluster" down --dir "$dir" >/dev/null 2>&1 || true
  if [ $status -eq 0 ]; then
    rm -rf "$work"
  else
    tail -n 5 "$work"/*.log >&2 2>/dev/null || true
    echo "kept: $work" >&2
  fi
}
trap finish EXIT

install_clients() { for client in "${clients[@]}"; do "$here/run.sh" "$client" --install >/dev/null; done; }

up() {
  local endpoints pattern
  "$cluster" up --dir "$dir" --bin "$bin" --timers "${timers:-test}" "${layout_options[@]}" "$@" >"$work/up.log" || { cat "$work/up.log"; exit 1; }
  endpoints=$("$cluster" endpoints --dir "$dir")
  IFS=, read -ra nodes <<<"$(sed -n 's/^CLIENTS=//p' <<<"$endpoints")"
  names=$(sed -n 's/^NAMES=//p' <<<"$endpoints")
  if [ "$secure" = 1 ]; then create_users; fi
  # Only the rows of the clients that run.
  pattern=$(IFS='|'; echo "^compat-(${clients[*]})-")
  # Priority orders messages within a broker group only.
  create topic topics "$pattern" '\tPRIORITY\t'
  create topic topics "$pattern.*\tPRIORITY\t" '^$' --broker-group broker-a
  "$bin/mqadmin" --namesrv "$names" topic create --namespace compat --topic compat-node-namespace >/dev/null
  # The groups of send_async and push are created on first use.
  create group groups "$pattern" '^compat-[a-z]*-(send-async|push)\t'
  wait_for_clients
}

create_users() {
  local client own admin=("$bin/mqadmin" --namesrv "$names")
  # shellcheck source=/dev/null
  . "$dir/security/admin.env"
  unset NAMESRV_ADDR
  cp "$MQADMIN_TLS_CA" "$work/authority.pem"
  secret=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
  for client in "${clients[@]}"; do
    own="compat-$client-*"
    printf %s "$secret" | "${admin[@]}" createUser -u "$client" --password-file -
    "${admin[@]}" createAcl -s "User:$client" -r "Topic:$own,Topic:compat%$own" -a Pub,Sub -d Allow
    "${admin[@]}" createAcl -s "User:$client" -r "Group:$own,Group:compat%$own,Topic:%DLQ%$own" -a Sub -d Allow
  done >"$work/users.log"
  "${admin[@]}" topic create --topic compat-forbidden >/dev/null
  # The documented time until every broker knows a change.
  sleep 5 &
  running+=($!)
}

# create topic|group TABLE INCLUDE EXCLUDE OPTION...: creates the rows that match one pattern and not the other
create() {
  awk -v wanted="$3" -v except="$4" 'NR == 1 || ($0 ~ wanted && $0 !~ except)' "$here/$2.tsv" >"$work/rows.tsv"
  "$bin/mqadmin" --namesrv "$names" "$1" create --from "$work/rows.tsv" "${@:5}" >>"$work/$2.log"
}

leaders() {
  { "$bin/mqadmin" --namesrv "$names" status --json 2>/dev/null || true; } |
    python3 -c 'import json, sys; [print(group["name"], group["leader"]) for group in json.load(sys.stdin)["broker_groups"]]' 2>/dev/null || true
}

within() {
  local end=$((SECONDS + $1))
  until "${@:2}"; do
    [ $SECONDS -lt $end ] || { echo "error: not within $1 s: ${*:2}" >&2; return 1; }
    sleep 0.1
  done
}

# Where the client's network is: a command that its program is run by.
in_client() { "$@"; }

authority() {
  local new=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes)
  openssl req -x509 "${new[@]}" -days 2 -subj "/CN=compat authority" -keyout "$work/authority.key" -out "$work/authority.pem" 2>/dev/null
  openssl req -new "${new[@]}" -subj "/CN=compat node" -keyout "$work/node.key" -out "$work/node.csr" 2>/dev/null
  openssl x509 -req -in "$work/node.csr" -CA "$work/authority.pem" -CAkey "$work/authority.key" -CAcreateserial -days 2 \
    -extfile <(echo "subjectAltName=IP:127.0.0.1,DNS:localhost") -out "$work/node.pem" 2>/dev/null
}

# client_program NAME ENDPOINT WHAT
client_program() {
  local tls=${TLS:-0} user=""
  case $1:$secure in java:* | go:* | python:1 | node:1) tls=1 ;; esac
  if [ "$secure" = 1 ]; then user=$1; fi
  COMPAT_ACCESS_KEY=$user COMPAT_SECRET_KEY=${user:+$secret} COMPAT_TLS=$tls GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=$work/authority.pem \
    in_client "$here/run.sh" "$@"
}

run_client() {
  client_program "$1" "$2" "$3" >"$work/$4-$1.jsonl" 2>"$work/$4-$1.log" &
  running+=($!)
}

# acknowledged FILE CLIENT: prints the number of acknowledged sends
acknowledged() { grep -sc confirmed "$work/$1-$2.jsonl" || true; }

# has_sent FILE CLIENT COUNT
has_sent() { [[ $(acknowledged "$1" "$2") -ge $3 ]]; }

hold_senders() { touch "$COMPAT_HOLD"; }

release_senders() {
  local client
  # More than the eight that can be in flight.
  for client in "${clients[@]}"; do within 90 has_sent "$1" "$client" $(($(acknowledged "$1" "$client") + 16)); done
  rm "$COMPAT_HOLD"
}

wait_for_clients() {
  local pid
  for pid in "${running[@]}"; do wait "$pid" || true; done
  running=()
}
