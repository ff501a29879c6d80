#!/usr/bin/env bash
# Installs, reboots, upgrades and removes the Debian package under systemd, in a container. Needs root.
#
#   scripts/package-test.sh NEW_BINARY [SCENARIO...]
#
# A scenario is {fresh,upgrade}-{single,roles}. `single` runs tidewater.service, and `roles` runs all other units.
# The scenario three-hosts sets up a cluster in three containers, and replaces one of them. The scenario proxmox tests
# the plugin's package on Debian 13. The others use this machine's release, or the codename in TIDEWATER_DEBIAN.
# The scenario postgresql follows that guide on three hosts with the RPM.
# The scenario lost-cluster destroys three hosts with PostgreSQL, and restores their backups on three new ones.
set -euo pipefail

release=ad77266c
packages=adduser,procps,e2fsprogs,xfsprogs,libnbd-bin,qemu-utils,busybox
binary=${1:?path of the new tidewater binary}
shift
[ $# -gt 0 ] || set -- {fresh,upgrade}-{single,roles} three-hosts postgresql lost-cluster proxmox
scripts=$(cd "$(dirname "$0")" && pwd)
for scenario in "$@"; do
  if [[ ! $scenario =~ ^((fresh|upgrade)-(single|roles)|three-hosts|postgresql|lost-cluster|proxmox)$ ]]; then
    echo "error: unknown scenario $scenario; use {fresh,upgrade}-{single,roles}, three-hosts, postgresql, lost-cluster or proxmox" >&2
    exit 2
  fi
done
if [ "$(id -u)" != 0 ]; then
  echo "error: the package test needs root" >&2
  exit 1
fi
# shellcheck source=scripts/container.sh
. "$scripts/container.sh"
# shellcheck source=scripts/package-hosts.sh
. "$scripts/package-hosts.sh"
# shellcheck source=scripts/package-lost-cluster.sh
. "$scripts/package-lost-cluster.sh"
# shellcheck source=scripts/package-postgresql.sh
. "$scripts/package-postgresql.sh"
# shellcheck source=scripts/package-proxmox.sh
. "$scripts/package-proxmox.sh"

step() {
  echo "$scenario: $1 on $container (at $SECONDS s)"
  inside timeout 600 /shared/package-steps.sh "${scenario#*-}" "$@" &>"$work/step.log" && return
  tail -n 40 "$work/step.log"
  inside journalctl --output=short-precise >"$cache/package-test.log"
  echo "FAIL: $scenario: $*; the container's journal is in $cache/package-test.log"
  exit 1
}

reboot_and_check() {
  step prepare_reboot
  shut_down
  boot
  step check_reboot
  step check_units
}

cp "$scripts"/package-{,lost-cluster-,postgresql-,proxmox-}steps.sh "$work/shared/"
"$scripts/deb.sh" "$binary" "$work/shared/new" -Znone >/dev/null
if [[ $* = *upgrade* ]]; then
  released=$("$scripts/build-release.sh" $release)
  git -C "$scripts/.." archive --prefix=release/ $release | tar -x -C "$work"
  "$work/release/scripts/deb.sh" "$released" "$work/shared/old" -Znone >/dev/null
fi

for scenario in "$@"; do
  suite=${TIDEWATER_DEBIAN:-$own_suite}
  if [ "$scenario" = proxmox ]; then
    test_proxmox "$binary" $packages
    continue
  elif [ "$scenario" = postgresql ]; then
    test_postgresql "$binary" $packages "$scripts" "$work/shared"
    continue
  elif [ "$scenario" = lost-cluster ]; then
    test_lost_cluster $packages "$work"
    continue
  elif [ "$scenario" = three-hosts ]; then
    test_hosts $packages
    continue
  fi
  use_container node1
  create_container $packages
  boot
  if [[ $scenario = fresh-* ]]; then step set_up new; else step set_up old; fi
  step check_units
  if [[ $scenario = upgrade-* ]]; then step upgrade; fi
  # The first shutdown stops processes that the steps started, and the second stops those that the boot started.
  reboot_and_check
  reboot_and_check
  step remove
  shut_down
done
echo "PASS: $* in $SECONDS s"
