#!/usr/bin/perl
# Disks that move between hosts: live migrations, second starts and dead hosts.

use v5.36;

use FindBin qw($Bin);
use lib "$Bin/lib";

use Test::More;

use Host qw(cli wait_for);

my @hosts = map { Host->start("pve$_") } 1 .. 2;
my ($source, $destination) = @hosts;

sub allocate ($vmid) {
    return scalar($source->call('vdisk_alloc', 'tw', $vmid, 'raw', undef, 4096));
}

# The hosts that have the disk, and their parts in a handover.
sub holders ($vmid) {
    my @holders = cli("attach list pve/tw/vm-$vmid-disk-0")->{items}->@*;
    return join(', ', sort map { join(' ', grep { $_ ne 'none' } $_->@{qw(host handover)}) } @holders);
}

subtest 'a second start is refused' => sub {
    my $disk = allocate(100);
    my $path = $source->activate($disk);
    like($destination->error_of('activate_volumes', [$disk]), qr{vm/100.*pve1});
    $destination->deactivate($disk);
    ok($source->write_block($path, 'running'));
};

subtest 'a start waits for the device that a clone has left on another host' => sub {
    my $cloner = Host->start('pve5', idle_seconds => 3);
    my $starter = Host->start('pve6', is_task => 1);
    my $disk = allocate(111);
    $cloner->activate($disk);
    is($starter->error_of('activate_volumes', [$disk]), '');
    is(holders(111), 'pve6');
};

subtest 'a guest migrates there and back, with a busy and an idle disk' => sub {
    my @disks = map { allocate($_) } 101, 102;
    my ($path) = $source->activate(@disks);
    for my $round (0, 1) {
        my ($from, $to) = @hosts[$round, 1 - $round];
        $to->activate_from($from, @disks) for 1 .. 2;
        $from->write_block($path, "before$round");
        is($to->read_block($path), "before$round");
        ok($to->write_block($path, "after$round"));
        is($from->error_of('deactivate_volumes', \@disks), '');
        is(holders($_), $to->name) for 101, 102;
    }
    $destination->activate_from($source, $disks[0]);
    $destination->write_block($path, 'moved');
    ok(!$source->write_block($path, 'late'), 'the source is fenced');
    isnt($source->error_of('deactivate_volumes', [$disks[0]]), '', 'and its failed write is reported');
};

subtest 'the destination drops its cache when the lock arrives' => sub {
    my $disk = allocate(103);
    my $path = $source->activate($disk);
    $source->write_block($path, 'stale');
    $destination->activate_from($source, $disk);
    my $guest = $destination->keep_open($path);
    my $cached = sub { $destination->read_block($path, 0, '') // '' };
    is($cached->(), 'stale');
    $source->write_block($path, 'current');
    is($cached->(), 'stale');
    $source->deactivate($disk);
    wait_for('the current data', sub { $cached->() eq 'current' });
    $destination->stop($guest);
};

subtest 'a cancelled migration leaves the source intact, even after the TPM state was stored again' => sub {
    my $disk = allocate(104);
    my $path = $source->activate($disk);
    $source->write_block($path, 'state');
    $destination->activate_from($source, $disk);
    ok($destination->write_block($path, 'state'));
    is(holders(104), 'pve1 outgoing, pve2 incoming');
    $destination->deactivate($disk);
    ok($source->write_block($path, 'continued'));

    # The destination was killed between its announcement and its attach.
    cli('attach announce pve/tw/vm-104-disk-0 --to pve2');
    $destination->deactivate($disk);
    is(holders(104), 'pve1');
};

subtest 'deactivation does not fence a guest that has arrived' => sub {
    my $disk = allocate(105);
    my $path = $source->activate($disk);
    $destination->activate_from($source, $disk);
    my $guest = $destination->keep_open($path);
    isnt($destination->error_of('deactivate_volumes', [$disk]), '');
    ok($destination->write_block($path, 'arrived'));
    $destination->stop($guest);
    is($source->read_block($source->activate_from($destination, $disk)), 'arrived', 'its old device is replaced');
};

subtest 'both hosts read a template' => sub {
    my $disk = allocate(106);
    $source->write_block(scalar($source->activate($disk)), 'image');
    my $template = $source->call('vdisk_create_base', $disk);
    is($_->read_block($_->activate($template)), 'image') for @hosts;
};

subtest "a dead host's disks can be started, rolled back and deleted elsewhere" => sub {
    my $dead = Host->start('pve3');
    my $survivor = Host->start('pve4', silence_seconds => 6);
    my @disks = map { allocate($_) } 107 .. 109;
    $source->call('volume_snapshot', $disks[1], 'empty');
    $dead->write_block($_, 'written') for $dead->activate(@disks);
    my $interrupted = allocate(110);
    $source->activate($interrupted);
    $dead->activate_from($source, $interrupted);
    $dead->crash;
    my @calls = (
        ['activate_volumes', [$disks[0]]],
        ['volume_snapshot_rollback', $disks[1], 'empty'],
        ['vdisk_free', $disks[2]],
    );
    for my $call (@calls) {
        wait_for($call->[0], sub { !$survivor->error_of(@$call) });
    }
    wait_for('another migration', sub { eval { $survivor->activate_from($source, $interrupted) } });
    is(holders(110), 'pve1 outgoing, pve4 incoming');
    is($survivor->read_block($survivor->activate($disks[0])), 'written');
    is($survivor->read_block($survivor->activate($disks[1])), '');
    like($dead->error_of('activate_volumes', [$disks[0]]), qr/pve4/, 'the host cannot return to its old device');
};

done_testing();
