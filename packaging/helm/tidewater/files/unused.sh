#!/bin/sh
# Fails if a volume whose name starts with VOLUME_PREFIX is attached.
set -eu
: "${VOLUME_PREFIX?}" "${ROLL_BACK:?}"

refuse() {
  printf 'error: %s\n' "$1"
  echo "hint: nothing was removed; uninstall again when no volume is in use, or with --no-hooks to end all mounts"
  echo "hint: to keep the release, run \`$ROLL_BACK\`"
  exit 4
}

# A kubelet detaches a volume shortly after its pod is gone.
for delay in 0 2 3; do
  sleep $delay
  used=$(tidewater -o json attach list | jq -nr '[input.items[] | select(.volume | startswith(env.VOLUME_PREFIX))]
    | (.[:20][] | "\(.volume) by \(.program) on \(.host)"), (length - 20 | select(. > 0) | "and \(.) more")') ||
    refuse "cannot check whether volumes are in use"
  [ -n "$used" ] || exit 0
done
refuse "volumes are in use:
$used"
