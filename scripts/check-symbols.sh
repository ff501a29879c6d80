#!/usr/bin/env bash
# Fails if a staged package needs a library or a symbol version that Red Hat Enterprise Linux 9 lacks.
#
#   scripts/check-symbols.sh PROGRAM [BUNDLED_LIBRARY...]
set -euo pipefail

: "${1:?program}"
system_libraries=' ld-linux-x86-64.so.2 libc.so.6 libm.so.6 libdl.so.2 libpthread.so.0 librt.so.1 libgcc_s.so.1 libstdc++.so.6 '
declare -A newest=([GLIBC]=2.34 [GLIBCXX]=3.4.29 [CXXABI]=1.3.13 [GCC]=7.0.0)
bundled=" $(for file in "${@:2}"; do printf '%s ' "${file##*/}"; done)"

# Prints `LIBRARY` for each needed library, and `LIBRARY VERSION` for each needed symbol version.
needs() {
  objdump -p "$1" | awk '
    $1 == "NEEDED" { print $2 }
    $1 == "required" && $2 == "from" { library = $3; sub(/:$/, "", library) }
    library && $1 ~ /^0x/ { print library, $4 }'
}

is_available() {
  local library=$1 family=${2%%_*} version=${2#*_}
  [[ $bundled != *" $library "* ]] || return 0
  [[ $system_libraries == *" $library "* ]] || return 1
  [ -n "$family" ] || return 0
  printf '%s\n' "$version" "${newest[$family]:-}" | sort --check=quiet --version-sort
}

status=0
for file; do
  needed=$(needs "$file")
  while read -r library version; do
    if [ -z "$library" ] || is_available "$library" "$version"; then continue; fi
    echo "error: ${file##*/} needs $library${version:+ $version}, which Red Hat 9 lacks" >&2
    [ -z "$version" ] || objdump -T "$file" | awk -v version="($version)" 'index($0, version) { print "  " $NF }' >&2
    status=1
  done <<<"$needed"
done
[ $status = 0 ] || echo "build on Debian 12, with conda-forge's RocksDB; see docs/guides/install.md" >&2
exit $status
