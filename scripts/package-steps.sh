#!/usr/bin/env bash
# The steps of package-test.sh, which runs them inside its container. They follow the guides.
#
#   package-steps.sh single|roles|hosts|postgresql|cluster|proxmox STEP [ARGUMENT]
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR

fail() {
  echo "error: $*" >&2
  exit 1
}
[ "$0" = /shared/package-steps.sh ] || fail "this script reconfigures its machine; run make test-package instead"

layout=$1
shift
cd /root
export DEBIAN_FRONTEND=noninteractive
etc=/etc/tidewater
instance=$(systemd-escape prod/disk-01)
if [ "$layout" = single ]; then
  services=(tidewater)
  replicas=3
  uri() { echo "nbd://127.0.0.1/$1"; }
elif [ "$layout" = roles ]; then
  # In the order of an upgrade.
  services=(tidewater-{meta,chunkserver,gateway,console,backup-schedule,agent@web,redirector@web})
  replicas=1
  uri() { echo "nbd+unix:///$1?socket=/run/tidewater/nbd.sock"; }
  tidewater() { TIDEWATER_TLS_DIR=/root/admin command tidewater "$@"; }
fi

await() {
  local deadline=$((SECONDS + 120))
  until "$@" &>await.log; do
    ((SECONDS < deadline)) || fail "timed out waiting for: $*: $(<await.log)"
    sleep 0.5
  done
}
not() { if "$@"; then fail "unexpected success: $*"; fi; }
prints() { "${@:2}" | tee -a /dev/stderr | grep -E -- "$1" >/dev/null; }
get() { timeout 10 busybox wget -qO- "http://127.0.0.1:$1"; }
create_volume() { await tidewater volume create "$1" --size "$2" --replicas "$replicas"; }
# Writes a new file to the mount without syncing it, and keeps a reference outside.
write_file() {
  local name=$SRANDOM
  head -c "$1" /dev/urandom | tee "expected/$name" >"/srv/db/expected/$name"
}

set_up() {
  apt-get install -y /shared/"$1"/*.deb
  not pgrep -a tidewater
  useradd --system --groups tidewater-nbd qemu
  mkdir expected /srv/db
  local options=_netdev,nofail,noatime,format
  if [ "$layout" = single ]; then
    install -D -m 0644 /dev/stdin /etc/systemd/system/tidewater.service.d/override.conf \
      <<<$'[Service]\nEnvironment=TIDEWATER_NBD_GROUP=tidewater-nbd'
    systemctl enable --now tidewater
  else
    set_up_servers
    options+=,config=$etc/db.env
  fi
  create_volume prod/db-01 256MiB
  create_volume prod/disk-01 1MiB
  create_volume manual 128MiB
  create_volume guest 1MiB
  if [ "$layout" = roles ]; then set_up_clients; fi
  echo "prod/db-01 /srv/db tidewater $options 0 0" >>/etc/fstab
  systemctl daemon-reload
  # The release leaves the server of a manual mount in the login session.
  if [ "$1" = old ]; then systemctl start /srv/db; else mount /srv/db; fi
  mkdir /srv/db/expected
  write_file 4M
}

issue() {
  command tidewater cert issue "$@" --ca ca --out "$etc/tls/$1"
  chown -R tidewater "$etc/tls/$1"
}
join_as() { tidewater join-token create "$@" --ca ca | grep ^twjoin | command tidewater join; }

set_up_servers() {
  command tidewater cert init --ca ca
  command tidewater cert issue alice --ca ca --role admin --out admin
  issue server --role server --host 127.0.0.1
  sed -i 's/^shards = .*/shards = 1/' $etc/chunkserver.toml
  printf '[journal]\nsize = "64MiB"\n' >>$etc/chunkserver.toml
  systemctl enable --now tidewater-{meta,chunkserver}
  await tidewater cluster init --node 1=127.0.0.1:7400
  await prints ' up ' tidewater node list
  join_as console --role viewer
  join_as db --role program --volume prod/db-01
}

