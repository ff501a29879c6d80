#!/usr/bin/env bash
# Physical limits of the disk under a directory: limits.fio through fio_table.py.
#   limits.sh DIRECTORY [fio_table.py options]
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
directory=${1:?usage: limits.sh DIRECTORY [fio_table.py options]}
shift
mkdir -p "$directory"
# Written in full first, so that no job meets unwritten extents.
for i in 0 1 2; do
  file=$directory/limit.$i
  [ "$(stat -c %s "$file" 2>/dev/null || echo 0)" = $((2 << 30)) ] ||
    dd if=/dev/zero of="$file" bs=4M count=512 oflag=direct conv=fsync status=none
done
# The options are split as a shell does, and fio takes a colon for the end of a path.
python3 "$here/fio_table.py" --label limits --jobs "$here/limits.fio" \
  --engine-args="--directory=$(printf %q "${directory//:/\\:}")" "$@"
