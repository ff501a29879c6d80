#!/usr/bin/env bash
# Replays recorded traces and prints the forecast scores, the fleet results and the tiering results as Markdown.
#
#   scripts/eval.sh TIDEWATER_BINARY TRACE_DIRECTORY [--quick]
#   scripts/eval.sh --check TRACE_DIRECTORY
#
# The directory holds series/, block/ and reads/ with *.csv or *.csv.gz. --quick replays only the smallest file of each.
# --check only looks for the traces, so that make can fail before it builds.
set -euo pipefail

tidewater=${1:?path of the tidewater binary}
traces=${2:?trace directory}
quick=${3:-}
if [ -n "$quick" ] && [ "$quick" != --quick ]; then
  echo "unknown option $quick; the only option is --quick" >&2
  exit 2
fi

# list KIND: prints the traces in one subdirectory, smallest first.
list() {
  [ ! -d "$traces/$1" ] || find -L "$traces/$1" -maxdepth 1 \( -name '*.csv' -o -name '*.csv.gz' \) \
    -printf '%s %p\n' | sort -n | cut -d ' ' -f 2-
}

if [ -z "$(list series)$(list block)" ]; then
  cat >&2 <<HELP
error: there are no traces in $traces/series or $traces/block
The public traces are not in the repository. docs/guides/replay.md#public-traces lists their sources.
Convert a download with scripts/convert-trace.sh, or name your own directory: make eval TRACES=DIRECTORY
A synthetic sample needs neither: tidewater predict replay docs/samples/fleet.csv
HELP
  exit 1
fi
[ "$tidewater" != --check ] || exit 0

# Converts aligned tables to Markdown. Cells are separated by two or more spaces.
markdown() {
  awk -F '  +' '
    NF < 2 { print; rows = 0; next }
    {
      row = "|"; rule = "|"
      for (i = 1; i <= NF; i++) { row = row " " (rows ? $i : tolower($i)) " |"; rule = rule " --- |" }
      print row
      if (!rows++) print rule
    }'
}

# replay_all KIND [FLAG...]: replays the traces in one subdirectory.
replay_all() {
  local files file name started suffix=
  [ "${2:-}" != --reads-only ] || suffix=", reads only"
  mapfile -t files < <(list "$1")
  [ -z "$quick" ] || files=("${files[@]:0:1}")
  for file in "${files[@]}"; do
    name=$(basename "$file")
    started=$SECONDS
    printf '### %s%s\n\n' "${name%%.csv*}" "$suffix"
    "$tidewater" predict replay "$file" "${@:2}" | markdown
    echo
    echo "$name took $((SECONDS - started)) s" >&2
  done
}

replay_all series --ablate --proximity
replay_all block
replay_all block --reads-only
replay_all reads
