#!/usr/bin/env bash
# Runs a program of libiscsi, QEMU's utilities or tgt, which are unpacked into the cache on first use.
#
#   scripts/iscsi-tool.sh iscsi-ls iscsi://127.0.0.1
set -euo pipefail
release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
# QEMU loads only the iSCSI driver of its own build, and the installed utilities may be newer than that driver.
tools=$("$(dirname "$0")/unpack-packages.sh" iscsi libiscsi-bin tgt "qemu-block-extra/$release" "qemu-utils/$release")
export LD_LIBRARY_PATH=$tools/usr/lib/x86_64-linux-gnu:$tools/lib/x86_64-linux-gnu
export QEMU_MODULE_DIR=$tools/usr/lib/x86_64-linux-gnu/qemu
PATH=$tools/usr/bin:$tools/usr/sbin:$PATH
exec "$@"
