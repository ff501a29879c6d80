#!/usr/bin/perl
# Proxmox clusters that share a Tidewater cluster, and give their storages the same name.

use v5.36;

use FindBin qw($Bin);
use lib "$Bin/lib";

use Test::More;

use Host qw(cli);

my %storages = map { $_ => {} } qw(tw empty old racing);
$storages{apart} = { 'tidewater-prefix' => 'apart/' };
$storages{alias} = { 'tidewater-prefix' => 'pve/empty/' };
my ($office, $neighbour) = map { Host->start("office$_", storages => \%storages) } 1, 2;
my $lab = Host->start('lab1', storages => \%storages, cluster => 'lab');
my $TAKEN = qr/belongs to another storage.*--tidewater-prefix.*--tidewater-adopt 1/;

sub allocate ($host, $storeid) {
    return scalar($host->call('vdisk_alloc', $storeid, 100, 'raw', undef, 4096));
}

sub volids ($host, $storeid) {
    return [map { $_->{volid} } $host->call('vdisk_list', $storeid)->{$storeid}->@*];
}

subtest 'a prefix without disks has one owner, until its storage is removed' => sub {
    $office->call('hook->add', 'empty');
    like($lab->error_of('hook->add', 'empty'), $TAKEN);
    like($office->error_of('hook->add', 'alias'), $TAKEN, 'also within one cluster');
    is($lab->error_of('hook->add', 'apart'), '');
    like($office->error_of('hook->add', 'apart'), $TAKEN, 'also if it is not the default');
    $lab->call('hook->delete', 'empty');
    like($lab->error_of('hook->add', 'empty'), $TAKEN);
    $office->call('hook->delete', 'empty');
    is($lab->error_of('hook->add', 'empty'), '');
};

subtest 'two clusters that add a storage at once do not both get it' => sub {
    $_->begin('hook->add', 'racing') for $office, $lab;
    my @owners = grep { eval { $_->finish; 1 } } $office, $lab;
    cmp_ok(scalar(@owners), '<', 2);
    push @owners, $lab if !@owners && !$lab->error_of('hook->add', 'racing');
    is(allocate($owners[0], 'racing'), 'racing:vm-100-disk-0');
};

subtest 'a copied configuration neither lists nor changes the disks, until it adopts them' => sub {
    $office->call('hook->add', 'tw');
    my $disk = allocate($office, 'tw');
    my $path = $office->activate($disk);
    $office->write_block($path, 'office');
    $office->call('volume_snapshot', $disk, 'kept');
    $office->deactivate($disk);
    my @calls = (
        ['vdisk_list', 'tw'],
        ['vdisk_alloc', 'tw', 100, 'raw', 'vm-100-disk-7', 4],
        ['vdisk_free', $disk],
        ['vdisk_create_base', $disk],
        ['rename_volume', $disk, 101, 'vm-101-disk-0'],
        ['volume_snapshot_rollback', $disk, 'kept'],
        ['volume_snapshot_delete', $disk, 'kept', 0],
    );
    like($lab->error_of(@$_), $TAKEN, $_->[0]) for @calls;
    is_deeply(volids($neighbour, 'tw'), [$disk], 'all hosts of the owner see them');

    $lab->call('hook->add', 'tw', 'tidewater-adopt' => 1);
    is_deeply(volids($lab, 'tw'), [$disk]);
    like($office->error_of('vdisk_list', 'tw'), $TAKEN);
    is($office->read_block($office->activate($disk)), 'office', 'the guests of the former owner still start');
    $office->call('hook->update', 'tw', 'tidewater-adopt' => 1);
    is_deeply(volids($neighbour, 'tw'), [$disk]);
    like($lab->error_of('vdisk_free', $disk), $TAKEN);
};

subtest 'a storage of release 0.4.0 keeps its disks, and becomes their owner' => sub {
    cli('volume create pve/old/vm-100-disk-0 --size 4KiB');
    like($lab->error_of('hook->add', 'old'), qr/already has disks/);
    is_deeply(volids($office, 'old'), ['old:vm-100-disk-0']);
    ok($office->call('storage_info')->{old}{active});
    like($lab->error_of('vdisk_list', 'old'), $TAKEN);
    is(allocate($neighbour, 'old'), 'old:vm-100-disk-1');
};

done_testing();
