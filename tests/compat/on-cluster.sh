# Sourced by test.sh and outage-test.sh: a cluster of a test's own, the clients' topics and groups, and clients that run on it.
# Needs `bin`, `here` and `clients`. Gives a folder `work`, the cluster in `dir`, `nodes` (its client ports), `names`, and:
#   up OPTION...               starts the cluster, makes the topics and groups of the clients
#   authority                  a certificate of an authority of the test's own for all nodes: authority.pem, node.pem, node.key
#   run_client NAME ENDPOINT WHAT FILE    runs a client's program beside everything else; WHAT: cells or failover. With TLS
#                              what uses it by itself (Java, Go, which check no certificate), or all with TLS=1
#   wait_for_clients           until all of them have ended, whatever their outcome
# The clients print stack traces of their own about every call that meets a dead node; they are shown when something fails.
cluster=$here/../../deploy/cluster.sh
work=$(mktemp -d)
dir=$work/cluster
running=()

finish() {
  local status=$?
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
  local endpoints pattern table
  "$cluster" up --dir "$dir" --bin "$bin" --timers test "$@" >"$work/up.log" || { cat "$work/up.log"; exit 1; }
  endpoints=$("$cluster" endpoints --dir "$dir")
  IFS=, read -ra nodes <<<"$(sed -n 's/^CLIENTS=//p' <<<"$endpoints")"
  names=$(sed -n 's/^NAMES=//p' <<<"$endpoints")
  # Only the rows of the clients that run.
  pattern=$(IFS='|'; echo "^compat-(${clients[*]})-")
  for table in topics groups; do
    awk -F'\t' -v pattern="$pattern" 'NR == 1 || $1 ~ pattern' "$here/$table.tsv" >"$work/$table.tsv"
    "$bin/mqadmin" --namesrv "$names" "${table%s}" create --from "$work/$table.tsv" >"$work/$table.log"
    echo "$table: $(wc -l <"$work/$table.log") created"
  done
}

# Where the client's network is: a command that its program is run by.
in_client() { "$@"; }

authority() {
  local new=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes)
  openssl req -x509 "${new[@]}" -days 2 -subj "/CN=compat authority" -keyout "$work/authority.key" -out "$work/authority.pem" 2>/dev/null
  openssl req -new "${new[@]}" -subj "/CN=compat node" -keyout "$work/node.key" -out "$work/node.csr" 2>/dev/null
  openssl x509 -req -in "$work/node.csr" -CA "$work/authority.pem" -CAkey "$work/authority.key" -CAcreateserial -days 2 \
    -extfile <(echo "subjectAltName=IP:127.0.0.1") -out "$work/node.pem" 2>/dev/null
}

run_client() {
  local tls=${TLS:-0}
  case $1 in java | go) tls=1 ;; esac
  COMPAT_TLS=$tls GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=$work/authority.pem in_client "$here/run.sh" "$1" "$2" "$3" >"$work/$4-$1.jsonl" 2>"$work/$4-$1.log" &
  running+=($!)
}

wait_for_clients() {
  local pid
  for pid in "${running[@]}"; do wait "$pid" || true; done
  running=()
}
