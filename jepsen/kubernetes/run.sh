#!/usr/bin/env bash
# Runs the Kubernetes tests or the benchmark on a new cluster of three nodes, and removes the cluster.
#
#   run.sh BINARY_DIRECTORY test [TEST...]    a test is a module, a class or a method: test_volumes.Volumes
#   run.sh BINARY_DIRECTORY bench [--quick] [--only MEASUREMENT]
#   run.sh BINARY_DIRECTORY start             install the chart, and leave the cluster running
#
# The tests mostly wait, so without a TEST the modules are shared among KUBERNETES_CLUSTERS clusters, by default two.
# After `start`, run `python3 -m unittest TEST...` in this directory, and finally `scripts/kubernetes.sh down`.
set -euo pipefail

binaries=$(realpath "${1:?directory with tidewater and tidewater-csi}")
action=${2:?test, bench or start}
shift 2
cd "$(dirname "$0")"
scripts=$(realpath ../../scripts)
cluster=$scripts/kubernetes.sh
export PYTHONDONTWRITEBYTECODE=1

pack_postgresql() {
  local root=$1/postgresql installed version
  installed=$(dirname "$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)")")
  version=$(basename "$installed")
  "$scripts/copy-programs.sh" "$root" "$installed/bin" "$installed"/bin/{postgres,initdb,pg_isready}
  "$scripts/copy-programs.sh" "$root" /usr/bin sh mv rm sync
  ln -s "$installed"/bin/{postgres,initdb,pg_isready} "$root/usr/bin/"
  cp -rL --parents "$installed"/lib/{plpgsql,dict_snowball}.so "/usr/share/postgresql/$version" \
    /usr/share/zoneinfo/UTC "$root"
  echo postgres:x:999:999::/:/bin/sh >"$root/etc/passwd"
  "$scripts/pack-image.sh" "$root" localhost/postgresql:test "$1/postgresql.tar" '["postgres"]'
}

# Each module runs on the first cluster that claims it.
run_unclaimed() {
  local file result=0
  for file in test_*.py; do
    mkdir "$1/$file" 2>/dev/null || continue
    python3 -m unittest --verbose "$file" &>"$1/$file/log" || {
      result=1
      echo "FAILED: $file" >>"$1/failed"
      # The module may have left the release broken.
      python3 -c 'import release; release.destroy(); release.install()' &>>"$1/$file/log" || true
    }
    cat "$1/$file/log"
  done
  return $result
}

if [ "$action" = test ] && [ $# = 0 ]; then
  "$cluster" fetch
  # A build during the tests would starve the clusters.
  python3 -c 'import previous; previous.previous_binaries()'
  claims=$(mktemp -d)
  trap 'rm -r "$claims"' EXIT
  result=0
  seq "${KUBERNETES_CLUSTERS:-2}" | xargs -P 0 -I '{}' \
    env "KUBERNETES_STATE=$("$cluster" state || true){}" ./run.sh "$binaries" share "$claims" || result=1
  [ ! -e "$claims/failed" ] || cat "$claims/failed"
  exit $result
fi

if [ -e "$("$cluster" state)" ]; then
  echo "error: a test cluster exists; remove it with \`KUBERNETES_STATE=$("$cluster" state) scripts/kubernetes.sh down\`" >&2
  exit 1
fi
[ "$action" = start ] || trap '"$cluster" down' EXIT
"$cluster" up 3
state=$("$cluster" state)
# The tests also run the binaries outside pods.
mkdir "$state/bin" "$state/images"
cp "$binaries"/{tidewater,tidewater-csi} "$state/bin/"
"$scripts/image.sh" "$binaries" "$state/images/tidewater.tar" >/dev/null
pack_postgresql "$state/images"
for archive in "$state"/images/*.tar; do "$cluster" import "$archive"; done
rm -r "$state/images"
python3 -c 'import release; release.install()'

case $action in
  test) python3 -m unittest --verbose "$@" ;;
  share) run_unclaimed "$1" ;;
  bench) python3 bench.py "$@" ;;
esac
