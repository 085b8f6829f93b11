#!/bin/sh
# Installs the unpacked release that contains this script:  [DESTDIR=DIR] ./install.sh [PREFIX]     default: /usr/local
# As root and without DESTDIR, it also creates the user raftmq, /etc/raftmq and /var/lib/raftmq. It starts no service.
set -eu

fail() { echo "error: $*" >&2; exit 2; }

[ $# -le 1 ] || fail "usage: install.sh [PREFIX]"
prefix=${1:-/usr/local}
# The prefix is written into the systemd units.
case $prefix in
  [!/]* | *[!A-Za-z0-9/._+-]*) fail "the prefix '$prefix' must be an absolute path of letters, digits and . _ + -" ;;
esac
prefix=${prefix%/}
case ${DESTDIR:-/} in
  /*) target=${DESTDIR:-}$prefix ;;
  *) target=$PWD/$DESTDIR$prefix ;;
esac
cd "$(dirname "$0")"
[ -x bin/mqbroker ] || fail "$PWD is not an unpacked release; in a checkout, use 'make install'"
[ "$(pwd -P)" != "$(realpath -m "$target/")" ] || fail "the release is already in $target; unpack it elsewhere"

umask 022
# `install` replaces a file instead of overwriting it, which would crash a running server.
find bin lib share -type f | while read -r file; do
  if [ -x "$file" ]; then mode=755; else mode=644; fi
  install -D -m $mode "$file" "$target/$file"
done
sed -i -E "s#^(Exec[A-Za-z]+=)/usr/(bin|lib)/#\1$prefix/\2/#; s#^Documentation=file:/usr/#Documentation=file:$prefix/#" \
  "$target"/lib/systemd/system/raftmq-*.service
if [ -z "${DESTDIR:-}" ] && [ "$(id -u)" -eq 0 ]; then "$target/lib/raftmq/prepare-host"; fi
echo "installed RaftMQ in $target"
