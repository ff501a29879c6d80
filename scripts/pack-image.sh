#!/usr/bin/env bash
# Writes a directory as a container image with one layer, in the format of `docker save`.
#
#   scripts/pack-image.sh ROOT NAME:TAG ARCHIVE COMMAND_AS_JSON
set -euo pipefail

root=${1:?root directory}
name=${2:?image name}
archive=${3:?archive}
command=${4:?default command}
if [[ ! $name =~ ^[a-z0-9][a-zA-Z0-9._:/-]*:[a-zA-Z0-9_][a-zA-Z0-9._-]*$ ]]; then
  echo "error: \"$name\" is not an image name with a tag, such as example.com/tidewater:1.0" >&2
  exit 2
fi
mkdir -p "$(dirname "$archive")"
work=$(mktemp -d "$archive.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Fixed times and owners give the same image id for the same files.
pack() { tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner --create "$@"; }
digest() { sha256sum "$1" | cut -d ' ' -f 1; }

pack --directory "$root" --file "$work/layer.tar" .
cat >"$work/config" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"], "Cmd": $command},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(digest "$work/layer.tar")"]}}
END
config=$(digest "$work/config").json
mv "$work/config" "$work/$config"
echo "[{\"Config\": \"$config\", \"RepoTags\": [\"$name\"], \"Layers\": [\"layer.tar\"]}]" >"$work/manifest.json"
pack --directory "$work" --file "$work/image.tar" manifest.json "$config" layer.tar
mv "$work/image.tar" "$archive"
