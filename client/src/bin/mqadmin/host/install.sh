# shellcheck shell=sh
# The steps of `mqadmin host install` on a host, as root. ssh.rs appends the calls.
set -eu
umask 022
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin

say() { echo "$host: $*"; }
fail() { say "error: $*"; exit 1; }
need() { command -v "$1" >/dev/null || fail "$1 is not installed${2:+; $2}"; }

# begin HOST
begin() {
  host=$1 files=""
  need mqbroker "use --package"
  cd /etc/raftmq
  new=$(mktemp -d "$PWD/.new.XXXXXX")
  trap 'rm -rf "$new"' EXIT
  mkdir "$new/tls"
}

# stage FILE TEXT
stage() {
  printf %s "$2" >"$new/$1"
  files="$files $1"
  case $1 in
    *.key) chmod 600 "$new/$1" && chown raftmq "$new/$1" ;;
    keepalived.conf) check_virtual_ips "$new/$1" ;;
  esac
}

# check_virtual_ips FILE
check_virtual_ips() {
  for program in keepalived curl ip; do need $program "virtual IPs need it"; done
  command -v nft >/dev/null || say "warning: without nftables, Java consumers can pause for 30 s when a virtual IP moves"
  awk '$1 == "interface" { print $2 }' "$1" | while read -r interface; do
    ip link show dev "$interface" >/dev/null 2>&1 ||
      fail "no interface $interface; correct keepalived.conf to one of: $(ip -o link | awk -F '[:@] *' '{ print $2 }' | xargs)"
  done
  virtual_ips=$(dirname "$(readlink -f "$(command -v mqbroker)")")/../lib/raftmq/virtual-ips
  need "$virtual_ips" "use --package"
  wanted=$("$virtual_ips" list "$1") installed=""
  [ -n "$wanted" ] || fail "keepalived.conf lists no virtual IP"
  if [ -e keepalived.conf ]; then installed=$("$virtual_ips" list keepalived.conf); fi
  # keepalived deletes its addresses when it starts.
  for address in $wanted; do
    found=$(ip -o address show to "$address" 2>/dev/null) || fail "the virtual IP '$address' in keepalived.conf is not an IP address"
    [ -z "$found" ] || echo "$installed" | grep -qxF "$address" ||
      fail "the virtual IP $address is an address of this host; choose an unused one"
  done
  # Version 1 has no such test.
  if keepalived --help 2>&1 | grep -q config-test; then
    # The test of version 2.2.7 kills itself when it changes the user.
    sed 's/script_user .*/script_user root/' "$1" >"$1.test"
    keepalived --config-test --use-file "$1.test" || fail "keepalived.conf is invalid"
  fi
}

# check_node SERVER NODE MUST_EXIST: a mistaken host name must not reconfigure another member
check_node() {
  found=$(sed -n "/^\[/q; s/^node *= *[\"']\([^\"']*\).*/\1/p" "$1.toml" 2>/dev/null || true)
  if [ -z "$found" ] && $3; then fail "this machine does not run $2; for a new machine, use --replaces"; fi
  [ "${found:-$2}" = "$2" ] ||
    fail "this machine is configured as $found, not $2; if $found has left its cluster, stop it and delete its data and $PWD/$1.toml"
}

# check_settings SERVER DATA_DIR: checks the staged files, so that a mistake never replaces working ones
check_settings() {
  case $2 in /root/* | /tmp/* | /var/tmp/*) fail "the service cannot see $2; choose a data directory outside /root, /tmp and /var/tmp" ;; esac
  mkdir -p "$new/check"
  cp "$new/$1.toml" "$new/check"
  for file in $files; do sed -i "s|$PWD/$file|$new/$file|" "$new/check/$1.toml"; done
  report=$("mq$1" config check -c "$new/check/$1.toml" 2>&1) || fail "hosts/$host/$1.toml is invalid: $report"
}

# install_files OVERWRITE
install_files() {
  for file in $files; do
    if [ ! -e "$file" ] || cmp -s "$file" "$new/$file"; then continue; fi
    # Another CA suggests another cluster's directory.
    if [ "$file" != tls/ca.pem ] && grep -qsxF "$(sha256sum "$file")" .installed; then continue; fi
    case $file in *.toml | *.conf) diff -u "$file" "$new/$file" || true ;; esac
    $1 || fail "$PWD/$file differs and may have local changes; copy them to hosts/$host/$file, or use --overwrite"
    cp -p "$file" "$file.old"
  done
  for file in $files; do
    if cmp -s "$file" "$new/$file"; then continue; fi
    if [ -e "$file" ]; then say "updated $file"; fi
    (cd "$new" && sha256sum "$file") >>.installed
    mv "$new/$file" "$file"
  done
  # shellcheck disable=SC2086 # the names have no spaces
  sha256sum $files >.installed
}

# allow_data_dir SERVER DATA_DIR
allow_data_dir() {
  if [ "$2" != "/var/lib/raftmq/$1" ]; then
    [ -d "$2" ] || install -d -m 750 -o raftmq -g raftmq "$2"
    mkdir -p "/etc/systemd/system/raftmq-$1.service.d"
    {
      printf '[Unit]\nRequiresMountsFor="%s"\n\n[Service]\nReadWritePaths="%s"\n' "$2" "$2"
      case $2 in /home/*) echo ProtectHome=read-only ;; esac
    } >"/etc/systemd/system/raftmq-$1.service.d/data.conf"
    systemctl daemon-reload
  fi
}

# stop_when_safe SERVER PROBE_ADDRESS
stop_when_safe() {
  systemctl --quiet is-active "raftmq-$1" || return 0
  need curl
  deadline=$(($(date +%s) + 60))
  until
    response=$(curl -gsS --noproxy '*' --max-time 10 "http://$2/restartz" 2>&1 || true)
    echo "$response" | grep -q '"safe":true'
  do
    [ "$(date +%s)" -lt $deadline ] || fail "raftmq-$1 is not safe to restart: $response; to accept an outage, stop it yourself"
    sleep 1
  done
  say "stopping raftmq-$1"
  systemctl stop "raftmq-$1"
}

# start UNIT
start() {
  systemctl --quiet enable "raftmq-$1"
  if systemctl --quiet is-active "raftmq-$1"; then return; fi
  systemctl start "raftmq-$1"
  say "started raftmq-$1"
}
