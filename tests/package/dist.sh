#!/usr/bin/env bash
# Packs the programs, then installs and runs the tarball and both packages without the checkout and the build cache.
#   tests/package/dist.sh BIN_DIR
set -euo pipefail
bin=$(realpath "${1:?usage: tests/package/dist.sh BIN_DIR}")
top=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# The sandbox has no network.
[ -n "${RAFTMQ_SANDBOX:-}" ] || cargo fetch --quiet --locked --target host-tuple --manifest-path "$top/Cargo.toml"
# shellcheck source=tests/package/sandbox.sh
. "$top/tests/package/sandbox.sh"
# shellcheck source=tests/package/round-trip.sh
. "$top/tests/package/round-trip.sh"

from_path() { exec "mq$1" -c "$work/$1.toml"; }

unit_setting() { sed -n "s/^$2=//p" "/usr/lib/systemd/system/raftmq-$1.service"; }

# Runs the unit's command as its user.
from_unit() {
  local command
  read -ra command <<<"$(unit_setting "$1" ExecStart)"
  umask "$(unit_setting "$1" UMask)"
  exec setpriv --reuid "$(unit_setting "$1" User)" --regid "$(unit_setting "$1" Group)" --clear-groups --no-new-privs \
    env --ignore-environment "${command[@]}"
}

# verify_units PREFIX: systemd-analyze exits with 0 on an unknown setting, so its output counts too
verify_units() {
  local problems
  problems=$(systemd-analyze verify "$1"/lib/systemd/system/raftmq-{broker,namesrv,keepalived}.service 2>&1) || fail "$problems"
  [[ $problems != *raftmq* ]] || fail "$problems"
}

