#!/bin/sh
# link-devices.sh LINK=DIRECTORY... -- COMMAND...: links to directories of the host, and runs the node plugin.
#
# For direct reads, the plugin must find each device at the path that it has in the chunkserver's pod. A hostPath volume
# would keep a drained disk in use. It would also have to create the directory on nodes that lack it, and a chunkserver
# could then start without its disk. The plugin is privileged and has hostPID, so the links give it no further access.
set -eu

while [ "$1" != -- ]; do
  link=${1%%=*}
  directory=${1#*=}
  if ! { mkdir -p "${link%/*}" && ln -sfT "/proc/1/root$directory" "$link"; }; then
    echo "warning: cannot link $link, so reads of $directory go through the chunkserver" >&2
  fi
  shift
done
shift
exec "$@"
