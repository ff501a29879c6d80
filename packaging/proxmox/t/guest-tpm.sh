# shellcheck shell=sh
# Precedes the guest that checks its blocks. It keeps incrementing a counter in the TPM, and checks each value.
set +x
(
  trap 'echo "guest exited from its TPM check"' EXIT
  exec 3<>/dev/tpm0
  # Sends a command of the TPM 2.0 specification, in hexadecimal, and prints the response.
  send() {
    echo "$*" | xxd -r -p >/tmp/command
    dd if=/tmp/command bs=4k status=none >&3
    dd bs=4k count=1 status=none <&3 | xxd -p -c 64
  }
  owner=40000001
  index=01000001
  empty_password='00000009 40000009 0000 00 0000'
  # NV_DefineSpace fails from the second boot on.
  send 8002 0000002d 0000012a $owner "$empty_password" 0000 000e $index 000b 00020012 0000 0008 >/dev/null
  last=
  while true; do
    # NV_Increment and NV_Read. The response code follows a header of six bytes.
    [ "$(send 8002 0000001f 00000134 $owner $index "$empty_password" | cut -c 13-20)" = 00000000 ]
    count=$((0x$(send 8002 00000023 0000014e $owner $index "$empty_password" 0008 0000 | cut -c 33-48)))
    [ -z "$last" ] || [ "$count" = $((last + 1)) ]
    last=$count
    echo "counter $count"
    sleep 0.5
  done
) &
