# shellcheck shell=bash
# The steps of package-postgresql.sh, which package-steps.sh runs inside a container.

export PGPASSWORD=secret
query() { psql -h 127.0.0.1 -p 6432 -U postgres -Atc "$1"; }
program_pids() { systemctl show -P MainPID tidewater-{agent,redirector}@pg; }
has_standby() { prints '^standbys +node[0-9]$' tidewater program show pg; }

# Debian has none of the packages that the RPM requires.
install_rpm() { rpm --install --nodeps /shared/rpm/*.rpm; }

set_up_beside_firewalld() {
  systemd-run --unit=firewalld sleep infinity
  tidewater setup >setup.out 2>setup.err
  grep 'firewall-cmd --permanent --add-port=7400/tcp' setup.err
  systemctl stop firewalld
}

join_plainly() {
  tidewater join <<<"$1" 2>join.err
  not grep firewall join.err
}

# Runs the commands of a section of the packaged guide, and writes its definition to pg.toml.
follow_guide() {
  local section command version
  version=$(ls /usr/lib/postgresql)
  section=$(sed -n "/^## $1\$/,/^## /{s|postgresql/15|postgresql/$version|g;p}" /usr/share/doc/tidewater/docs/guides/postgresql.md)
  sed -n '/^\x60\{3\}toml$/,/^\x60\{3\}$/{//!p}' <<<"$section" >pg.toml
  sed -n 's/^[#$] //p' <<<"$section" >commands
  [ -s commands ]
  while read -r command; do
    # initdb asks for the password twice.
    printf '%s\n' $PGPASSWORD{,} | setsid --wait bash -xec "$command" || await_standby "$command"
  done <commands
}

# A switchover may come before the second agent has reached the storage.
await_standby() { [[ $1 == *switchover* ]] && await bash -c "$1"; }

check_installed_program() {
  local pids
  [ "$(ps -o user:20= -p "$(systemctl show -P MainPID tidewater-redirector@pg)")" = tidewater ]
  [ "$(stat -c '%U %a' /etc/tidewater/{tls/pg/client-key.pem,programs/pg.env} | xargs)" = 'tidewater 600 root 600' ]
  # The redirector renews its certificate from within its sandbox.
  nsenter --target "$(systemctl show -P MainPID tidewater-redirector@pg)" --mount runuser -u tidewater -- test -w /etc/tidewater/tls/pg
  await has_standby
  pids=$(program_pids)
  tidewater program install pg
  [ "$pids" = "$(program_pids)" ]
  check_journal
}

check_program_maintenance() {
  await has_standby
  prints 'active +node2' tidewater program show pg
  tidewater host maintenance start node2 --timeout 1m 2>&1 | grep 'may be stopped'
  await prints 'active +node1' tidewater program show pg
  not tidewater node uncordon node2
  tidewater host maintenance end node2
  # A host of clients needs only the redirector.
  tidewater program install pg --only redirector
  not systemctl is-enabled tidewater-agent@pg
  await prints '^1$' query 'SELECT count(*) FROM orders'
}

remove_database_host() {
  await query 'INSERT INTO orders VALUES (2)'
  await prints "^$1 +down" tidewater host list
  tidewater host remove "$1" --yes
  [ "$(tidewater cert list | grep -cE '^pg .* revoked')" = 1 ]
  tidewater join-token create >token
}

take_database_over() {
  await has_standby
  tidewater program switchover pg --to node1
  await prints '^2$' query 'SELECT max(id) FROM orders'
}

remove_rpm() {
  local pids
  pids=$(program_pids)
  rpm --reinstall --nodeps /shared/rpm/*.rpm
  [ "$pids" = "$(program_pids)" ]
  await has_standby
  tidewater program switchover pg
  rpm --erase tidewater
  not pgrep -a tidewater
  [ -z "$(find /etc/systemd/system -type l -name 'tidewater*')" ]
  grep 10.0.1.4 /etc/tidewater/meta.toml
}
