#!/usr/bin/env bash
# Installs a built binary with its C library, manual pages and shell completions.
#
#   scripts/install.sh BINARY PREFIX
#
# A binary that links conda-forge's RocksDB gets a private copy of those libraries in PREFIX/lib/tidewater, so it
# does not depend on the build cache.
set -euo pipefail

binary=${1:?binary}
prefix=${2:?prefix}
root=$(cd "$(dirname "$0")/.." && pwd)
docs=$prefix/share/doc/tidewater

if ! mkdir -p "$prefix/bin" "$docs" 2>/dev/null || [ ! -w "$prefix/bin" ]; then
  echo "cannot write to $prefix: run as root, or use 'make install PREFIX=\$HOME/.local'" >&2
  exit 1
fi

# Prepare the binary beside its destination, so that running servers never see a partial file.
partial=$prefix/bin/.tidewater.partial
install -m 0755 "$binary" "$partial"
strip --strip-debug "$partial"
cache=$(patchelf --print-rpath "$binary")
if [ -n "$cache" ]; then
  while read -r name _ path _; do
    [[ $path == "$cache"/* ]] || continue
    install -D -m 0644 "$path" "$prefix/lib/tidewater/$name"
    strip --strip-debug "$prefix/lib/tidewater/$name"
  done < <(ldd "$binary")
  patchelf --set-rpath "\$ORIGIN/../lib/tidewater" "$partial"
fi
mv "$partial" "$prefix/bin/tidewater"
install -m 0755 "$root/packaging/libvirt/tidewater-qemu" "$prefix/bin/"
install -D -m 0644 -t "$prefix/lib/udev/rules.d" "$root"/packaging/udev/*.rules

"$root/scripts/install-library.sh" "$binary" "$prefix"

mkdir -p "$prefix/sbin"
for helper in mount.tidewater umount.tidewater; do ln -sf ../bin/tidewater "$prefix/sbin/$helper"; done

"$binary" man "$prefix/share/man/man1"
completion() { "$binary" completion "$1" | install -D -m 0644 /dev/stdin "$prefix/share/$2"; }
completion bash bash-completion/completions/tidewater
completion zsh zsh/vendor-completions/_tidewater
completion fish fish/vendor_completions.d/tidewater.fish

cp -r "$root"/{README,CHANGELOG,CONTRIBUTING}.md "$root"/LICENSE-* "$root/docs" \
  "$root/cli/src/console/assets/vendor/uPlot.LICENSE" "$docs/"
install -D -m 0644 "$root/packaging/prometheus/alerts.yml" "$prefix/share/tidewater/alerts.yml"
install -m 0644 "$root/packaging/grafana/dashboard.json" "$prefix/share/tidewater/grafana-dashboard.json"
install -m 0644 -t "$prefix/share/tidewater" "$root"/packaging/{systemd/tidewater-backup-schedule.service,config/backup-schedule.env}
echo "installed $prefix/bin/tidewater" >&2
