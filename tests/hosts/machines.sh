# shellcheck shell=bash
# Sourced by scenario.sh: turns its namespaces into the administrator's machine, and creates the hosts h1 to h3.

[ $$ -eq 1 ] || { echo "error: run this through tests/hosts/run.sh, which isolates it" >&2; exit 2; }
HERE=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
readonly NETWORK=192.0.2

# become NAME: gives the current namespaces a host name, private system directories and the stand-ins
become() {
  local dir layer number tool
  hostname "$1"
  ip link set lo up
  for dir in etc usr var; do
    layer=/run/layers/$1/$dir
    mkdir -p "$layer"/{upper,work}
    mount -t overlay overlay -o "lowerdir=/$dir,upperdir=$layer/upper,workdir=$layer/work" "/$dir"
  done
  rm -rf /etc/hosts /etc/resolv.conf /etc/raftmq /var/lib/raftmq
  echo "127.0.0.1 localhost $1.invalid" >/etc/hosts
  echo "$NETWORK.10 admin" >>/etc/hosts
  for number in 1 2 3; do echo "$NETWORK.$number h$number" >>/etc/hosts; done
  echo "nameserver 127.0.0.1" >/etc/resolv.conf
  for tool in "$HERE"/bin/*; do install -m 755 "$tool" /usr/local/bin; done
}

# create_host NUMBER
create_host() {
  local name=h$1 pid
  mkdir "$WORK/$name"
  mkfifo "/run/$name.ready"
  # shellcheck disable=SC2016 # the inner shell expands it
  HERE=$HERE unshare --mount --net --uts bash -ec "NETWORK=$NETWORK; $(declare -f become)"'; become "$0"; echo; exec sleep infinity' \
    "$name" >"/run/$name.ready" &
  pid=$!
  read -r <"/run/$name.ready"
  printf '%s\n%s\n' $pid "$WORK/$name" >"/run/hosts/$name"
  ip link add name "$name" type veth peer name eth0 netns $pid
  ip link set dev "$name" master lan up
  nsenter --target $pid --net sh -ec "ip address add $NETWORK.$1/24 dev eth0; ip link set eth0 up"
}

create_machines() {
  local number
  mount -t tmpfs -o mode=755 tmpfs /run
  mkdir /run/hosts /run/units
  ln -s "$WORK" /run/logs
  ip link add name lan type bridge
  ip address add $NETWORK.10/24 dev lan
  ip link set lan up
  for number in 1 2 3; do create_host $number; done
  become admin
  cd "$WORK/admin" || exit
}