set_up_clients() {
  issue backup --role program --volume 'prod/*'
  install -d -o tidewater /mnt/{timer,schedule}
  echo TIDEWATER_BACKUP_REPO=/mnt/timer >>$etc/backup.env
  install -D /dev/stdin $etc/backup/prod/disk-01.env <<<'BACKUP_RETENTION="--keep-last 1"'
  install -D -m 0644 /dev/stdin /etc/systemd/system/tidewater-backup@.timer.d/override.conf <<<$'[Timer]\nRandomizedDelaySec=0'
  cat >>$etc/backup-schedule.env <<END
TIDEWATER_BACKUP_REPO=/mnt/schedule
SCHEDULE_OPTIONS="--every 10s --prefix prod/disk-"
END

  issue web --role program --volume 'web/*'
  create_volume web/data 64MiB
  tidewater volume mount web/data /srv/web --format
  echo hello >/srv/web/index.html
  tidewater volume unmount /srv/web
  printf '%s\n' 'name = "web"' 'volumes = ["web/data"]' 'tcp = ["http"]' >web.toml
  tidewater program apply web.toml
  cat >$etc/programs/web.env <<END
TIDEWATER_ENDPOINT=127.0.0.1:7400
TIDEWATER_TLS_DIR=$etc/tls/web
AGENT_OPTIONS=--mount web/data=/srv/web --tcp http=127.0.0.1:8080 --check 'test -e /srv/web/index.html' -- busybox httpd -f -p 8080 -h /srv/web
REDIRECTOR_OPTIONS=--tcp http=127.0.0.1:80
END
  systemctl enable --now "${services[@]}" "tidewater-backup@$instance.timer"
}

# The gateway's clients need only its group.
nbd_copy() { setpriv --reuid qemu --regid qemu --init-groups nbdcopy "$@"; }
matches_disk() { nbd_copy "$(uri "$1")" - | cmp - disk.raw; }
write_disk() { nbd_copy --flush - "$(uri prod/disk-01)" <disk.raw; }
restores_disk() {
  local name=restored-$SRANDOM
  tidewater backup restore prod/disk-01 $name --repo "$1" && matches_disk $name
}
# The command cannot find the data and is killed, so the unit has to copy it.
resumes_disk() {
  local name=live-$SRANDOM repository unit command
  repository=/mnt/$name
  unit=tidewater-restore@$(systemd-escape $name)
  tidewater backup create prod/disk-01 --repo "$repository"
  mv "$repository/objects" hidden-objects
  mkdir "$repository/objects"
  printf '%s\n' "TIDEWATER_BACKUP_REPO=$repository" TIDEWATER_TLS_DIR=/root/admin >$etc/restore.env
  # The wrapper function would run in a subshell, which the signal would kill instead.
  env TIDEWATER_TLS_DIR=/root/admin tidewater backup restore --live prod/disk-01 $name --repo "$repository" &
  command=$!
  await tidewater volume show $name
  kill -KILL $command
  mv -T hidden-objects "$repository/objects"
  systemctl start "$unit"
  matches_disk $name
  await prints 'is fully restored' journalctl --unit="$unit"
  await prints ^inactive systemctl show -P ActiveState "$unit"
}
# Takes a new target through the unit's whole life. The portal refuses an empty login with the opcode 0x23, "#".
serves_iscsi() {
  [ -e $etc/tls/iscsi ] || issue iscsi --role program --iscsi-target '*' --volume 'san/*'
  echo 'ISCSI_OPTIONS="--listen 127.0.0.1"' >>$etc/iscsi.env
  local name=t$SRANDOM
  create_volume san/$name 1MiB
  tidewater iscsi create $name san/$name
  systemctl start tidewater-iscsi
  await prints 'phase +serving' tidewater iscsi show $name
  tidewater iscsi allow $name iqn.2000-01.test:package
  exec 3<>/dev/tcp/127.0.0.1/3260
  { printf '\x43\x81' && head -c 46 /dev/zero; } >&3
  [ "$(timeout 60 head -c 1 <&3)" = '#' ]
  exec 3<&-
  systemctl stop tidewater-iscsi
  tidewater iscsi delete $name --yes
}
backups() { tidewater backup list --repo /mnt/timer -o name; }
has_only_new_backup() { backups >backups.new && [ "$(wc -l <backups.new)" = 1 ] && ! grep -Ff backups.new backups.old; }
miss_backup() { touch -d '2 days ago' "/var/lib/systemd/timers/stamp-tidewater-backup@$instance.timer"; }

