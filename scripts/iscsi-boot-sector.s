# The disk that iscsi-guests.sh boots with iPXE. It stays idle, and reads its second sector after each order.
.code16
.globl _start
_start:
  ljmp $0, $1f
1:
  xor %ax, %ax
  mov %ax, %ds
  mov %ax, %es
  mov %dl, drive
  mov $wait, %si
  call order
  mov $switch, %si
  call order
  mov $passed, %si
  call print
reset:
  # QEMU exits instead of rebooting.
  mov $0xfe, %al
  out %al, $0x64
  hlt

# Prints the order at SI, waits for a key on the serial port, and checks the second sector.
order:
  call print
1:
  hlt
  mov $0x3fd, %dx
  in %dx, %al
  test $1, %al
  jz 1b
  mov $0x3f8, %dx
  in %dx, %al
  movl $0, 0x7e00
  mov $0x0201, %ax
  mov $0x7e00, %bx
  mov $2, %cx
  xor %dh, %dh
  mov drive, %dl
  int $0x13
  sti
  cmpl $0x74696465, 0x7e00
  jne reset
  ret

print:
  sti
  cld
  mov $0x3f8, %dx
1:
  lodsb
  out %al, %dx
  cmp $'\n', %al
  jne 1b
  ret

drive: .byte 0
wait: .ascii "order: wait\n"
switch: .ascii "order: switch over\n"
passed: .ascii "guest passed\n"
.org 510
.word 0xaa55
.long 0x74696465
