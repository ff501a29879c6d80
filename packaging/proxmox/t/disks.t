#!/usr/bin/perl
# Disks, snapshots, templates and transfers, on one host.

use v5.36;

use FindBin qw($Bin);
use lib "$Bin/lib";

use Test::More;

use Host qw(cli wait_for);

my $MIB = 1 << 20;
my %storages = (
    tw => {},
    small => { 'tidewater-prefix' => 'lab/', 'tidewater-replicas' => 2, 'tidewater-trash' => '7d' },
);
my $host = Host->start('pve1', storages => \%storages);

sub allocate ($vmid, $kibibytes = 4096, $name = undef, $storeid = 'tw') {
    return scalar($host->call('vdisk_alloc', $storeid, $vmid, 'raw', $name, $kibibytes));
}

sub volids ($storeid, @filter) {
    return [sort map { $_->{volid} } $host->call('vdisk_list', $storeid, @filter)->{$storeid}->@*];
}

sub trashed ($name) {
    return (grep { $_->{name} eq $name } cli('volume trash list')->{items}->@*)[0];
}

subtest 'the storage is shared, and divides its space by the replicas' => sub {
    my $info = $host->call('storage_info');
    my $raw = 0;
    $raw += $_->{capacityBytes} for cli('status')->{tiers}->@*;
    is_deeply([$info->{tw}->@{qw(shared active)}], [1, 1]);
    is($info->{tw}{total}, int($raw / 3));
    is($info->{small}{total}, int($raw / 2));
    is($host->call('plugin->api'), $ENV{TIDEWATER_PROXMOX_SOURCES} ? 15 : 14, 'the lower version');
};

subtest 'allocation rounds sizes up, and checks names' => sub {
    is(allocate(100, 1), 'tw:vm-100-disk-0');
    is(allocate(100, 1 << 30), 'tw:vm-100-disk-1');
    is(allocate(100, 529, 'vm-100-state-before_update', 'small'), 'small:vm-100-state-before_update');
    is($host->call('volume_size_info', 'tw:vm-100-disk-0'), 4096);
    is($host->call('volume_size_info', 'tw:vm-100-disk-1'), 1 << 40);
    is_deeply([cli('volume show lab/vm-100-state-before_update')->@{qw(sizeBytes replicas)}], [532 << 10, 2]);
    for my $name ('vm-101-disk-0', 'base-100-disk-9', 'vm-100-a b', 'vm-100-a/../b', 'vm-100-a@b', "vm-100-a\n") {
        like($host->error_of('vdisk_alloc', 'tw', 100, 'raw', $name, 4), qr/invalid volume name/);
    }
    like($host->error_of('vdisk_alloc', 'tw', 100, 'qcow2', undef, 4), qr/unsupported format/);
    like($host->error_of('vdisk_alloc', 'tw', 100, 'raw', 'vm-100-disk-0', 4), qr/exists/);

    cli("volume create $_ --size 4KiB") for qw(pve/tw/notes pve/tw/sub/vm-100-disk-7 vm-100-disk-8);
    allocate(1001);
    is_deeply(volids('tw', 100), [qw(tw:vm-100-disk-0 tw:vm-100-disk-1)]);
    is_deeply(volids('tw', undef, ['tw:vm-1001-disk-0']), ['tw:vm-1001-disk-0']);
    is(scalar(volids('tw')->@*), 3, 'other volumes are not listed');
};

subtest 'a resize returns when the open device has grown' => sub {
    my $disk = allocate(101);
    my $path = $host->activate($disk);
    my $guest = $host->keep_open($path);
    $host->call('volume_resize', $disk, 8 * $MIB + 1024, 1);
    is($host->shell("blockdev --getsize64 $path"), 8 * $MIB + 4096);
    $host->stop($guest);
};

subtest 'snapshots can be read, rolled back to and deleted while their disk is active' => sub {
    my $disk = allocate(102);
    my $path = $host->activate($disk);
    # A handover's snapshot has a name that Proxmox's users may also choose.
    my $snapname = 'before-handover-1';
    cli("snapshot create pve/tw/vm-102-disk-0\@$snapname");
    $host->write_block($path, 'old');
    $host->call('volume_snapshot', $disk, $snapname);
    is_deeply([keys $host->call('volume_snapshot_info', $disk)->%*], [$snapname]);
    $host->call('volume_resize', $disk, 16 * $MIB, 0);
    $host->write_block($path, 'new');
    my $snapshot = $host->call('map_volume', $disk, $snapname);
    is($host->read_block($snapshot), 'old');
    ok(!$host->write_block($snapshot, 'x'), 'a snapshot is read-only');

    my $guest = $host->keep_open($path);
    like($host->error_of('volume_snapshot_rollback', $disk, $snapname), qr/in use by process $guest/);
    is($host->read_block($path), 'new', 'a running guest keeps its disk');
    $host->stop($guest);
    $host->call('volume_snapshot_rollback', $disk, $snapname);
    is($host->read_block($host->activate($disk)), 'old');
    is($host->error_of('volume_resize', $disk, 8 * $MIB, 0), '', 'the configured size can grow again');

    $host->call('volume_snapshot_delete', $disk, $snapname, 0) for 1 .. 2;
    is($host->read_block($snapshot), undef);
    is_deeply($host->call('volume_snapshot_info', $disk), {});
    is(scalar(cli('snapshot list pve/tw/vm-102-disk-0')->{items}->@*), 1, 'other snapshots stay');
};