# Each check sees new data on the disk, so that an earlier backup cannot pass it.
check_units() {
  local unit
  head -c 1M /dev/urandom >disk.raw
  await write_disk
  # In reverse order, the timer precedes the backup, which precedes the prune.
  for unit in $(dpkg -L tidewater | sed -n 's|.*/systemd/system/||p' | sort -r); do
    case $layout:$unit in
      single:tidewater.service)
        await matches_disk prod/disk-01
        await prints prod/db-01 get 7480/api/volumes
        ;;
      single:* | roles:tidewater.service) ;;
      *:tidewater-meta.service) await prints leader tidewater cluster members ;;
      *:tidewater-chunkserver.service) await prints ' up ' tidewater node list ;;
      *:tidewater-gateway.service)
        systemctl reload "$unit"
        await matches_disk prod/disk-01
        ;;
      *:tidewater-disk-health.timer) systemctl is-active "$unit" ;;
      *:tidewater-disk-health.service) await prints Finished journalctl -b -u "$unit" ;;
      *:tidewater-console.service) await prints prod/db-01 get 7480/api/volumes ;;
      *:tidewater-agent@.service) await prints 'active +node1' tidewater program show web ;;
      *:tidewater-redirector@.service) await prints hello get 80/ ;;
      *:tidewater-iscsi.service) serves_iscsi ;;
      *:tidewater-backup-schedule.service) await restores_disk /mnt/schedule ;;
      *:tidewater-restore@.service) resumes_disk ;;
      *:tidewater-backup@.timer)
        systemctl is-active "tidewater-backup@$instance.timer"
        await prints ^inactive systemctl show -P ActiveState "tidewater-backup@$instance"
        await prints ^inactive systemctl show -P ActiveState "tidewater-backup-prune@$instance"
        # The first backup creates the repository.
        backups >backups.old || true
        miss_backup
        systemctl restart "tidewater-backup@$instance.timer"
        ;;
      # A prune spares a backup that is being restored, so the restore comes last.
      *:tidewater-backup@.service) await has_only_new_backup ;;
      *:tidewater-backup-prune@.service) await restores_disk /mnt/timer ;;
      *) fail "no check covers the unit $unit" ;;
    esac
  done
  for unit in "${services[@]}"; do systemctl is-active "$unit"; done
  check_journal
}

# Restart= would otherwise hide a crash, and a shutdown continues after a stop timeout.
check_journal() {
  journalctl _PID=1 | grep -E 'tidewater|srv-db|\.scope' >journal.log
  not grep -E 'Failed with result|Failed unmounting|timed out|Killing process|ordering cycle|Scheduled restart' journal.log
}

# Stands in for libvirt with one guest. The guest starts once at boot, and writes its cache only when it shuts down.
start_guest() {
  head -c 1M /dev/urandom >guest.cache
  echo "<domain><devices>$(tidewater vm disk guest --libvirt 9.2)</devices></domain>" >guest.xml
  cat >/etc/systemd/system/libvirtd.service <<END
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c '[ $layout = single ] || /etc/libvirt/hooks/qemu.d/tidewater guest prepare begin - </root/guest.xml'
ExecStart=nbdcopy $(uri guest) /root/guest.booted
ExecStop=sleep 3
ExecStop=nbdcopy --flush /root/guest.cache $(uri guest)
[Install]
WantedBy=multi-user.target
END
  systemctl enable --now libvirtd
}

prepare_reboot() {
  start_guest
  if [ "$layout" = roles ]; then
    miss_backup
    # The unmount delays the servers, which would hide a gateway that is not ordered after them.
    prints tidewater-chunkserver systemctl show -P After tidewater-gateway
  fi
  # An application that is slow to stop, and then writes without syncing.
  head -c 1M /dev/urandom >expected/last
  systemd-run --remain-after-exit --property=RequiresMountsFor=/srv/db \
    --property='ExecStop=sh -c "sleep 2; cp /root/expected/last /srv/db/expected/"' true
  # Like a client on another machine, this one stays connected throughout the shutdown.
  systemd-run --property=DefaultDependencies=no qemu-io -f raw -c 'read 0 4k' -c 'sleep 600000' "$(uri prod/disk-01)"
  await prints prod/disk-01 tidewater attach list
  write_file 32M
  tidewater volume mount manual /srv/manual --format
  head -c 32M /dev/urandom | tee manual.raw >/srv/manual/file
}

