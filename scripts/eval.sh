#!/usr/bin/env bash
# Replays recorded traces and prints the forecast scores, the fleet results and the tiering results as Markdown.
#
#   scripts/eval.sh TIDEWATER_BINARY TRACE_DIRECTORY [--quick]
#
# The directory holds series/ and block/ with *.csv or *.csv.gz. --quick replays only the smallest file of each.
set -euo pipefail

tidewater=${1:?path of the tidewater binary}
traces=${2:?trace directory}
quick=${3:-}
if [ -n "$quick" ] && [ "$quick" != --quick ]; then
  echo "unknown option $quick; the only option is --quick" >&2
  exit 2
fi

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

# replay_all KIND [FLAG...]: replays the traces in one subdirectory, smallest first.
replay_all() {
  local files file name started
  mapfile -t files < <(find -L "$traces/$1" -maxdepth 1 \( -name '*.csv' -o -name '*.csv.gz' \) \
    -printf '%s %p\n' | sort -n | cut -d ' ' -f 2-)
  if [ ${#files[@]} = 0 ]; then
    echo "no traces in $traces/$1; name their directory with: make eval TRACES=DIRECTORY" >&2
    exit 1
  fi
  [ -z "$quick" ] || files=("${files[0]}")
  for file in "${files[@]}"; do
    name=$(basename "$file")
    started=$SECONDS
    printf '### %s\n\n' "${name%%.csv*}"
    "$tidewater" predict replay "$file" "${@:2}" | markdown
    echo
    echo "$name took $((SECONDS - started)) s" >&2
  done
}

replay_all series
if [ -d "$traces/block" ]; then
  replay_all block
  replay_all block --promotion-delay 10s
fi
