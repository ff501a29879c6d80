# shellcheck shell=bash
# The steps of package-lost-cluster.sh, which package-steps.sh runs inside a container.

in_repository() { tidewater backup "$@" --repo /mnt/backups --key-file backup.key; }
backed_up_clusters() { in_repository list -o jsonl | grep -o '"cluster":"[^"]*"' | sort -u | wc -l; }

fill_database() { await query 'CREATE TABLE orders AS SELECT generate_series(1, 100000) AS id'; }

protect_cluster() {
  (umask 077 && head -c 32 /dev/urandom | base64 >backup.key)
  tidewater volume create pg/obsolete --size 8MiB
  tidewater volume set pg/data --weight 200
  tidewater quota set pg/ --size 100GiB
  tidewater policy create standard --prefix pg/ --repo /mnt/backups --key-file backup.key
  await prints '^planned +volume +pg/data' in_repository restore --all --dry-run
  await prints '^planned +volume +pg/obsolete' in_repository restore --all --dry-run
  await tidewater volume delete pg/obsolete --yes
  await prints 'pg/obsolete +was deleted' in_repository restore --all --dry-run
  await tidewater health
}

# Runs a section of the packaged guide. The old cluster has only just died, so the restore needs --force.
follow_recovery() {
  sed -n "/^## $1\$/,/^## /s/^# //p" /usr/share/doc/tidewater/docs/guides/lost-cluster.md >commands
  [ -s commands ]
  await tidewater health
  sed -i '/--dry-run/!s/ restore --all/& --yes --force/' commands
  bash -xe commands
}

check_restored_cluster() {
  await prints '^5000050000$' query 'SELECT sum(id) FROM orders'
  [ "$(tidewater volume list -o name)" = pg/data ]
  prints 'weight 200' tidewater volume show pg/data
  prints '^pg/ ' tidewater quota list
  await prints '^2$' backed_up_clusters
  await query 'INSERT INTO orders VALUES (0)'
  in_repository restore --all
  prints '^100001$' query 'SELECT count(*) FROM orders'
  await tidewater health
}
