# shellcheck shell=bash
# The scenario of package-test.sh that destroys a cluster with PostgreSQL, and restores it on new hosts by the guide.

# new_cluster PREFIX NETWORK PACKAGES: sets up the containers PREFIX1 to PREFIX3.
new_cluster() {
  local number token
  for number in 1 2 3; do new_host "$1$number" "$1$number" "$2.$number" "$3,postgresql,rpm"; done
  on "${1}1" create_cluster
  token=$(inside grep -o 'twjoin1_.*' /root/setup.out)
  for number in 2 3; do on "$1$number" join_cluster "$token"; done
  step await tidewater health
}

# test_lost_cluster PACKAGES WORK_DIRECTORY
test_lost_cluster() {
  local host
  new_cluster old 10.0.2 "$1"
  on old1 follow_guide 'Creating the database'
  on old1 follow_guide 'Defining PostgreSQL'
  for host in old{1,2}; do on "$host" follow_guide 'Starting PostgreSQL'; done
  on old2 fill_database
  on old1 protect_cluster
  on old1 follow_recovery 'Checking what would come back'
  for host in old{1,2,3}; do
    use_container "$host"
    kill_container
  done

  # Only the repository and its key survive.
  mkdir "$2/kept"
  mv "$2"/root-old1/{mnt/backups,root/backup.key} "$2/kept/"
  rm -rf --one-file-system "$2"/root-old{1,2,3}
  new_cluster new 10.0.3 "$1"
  mv "$2/kept/backups" "$2/root-new1/mnt/"
  mv "$2/kept/backup.key" "$2/root-new1/root/"

  on new1 follow_recovery 'Restoring the cluster'
  on new1 follow_recovery 'Resuming work'
  on new1 check_restored_cluster
  for host in new{1,2,3}; do
    use_container "$host"
    shut_down
  done
}
