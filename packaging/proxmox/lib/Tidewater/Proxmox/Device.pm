package Tidewater::Proxmox::Device;

# Gives disks block devices on this host. Proxmox activates a disk many times and often never deactivates it, so every
# function here can be repeated, and an unused device detaches itself.

use v5.36;

use Fcntl qw(LOCK_EX SEEK_END);
use File::Path qw(make_path);
use List::Util qw(any);
use Time::HiRes qw(sleep);

use Tidewater::Proxmox::Command qw(attempt now tidewater);

# The silence after which a host counts as dead. Proxmox's HA manager waits longer than that.
our $SILENCE_SECONDS = 30;
our $IDLE_SECONDS = 60;
# After a power failure, Proxmox starts each guest once, as soon as its own cluster has a quorum.
my $CLUSTER_WAIT_SECONDS = 60;
# Proxmox does not always wait for QEMU and swtpm to exit before it deactivates their disks.
our $USERS_WAIT_SECONDS = 10;
my $DETACH_WAIT_SECONDS = 20;
my $GROWTH_WAIT_SECONDS = 30;
my $POLL_SECONDS = 0.1;

# When the task that runs in this process last activated each path.
my %activated_at;

# A daemon lives too long for its activations to mean anything later.
my sub is_task () {
    return PVE::RESTEnvironment->can('is_worker') && PVE::RESTEnvironment->is_worker;
}

# Excludes other changes to the devices of this disk, until the result goes out of scope.
sub exclude_others ($disk) {
    make_path($disk->link_directory, { mode => oct('0700') });
    my $path = $disk->link_directory . '/.' . $disk->name . '.lock';
    open(my $lock, '>>', $path) or die "cannot open $path: $!\n";
    until (flock($lock, LOCK_EX)) {
        die "cannot lock $path: $!\n" if !$!{EINTR};
    }
    return $lock;
}

my sub attach_command ($disk, $snapname) {
    my @source =
        $snapname ? ($disk->snapshot($snapname), '--read-only')
        # Several hosts may read a template at once.
        : $disk->is_template ? ($disk->template_snapshot, '--read-only')
        : (
            $disk->volume,
            '--accept-handover',
            '--wait-for-space',
            "--take-over-after=${SILENCE_SECONDS}s",
            # In a live migration, the destination's swtpm opens its disk only when the guest arrives.
            '--keep-while-locked=/run/qemu-server/' . $disk->owner . '.pid',
        );
    return (
        qw(volume device attach),
        @source,
        '--program=vm/' . $disk->owner,
        '--link=' . $disk->path($snapname),
        "--detach-idle=${IDLE_SECONDS}s",
        qw(--own-scope --stop-after=pve-guests.service --stop-after=pve-ha-lrm.service),
    );
}

# Repeats a command for up to `$seconds` while it fails with one of `$codes`. Returns the last failure, or undef.
my sub persist ($disk, $seconds, $codes, @command) {
    my $deadline = now() + $seconds;
    my (undef, $failure) = attempt($disk->scfg, @command);
    while ($failure && (any { $failure->{code} eq $_ } @$codes) && now() < $deadline) {
        sleep($POLL_SECONDS);
        (undef, $failure) = attempt($disk->scfg, @command);
    }
    return $failure;
}

# Returns a failure, or undef.
my sub attach ($disk, $snapname) {
    my @command = attach_command($disk, $snapname);
    return persist($disk, $CLUSTER_WAIT_SECONDS, [qw(Unreachable TimedOut)], @command);
}

# An announcement that cannot be withdrawn expires.
my sub withdraw ($disk) {
    attempt($disk->scfg, qw(attach withdraw --timeout=3s), $disk->volume);
    return;
}

# Proxmox can leave a disk active on the host that its stopped guest has left, for example after a clone. Waits until that
# device has detached itself. Returns the last failure, or undef.
my sub attach_after_idle_device ($disk) {
    my @holders = tidewater($disk->scfg, qw(attach list), $disk->volume)->{items}->@*;
    my ($holder) = grep { $_->{program} eq 'vm/' . $disk->owner } @holders;
    warn "waiting for host '$holder->{host}' to release disk '" . $disk->volid . "'\n" if $holder;
    my $deadline = now() + ($holder ? $IDLE_SECONDS + $DETACH_WAIT_SECONDS : 0);
    my $failure;
    do {
        sleep(1);
        $failure = attach($disk, undef);
    } while ($failure && $failure->{code} eq 'Conflict' && now() < $deadline);
    return $failure;
}

