#!/usr/bin/env bash
# Builds `tidewater` and the given programs with profile-guided optimisation, into TARGET_DIRECTORY/release.
# docs/internals/build.md describes the method.
#
#   scripts/guided-build.sh TARGET_DIRECTORY [PROGRAM...]
set -euo pipefail
cd "$(dirname "$0")/.."

export CARGO_TARGET_DIR=${1:?target directory}
programs=("${@:2}")
profile=$CARGO_TARGET_DIR/tidewater.profdata
counts=$CARGO_TARGET_DIR/counts

# The crates of the data path. The training leaves the meta nodes almost idle, so their code would count as cold.
# The list must include their dependencies within the workspace. An unoptimised dependency changes how a crate is divided
# into codegen units, and the profile then does not match.
guided=(tokio mio rustls io-uring tidewater-{proto,chunkserver,client,backup,mount})
export GUIDED_CRATES=${guided[*]//-/_} RUSTC_WRAPPER=$PWD/scripts/guided-rustc.sh

fail() {
  echo "error: $1. To package the ordinary release build, which is slower, add GUIDED=no to the make command" >&2
  exit 1
}

build() {
  local bins=("${@/#/--bin=}")
  cargo build --release --workspace --exclude tidewater-sim --locked --bin=tidewater "${bins[@]}"
}

# Cargo does not see the wrapper's flags, so it would reuse what the other pass has compiled.
clean() {
  cargo clean --quiet --release --workspace
  cargo clean --quiet --release "${guided[@]/#/--package=}"
}

# The format of the counts changes with LLVM's major version.
find_profdata() {
  local version tool
  version=$(rustc -vV | sed -n 's/^LLVM version: //p')
  for tool in "$(rustc --print target-libdir)/../bin/llvm-profdata" "llvm-profdata-${version%%.*}"; do
    if command -v "$tool"; then return; fi
  done
  tool=$(scripts/conda-package.sh "llvm-tools-$version" "llvm-tools=$version")/bin/llvm-profdata && echo "$tool"
}

is_profile_current() {
  [ -f "$profile" ] && [ "$(cat "$profile.compiler")" = "$(rustc -V)" ] &&
    [ -z "$(find Cargo.{toml,lock} proto chunkserver client -type f -newer "$profile.compiler" -print -quit)" ]
}

train() {
  local profdata as_root=()
  profdata=$(find_profdata) || fail "llvm-profdata is missing; install it with: rustup component add llvm-tools"
  if [ "$(id -u)" != 0 ]; then
    as_root=(sudo --non-interactive)
    "${as_root[@]}" true || fail "the training cluster needs root or passwordless sudo, for its namespaces and loop devices"
  fi

  # Without a profile, the directory holds only instrumented code, which a repeated attempt can reuse.
  if [ -f "$profile" ]; then clean; fi
  rm -rf "$profile" "$counts"
  mkdir -p "$counts"
  rustc -V >"$profile.compiler"
  # The two programs need the flag too, so that they link the code that writes the counts. Other crates need no speed here.
  GUIDED_CRATES+=" tidewater tidewater_bench" GUIDED_FLAG=-Cprofile-generate=$counts UNGUIDED_FLAG=-Copt-level=0 \
    build tidewater-bench
  "${as_root[@]}" "$CARGO_TARGET_DIR/release/tidewater-bench" hosts --rounds 1 --time 2s >/dev/null 9>&- ||
    fail "the training run failed; repeat the command on an idle machine with 10 GiB of free memory"
  clean
  # Without --sparse, a function that never ran would be optimised for size. Repairs and backups use such functions.
  "$profdata" merge --sparse --output "$profile.new" "$counts"
  mv "$profile.new" "$profile"
}

# A concurrent run would mix the two passes, or delete this run's output.
mkdir -p "$CARGO_TARGET_DIR"
exec 9>"$CARGO_TARGET_DIR/lock"
flock 9
is_profile_current || train
GUIDED_FLAG=-Cprofile-use=$profile build "${programs[@]}"
