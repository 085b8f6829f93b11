# shellcheck shell=bash disable=SC2154 # the options and the cluster's state are variables of cluster.sh
# Sourced by cluster.sh: certificates, the first administrator, and the steps from a plaintext to a secure cluster.
#
# SECURITY is the stage in the settings files, named after `node_tls.mode`: empty, permissive, preferred or required.
# DIR/NODE/stage is the stage that the node was last started with. Nodes one stage apart work together.
# PLAINTEXT is true if `tls.mode` stays permissive in the last stage.

# The caller's credentials may not exist in this cluster, and the servers must not inherit a secret.
unset MQADMIN_ACCESS_KEY MQADMIN_SECRET_KEY MQADMIN_TLS MQADMIN_TLS_CA

# True once every node accepts mutual TLS.
mutual_tls() { [[ $SECURITY == preferred || $SECURITY == required ]]; }

# Runs mqadmin with a node's identity, which does not depend on any user.
as_node() {
  local files=$dir/security/${NAME_NODES%% *} identity=()
  if mutual_tls; then identity=(--tls-ca "$dir/security/ca.pem" --node-certificate "$files.pem" --node-key "$files.key"); fi
  "$BIN/mqadmin" ${identity[@]+"${identity[@]}"} "$@"
}

require_security_support() {
  "$BIN/mqadmin" createCa --help >/dev/null 2>&1 ||
    fail "$FAILED" "$BIN/mqadmin is missing or too old to secure a cluster; name a newer one with --bin"
}

# Creates the CA and the administrator's secret, unless they exist. admin.pending holds the secret until the user does.
create_secrets() (
  local files=$dir/security
  mkdir -p "$files"
  [ -f "$files/ca.pem" ] || "$BIN/mqadmin" createCa --dir "$files" >/dev/null
  [ ! -f "$files/admin.env" ] || return 0
  umask 077
  od -An -N20 -tx1 /dev/urandom | tr -d ' \n' >"$files/admin.pending"
  printf 'export MQADMIN_ACCESS_KEY=admin\nexport MQADMIN_SECRET_KEY=%s\nexport MQADMIN_TLS_CA=%q\n' \
    "$(<"$files/admin.pending")" "$files/ca.pem" >"$files/admin.tmp"
  mv "$files/admin.tmp" "$files/admin.env"
)

# Writes the current name servers into admin.env.
export_name_servers() {
  [ -f "$dir/security/admin.env" ] || return 0
  # shellcheck disable=SC2086 # a list of words
  sed -i -e "1i export NAMESRV_ADDR=$(joined , api $NAME_NODES)" -e '/^export NAMESRV_ADDR=/d' "$dir/security/admin.env"
}

# issue_certificate NODE: creates or replaces it
issue_certificate() {
  local name names=()
  for name in $(printf '%s\n' "$(host "$1")" "$(listen_ip "$1")" localhost 127.0.0.1 | sort -u); do names+=(--host "$name"); done
  "$BIN/mqadmin" createCertificate --dir "$dir/security" --node "$1" "${names[@]}" --force >/dev/null
}

# Prints a node's tables for the current stage, and issues its certificate if it has none.
security_settings() {
  local files=$dir/security/$1 tls=permissive auth=off
  case $SECURITY in
    "") return 0 ;;
    preferred) auth=permissive ;;
    required) auth=required; $PLAINTEXT || tls=required ;;
  esac
  [[ -f $files.pem && -f $files.key ]] || issue_certificate "$1"
  printf '[tls]\nmode = "%s"\ncertificate = "%s"\nkey = "%s"\n\n' "$tls" "$files.pem" "$files.key"
  printf '[node_tls]\nmode = "%s"\nca = "%s"\ncertificate = "%s"\nkey = "%s"\n\n' \
    "$SECURITY" "$dir/security/ca.pem" "$files.pem" "$files.key"
  printf '[auth]\nmode = "%s"\n\n' "$auth"
}

# Creates the first administrator if that is still to do, and waits until every node accepts it.
create_administrator() {
  local pending=$dir/security/admin.pending
  if [ ! -f "$pending" ] || ! mutual_tls; then return 0; fi
  admin_until createUser -u admin -t Super --password-file "$pending" >/dev/null
  # Brokers fetch the users every second. Asking earlier would put a denial into their logs.
  sleep 1.2
  # Without a stage, mqadmin does not act as a node.
  MQADMIN_ACCESS_KEY=admin MQADMIN_SECRET_KEY=$(<"$pending") MQADMIN_TLS_CA=$dir/security/ca.pem SECURITY="" admin_until status >/dev/null
  rm "$pending"
}

