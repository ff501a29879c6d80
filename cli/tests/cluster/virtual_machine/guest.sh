# shellcheck shell=sh
# The test guest. Each round compares the first 256 KiB of every disk with a mirror in memory, and then changes one
# block in both. The first error or difference ends it, and so does a line on the console.
set +x
trap 'echo "guest exited with $?"' EXIT
(read -r _ </dev/ttyS0 && touch /tmp/stop) &
load() { dd if="$1" of="$2" bs=256k count=1 iflag=direct status=none; }
cd /dev || exit
for disk in vd?; do load "$disk" "/tmp/$disk"; done
echo "found $(md5sum </tmp/vda)"
round=0
while [ ! -e /tmp/stop ]; do
  round=$((round + 1))
  at=$((round * 37 % 64))
  for disk in vd?; do
    load "$disk" /tmp/read
    cmp /tmp/read "/tmp/$disk"
    dd if=/dev/urandom of="/tmp/$disk" bs=4k count=1 seek=$at conv=notrunc status=none
    # After a crash, the disk must match one of the last two sums.
    if [ "$disk" = vda ]; then echo "writing $(md5sum </tmp/vda)"; fi
    dd if="/tmp/$disk" of="$disk" bs=4k count=1 skip=$at seek=$at oflag=direct conv=notrunc,fsync status=none
  done
  read -r sectors </sys/block/vda/size
  echo "round $round, $((sectors / 2048)) MiB"
  sleep 0.2
done
if dmesg | grep 'I/O error'; then false; fi
echo "wrote $(md5sum </tmp/vda)"
