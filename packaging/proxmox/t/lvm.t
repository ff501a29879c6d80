#!/usr/bin/perl
# The host's udev and LVM leave a guest's volume group alone. LVM_ROOT names the unpacked packages of both.

use v5.36;

use FindBin qw($Bin);
use lib "$Bin/lib";

use Test::More;

use Host qw(cli);

my $host = Host->start('pve1');
# The host has udev, but not Tidewater's rules, which its first device therefore installs.
$host->shell('mkdir /run/udev');
my $path = $host->activate(scalar($host->call('vdisk_alloc', 'tw', 100, 'raw', undef, 32 << 10)));
my $device = $host->device_at($path)->{device};

local $ENV{PATH} = join(':', $ENV{PATH}, map { "$ENV{LVM_ROOT}/$_" } qw(bin sbin usr/bin usr/sbin));
local $ENV{LD_LIBRARY_PATH} = join(':', map { glob("$ENV{LVM_ROOT}/$_/*-linux-gnu") } qw(lib usr/lib));
local $ENV{LVM_SYSTEM_DIR} = '/run/lvm-config';
my $filter = "$Bin/../lvm-filter.sh";

# The host gets a /dev of its own, in which LVM sees only the guest's disk.
$host->shell(<<~"END");
    mkdir /run/dev \$LVM_SYSTEM_DIR; cp -a /dev/null /dev/urandom $device /run/dev/; mount --bind /run/dev /dev
    mkdir -p /run/udev/rules.d; find \$LVM_ROOT -name 60-persistent-storage.rules -exec cp {} /run/udev/rules.d/ ';'
    cp \$LVM_ROOT/etc/lvm/lvm.conf \$LVM_SYSTEM_DIR/
    vgcreate --driverloaded n guest $device 2>&1
    END

sub properties ($device) {
    return $host->shell("udevadm test --action=change /sys/block/\$(basename $device) 2>/dev/null");
}

sub volume_groups () {
    return $host->shell('vgs --driverloaded n --noheadings -o vg_name 2>/dev/null');
}

unlike(properties($device), qr/ID_FS_TYPE/);

my %configurations = (
    Debian => 'true',
    Proxmox => q{printf 'devices {\n\tglobal_filter=["r|/dev/zd.*|","r|/dev/rbd.*|"]\n}\n' >>$LVM_SYSTEM_DIR/lvm.conf},
);
for my $name (sort keys %configurations) {
    $host->shell($configurations{$name});
    my $original = $host->shell('cat $LVM_SYSTEM_DIR/lvm.conf');
    like(volume_groups(), qr/guest/);
    $host->shell("$filter add") for 1 .. 2;
    is(volume_groups(), '', "the filter hides the group with the configuration of $name");
    $host->shell("$filter remove");
    ok($host->shell('cat $LVM_SYSTEM_DIR/lvm.conf') eq $original, 'and its removal restores the file');
}
$host->shell('umount /dev');

my $PROBED = qr/ID_FS_TYPE=LVM2_member/;
my $kubelet = '/run/kubelet/plugins/kubernetes.io/csi/volumeDevices/claim/dev';
$host->shell("mkdir -p $kubelet; cp -a $device $kubelet/pod; cp -a $device /run/unrelated");
for my $source ("--read-only $device", "$kubelet/pod", '/run/unrelated') {
    my $stacked = $host->shell("losetup --find --show $source");
    my $is_probed = properties($stacked) =~ $PROBED;
    $host->shell("losetup --detach $stacked");
    is(!!$is_probed, $source eq '/run/unrelated', "a loop device on $source");
}

cli('snapshot create pve/tw/vm-100-disk-0@copy');
my $shown = $host->shell('tidewater volume device attach pve/tw/vm-100-disk-0@copy --partitions -o name');
like(properties($shown), $PROBED, 'with --partitions, udev would start an activation');

done_testing();
