#!/usr/bin/perl
# Times the plugin on a cluster of `tidewater up`: a listing, `status` without a cluster, and a restart after a host's death.

use v5.36;

use FindBin qw($Bin);
use lib "$Bin/lib";

use File::Temp qw(tempdir);
use IO::Socket::INET;
use Time::HiRes qw(time);

use Host qw(cli wait_for);

my $VOLUMES = 1000;
my $RUNS = 5;

sub listener () {
    return IO::Socket::INET->new(LocalAddr => '127.0.0.1', Listen => 64) // die "cannot listen: $!\n";
}

sub seconds_of ($work) {
    my $began = time;
    $work->();
    return time - $began;
}

sub report ($name, $run) {
    my @seconds = sort { $a <=> $b } map { $run->($_) } 1 .. $RUNS;
    printf("| %s | %.2f s | %.2f to %.2f s |\n", $name, @seconds[$RUNS / 2, 0, -1]);
    return;
}

chdir(tempdir(CLEANUP => 1)) or die "cannot change the directory: $!\n";
local $ENV{TIDEWATER_ENDPOINT} = '127.0.0.1:7400';
# A network of its own keeps the default ports free.
system(qw(ip link set lo up)) == 0 or die "cannot set up the network\n";
my $operator = Host->start('cluster');
my $cluster = $operator->spawn(qw(sh -c), 'exec tidewater up --dir data >up.log 2>&1');
wait_for('the cluster', sub { $operator->try_shell('grep "is ready" up.log 2>/dev/null') });

my $host = Host->start('pve1');
say "| measurement | median | range |\n| --- | --: | --: |";

sub allocate ($vmid) {
    return scalar($host->call('vdisk_alloc', 'tw', $vmid, 'raw', undef, 1 << 30));
}

report('activation of a disk of 1 TiB', sub ($run) {
    my $disk = allocate(100 + $run);
    my $seconds = seconds_of(sub { $host->activate($disk) });
    $host->deactivate($disk);
    return $seconds;
});

report("first write on another host after a host's death", sub ($run) {
    my $dead = Host->start("dead$run");
    my $disk = allocate(200 + $run);
    my $path = $dead->activate($disk);
    $dead->write_block($path, 'before') or die "cannot write\n";
    $dead->crash;
    my $restart = sub {
        wait_for('the take-over', sub { !$host->error_of('activate_volumes', [$disk]) });
        $host->read_block($path) eq 'before' or die "the disk has lost a write\n";
        $host->write_block($path, 'after') or die "cannot write\n";
    };
    my $seconds = seconds_of($restart);
    $host->deactivate($disk);
    return $seconds;
});

my $silent = listener();
my %down = ('tidewater-endpoint' => '127.0.0.1:' . $silent->sockport);
my $cut_off = Host->start('pve2', storages => { tw => \%down }, keeps_deadline => 1);
report('`status` while no meta node answers', sub ($run) {
    return seconds_of(sub { $cut_off->call('storage_info') });
});

cli("volume create pve/tw/vm-$_-disk-0 --size 32GiB") for 1000 .. 999 + $VOLUMES - 2 * $RUNS;
report("listing $VOLUMES disks", sub ($run) {
    return seconds_of(sub { $host->call('vdisk_list', 'tw')->{tw}->@* == $VOLUMES or die "disks are missing\n" });
});

kill('TERM', $cluster);
waitpid($cluster, 0);
chdir('/') or die "cannot change the directory: $!\n";
