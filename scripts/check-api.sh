#!/usr/bin/env bash
# Checks that code written for a release still compiles against the crates of this checkout.
#
#   scripts/check-api.sh [COMMIT]
#
# Without COMMIT, each release but the first is checked in turn. Each crate of the release becomes a user of the
# current crates: its library, binaries, tests and examples are type-checked. The only errors allowed come from new
# fields and variants, where docs/reference/compatibility.md permits them.
#
# scripts/api/check.py compares every signature. This check adds what signatures omit, such as type inference and
# whether a future is `Send`.
set -euo pipefail

if [ $# = 0 ]; then
  for release in 5b81c25 ace16241 3f1e868b ed793d38; do "$0" $release; done
  exit
fi
commit=$1
root=$(cd "$(dirname "$0")/.." && pwd)
cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git -C "$root" archive "$commit" | tar -x -C "$work"
cd "$work"

# Turns the released crate in directory $1 into a package without a library that depends on its successor. No
# released target then depends on another, so an error in one does not hide the errors of the rest.
convert() {
  local package
  package=$(sed -nE '0,/^name = /s/^name = "(.*)"/\1/p' "$1/Cargo.toml")
  sed -i -e "0,/^name = .*/s//name = \"released-$package\"\nautolib = false\nbuild = false/" \
    -e '/^\[lints\]/,/^$/d' -e '/^\[lib\]/,/^$/d' \
    -e "/^\[dependencies\]/a $package = { path = \"$root/$1\" }" "$1/Cargo.toml"
  # A library with generated code cannot be checked without its build script.
  [ -e "$1/build.rs" ] || printf '\n[[example]]\nname = "lib"\npath = "src/lib.rs"\ncrate-type = ["lib"]\n' >>"$1/Cargo.toml"
}

members=$(sed -n 's/^members = //p' Cargo.toml | tr -d '[]",')
# A procedural macro exports nothing to users of the libraries.
sed -i '/^members = /s|"cli/commit", ||' Cargo.toml
for member in ${members/cli\/commit/}; do convert "$member"; done
# The current profiles and lock file let the check share a build directory with other builds.
sed -i -e "s|path = \"|&$root/|" -e '/path = /s/, version = "[^"]*"//' -e '/^\[profile/,$d' Cargo.toml
sed -n '/^\[profile/,$p' "$root/Cargo.toml" >>Cargo.toml
cp "$root/Cargo.lock" .

status=0
cargo check --workspace --bins --tests --examples --keep-going --quiet --color never --message-format short \
  2>cargo.log || status=$?
# A match without the new variants, a pattern without the new fields, and an initializer without them.
additions='error\[E(0004|0027|0063)\]'
errors=$(grep -E '(^|: )error(\[|:)' cargo.log | grep -v '^error: could not compile .released-' | sort -u || true)
if breaks=$(printf %s "$errors" | grep -vE "^[^/].*: $additions"); then
  printf 'code written for %s no longer compiles:\n%s\n' "$commit" "$breaks" >&2
  exit 1
elif [ $status != 0 ] && [ -z "$errors" ]; then
  grep -v ': warning: ' cargo.log >&2
  exit 1
fi
echo "PASS: the code of $commit compiles," \
  "except for $(printf %s "$errors" | grep -c . || true) exhaustive uses of types that may grow"
