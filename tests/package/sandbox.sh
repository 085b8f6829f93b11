# shellcheck shell=bash
# Sourced first by a test, as root. Restarts it in its own mount, network and PID namespaces, where changes to /usr, /etc and /var
# go to memory and only loopback exists. Sets $work to a directory that vanishes with the test, as do all its processes.

fail() { echo "error: $*" >&2; exit 1; }

if [ -z "${RAFTMQ_SANDBOX:-}" ]; then
  [ "$(id -u)" -eq 0 ] || fail "$0 needs root to create namespaces"
  work=$(mktemp -d)
  trap 'rmdir "$work"' EXIT
  RAFTMQ_SANDBOX=$work unshare --mount --net --pid --fork --kill-child --mount-proc bash "$0" "$@"
  exit
fi
[ $$ -eq 1 ] || fail "RAFTMQ_SANDBOX is set outside the sandbox"

work=$RAFTMQ_SANDBOX
export PATH=$PATH:/usr/sbin:/sbin
mount -t tmpfs -o mode=755 tmpfs "$work"
for dir in usr etc var; do
  mkdir -p "$work/overlay/$dir"/{upper,work}
  mount -t overlay overlay -o "lowerdir=/$dir,upperdir=$work/overlay/$dir/upper,workdir=$work/overlay/$dir/work" "/$dir"
done
# Hides the machine's systemd from the maintainer scripts.
mount -t tmpfs tmpfs /run
ip link set lo up
