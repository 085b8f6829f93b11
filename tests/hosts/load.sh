# shellcheck shell=bash
# Sourced by the scenarios: runs Load.java on the administrator's machine.

# start_load FILE: the clients get the JVM options and setters in FILE, a part of the output of `mqadmin init`
start_load() {
  local options
  step "Java clients start"
  mqadmin topic create --topic load --queues 2
  mqadmin group create --group concurrent
  mqadmin group create --group orderly
  LOAD_SECRET=$(mqadmin createUser -u load | sed -n 's/^password: //p')
  export LOAD_SECRET
  mqadmin createAcl -s User:load -r Topic:load,Group:concurrent,Group:orderly -a Pub,Sub -d Allow
  mapfile -t options < <(grep -o -- ' -D[^ ]*' "$1" | cut -c2-)
  cp "$MQADMIN_TLS_CA" ca.pem
  mkfifo /run/load.{in,out}
  setsid "$JAVA" -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx512m "-Duser.home=$WORK/java" "${options[@]}" -cp "$LOAD_CLASSPATH" \
    Load 6 "$(<"$1")" </run/load.in >/run/load.out 2>"$WORK/load.log" &
  load_pid=$!
  exec 7>/run/load.in 8</run/load.out
  check_load start
}

# check_load EVENT [SEND_MS DELIVERY_MS]: nothing is lost, repeated or reordered; with MQ_SPEED_BOUNDS=1, no pause is longer
check_load() {
  local verdict="" sends deliveries failed acknowledged
  echo >&7
  until [[ $verdict == ok || $verdict == error ]]; do
    read -r verdict sends deliveries failed acknowledged <&8 || fail "$1: the Java clients exited"
  done
  [ "$verdict" = ok ] || fail "$1: $sends $deliveries $failed $acknowledged"
  echo "pause    $1: sends $sends ms, deliveries $deliveries ms; $failed sends failed, $acknowledged acknowledged so far"
  if [ "$MQ_SPEED_BOUNDS" = 1 ] && [ $# -gt 1 ] && ((sends > $2 || deliveries > $3)); then fail "$1: the limits are $2 and $3 ms"; fi
}

stop_load() {
  kill "$load_pid"
  exec 7>&- 8<&-
}