explain_security() {
  mutual_tls || return 0
  if [ -f "$dir/security/admin.pending" ]; then
    printf 'The user admin is created by: deploy/cluster.sh up --dir %q\n' "$dir"
  fi
  cat <<TEXT

Give clients the CA $dir/security/ca.pem for TLS, and a user. To create one, as the user admin:
  . $(printf %q "$dir/security/admin.env")
  $(printf %q "$BIN/mqadmin") createUser -u app --password-file FILE
  $(printf %q "$BIN/mqadmin") createAcl -s User:app -r Topic:orders,Group:billing -a Pub,Sub -d Allow
TEXT
}

# Prints those of the nodes that do not run with the current stage.
behind() {
  local node
  for node in "$@"; do [ "$(cat "$dir/$node/stage" 2>/dev/null)" = "$SECURITY" ] || printf '%s ' "$node"; done
}

# enter_stage STAGE: writes its settings and restarts the nodes that do not have them yet
# shellcheck disable=SC2086 # the lists of nodes are words
enter_stage() {
  local node
  SECURITY=$1
  say "node_tls.mode = $SECURITY"
  keep
  for node in $(resolve all); do
    {
      awk '/^[ \t]*\[/ { drop = /^[ \t]*\[(tls|node_tls|auth)\]/ } !drop { print; last = $0 } END { if (last != "") print "" }' "$dir/$node/config.toml"
      security_settings "$node"
    } >"$dir/$node/config.tmp"
    mv "$dir/$node/config.tmp" "$dir/$node/config.toml"
  done
  # An interrupted run may have left a node stopping or stopped.
  for node in $(resolve all); do
    if [ -f "$dir/$node/stopping" ]; then stop_nodes "$node"; fi
    launch "$node" || exit "$FAILED"
  done
  rolling_restart n "$(behind $NAME_NODES)"
  rolling_restart b "$(behind $BROKER_NODES)"
  if [ -n "$(behind $GATEWAY_NODES)" ]; then start_gateway; fi
  # The next stage needs every node, also one that was only started above.
  await_healthy $NAME_NODES $BROKER_NODES
}

# Raising the level rules out a rollback, so that is left to the operator.
require_user_support() {
  local level
  level=$(mqadmin feature-level show | awk -F '  +' 'NR == 2 { print $3 }') ||
    fail "$UNAVAILABLE" "the cluster is not healthy; see: deploy/cluster.sh status --dir $dir"
  [[ $level != [1-5] ]] ||
    fail "$FAILED" "users need feature level 6, but the name servers are at $level: upgrade, then run 'mqadmin feature-level raise'"
}

command_secure() {
  local pair
  load
  require_security_support
  for pair in ${BROKER_SETS[@]+"${BROKER_SETS[@]}"}; do
    [[ ! $pair =~ ^(tls|node_tls|auth)[.=] ]] || fail "$USAGE" "the cluster was created with --set $pair, which overrides what secure sets"
  done
  if $enforce; then
    if ! mutual_tls || [ -f "$dir/security/admin.pending" ]; then
      fail "$USAGE" "--enforce would lock out every client: run secure without it first, then give the clients credentials and TLS"
    fi
    if $allow_plaintext; then PLAINTEXT=true; fi
    enter_stage required
  else
    [ -n "$SECURITY" ] || require_user_support
    create_secrets
    mutual_tls || enter_stage permissive
    if [ "$SECURITY" = required ]; then enter_stage required; else enter_stage preferred; fi
    create_administrator
    explain_security
  fi
  if [ "$SECURITY" = required ]; then
    say "Every request now needs a user's credentials or a node's certificate."
  else
    say "Requests without TLS or permission are still served. When the nodes' logs show no more denials (target audit), run:"
    printf '  deploy/cluster.sh secure --enforce --dir %q\n' "$dir"
  fi
}

command_renew_certificates() {
  local node
  load
  [ -n "$SECURITY" ] || fail "$FAILED" "the cluster in $dir has no certificates; deploy/cluster.sh secure creates them"
  for node in $(resolve all); do
    issue_certificate "$node"
    say "$node: renewed $dir/security/$node.pem"
  done
}
