#!/usr/bin/env bash
# Converts the files of a public trace to one CSV file for `tidewater predict replay`, on standard output.
#
#   scripts/convert-trace.sh FORMAT FILE...
#
# docs/reference/replay.md lists the formats and their sources. A file may be gzipped.
# shellcheck disable=SC2016 # The quoted programs are awk's.
set -euo pipefail

series=timestamp_s,program,metric,value
block=timestamp_us,program,volume,op,offset_bytes,length_bytes

# Shared by all formats. `name` is the file's name, and `before` counts the rows of the earlier files.
common='
  function fail(why) { printf "%s: line %d: %s\n", file, NR, why > "/dev/stderr"; failed = 1; exit 2 }
  function number(text) {
    if (text !~ /^[0-9.]+([eE][-+]?[0-9]+)?$/) fail("expected a number, but found \"" text "\"")
    return text
  }
  function cell(title) {
    if (!(title in column)) fail("the header has no column \"" title "\"")
    return $column[title]
  }
  function sample(time, program, metric, value) { print time "," program "," metric "," number(value) }
  function request(us, volume, is_read, sector, bytes) {
    if (start == "") start = us
    printf "%.0f,%s,%s,%s,%.0f,%.0f\n", us - start, name, volume, is_read ? "R" : "W", sector * 512, bytes
  }
  { sub(/\r$/, "") }
  !NF { next }
  has_header && !rows++ { for (i = 1; i <= NF; i++) column[$i] = i; next }
  { converted++ }
  END { if (!failed && !converted) fail("the file has no data") }
'

format=${1:-}
header=$series separator=, has_header=1
case $format in
  cloudphysics)
    # `ts` is the time of the last request of a half hour, in microseconds.
    program='{
      time = int(number(cell("ts")) / 1.8e9) * 1800; vm = name; sub(/^block_snap_/, "", vm)
      sample(time, vm, "read_ops", cell("read_block_req_count"))
      sample(time, vm, "write_ops", cell("write_block_req_count"))
      sample(time, vm, "read_bytes", cell("read_io_request_size_sum"))
      sample(time, vm, "write_bytes", cell("write_io_request_size_sum"))
      sample(time, vm, "ws_bytes", cell("page_working_set_size"))
    }' ;;
  nab) program='{ sample(cell("timestamp"), name, "value", cell("value")) }' ;;
  bitbrains)
    # Despite its title, the first column is in seconds.
    separator=';[ \t]*'
    program='{ sample(number(cell("Timestamp [ms]")), "bb" name, "cpu_mhz", cell("CPU usage [MHZ]")) }' ;;
  alibaba)
    # The rows have no time. They are five minutes apart, and each file continues the one before.
    program='{
      count = split("cpu_util_percent mem_util_percent net_in net_out disk_io_percent", metrics, " ")
      for (i = 1; i <= count; i++) sample(300 * (before + converted - 1), "alibaba2018", metrics[i], cell(metrics[i]))
    }' ;;
  vscsi)
    # `op` is a SCSI operation code in hexadecimal.
    header=$block
    program='{
      op = tolower(cell("op"))
      if (op !~ /^[028a]?[8a]$/) fail("operation " op " is neither a read nor a write")
      request(number(cell("time")), name, op ~ /8$/, number(cell("lbn")), number(cell("size")))
    }' ;;
  ssdsim)
    # The columns are nanoseconds, device, sector, sectors, and 1 for a read.
    header=$block separator=' ' has_header=0
    program='{ request(number($1) / 1000, name "_" number($2), number($5) == 1, number($3), number($4) * 512) }' ;;
  *)
    echo "usage: $0 cloudphysics|nab|bitbrains|alibaba|vscsi|ssdsim FILE..." >&2
    exit 2 ;;
esac
shift
if [ $# = 0 ] || { [ $# -gt 1 ] && [ "$header" = "$block" ]; }; then
  echo "name the files of a series, or one file of a block trace" >&2
  exit 2
fi

echo "$header"
before=0
for file; do
  name=$(basename -- "$file")
  name=${name%%.*}
  gzip -cdf -- "$file" | FILE=$file awk -F "$separator" -v name="${name//[,\"\\]/_}" -v before="$before" \
    -v has_header="$has_header" 'BEGIN { file = ENVIRON["FILE"] }'"$common$program"
  before=$((before + $(gzip -cdf -- "$file" | grep -c '[^[:space:]]') - has_header))
done
