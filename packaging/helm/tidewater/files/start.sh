#!/bin/sh
# start.sh COMPONENT OPTION...: runs this node's meta node or chunkserver.
#
# The optional ConfigMap tidewater-recovery has the operator's instructions, under the key COMPONENT.NODE or COMPONENT:
# `hold`, `replace=SERVER`, or further options.
set -euf
component=$1
shift
trap 'exit 0' TERM

# pause REASON: the start-up probe shows the reason in the pod's events.
pause() {
  [ "$1" = "${reason:-}" ] || echo "$1"
  reason=$1
  echo "$reason" >/tmp/waiting
  sleep 1
}

read_instructions() {
  hold='' replace='' options=''
  file=/etc/tidewater/recovery/$component
  words=$(cat "$file.$NODE_NAME" 2>/dev/null || cat "$file" 2>/dev/null || true)
  for word in $words; do
    case $word in
      hold) hold=true ;;
      replace=*) replace=${word#*=} ;;
      *) options="$options $word" ;;
    esac
  done
}

# Prints the chunkserver that last registered from this node, if any.
predecessor() {
  tidewater --timeout 3s -o json node list |
    jq -nr '[input.items[] | select(.topology.host == env.NODE_NAME).id] | max // empty | "s\(.)"' 2>/dev/null
}

while read_instructions; do
  if [ -n "$hold" ]; then
    pause "the ConfigMap tidewater-recovery holds this server"
  elif [ "$component" = meta ] || [ -e /var/lib/tidewater/identity.json ]; then
    break
  elif ! server=$(predecessor); then
    pause "waiting for the meta nodes"
  elif [ -z "$server" ] || [ "$server" = "$replace" ]; then
    break
  else
    pause "the data directory is empty, but $NODE_NAME has the chunkserver $server: mount its disk or correct \
cluster.dataDir, and delete this pod; if the data is lost, set chunkserver.$NODE_NAME to replace=$server in the \
ConfigMap tidewater-recovery"
  fi
done

if [ "$component" = chunkserver ]; then
  settings=/etc/tidewater/config/chunkserver
  [ ! -e "$settings.$NODE_NAME.toml" ] || settings=$settings.$NODE_NAME
  options="--config=$settings.toml $(cat "$settings.options") $options"
fi
rm -f /tmp/waiting
# shellcheck disable=SC2086 # Each word is an option.
exec tidewater "$component" run "$@" $options
