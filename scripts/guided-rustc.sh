#!/usr/bin/env bash
# The RUSTC_WRAPPER of scripts/guided-build.sh, which sets the variables below. RUSTFLAGS cannot differ between crates,
# and a change of it would also recompile every dependency.
#
# GUIDED_CRATES lists the crates that get GUIDED_FLAG. The workspace's other crates get UNGUIDED_FLAG, if it is set.
set -euo pipefail

if [[ " $GUIDED_CRATES " == *" ${CARGO_CRATE_NAME:-none} "* ]]; then
  exec "$@" "${GUIDED_FLAG:?}"
elif [[ ${CARGO_PKG_NAME:-} == tidewater-* && -n ${UNGUIDED_FLAG:-} ]]; then
  exec "$@" "$UNGUIDED_FLAG"
fi
exec "$@"