subtest 'a container is formatted and mounted, and so is its frozen snapshot' => sub {
    my $disk = allocate(103, 32 << 10);
    my $path = $host->call('map_volume', $disk);
    $host->shell("mkfs.ext4 -q $path; mkdir /run/root /run/copy; mount $path /run/root");
    $host->shell('echo hello >/run/root/file; fsfreeze --freeze /run/root');
    my $error = $host->error_of('volume_snapshot', $disk, 'vzdump');
    $host->shell('fsfreeze --unfreeze /run/root');
    is($error, '');
    ok($host->call('plugin->volume_snapshot_needs_fsfreeze'));
    my $snapshot = $host->call('map_volume', $disk, 'vzdump');
    is($host->shell("mount -o ro,noload $snapshot /run/copy; cat /run/copy/file"), 'hello');
    $host->shell('umount /run/root /run/copy');
    $host->call('vdisk_free', $disk);
    is_deeply([grep { $_->{volume} =~ m/vm-103/ } $host->devices], []);
};

subtest 'a template outlives its linked clones, also those in the trash' => sub {
    my $disk = allocate(200);
    # An interrupted conversion has left its snapshot.
    cli('snapshot create pve/tw/vm-200-disk-0@template');
    $host->write_block(scalar($host->activate($disk)), 'image');
    my $template = $host->call('vdisk_create_base', $disk);
    is($template, 'tw:base-200-disk-0');
    ok($host->call('volume_has_feature', 'clone', $template));
    ok(!$host->call('volume_has_feature', 'clone', 'tw:vm-100-disk-0'));
    ok(!$host->write_block(scalar($host->activate($template)), 'x'), 'a template is read-only');

    my $clone = $host->call('vdisk_clone', $template, 201);
    is($clone, 'tw:base-200-disk-0/vm-201-disk-0');
    is_deeply(volids('tw', 201), [$clone]);
    $host->call('volume_snapshot', $clone, 'fresh');
    $host->write_block(scalar($host->activate($clone)), 'changed');
    $clone = $host->call('rename_volume', $clone, 202, undef);
    is($clone, 'tw:base-200-disk-0/vm-202-disk-0');
    is($host->read_block($host->activate($clone)), 'changed');
    $host->call('volume_snapshot_rollback', $clone, 'fresh');
    is($host->read_block($host->activate($clone)), 'image');

    like($host->error_of('vdisk_free', $template), qr/still in use by linked clones/);
    $host->call('vdisk_free', $_) for $clone, $template;
    is_deeply(volids('tw', 200), []);
    cli('volume trash restore ' . trashed('pve/tw/vm-202-disk-0')->{id});
    is($host->read_block($host->activate(volids('tw', 202)->@*)), 'image');
};

subtest 'a disk that a policy protects can change its guest, and become a template' => sub {
    my $disk = allocate(400);
    cli('policy create guest --prefix pve/tw/vm-400- --every 1h');
    wait_for("the policy's snapshot", sub { cli('snapshot list pve/tw/vm-400-disk-0')->{items}->@* });
    my $reassigned = $host->call('rename_volume', $disk, 401, undef);
    is($reassigned, 'tw:vm-401-disk-0');
    is($host->call('rename_volume', $reassigned, 400, undef), $disk);
    is($host->call('vdisk_create_base', $disk), 'tw:base-400-disk-0');
};

subtest 'the storage sets the time in the trash' => sub {
    $host->call('vdisk_free', $_)
        for allocate(104, 4, undef, 'small'), 'small:vm-100-state-before_update';
    my $days = sub ($name) {
        my @times = map { $host->shell("date -d $_ +%s") } trashed($name)->@{qw(deleted purge)};
        return int(($times[1] - $times[0]) / 86_400 + 0.5);
    };
    is($days->('lab/vm-104-disk-0'), 7);
    is($days->('lab/vm-100-state-before_update'), 0, 'saved memory is not kept');
};

subtest 'disks move to and from other storage' => sub {
    # Pieces of data surround one of zeroes, and the last is not a whole block.
    my $bytes = 2 * $MIB + 1024;
    my $contents = 'a' x $MIB . "\0" x $MIB . 'b' x 1024;
    my $import = sub ($volid, $may_rename, $stream) {
        open(my $file, '>', 'in.raw') or die "cannot write: $!\n";
        print {$file} pack('Q<', $bytes), $stream;
        close($file) or die "cannot write: $!\n";
        my @options = ('raw+size', undef, undef, 0, $may_rename);
        return eval { $host->call('volume_import', { open => ['<', 'in.raw'] }, $volid, @options) } // $@;
    };
    is($import->('tw:vm-300-disk-0', 0, $contents), 'tw:vm-300-disk-0');
    like($import->('tw:vm-300-disk-0', 0, $contents), qr/already exists/);
    is($import->('tw:base-300-disk-0', 1, $contents), 'tw:base-300-disk-1');
    like($import->('tw:vm-300-disk-2', 0, substr($contents, 1)), qr/stream ended/);
    is_deeply(volids('tw', 300), [qw(tw:base-300-disk-1 tw:vm-300-disk-0)]);

    my $stream = { open => ['>', 'out.raw'] };
    for my $volid (volids('tw', 300)->@*) {
        $host->call('volume_export', $stream, $volid, 'raw+size', undef, undef, 0);
        my $exported = $host->try_shell('cat out.raw');
        ok($exported eq pack('Q<', $bytes + 3072) . $contents . "\0" x 3072, "$volid is exported");
    }
    is_deeply([grep { $_->{volume} =~ m/-300-/ } $host->devices], []);
    my @with_snapshots = ($stream, 'tw:vm-300-disk-0', 'raw+size', undef, undef, 1);
    like($host->error_of('volume_export', @with_snapshots), qr/without their snapshots/);
};

done_testing();
