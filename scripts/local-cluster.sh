# shellcheck shell=bash
# Sourced by the compatibility scripts: runs a loopback cluster in which each process may use a different binary.
# Processes are named meta-N, chunkserver-N and gateway-1. BASE_PORT is the first of 100 free ports.

base_port=${BASE_PORT:-9300}
work=$(mktemp -d)
export_uri=nbd://127.0.0.1:$((base_port + 51))/v
declare -A pid_of
# Keeps a gateway's record of its clients from reaching the next run, which has the same address.
export XDG_STATE_HOME=$work/state
# Optional: other flags for the gateway, and more keys for a chunkserver's device, by process name.
gateway_flags=(--take-over)
declare -A device_keys

clean_up() {
  local status=$?
  [ ${#pid_of[@]} = 0 ] || kill -KILL "${pid_of[@]}" 2>/dev/null || true
  wait 2>/dev/null
  if [ $status = 0 ]; then rm -rf "$work"; else echo "failed; logs are in $work" >&2; fi
}
trap clean_up EXIT

# retry COMMAND...: repeats the command until it succeeds, for up to three minutes.
retry() {
  local deadline=$((SECONDS + 180))
  until "$@" >"$work/retry.log" 2>&1; do
    if ((SECONDS > deadline)); then
      echo "timed out: $*: $(cat "$work/retry.log")" >&2
      return 1
    fi
    sleep 0.3
  done
}

# start BINARY NAME
start() {
  local role=${2%-*} number=${2#*-} flags
  case $role in
    meta) flags=(--id "$number" --data-dir "$work/$2" --listen "127.0.0.1:$((base_port + number))") ;;
    gateway) flags=(--export v --listen "127.0.0.1:$((base_port + 51))" "${gateway_flags[@]}") ;;
    chunkserver)
      printf '%s\n' 'journal = { size = "64MiB" }' \
        'device = [{ name = "d0", path = "d0", tier = "nvme", capacity = "8GiB"'"${device_keys[$2]:-} }]" >"$work/$2.toml"
      flags=(--config "$work/$2.toml" --data-dir "$work/$2" --meta "$TIDEWATER_ENDPOINT" --host "h$number"
        --listen "127.0.0.1:$((base_port + 10 + number))" --shard-listen "127.0.0.1:$((base_port + 30 + number))")
      ;;
  esac
  "$1" "$role" run "${flags[@]}" --metrics-listen 127.0.0.1:0 >>"$work/$2.log" 2>&1 &
  pid_of[$2]=$!
}

# halt SIGNAL NAME
halt() {
  kill "-$1" "${pid_of[$2]}"
  wait "${pid_of[$2]}" 2>/dev/null || [ "$1" = KILL ]
  unset "pid_of[$2]"
}

# create_cluster BINARY META_NODES CHUNKSERVERS VOLUME_FLAG...: also creates the volume `v` and exports it.
create_cluster() {
  local number members=() endpoints=""
  for ((number = 1; number <= $2; number++)); do
    start "$1" "meta-$number"
    members+=(--node "$number=127.0.0.1:$((base_port + number))")
    endpoints+=",127.0.0.1:$((base_port + number))"
  done
  export TIDEWATER_ENDPOINT=${endpoints#,}
  retry "$1" cluster init --segment-size 8MiB "${members[@]}"
  for ((number = 1; number <= $3; number++)); do
    start "$1" "chunkserver-$number"
    retry "$1" node show "s$number"
  done
  retry "$1" health
  "$1" volume create v "${@:4}" >/dev/null
  start "$1" gateway-1
  retry nbdinfo "$export_uri"
}

# The fixture scripts set `old` to the binary of their release, and use these three.
# shellcheck disable=SC2154
tw() { "$old" --yes --timeout 60s "$@" >/dev/null; }
# prints TEXT ARGUMENT...: whether the JSON output of a command contains the text.
prints() { [[ $("$old" -o json "${@:2}") == *"$1"* ]]; }
# volume_io VOLUME COMMAND...
volume_io() { printf '%s\n' "${@:2}" | qemu-io -f raw -d unmap "${export_uri%/*}/$1" >/dev/null; }
