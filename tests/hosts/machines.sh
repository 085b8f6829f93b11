# shellcheck shell=bash
# Sourced by steps.sh: turns its namespaces into the administrator's machine, and creates the hosts h1 to h5.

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
  for number in 1 2 3 4 5; do echo "$NETWORK.$number h$number" >>/etc/hosts; done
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
  # By default a bridge takes the lowest MAC address of its ports, which changes when one is removed.
  ip link add name lan address 02:00:00:00:00:10 type bridge
  ip address add $NETWORK.10/24 dev lan
  ip link set lan up
  for number in 1 2 3 4 5; do create_host $number; done
  become admin
  cd "$WORK/admin" || exit
}

# The host's link stays up, so nothing tells it or its peers.
disconnect() { ip link set dev "$1" nomaster; }
connect() { ip link set dev "$1" master lan; }

cut_power() {
  disconnect "$1"
  ssh "$1" systemctl kill raftmq-keepalived raftmq-broker raftmq-namesrv
  [ -z "$(ssh "$1" ip address show to $NETWORK.96/28)" ] || fail "$1 keeps a virtual IP without keepalived"
}

# holder_of ADDRESS: prints the hosts that have it
holder_of() {
  local host
  for host in h1 h2 h3 h4 h5; do
    if [[ $(ssh $host ip address) == *" $1/"* ]]; then echo $host; fi
  done
}

# rename_host OLD NEW: the old name no longer resolves
rename_host() {
  local host
  mv "/run/hosts/$1" "/run/hosts/$2"
  sed -i "s/ $1\$/ $2/" /etc/hosts
  # shellcheck disable=SC2029 # the names expand here
  for host in /run/hosts/*; do ssh "${host##*/}" "sed -i 's/ $1\$/ $2/' /etc/hosts"; done
}
