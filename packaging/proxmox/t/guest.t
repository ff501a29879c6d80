#!/usr/bin/perl
# A real guest that checks its blocks and its TPM, through migrations, kills of mount servers and the death of its host.

use v5.36;

use FindBin qw($Bin);
use lib "$Bin/lib";

use Test::More;

use Guest;
use Host qw(cli wait_for);

my $FAST = 1 << 30;
my $SLOW = 1 << 20;
my @hosts = map { Host->start("pve$_") } 1 .. 2;
my %disks = map { $_ => scalar($hosts[0]->call('vdisk_alloc', 'tw', 100, 'raw', undef, 4096)) } qw(disk tpm);
my $guest = Guest->start($hosts[0], \%disks);
Guest::await_progress();

sub other_host () {
    return $hosts[$guest->host == $hosts[0] ? 1 : 0];
}

sub kill_server ($host, $disk) {
    my $path = $host->call('path', $disks{$disk});
    my $device;
    my $is_ready = sub {
        $device = $host->device_at($path);
        return $device->{state} eq 'serving' && $device->{keeperPid};
    };
    wait_for('a server and a keeper', $is_ready);
    kill('KILL', $device->{serverPid});
    return;
}

# The moments at which a migration is cancelled. In the last, the destination has loaded and stored the TPM's state.
my %cancellations = (
    'before it begins' => sub ($arriving) { $arriving->stop },
    'while memory is copied' => sub ($arriving) {
        $guest->begin_migration($arriving, $SLOW);
        $guest->await_migration('active');
        $guest->qmp('migrate_cancel');
        $guest->await_migration('cancelled');
        $arriving->stop;
    },
    'after the last byte' => sub ($arriving) {
        $guest->begin_migration($arriving, $FAST);
        $_->await_migration('completed') for $guest, $arriving;
        $arriving->stop;
        $guest->qmp('cont');
    },
);
for my $moment (sort keys %cancellations) {
    $cancellations{$moment}->(Guest->start(other_host(), \%disks, $guest));
    Guest::await_progress();
    pass("the guest continues after a migration is cancelled $moment");
}

for my $round (1 .. 10) {
    my $arriving = Guest->start(other_host(), \%disks, $guest);
    $guest->begin_migration($arriving, $FAST);
    kill_server(($round % 2 ? $guest : $arriving)->host, $round % 4 < 2 ? 'disk' : 'tpm');
    $_->await_migration('completed') for $guest, $arriving;
    $arriving->qmp('cont');
    $guest->stop;
    $guest = $arriving;
    kill_server($guest->host, $round % 2 ? 'disk' : 'tpm');
    Guest::await_progress();
    my @holders = map { "$_->{program} $_->{host}" } cli('attach list')->{items}->@*;
    is_deeply(\@holders, [('vm/100 ' . $guest->host->name) x 2], "migration $round, with two kills");
}

$guest->host->call('volume_resize', $disks{disk}, 8 << 20, 1);
$guest->qmp('block_resize', 'node-name' => 'disk', size => 8 << 20);
wait_for('the guest to see the new size', sub { Guest::printed(qr/round \d+, (8) MiB/) });

like(eval { Guest->start(other_host(), \%disks) } // $@, qr/vm\/100/, 'a second start is refused');

$guest->host->crash;
my @sums = (Guest::printed(qr/writing (\w{32})/))[-2, -1];
my $counter = (Guest::printed(qr/counter (\d+)\s/))[-1];
truncate('console', 0) or die "cannot truncate: $!\n";
wait_for('a start on the other host', sub { eval { Guest->start(other_host(), \%disks) } });
Guest::await_progress();
my ($found) = Guest::printed(qr/found (\w{32})/);
ok(scalar(grep { $_ eq $found } @sums), 'the disk has every acknowledged write');
cmp_ok((Guest::printed(qr/counter (\d+)\s/))[0], '>', $counter, 'and so has the TPM');

done_testing();
