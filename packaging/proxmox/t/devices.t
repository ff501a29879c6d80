#!/usr/bin/perl
# The devices of active disks: repeated calls, leftovers, crashes, and names that pass to other disks.

use v5.36;

use FindBin qw($Bin);
use lib "$Bin/lib";

use IO::Socket::INET;
use Test::More;

use Host qw(cli wait_for);

my $host = Host->start('pve1');
my $hasty = Host->start('pve2', idle_seconds => 3);

sub allocate ($vmid) {
    return scalar($host->call('vdisk_alloc', 'tw', $vmid, 'raw', undef, 16 << 10));
}

sub holders ($vmid) {
    return cli("attach list pve/tw/vm-$vmid-disk-0")->{items}->@*;
}

# Returns the script's output. On a busy machine, the short idle time can end before the script opens the device.
sub activate_and_use ($disk, $script) {
    my $output;
    wait_for('the use of a device', sub { $hasty->activate($disk) && defined($output = $hasty->try_shell($script)) });
    chomp($output);
    return $output;
}

subtest 'activation and deactivation can be repeated, also with a full /run' => sub {
    my $disk = allocate(100);
    my $path = $host->activate($disk);
    my $device = $host->device_at($path);
    $host->shell('mount -o remount,size=1m /run; cat /dev/zero >/run/filler 2>/dev/null || true');
    $host->activate($disk);
    $host->shell('rm /run/filler; mount -o remount,size=64m /run');
    is($host->call('map_volume', $disk), $path);
    is_deeply([$host->devices], [$device]);
    is_deeply([map { "$_->{program} $_->{instance}" } holders(100)], ['vm/100 pve1']);
    $host->deactivate($disk) for 1 .. 2;
    is_deeply([$host->devices, holders(100)], []);
};

subtest 'an unused device frees its volume, and its path never leads to the next device' => sub {
    my @disks = map { allocate($_) } 101 .. 103;
    my ($open, $mounted) = map { scalar($hasty->call('path', $_)) } @disks[0, 1];
    my $guest = activate_and_use($disks[0], "exec 3<$open; sleep 600 >/dev/null 2>&1 & echo \$!");
    activate_and_use($disks[1], "mkfs.ext4 -qF $mounted; mkdir -p /run/root; mount $mounted /run/root");
    my $leftover = $hasty->activate($disks[2]);
    wait_for('the idle detach', sub { !holders(103) });
    is($host->error_of('activate_volumes', [$disks[2]]), '', 'another host can start the guest');
    $host->deactivate($disks[2]);

    $hasty->activate(allocate(104));
    ok(!$hasty->write_block($leftover, 'stray'), 'the old path neither opens nor creates a file');
    wait_for('the second idle detach', sub { !holders(104) });
    is_deeply([sort map { $_->{link} } $hasty->devices], [$open, $mounted], 'used devices stay');
    kill('KILL', $guest);
    $hasty->shell('umount /run/root');
    wait_for('the last detaches', sub { !$hasty->devices });
};

subtest "a disk is not idle while its guest's QEMU runs, as a TPM's in a long migration" => sub {
    my ($tpm, $unrelated) = map { allocate($_) } 111, 112;
    my $path = $host->activate($tpm);
    my $qemu = $hasty->run_as_qemu(111);
    $hasty->activate_from($host, $tpm);
    kill('KILL', $hasty->device_at($path)->{serverPid});
    # The idle time of a later device ends twice meanwhile.
    for (1 .. 2) {
        $hasty->activate($unrelated);
        wait_for('the idle detach of another guest', sub { !holders(112) });
    }
    ok($hasty->write_block($path, 'arrived'), 'also after a restart of its server');
    $host->deactivate($tpm);
    $hasty->stop($qemu);
    wait_for('the idle detach, despite the stale pid file', sub { !holders(111) });
};

subtest 'a restore can fill a disk that it has activated long before' => sub {
    my $task = Host->start('pve4', idle_seconds => 3, is_task => 1);
    my $disk = allocate(110);
    $task->call('activate_volumes', [$disk]);
    wait_for('the idle detach', sub { !holders(110) });
    my $attaches = sub { scalar(grep { $_->{subject} =~ m/vm-110-/ } cli('event list --kind attached')->{items}->@*) };
    $task->call('path', $disk);
    is($attaches->(), 2);
    $task->deactivate($disk);
    $task->call('path', $disk);
    is($attaches->(), 2, 'a deactivated disk stays so');
};

subtest 'the path of a crashed device ends before another volume can get the device' => sub {
    my $disk = allocate(105);
    my $path = $host->activate($disk);
    $host->write_block($path, 'kept');
    my $device = $host->device_at($path)->{device};
    $host->crash;
    is($host->read_block($path), undef);
    $host->shell("losetup --detach $device");
    $host->activate(allocate(106));
    is($host->try_shell("test -e $path"), undef);
    is($host->read_block($host->activate($disk)), 'kept');
    $host->crash;
    is($host->read_block($host->activate($disk)), 'kept', 'a lost device is replaced');
};

subtest 'a device survives the death of its server' => sub {
    my $disk = allocate(107);
    my $path = $host->activate($disk);
    my $guest = $host->keep_open($path);
    my $before = $host->device_at($path);
    kill('KILL', $before->{serverPid});
    $host->activate($disk);
    ok($host->write_block($path, 'after'));
    $host->activate($disk);
    is($host->device_at($path)->{device}, $before->{device});
    $host->stop($guest);
};

subtest 'a name that has passed to another disk gets a new device' => sub {
    my $disk = allocate(108);
    my $path = $host->activate($disk);
    $host->write_block($path, 'first');
    $host->call('volume_snapshot', $disk, 'vzdump');
    $host->call('map_volume', $disk, 'vzdump');
    $host->write_block($path, 'later');
    $hasty->call('volume_snapshot_delete', $disk, 'vzdump', 0);
    $hasty->call('volume_snapshot', $disk, 'vzdump');
    is($host->read_block(scalar($host->call('map_volume', $disk, 'vzdump'))), 'later');

    like($hasty->error_of('rename_volume', $disk, 109, undef), qr/active on host 'pve1'/);
    like($hasty->error_of('vdisk_create_base', $disk), qr/active on host 'pve1'/);
    cli('volume rename pve/tw/vm-108-disk-0 pve/tw/vm-109-disk-0 --force');
    is(allocate(108), $disk);
    is($host->read_block($host->activate($disk)), '');
    is($host->read_block($host->activate('tw:vm-109-disk-0')), 'later');
};

subtest 'a cluster that does not answer is reported as inactive' => sub {
    my $silent = IO::Socket::INET->new(LocalAddr => '127.0.0.1', Listen => 8) or die "$!\n";
    my %down = ('tidewater-endpoint' => '127.0.0.1:' . $silent->sockport);
    my $info = Host->start('pve3', storages => { down => \%down }, keeps_deadline => 1)->call('storage_info');
    is($info->{down}{active}, 0);
};

done_testing();