# Returns the path of the device. The destination of a live migration shares the volume with its source.
sub activate ($disk, $snapname = undef, $is_destination = 0) {
    my $lock = exclude_others($disk);
    my $failure = attach($disk, $snapname);
    if ($failure && $failure->{code} eq 'Conflict' && $is_destination && !$snapname) {
        # The destination of an earlier migration may have died. A silent source may only be cut off from the meta nodes.
        fence_dead_hosts($disk, spares_source => 1);
        tidewater($disk->scfg, qw(attach announce --expires-in=1m), $disk->volume);
        $failure = attach($disk, $snapname);
        withdraw($disk) if $failure;
    } elsif ($failure && $failure->{code} eq 'Conflict' && is_task() && !$snapname) {
        $failure = attach_after_idle_device($disk);
    }
    die $failure->{message} if $failure;
    $activated_at{ $disk->path($snapname) } = now() if is_task();
    return $disk->path($snapname);
}

# Activates a disk again if this task did so long ago. A restore activates all disks at once, and then fills one after
# another, so the later ones become idle before it asks for their paths.
sub renew ($disk, $snapname) {
    my $since = $activated_at{ $disk->path($snapname) } // return;
    return if now() - $since < $IDLE_SECONDS / 4;
    # Proxmox also asks for paths while it cleans up.
    eval { activate($disk, $snapname); 1 } or warn $@;
    return;
}

# Returns a failure, or undef. A device can be gone despite a failure, which then reports its lost writes.
my sub detach ($disk, $path) {
    delete $activated_at{$path};
    my $failure = persist($disk, $USERS_WAIT_SECONDS, ['Conflict'], qw(volume device detach), $path);
    unlink($path) if !-e $path;
    return $failure && $failure->{code} ne 'NotFound' ? $failure : undef;
}

sub deactivate ($disk, $snapname = undef) {
    my $lock = exclude_others($disk);
    my $path = $disk->path($snapname);
    my $failure = detach($disk, $path);
    # A withdrawal would fence a guest that has arrived here, and has not written yet.
    withdraw($disk) if !-e $path && !$snapname && !$disk->is_template;
    die $failure->{message} if $failure;
    return;
}

# Removes devices whose contents are about to be discarded or renamed. The caller must exclude others.
sub release ($disk, @snapnames) {
    for my $path (map { $disk->path($_) } @snapnames) {
        my $failure = detach($disk, $path) // next;
        die $failure->{message} if -e $path;
        warn $failure->{message};
    }
    return;
}

# The snapshots of a disk that have been activated on this host.
sub active_snapshots ($disk) {
    my $name = $disk->name;
    opendir(my $directory, $disk->link_directory) or return;
    return map { m/\A\Q$name\E\@(.+)\z/ ? $1 : () } readdir($directory);
}

# Ends the attachments that guests on dead hosts have left, which would block the disk for ever. Returns the others.
sub fence_dead_hosts ($disk, %options) {
    my @living;
    for my $holder (tidewater($disk->scfg, qw(attach list), $disk->volume)->{items}->@*) {
        my $is_silent = ($holder->{heartbeatAgeSeconds} // 0) >= $SILENCE_SECONDS;
        my $is_spared = $options{spares_source} && $holder->{handover} ne 'incoming';
        if ($is_silent && !$is_spared && $holder->{program} =~ m{\Avm/[0-9]+\z}) {
            my ($session) = $holder->{session} =~ m/\A([0-9]+)\z/ or die "invalid session id\n";
            tidewater($disk->scfg, qw(attach detach --yes), $session);
        } else {
            push @living, $holder;
        }
    }
    return @living;
}

# After a rename, another host's path would lead to what is now another guest's disk.
sub check_no_writer ($disk) {
    my ($writer) = grep { $_->{mode} =~ m/\A(?:exclusive|shared)\z/ } fence_dead_hosts($disk) or return;
    die "disk '" . $disk->volid . "' is active on host '$writer->{host}'; stop its guest, or wait a minute\n";
}

# Waits until the device, if there is one, has followed a resize. QEMU refuses to grow beyond its device.
sub await_size ($disk, $bytes) {
    my $deadline = now() + $GROWTH_WAIT_SECONDS;
    while (open(my $device, '<', $disk->path)) {
        my $size = sysseek($device, 0, SEEK_END) // 0;
        close($device);
        return if $size >= $bytes;
        die "the volume has grown, but not yet its device; see `tidewater health`\n"
            if now() >= $deadline;
        sleep($POLL_SECONDS);
    }
    return;
}

1;
