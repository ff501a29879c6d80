# shellcheck shell=bash
# Runs Debian under systemd-nspawn, with a private network. Source this file as root.
# Each container sees $work/shared as /shared. All are removed when the script exits.

cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
mkdir -p "$cache"
work=$(mktemp -d "$cache/container.XXXXXX")
cgroups=()
container=node1
own_suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
# The Debian release of the next container.
suite=$own_suite
# By container: the process id of systemd-nspawn, and the network namespace of a connected one.
declare -A nspawns=() networks=()
switch=
disks=()
trap remove_containers EXIT
mkdir "$work/shared" "$work/dev"

# systemd manages only these two hierarchies. Each subtree is below the caller's cgroup, so its limits still apply.
while IFS=: read -r _ controllers path; do
  case $controllers in
    '') hierarchy=$(findmnt -fn -o TARGET -t cgroup2) || continue ;;
    name=systemd) hierarchy=/sys/fs/cgroup/systemd ;;
    *) continue ;;
  esac
  mkdir "$hierarchy${path%/}/tidewater-container-$$"
  cgroups+=("$_")
done </proc/self/cgroup

# A container has no devtmpfs, so it needs nodes in advance for the loop devices that the kernel will create.
cp -a /dev/fuse /dev/loop-control "$work/dev/"
for minor in $(seq 0 $(($(losetup --all | wc -l) + 31))); do mknod -m 0600 "$work/dev/loop$minor" b 7 "$minor"; done

# Selects the container on which the other functions act.
use_container() { container=$1; }

# create_container PACKAGE,... [HOST_NAME]: replaces the root file system with a new one.
create_container() {
  local image
  image=$("$(dirname "${BASH_SOURCE[0]}")/debian-image.sh" "$1" "$suite")
  rm -rf "$work/root-$container"
  mkdir -m 0755 "$work/root-$container"
  tar -xf "$image" --numeric-owner -C "$work/root-$container"
  echo "${2:-$container}" >"$work/root-$container/etc/hostname"
}

# connect_container ADDRESS/PREFIX: from its next boot, the container can reach the other connected ones, and nothing else.
connect_container() {
  local network=tidewater-$$-$container
  if [ -z "$switch" ]; then
    switch=tidewater-$$
    ip netns add "$switch"
    ip -n "$switch" link add switch up type bridge
  fi
  ip netns add "$network"
  networks[$container]=$network
  ip -n "$switch" link add "$container" up master switch type veth peer name eth0 netns "$network"
  ip -n "$network" address add "$1" dev eth0
  ip -n "$network" link set eth0 up
  ip -n "$network" link set lo up
}

# Creates a blank disk that all containers see, and sets $disk to its path.
new_disk() {
  local image
  image=$(mktemp "$work/disk.XXXXXX")
  truncate -s 4G "$image"
  disk=$(losetup --find --show "$image")
  disks+=("$disk")
}

init_pid() { pgrep --parent "${nspawns[$container]}" '^systemd'; }
join_cgroups() { for group in "${cgroups[@]}"; do echo "$BASHPID" >"$group/$container/$1/cgroup.procs"; done; }

# Runs a command in a scope, like a login session: at shutdown, systemd signals the processes that it leaves behind.
inside() (
  init=$(init_pid) || exit
  join_cgroups payload/init.scope
  exec nsenter --target "$init" --all env -i PATH=/usr/sbin:/usr/bin HOME=/root SYSTEMD_PAGER= \
    systemd-run --quiet --scope --collect "$@" </dev/null
)

boot() {
  local node binds=() deadline=$((SECONDS + 120))
  for node in "$work"/dev/*; do binds+=("--bind=$node:${node#"$work"}"); done
  local nspawn=(systemd-nspawn --private-network)
  local enter=()
  if [ -n "${networks[$container]:-}" ]; then
    nspawn=(systemd-nspawn)
    enter=(nsenter "--net=/run/netns/${networks[$container]}")
  fi
  mkdir -p "${cgroups[@]/%//$container}"
  (
    join_cgroups .
    # The private /run keeps nspawn's state off the host.
    exec setsid "${enter[@]}" unshare --mount sh -c 'mount -t tmpfs run /run && exec "$@"' - \
      "${nspawn[@]}" --boot --directory="$work/root-$container" --register=no --keep-unit --link-journal=no \
      --resolv-conf=off --console=read-only --bind-ro="$work/shared:/shared" "${binds[@]}"
  ) &>"$work/console-$container.log" &
  nspawns[$container]=$!
  until inside true 2>/dev/null; do
    if [ ! -e "/proc/${nspawns[$container]}" ] || ((SECONDS > deadline)); then
      cat "$work/console-$container.log" >&2
      echo "error: the container did not boot" >&2
      return 1
    fi
    sleep 0.2
  done
}

await_exit() { timeout "$1" tail --pid="${nspawns[$container]}" --sleep-interval=0.2 -f /dev/null; }

# nspawn turns SIGTERM into an orderly shutdown.
shut_down() {
  kill "${nspawns[$container]}"
  await_exit 300
  wait "${nspawns[$container]}"
  forget_container
}

# Stops the container as a power cut would.
kill_container() {
  local init
  if init=$(init_pid); then
    # Hold the mount namespace: a mount server that is killed as its last user hangs in the kernel.
    { kill -KILL "$init" && await_exit 60; } 3<"/proc/$init/ns/mnt"
  else
    kill "${nspawns[$container]}" 2>/dev/null && await_exit 60
  fi
  forget_container
}

forget_container() {
  unset "nspawns[$container]"
  find "${cgroups[@]/%//$container}" -type d -delete
}

remove_containers() {
  local network
  set +e
  trap '' INT TERM HUP
  for container in "${!nspawns[@]}"; do kill_container; done
  for disk in "${disks[@]}"; do losetup --detach "$disk"; done
  for network in "${networks[@]}" ${switch:+"$switch"}; do ip netns delete "$network"; done
  for group in "${cgroups[@]}"; do find "$group" -type d -delete; done
  rm -rf --one-file-system "$work"
}
