#!/usr/bin/env bash
# Plants each bug of this directory in a copy of the sources, runs the tests that should see it, and says whether
# they did, with seconds for build and tests, and which of those tests failed first. Before that all of these tests
# have to pass on the sources as they are, or a failure would say nothing.
#
#   jepsen/mutants/run.sh            all
#   jepsen/mutants/run.sh NAME ...   some, without .patch
#
# A patch begins with what it breaks, and two lines: `package:` and `tests:`, a filter of cargo-nextest.
# Exit code 1 where a bug was not caught, a patch does not apply or build, or a test fails without any.
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
root="$(cd "$here/../.." && pwd)"
cargo nextest --version >/dev/null || { echo "cargo install --locked cargo-nextest" >&2; exit 1; }

cache="${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}"
# A copy at one place and a target directory of its own, both kept: what the mutants do not touch is built once.
copy="$cache/mutants"
export CARGO_TARGET_DIR="$cache/target-mutants"
mkdir -p "$cache"
exec 9>"$cache/mutants.lock"
flock -n 9 || { echo "mutants are being run already" >&2; exit 1; }
rm -rf "$copy"
mkdir "$copy"
# As new as they come: a change older than the last build would count as built.
tar -C "$root" --exclude=./target --exclude=./.git -cf - . | tar -C "$copy" -xmf -
cd "$copy"

names=("$@")
if [ ${#names[@]} = 0 ]; then
  # Run each package's mutants consecutively: alternating between packages would recompile more crates.
  mapfile -t names < <(cd "$here" && grep '^package: ' -- *.patch | sort -k 2 | sed 's/\.patch:.*//')
fi
field() { sed -n "s/^$1: //p" "$here/$2.patch" | head -n 1; }

# Runs the tests of package $1 that filter $2 selects.
run_tests() {
  # Builds take longer than the tests, so unit tests get no optimisation. Cargo chooses the features of the dependencies
  # by the selected packages, so the fault tests share one selection, and the servers' unit tests another.
  case $1 in
    tidewater-sim) level=1 targets=(--workspace --test simulation) ;;
    tidewater-jepsen) level=1 targets=(--workspace --test jepsen) ;;
    tidewater-client) level=0 targets=(-p tidewater-client --lib --test client) ;;
    *) level=0 targets=(-p tidewater-backup -p tidewater-chunkserver -p tidewater-meta --lib) ;;
  esac
  quick=(--config "profile.dev.package.tidewater-chunkserver.opt-level=$level")
  # Cluster tests start the binary.
  if [ "$1" = tidewater-jepsen ]; then cargo build --locked --bin tidewater "${targets[@]}" "${quick[@]}"; fi &&
    cargo nextest run --locked --color never --max-fail 1:immediate -E "package($1) & ($2)" "${targets[@]}" "${quick[@]}"
} >"$cache/mutants.log" 2>&1
first_result() { grep -m 1 -E '^ +(FAIL|TIMEOUT|SIG[A-Z]+) ' "$cache/mutants.log"; }
first_failure() { first_result | awk '{ print $NF }'; }
first_error() { grep -m 1 -E '^error' "$cache/mutants.log" || tail -n 1 "$cache/mutants.log"; }

for package in $(for name in "${names[@]}"; do field package "$name"; done | sort -u); do
  begun=$SECONDS
  filters="$(for name in "${names[@]}"; do
    if [ "$(field package "$name")" = "$package" ]; then field tests "$name"; fi
  done | sort -u | sed 's/.*/(&)/' | paste -sd '|')"
  run_tests "$package" "$filters" || {
    echo "without a bug, $package: $(first_failure || first_error)"
    exit 1
  }
  printf '%-26s %-10s %4d s  %s\n' 'no bug' passes $((SECONDS - begun)) "$package"
done

caught=0
for name in "${names[@]}"; do
  package="$(field package "$name")"
  begun=$SECONDS
  status=0
  by="$(head -n 1 "$here/$name.patch")"
  git apply "$here/$name.patch" || { printf '%-26s does not apply\n' "$name"; continue; }
  run_tests "$package" "$(field tests "$name")" || status=$?
  git apply -R "$here/$name.patch"
  case $status in
    100)
      # A test that ran out of time or was killed has not detected anything. A panic may abort.
      result=$(first_result | awk '{ print $1 }') || result='no failed test'
      if [[ $result = FAIL || $result = SIGABRT ]]; then
        verdict=caught
        caught=$((caught + 1))
        by="by $(first_failure)"
      else
        verdict='NOT CAUGHT'
        by="$result $(first_failure || true)"
      fi
      ;;
    0) verdict='NOT CAUGHT' ;;
    *) verdict="failed with $status: $(first_error)" ;;
  esac
  printf '%-26s %-10s %4d s  %s\n' "$name" "$verdict" $((SECONDS - begun)) "$by"
done
echo "$caught of ${#names[@]} caught"
[ "$caught" = ${#names[@]} ]
