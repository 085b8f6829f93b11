#!/usr/bin/env bash
# Runs a scenario on hosts in network namespaces:  tests/hosts/run.sh BIN_DIR [deploy | runbooks | recovery | failover LAYOUT [FAULT...]]
# It needs root. See README.md in this directory.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
bin=$(realpath "${1:?usage: tests/hosts/run.sh BIN_DIR [SCENARIO]}")
scenario=${2:-deploy} limit_s=900
case $scenario in
  deploy | runbooks | recovery) ;;
  failover) limit_s=$((600 + $# * 120)) ;;
  *) echo "error: the scenario '$scenario' is not deploy, runbooks, recovery or failover" >&2; exit 2 ;;
esac
[ "$(id -u)" -eq 0 ] || { echo "error: namespaces and overlays need root" >&2; exit 2; }
work=$(mktemp -d)

finish() {
  local status=$?
  rm -rf "$work"/admin/raftmq[_-]*.{deb,rpm,tar} "$work"/h?
  if [ $status -eq 0 ]; then rm -rf "$work"; return; fi
  tail -n 8 "$work"/*.log >&2 || true
  echo "kept: $work" >&2
}
trap finish EXIT

venv=$("$here/../compat/run.sh" python --install)/venv
jars=$("$here/../remoting/java/run.sh" "${JAVA_CLIENT:-5.5.0}" --install)
[[ $scenario =~ runbooks|recovery ]] || javac -Xlint:all,-path,-classfile,-deprecation -Werror -proc:none -cp "$jars/lib/*" -d "$work/java" "$here/Load.java"
# shellcheck source=deploy/build-env.sh
old_glibc=$(. "$here/../../deploy/build-env.sh" && echo "$RAFTMQ_SYSROOT/lib64")
bash "$here/../../deploy/package/dist.sh" --no-compress "$bin" "$work/admin"
echo "packaged after $SECONDS s"
# The scenario is the first process of a PID namespace, so every process and mount ends with it.
timeout --signal KILL "$limit_s" unshare --mount --net --uts --pid --fork --kill-child --mount-proc \
  env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME="$work/admin" WORK="$work" VENV="$venv" OLD_GLIBC="$old_glibc" \
  JAVA="$(command -v java)" LOAD_CLASSPATH="$work/java:$jars/lib/*" MQ_SPEED_BOUNDS="${MQ_SPEED_BOUNDS:-}" bash "$here/$scenario.sh" "${@:3}"
echo "hosts: passed in $SECONDS s"