# completes PROGRAM PREFIX WORD
completes() {
  local words
  # shellcheck disable=SC2016 # the inner shell expands it
  words=$(bash -c '. "/usr/share/bash-completion/completions/$0"; COMP_WORDS=("$0" "$1") COMP_CWORD=1
    "_$0" "$0" "$1" "$0"; echo "${COMPREPLY[@]}"' "$1" "$2")
  [[ " $words " == *" $3 "* ]] || fail "'$1 $2' completes to '$words'"
}

test_tarball() {
  mkdir "$work/un packed"
  tar -xf "$work"/dist/raftmq-*.tar.gz -C "$work/un packed" --strip-components 1
  write_settings "$work" "$work/data"
  PATH="$work/un packed/bin:$PATH" with_servers from_path round_trip
  mkdir -p "$work/root"
  DESTDIR=$work/root "$work/un packed/install.sh" /opt/raftmq
  grep -q '^ExecStart=/opt/raftmq/bin/mqbroker ' "$work/root/opt/raftmq/lib/systemd/system/raftmq-broker.service"
  "$work/root/opt/raftmq/bin/mqbroker" --version
}

# The unit removes the listed addresses from the host, so a peer must never be among them.
test_virtual_ips() {
  local block listed
  for block in ' {\r\n  192.0.2.9/24 # x\r\n\r\n}\r' ' { 192.0.2.9 dev eth0 }' '\n{\n! x\n192.0.2.9 }' '_excluded{\n192.0.2.9\n}'; do
    printf 'virtual_ipaddress%b\nunicast_peer {\n  192.0.2.1\n}\n' "$block" >"$work/keepalived.conf"
    listed=$("$work/un packed/lib/raftmq/virtual-ips" list "$work/keepalived.conf")
    [ "$listed" = 192.0.2.9 ] || fail "virtual_ipaddress$block lists '$listed'"
  done
}

# The loader checks every symbol version, and with LD_BIND_NOW every symbol.
test_old_glibc() {
  local program
  mkdir "$work/old"
  for program in mqadmin mqbroker mqnamesrv; do
    printf '#!/bin/sh\nLD_BIND_NOW=1 exec %q --library-path %q %q "$@"\n' \
      "$work/glibc/ld-2.17.so" "$work/glibc" "$work/un packed/bin/$program" | install /dev/stdin "$work/old/$program"
  done
  write_settings "$work" "$work/old/data"
  PATH=$work/old:$PATH with_servers from_path round_trip
  [[ $(dpkg-deb --field "$work"/dist/*.deb Depends) == *"libc6 (>= 2.17)"* ]] || fail "the Debian package needs another glibc than 2.17"
  [[ $(rpm --query --requires --package "$work"/dist/*.rpm) == *"glibc >= 2.17"* ]] || fail "the RPM needs another glibc than 2.17"
}

rpm() { command rpm --dbpath "$work/rpmdb" "$@"; }

# The database is empty, so no dependency is resolved.
test_rpm() {
  rpm --install --nodeps "$work"/dist/*.rpm
  rpm --verify --nodeps raftmq
  write_settings /etc/raftmq /var/lib/raftmq
  with_servers from_unit round_trip
  echo "# edited" >>/etc/default/raftmq-broker
  rpm --upgrade --replacepkgs --nodeps "$work"/dist/*.rpm
  grep -q edited /etc/default/raftmq-broker || fail "an upgrade replaced a configuration file"
  rpm --erase raftmq
  if [ -e /usr/bin/mqbroker ] || [ -e /usr/lib/raftmq ]; then fail "the removal left programs behind"; fi
  [ -d /var/lib/raftmq/broker/broker-a ] || fail "the removal deleted the data"
  rm -r /etc/raftmq /var/lib/raftmq
  userdel raftmq
}

test_installed_files() {
  local program server file
  verify_units /usr
  ls /usr/share/raftmq/monitoring/{alerts.yml,dashboard.json}
  completes mqadmin stat status
  completes mqbroker de dev
  completes mqnamesrv du dump
  for program in mqadmin mqbroker mqnamesrv; do
    grep -q "^#compdef $program" "/usr/share/zsh/vendor-completions/_$program"
    grep -q "^complete -c $program" "/usr/share/fish/vendor_completions.d/$program.fish"
  done
  for file in /usr/lib/raftmq/*.so*; do
    file=${file##*/}
    dpkg --listfiles raftmq | grep -x "/usr/share/doc/raftmq/licenses/${file%%.so*}.txt" >/dev/null || fail "$file has no licence"
  done
  mqadmin createCa --dir "$work/pki"
  mqadmin createCertificate --dir "$work/pki" --node node --host h1.example
  cp "$work"/pki/{ca.pem,node.pem,node.key} /etc/raftmq/tls
  for server in broker namesrv; do
    "mq$server" config check -c "/usr/share/raftmq/examples/$server.toml"
    sed -E 's/^#([a-z])/\1/' "/usr/share/raftmq/examples/$server.toml" >"$work/uncommented.toml"
    "mq$server" config check -c "$work/uncommented.toml"
  done
}

test_deb() {
  dpkg --install "$work"/dist/raftmq_*.deb
  ! compgen -G '/etc/raftmq/*.toml' || fail "the package installed settings"
  ! compgen -G '/etc/systemd/system/*.wants/raftmq-*' || fail "the package enabled a service"
  test_installed_files
  write_settings /etc/raftmq /var/lib/raftmq
  with_servers from_unit send_message

  echo "# edited" >>/etc/default/raftmq-broker
  dpkg --install "$work"/dist/raftmq_*.deb
  grep -q edited /etc/default/raftmq-broker || fail "an upgrade replaced a conffile"
  dpkg --purge raftmq
  if [ -e /usr/bin/mqbroker ] || [ -e /usr/lib/raftmq ]; then fail "the purge left programs behind"; fi

  # The data outlives the package, and the tarball takes over.
  "$work/un packed/install.sh"
  hash -r
  verify_units /usr/local
  ln -s /usr/local/lib/systemd/system/raftmq-*.service /usr/lib/systemd/system
  with_servers from_unit receive_message
}

"$top/deploy/package/dist.sh" "$bin" "$work/dist"
cd "$work/dist"
sha256sum --check SHA256SUMS
if [ "$(uname -m)" = x86_64 ]; then
  # shellcheck source=deploy/build-env.sh
  cp -a "$(. "$top/deploy/build-env.sh" && echo "$RAFTMQ_SYSROOT/lib64")" "$work/glibc"
fi
for dir in "$bin" "$top" "${XDG_CACHE_HOME:-$HOME/.cache}/raftmq"; do
  if [ -d "$dir" ]; then mount -t tmpfs tmpfs "$dir"; fi
done
unset LD_LIBRARY_PATH
export MQ_LOG=error
test_tarball
test_virtual_ips
if [ -d "$work/glibc" ]; then test_old_glibc; fi
test_rpm
test_deb
echo "package: the tarball, the RPM and the Debian package passed"