check_reboot() {
  check_journal
  await systemctl is-active libvirtd
  cmp guest.cache guest.booted
  await systemctl is-active srv-db.mount
  diff -r expected /srv/db/expected
  tidewater volume mount manual /srv/manual
  cmp manual.raw /srv/manual/file
  tidewater volume unmount /srv/manual
  await matches_disk prod/disk-01
  not runuser -u nobody -- nbdinfo --size "$(uri prod/disk-01)"
}

upgrade() {
  local service pids writer
  tidewater cluster backup meta.backup
  # An upgrade must keep edited files, whereas dpkg replaces the others with their new versions.
  echo '# edited' | tee -a $etc/{chunkserver.toml,*.env}
  sha256sum $etc/{chunkserver.toml,*.env} >conffiles
  pids=$(systemctl show -P MainPID "${services[@]}")
  (until [ -e upgraded ]; do
    write_file 4K
    sync -f /srv/db
    sleep 0.2
  done) &
  writer=$!

  apt-get install -y -o Dpkg::Options::=--force-confold /shared/new/*.deb
  sha256sum --check conffiles
  [ "$pids" = "$(systemctl show -P MainPID "${services[@]}")" ]
  not tidewater cluster upgrade finalize
  for service in "${services[@]}"; do
    systemctl restart "$service"
    await matches_disk prod/disk-01
  done
  tidewater volume device restart --all
  find /proc/[0-9]*/exe -lname '*tidewater (deleted)' >outdated 2>/dev/null || true
  not grep . outdated
  await prints '^ready$' tidewater cluster upgrade status -o name
  tidewater cluster upgrade finalize
  await prints '^finalized$' tidewater cluster upgrade status -o name
  touch upgraded
  wait $writer
}

not_attached() { [ -z "$(tidewater attach list "$1" -o name)" ]; }

