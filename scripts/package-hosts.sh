# shellcheck shell=bash
# The scenario of package-test.sh that follows the deploy guide on three hosts, with blank disks. It replaces a disk, and then the first host.

# on CONTAINER STEP [ARGUMENT...]
on() {
  use_container "$1"
  step "${@:2}"
}

# new_host CONTAINER HOST_NAME ADDRESS PACKAGES
new_host() {
  use_container "$1"
  create_container "$4" "$2"
  connect_container "$3/24"
  boot
  step install_host
}

# test_hosts PACKAGES
test_hosts() {
  local number began token host disk first
  for number in 1 2 3; do new_host "node$number" "node$number" "10.0.0.$number" "$1"; done

  began=$SECONDS
  new_disk
  on node1 create_cluster "$disk"
  token=$(inside grep -o 'twjoin1_.*' /root/setup.out)
  new_disk
  first=$disk
  new_disk
  on node2 join_cluster "$token" "$first" "$disk"
  new_disk
  on node3 join_cluster "$token" "$disk"
  echo "three hosts with TLS took three commands and $((SECONDS - began)) s"

  for host in node{1,2,3}; do on "$host" check_host; done
  on node1 check_first_host
  on node2 mount_volume
  on node2 start_backups
  new_disk
  on node2 replace_disk "$disk"
  new_disk
  on node3 add_disk "$disk"

  # The first host is the hardest to lose: it has the CA, and the token names only its address.
  use_container node1
  kill_container
  on node2 remove_host node1
  token=$(inside cat /root/token)
  new_host replacement node1 10.0.0.4 "$1"
  new_disk
  step join_cluster "$token" "$disk"
  step check_host

  use_container node2
  shut_down
  boot
  step check_host
  step check_volume
  step check_backups

  use_container node3
  inside systemctl stop tidewater-{meta,chunkserver}
  on node2 remove_host node3
  token=$(inside cat /root/token)
  on node3 rejoin_as_witness "$token"
  for host in node2 node3 replacement; do
    use_container "$host"
    shut_down
  done
}
