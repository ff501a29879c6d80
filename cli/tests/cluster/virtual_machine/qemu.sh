#!/bin/sh
# Runs the QEMU that scripts/unpack-packages.sh has unpacked into QEMU_ROOT.
export LD_LIBRARY_PATH="${QEMU_ROOT:?}/usr/lib/x86_64-linux-gnu:$QEMU_ROOT/lib/x86_64-linux-gnu"
export QEMU_MODULE_DIR="$QEMU_ROOT/usr/lib/x86_64-linux-gnu/qemu"
# Dependencies that are installed are not unpacked.
[ -d "$QEMU_MODULE_DIR" ] || QEMU_MODULE_DIR=/usr/lib/x86_64-linux-gnu/qemu
exec "$QEMU_ROOT/usr/bin/qemu-system-x86_64" -L "$QEMU_ROOT/usr/share/qemu" -L /usr/share/qemu "$@"