remove() {
  # A refused removal must leave the mount working.
  not apt-get remove -y tidewater
  write_file 4K
  umount /srv/db
  systemctl disable --now libvirtd
  systemd-run --unit=guest stdbuf -oL qemu-io -f raw -c 'read 0 4k' -c 'sleep 600000' "$(uri manual)"
  await prints 'read 4096' journalctl --unit=guest
  not apt-get remove -y tidewater
  systemctl stop guest
  await not_attached manual
  apt-get remove -y tidewater
  not pgrep -a tidewater
  [ -z "$(find /etc/systemd/system -type l -name 'tidewater*')" ]
  [ -z "$(systemctl list-units --all --state=loaded --type=service,timer --no-legend 'tidewater*')" ]

  apt-get install -y /shared/new/*.deb
  systemctl start "${services[@]}" srv-db.mount
  diff -r expected /srv/db/expected
  systemctl stop srv-db.mount
  apt-get purge -y tidewater
  [ ! -e $etc/meta.toml ]
  [ -n "$(find /var/lib/tidewater -type f)" ]
  check_journal
}

# The remaining steps belong to package-hosts.sh. They use no variable or flag to find the cluster.

install_host() { apt-get install -y /shared/new/*.deb; }

# create_cluster DISK, and join_cluster TOKEN DISK...
create_cluster() { tidewater setup "${@/#/--disk=}" >setup.out; }
join_cluster() {
  local token=$1
  shift
  # The wrong user must not use up the host's name.
  not runuser -u nobody -- tidewater join <<<"$token"
  tidewater join "${@/#/--disk=}" <<<"$token"
}

device_directories() { sed -n 's/^path = "\(.*\)"$/\1/p' $etc/chunkserver.toml; }
has_devices() { [ "$(tidewater device list -o name | wc -l)" = "$1" ]; }

add_disk() {
  local before
  before=$(tidewater device list -o name | wc -l)
  tidewater device add "$1"
  systemctl restart tidewater-chunkserver
  await has_devices $((before + 1))
  check_host
}

# The disk dies while it holds all of this host's chunks.
replace_disk() {
  local old
  old=$(dirname "$(device_directories | tail -n 1)")
  await tidewater device drain node2 d0 --wait
  write_file 32M
  sync -f /srv/db
  not tidewater device add "$1" --replace d1
  xfs_io -x -c shutdown "$old"
  tidewater device add "$1" --replace d1
  systemctl restart tidewater-chunkserver
  tidewater device drain node2 d0 --cancel
  await prints ' d2 ' tidewater device list
  [ -z "$(find /etc/systemd/system -name "$(systemd-escape --path "$old")*")" ]
  check_host
}

check_host() {
  local directory
  await tidewater health
  [ "$(tidewater cluster members -o jsonl | grep -c '"voter":true')" = 3 ]
  [ "$(tidewater host list -o name | sort | xargs)" = 'node1 node2 node3' ]
  for directory in $(device_directories); do
    [ "$(stat -c '%U %a' "$directory")" = 'tidewater 700' ]
    [ -s "$directory/slots" ]
    prints '^xfs .*noatime' findmnt -n -o FSTYPE,OPTIONS "$(dirname "$directory")"
  done
  [ -d "$(device_directories | head -n 1)/chunkserver/journal" ]
  # A server renews its certificate from within its sandbox.
  nsenter --target "$(systemctl show -P MainPID tidewater-meta)" --mount runuser -u tidewater -- test -w $etc/tls/server
  not runuser -u tidewater -- cat $etc/tls/host-admin/client-key.pem
  check_journal
}

check_first_host() {
  local pids
  tidewater volume create prod/db-01 --size 256MiB
  await prints prod/db-01 get 7480/api/volumes
  pids=$(systemctl show -P MainPID tidewater-{meta,chunkserver,console})
  prints "$(grep ^cluster setup.out)" tidewater setup
  [ "$pids" = "$(systemctl show -P MainPID tidewater-{meta,chunkserver,console})" ]
  systemd-run tidewater console run --listen 127.0.0.1:7481
  await prints prod/db-01 get 7481/api/volumes
}

mount_volume() {
  not tidewater setup
  systemctl enable --now tidewater-{console,gateway}
  mkdir expected /srv/db
  echo 'prod/db-01 /srv/db tidewater _netdev,nofail,format 0 0' >>/etc/fstab
  systemctl daemon-reload
  mount /srv/db
  mkdir /srv/db/expected
  write_file 4M
  sync -f /srv/db
}

start_backups() {
  head -c 32 /dev/urandom | base64 >backup.key
  not tidewater policy create standard --prefix prod/ --repo /var/tmp/backups
  # The service takes over a repository that root has created, and root's later backups do not lock it out.
  tidewater backup create prod/db-01 --repo /mnt/backups --key-file backup.key
  tidewater policy create standard --prefix prod/ --repo /mnt/backups --key-file backup.key
  systemctl is-enabled tidewater-backup-schedule
  await has_policy_backup prod/db-01
  write_file 4M
  sync -f /srv/db
  tidewater backup create prod/db-01 --repo /mnt/backups --key-file backup.key
  [ -z "$(find /mnt/backups ! -user tidewater)" ]
}
has_policy_backup() { prints ' standard ' tidewater backup list --volume "$1" --repo /mnt/backups --key-file backup.key; }

check_backups() {
  tidewater volume create prod/later --size 1MiB
  await has_policy_backup prod/later
  await prints . ls /mnt/backups/settings
}

remove_host() {
  write_file 4M
  sync -f /srv/db
  await prints "^$1 +down" tidewater host list
  tidewater host remove "$1" --yes
  tidewater join-token create >token
}

# A host that has started afresh becomes a witness, and must not run its earlier chunkserver again.
rejoin_as_witness() {
  systemctl stop tidewater-{meta,chunkserver}
  rm -r /var/lib/tidewater /srv/tidewater/*/tidewater $etc/tls/* $etc/*.json
  tidewater join --witness --name small <<<"$1"
  not systemctl is-enabled tidewater-chunkserver
}

check_volume() {
  await systemctl is-active srv-db.mount
  diff -r expected /srv/db/expected
  await prints prod/db-01 get 7480/api/volumes
  tidewater volume create disk --size 1MiB
  await nbdinfo 'nbd+unix:///disk?socket=/run/tidewater/nbd.sock'
}

# shellcheck source=scripts/package-postgresql-steps.sh
. /shared/package-postgresql-steps.sh
# shellcheck source=scripts/package-lost-cluster-steps.sh
. /shared/package-lost-cluster-steps.sh
# shellcheck source=scripts/package-proxmox-steps.sh
. /shared/package-proxmox-steps.sh

"$@"
