# shellcheck shell=bash
# The scenario of package-test.sh that follows the PostgreSQL guide on hosts with the RPM, and then replaces one of them.

# new_rpm_host CONTAINER HOST_NAME ADDRESS PACKAGES
new_rpm_host() {
  use_container "$1"
  create_container "$4,postgresql,rpm" "$2"
  connect_container "$3/24"
  boot
  step install_rpm
}

# test_postgresql BINARY PACKAGES SCRIPTS_DIRECTORY SHARED_DIRECTORY
test_postgresql() {
  local number token host
  "$3/rpm.sh" "$1" "$4/rpm" 1 >/dev/null
  for number in 1 2 3; do new_rpm_host "db$number" "node$number" "10.0.1.$number" "$2"; done
  on db1 set_up_beside_firewalld
  token=$(inside grep -o 'twjoin1_.*' /root/setup.out)
  for host in db2 db3; do on $host join_plainly "$token"; done
  step await tidewater health

  on db1 follow_guide 'Creating the database'
  on db1 follow_guide 'Defining PostgreSQL'
  for host in db1 db2; do on $host follow_guide 'Starting PostgreSQL'; done
  on db1 follow_guide 'Connecting to PostgreSQL'
  on db1 check_installed_program
  on db1 follow_guide 'Switching PostgreSQL over'
  on db3 check_program_maintenance

  use_container db1
  kill_container
  on db2 remove_database_host node1
  token=$(inside cat /root/token)
  new_rpm_host db4 node1 10.0.1.4 "$2"
  step join_plainly "$token"
  step follow_guide 'Starting PostgreSQL'
  step take_database_over
  step remove_rpm
  for host in db2 db3 db4; do
    use_container $host
    shut_down
  done
}
