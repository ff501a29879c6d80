#!/bin/sh
# Runs QEMU with 8 KiB more memory than the domain's 128 MiB, which libvirt cannot express.
# Without KVM, older versions of QEMU can lose a guest's own writes in a live migration if the size of its memory is a
# multiple of 256 KiB: their fast path clears the dirty bitmap, but does not reset the emulated TLB.
previous=
for argument; do
  case "$previous $argument" in
    "-m "*) argument=131080k ;;
    "-object "*'"size":134217728'*) argument=${argument%%134217728*}134225920${argument#*134217728} ;;
  esac
  previous=$argument
  shift
  set -- "$@" "$argument"
done
exec /usr/bin/qemu-system-x86_64 "$@"
