<domain type='qemu'>
  <name>web</name>
  <uuid>0b5a1f0e-5c0d-4b8e-9d57-2f6f1c7e3a10</uuid>
  <memory unit='MiB'>128</memory>
  <os>
    <type machine='pc'>hvm</type>
    <kernel>/var/lib/libvirt/images/vmlinuz</kernel>
    <initrd>/var/lib/libvirt/images/initramfs</initrd>
    <cmdline>console=ttyS0 quiet no_timer_check mitigations=off cryptomgr.notests</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <serial type='file'><source path='/var/lib/libvirt/images/console' append='on'/></serial>
  </devices>
</domain>
