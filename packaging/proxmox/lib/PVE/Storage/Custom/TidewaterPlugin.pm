package PVE::Storage::Custom::TidewaterPlugin;

# The Proxmox VE storage type `tidewater`. Each disk is a volume, and a block device while it is active.
#
# Proxmox adds parameters to these methods over time, so each signature ends with `@`.

use v5.36;

use parent qw(PVE::Storage::Plugin);

use List::Util qw(any max min sum0);
use Time::Local qw(timegm_modern);

use Tidewater::Proxmox::Command qw(attempt query tidewater);
use Tidewater::Proxmox::Device;
use Tidewater::Proxmox::Disk;
use Tidewater::Proxmox::Owner;
use Tidewater::Proxmox::Stream;

my $API_VERSION = 15;
my $BLOCK_BYTES = 4096;
my $TRANSFER_FORMAT = 'raw+size';
my $DURATION_PATTERN = '[1-9][0-9]*[mhd]';

# For each feature, the states of a disk that have it.
my %FEATURES = (
    clone => [qw(base)],
    copy => [qw(base current snap)],
    rename => [qw(current)],
    snapshot => [qw(current snap)],
    sparseinit => [qw(base current)],
    template => [qw(current)],
);

# Proxmox marks only the types in this list as shared by itself.
push @PVE::Storage::Plugin::SHARED_STORAGE, 'tidewater';

my sub disk ($storeid, $scfg, $volname) {
    return Tidewater::Proxmox::Disk->new($storeid, $scfg, $volname);
}

# A disk that is about to be renamed, or to lose data. Guests start without this check, so that it never stops a failover.
my sub own_disk ($storeid, $scfg, $volname) {
    Tidewater::Proxmox::Owner::check($storeid, $scfg);
    return disk($storeid, $scfg, $volname);
}

# Validates a number, which also untaints it.
my sub number ($value) {
    my ($digits) = ($value // '') =~ m/\A([0-9]+)\z/;
    return 0 + ($digits // die "expected a whole number, but got '" . ($value // '') . "'\n");
}

my sub whole_blocks ($bytes) {
    use integer;
    return max(1, (number($bytes) + $BLOCK_BYTES - 1) / $BLOCK_BYTES) * $BLOCK_BYTES;
}

my sub epoch_seconds ($time) {
    my ($year, $month, $day, $hours, $minutes, $seconds) =
        $time =~ m/\A([0-9]+)-([0-9]+)-([0-9]+)T([0-9]+):([0-9]+):([0-9]+)/
        or die "invalid time '$time'\n";
    return timegm_modern($seconds, $minutes, $hours, $day, $month - 1, $year);
}

# Runs a command for which a missing volume or snapshot is as good as success.
my sub remove ($disk, @arguments) {
    my (undef, $failure) = attempt($disk->scfg, @arguments);
    die $failure->{message} if $failure && $failure->{code} ne 'NotFound';
    return;
}

my sub delete_snapshot ($disk, $snapshot) {
    return remove($disk, qw(snapshot delete), $snapshot, '--confirm=' . $disk->volume);
}

# Nobody can answer the command's questions about policies, and the callers have checked that the disk has no writer.
my sub rename_disk ($disk, $renamed) {
    my @consent = ('--force', '--confirm=' . $disk->volume);
    tidewater($disk->scfg, qw(volume rename), $disk->volume, $renamed->volume, @consent);
    return;
}

my sub release_all ($disk) {
    my @snapnames = Tidewater::Proxmox::Device::active_snapshots($disk);
    return Tidewater::Proxmox::Device::release($disk, undef, @snapnames);
}

# Configuration

sub api ($class, @) {
    # Proxmox refuses a plugin that is newer than itself.
    return min($API_VERSION, PVE::Storage::APIVER());
}

sub type ($class, @) {
    return 'tidewater';
}

sub plugindata ($class, @) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        # Proxmox passes these to the hooks, and does not store them.
        'sensitive-properties' => { 'tidewater-adopt' => 1 },
    };
}

# All plugins share one namespace of properties.
sub properties ($class, @) {
    return {
        'tidewater-prefix' => {
            description => 'Start of the names of the volumes. The default is pve/STORAGE/.',
            type => 'string',
            pattern => $Tidewater::Proxmox::Disk::PREFIX_PATTERN,
            maxLength => 100,
        },
        'tidewater-adopt' => {
            description => 'Take over the prefix and its disks from their previous owner.',
            type => 'boolean',
        },
        'tidewater-replicas' => {
            description => "Replicas of new volumes. The default is the cluster's.",
            type => 'integer',
            minimum => 1,
            maximum => 5,
        },
        'tidewater-trash' => {
            description => 'How long a deleted disk stays restorable, such as 10m, 24h or 7d.',
            type => 'string',
            pattern => $DURATION_PATTERN,
            default => '24h',
        },
        'tidewater-endpoint' => {
            description => "Meta nodes, separated by commas. The default is this host's cluster.",
            type => 'string',
        },
        'tidewater-tls-dir' => {
            description => "Directory of an admin's certificate. The default is this host's.",
            type => 'string',
            format => 'pve-storage-path',
        },
    };
}

sub options ($class, @) {
    my @optional = (qw(bwlimit content disable nodes shared), keys $class->properties->%*);
    return {
        (map { $_ => { optional => 1 } } @optional),
        'tidewater-prefix' => { optional => 1, fixed => 1 },
    };
}

sub on_add_hook ($class, $storeid, $scfg, %unstored) {
    return Tidewater::Proxmox::Owner::adopt($storeid, $scfg) if $unstored{'tidewater-adopt'};
    return Tidewater::Proxmox::Owner::claim_unused($storeid, $scfg);
}

sub on_update_hook ($class, $storeid, $changes, %unstored) {
    return if !$unstored{'tidewater-adopt'};
    my $scfg = PVE::Storage::config()->{ids}{$storeid};
    return Tidewater::Proxmox::Owner::adopt($storeid, { %$scfg, %$changes });
}

# A storage must be removable while its cluster is unreachable.
sub on_delete_hook ($class, $storeid, $scfg, @) {
    eval { Tidewater::Proxmox::Owner::release($storeid, $scfg); 1 } or warn $@;
    return;
}

# The storage

sub activate_storage ($class, @) {
    return 1;
}

sub get_identity ($class, $scfg, $storeid, @) {
    my ($status) = query($scfg, ['status']);
    my ($cluster) = $status->{cluster} =~ m/\A([0-9a-f-]+)\z/ or die "invalid cluster id\n";
    return "$cluster:" . Tidewater::Proxmox::Disk::prefix($storeid, $scfg);
}

sub status ($class, $storeid, $scfg, @) {
    my ($status, $cluster) = query($scfg, ['status'], [qw(cluster info)]);
    # `pvestatd` calls this soon after an upgrade, also for a storage without disks. Listing the disks reports a refusal.
    state %is_claimed;
    $is_claimed{$storeid} ||= eval { Tidewater::Proxmox::Owner::claim($storeid, $scfg); 1 };
    my $replicas = number($scfg->{'tidewater-replicas'} // $cluster->{defaultReplicas} // 3);
    my $usable = sub ($field) {
        return int(sum0(map { number($_->{$field}) } $status->{tiers}->@*) / $replicas);
    };
    my $total = $usable->('capacityBytes');
    my $used = $usable->('usedBytes');
    return ($total, max(0, $total - $used), $used, 1);
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my ($list) = query($scfg, [qw(volume list)]);
    Tidewater::Proxmox::Owner::check($storeid, $scfg, $list->{items});
    my @images;
    for my $volume ($list->{items}->@*) {
        my $disk = Tidewater::Proxmox::Disk->from_volume($storeid, $scfg, $volume) // next;
        my $is_wanted =
            $vollist
            ? any { $_ eq $disk->volid } @$vollist
            : !defined($vmid) || $vmid eq $disk->owner;
        next if !$is_wanted;
        my $image = {
            volid => $disk->volid,
            vmid => $disk->owner,
            format => 'raw',
            size => number($volume->{sizeBytes}),
            used => number($volume->{usedBytes} // 0),
            ctime => epoch_seconds($volume->{created}),
        };
        push @images, $image;
    }
    return \@images;
}

# Names

sub parse_volname ($class, $volname, @) {
    my ($name, $template) = Tidewater::Proxmox::Disk::split_volname($volname);
    my $owner = Tidewater::Proxmox::Disk::owner_of($name);
    my $template_owner = $template && Tidewater::Proxmox::Disk::owner_of($template);
    my $is_template = Tidewater::Proxmox::Disk::is_template_name($name);
    return ('images', $name, $owner, $template, $template_owner, $is_template, 'raw');
}

sub path ($class, $scfg, $volname, $storeid, $snapname = undef, @) {
    my $disk = disk($storeid, $scfg, $volname);
    Tidewater::Proxmox::Device::renew($disk, $snapname);
    my $path = $disk->path($snapname);
    return wantarray ? ($path, $disk->owner, 'images') : $path;
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snapname = undef, @) {
    my $is_template = disk($storeid, $scfg, $volname)->is_template;
    my $state = $snapname ? 'snap' : $is_template ? 'base' : 'current';
    return (any { $_ eq $state } ($FEATURES{$feature} // [])->@*) ? 1 : undef;
}

# Disks

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $name, $kibibytes, @) {
    die "unsupported format '$format': Tidewater stores raw disks\n" if $format ne 'raw';
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid, $format);
    die "invalid volume name '$name': expected vm-$vmid-NAME\n" if $name !~ m/\Avm-\Q$vmid\E-/;
    my $disk = disk($storeid, $scfg, $name);
    # Proxmox computes some sizes in floating point.
    my $bytes = whole_blocks(sprintf('%.0f', $kibibytes * 1024));
    my @replicas = Tidewater::Proxmox::Disk::replica_flags($scfg);
    Tidewater::Proxmox::Owner::claim($storeid, $scfg);
    tidewater($scfg, qw(volume create), $disk->volume, "--size=$bytes", @replicas);
    return $disk->volname;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $disk = own_disk($storeid, $scfg, $volname);
    my $lock = Tidewater::Proxmox::Device::exclude_others($disk);
    release_all($disk);
    my ($snapshots, $failure) = attempt($scfg, qw(snapshot list), $disk->volume);
    return if $failure && $failure->{code} eq 'NotFound';
    die $failure->{message} if $failure;
    Tidewater::Proxmox::Device::fence_dead_hosts($disk);
    # Proxmox has checked that no guest uses the template, but clones in the trash still need it.
    if ($disk->is_template && any { $_->{clones}->@* } $snapshots->{items}->@*) {
        return remove($disk, qw(volume retire --yes), $disk->volume);
    }
    my ($keep) = ($scfg->{'tidewater-trash'} // '24h') =~ m/\A($DURATION_PATTERN)\z/
        or die "invalid tidewater-trash\n";
    # Saved memory and the scratch disks of backups are large, and of no use by themselves.
    $keep = '1m' if $disk->name =~ m/\Avm-[0-9]+-(?:state|fleece)-/;
    return remove($disk, qw(volume delete --yes), $disk->volume, "--keep=$keep");
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $name = undef, @) {
    my $disk = own_disk($storeid, $scfg, $volname);
    my $renamed = $disk->renamed($name || $class->find_free_diskname($storeid, $scfg, $vmid, 'raw'));
    die "a rename cannot create or undo a template\n" if $renamed->is_template != $disk->is_template;
    my $lock = Tidewater::Proxmox::Device::exclude_others($disk);
    release_all($disk);
    Tidewater::Proxmox::Device::check_no_writer($disk);
    rename_disk($disk, $renamed);
    return $renamed->volid;
}

sub volume_size_info ($class, $scfg, $storeid, $volname, @) {
    my $disk = disk($storeid, $scfg, $volname);
    my $volume = tidewater($scfg, qw(volume show), $disk->volume);
    my $bytes = number($volume->{sizeBytes});
    return $bytes if !wantarray;
    return ($bytes, 'raw', number($volume->{usedBytes} // 0), undef, epoch_seconds($volume->{created}));
}

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snapname = undef, @) {
    my $disk = disk($storeid, $scfg, $volname);
    die "cannot resize a snapshot or a template\n" if $snapname || $disk->is_template;
    my $bytes = whole_blocks(sprintf('%.0f', $size));
    # A rollback restores the smaller size in the guest's configuration, but not that of the volume.
    if ($bytes > $class->volume_size_info($scfg, $storeid, $volname)) {
        tidewater($scfg, qw(volume resize), $disk->volume, $bytes);
    }
    return Tidewater::Proxmox::Device::await_size($disk, $bytes);
}

# Templates

sub create_base ($class, $storeid, $scfg, $volname, @) {
    my $disk = own_disk($storeid, $scfg, $volname);
    die "volume '$volname' is already a template\n" if $disk->is_template;
    my $template = $disk->renamed($disk->name =~ s/\Avm-/base-/r);
    my $lock = Tidewater::Proxmox::Device::exclude_others($disk);
    release_all($disk);
    Tidewater::Proxmox::Device::check_no_writer($disk);
    # The rename comes last, so a template always has its snapshot. An interrupted attempt may have left an older one.
    delete_snapshot($disk, $disk->template_snapshot);
    tidewater($scfg, qw(snapshot create), $disk->template_snapshot);
    rename_disk($disk, $template);
    return $template->volname;
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snapname = undef, @) {
    my $template = disk($storeid, $scfg, $volname);
    die "a linked clone needs a template\n" if !$template->is_template || $snapname;
    my $name = $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    my $clone = disk($storeid, $scfg, $template->name . "/$name");
    tidewater($scfg, qw(snapshot clone), $template->template_snapshot, $clone->volume);
    return $clone->volname;
}

# Snapshots

sub volume_qemu_snapshot_method ($class, @) {
    return 'storage';
}

# A container's file system is mounted on the host, whose cache a snapshot would miss.
sub volume_snapshot_needs_fsfreeze (@) {
    return 1;
}

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snapname, @) {
    tidewater($scfg, qw(snapshot create), disk($storeid, $scfg, $volname)->snapshot($snapname));
    return;
}

sub volume_snapshot_info ($class, $scfg, $storeid, $volname, @) {
    my $list = tidewater($scfg, qw(snapshot list), disk($storeid, $scfg, $volname)->volume);
    my %snapshots;
    for my $snapshot ($list->{items}->@*) {
        my ($snapname) = Tidewater::Proxmox::Disk::snapname_of($snapshot->{name}) or next;
        $snapshots{$snapname} =
            { id => number($snapshot->{id}), timestamp => epoch_seconds($snapshot->{created}) };
    }
    return \%snapshots;
}

# Proxmox asks for every disk before it changes the first. Later snapshots are no obstacle, because they are kept.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snapname, @) {
    tidewater($scfg, qw(snapshot show), disk($storeid, $scfg, $volname)->snapshot($snapname));
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $disk = own_disk($storeid, $scfg, $volname);
    my $lock = Tidewater::Proxmox::Device::exclude_others($disk);
    Tidewater::Proxmox::Device::release($disk, undef);
    Tidewater::Proxmox::Device::fence_dead_hosts($disk);
    tidewater($scfg, qw(snapshot rollback), $disk->snapshot($snapname), '--confirm=' . $disk->volume);
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $disk = own_disk($storeid, $scfg, $volname);
    my $snapshot = $disk->snapshot($snapname);
    my $lock = Tidewater::Proxmox::Device::exclude_others($disk);
    Tidewater::Proxmox::Device::release($disk, $snapname);
    return delete_snapshot($disk, $snapshot);
}

sub rename_snapshot ($class, @) {
    die "Tidewater cannot rename a snapshot\n";
}

# Devices

sub activate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    $class->map_volume($storeid, $scfg, $volname, $snapname);
    return 1;
}

sub map_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my $disk = disk($storeid, $scfg, $volname);
    # Proxmox sets this variable at every start, but gives it a value only for a live migration.
    my $is_destination = length($ENV{PVE_MIGRATED_FROM} // '') > 0;
    return Tidewater::Proxmox::Device::activate($disk, $snapname, $is_destination);
}

sub deactivate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    Tidewater::Proxmox::Device::deactivate(disk($storeid, $scfg, $volname), $snapname);
    return 1;
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    return $class->deactivate_volume($storeid, $scfg, $volname, $snapname);
}

# Moves to and from other storage

my sub transfer_formats ($base_snapshot = undef, $with_snapshots = 0, @) {
    return defined($base_snapshot) || $with_snapshots ? () : ($TRANSFER_FORMAT);
}

my sub check_transfer ($format, @snapshot_options) {
    return if any { $_ eq $format } transfer_formats(@snapshot_options);
    die "Tidewater transfers only whole disks without their snapshots, as $TRANSFER_FORMAT\n";
}

sub volume_export_formats ($class, $scfg, $storeid, $volname, $snapname = undef, @options) {
    return transfer_formats(@options);
}

sub volume_import_formats ($class, $scfg, $storeid, $volname, $snapname = undef, @options) {
    return transfer_formats(@options);
}

sub volume_export ($class, $scfg, $storeid, $stream, $volname, $format, $snapname, @options) {
    check_transfer($format, @options);
    my $disk = disk($storeid, $scfg, $volname);
    my $was_active = -e $disk->path($snapname);
    my $path = Tidewater::Proxmox::Device::activate($disk, $snapname);
    Tidewater::Proxmox::Stream::send_device($path, $stream);
    Tidewater::Proxmox::Device::deactivate($disk, $snapname) if !$was_active;
    return;
}

# Allocates the disk for an import, under the wanted name if that is free. A template starts as an ordinary disk.
my sub allocate_import ($class, $storeid, $wanted, $bytes, $may_rename) {
    my $scfg = $wanted->scfg;
    my $name = $wanted->name =~ s/\Abase-/vm-/r;
    my @names = map { ($class->parse_volname($_->{volid} =~ s/\A[^:]+://r))[1] }
        $class->list_images($storeid, $scfg, $wanted->owner)->@*;
    if (any { $_ eq $name || $_ eq $wanted->name } @names) {
        die "volume '" . $wanted->name . "' already exists\n" if !$may_rename;
        undef $name;
    }
    return $class->alloc_image($storeid, $scfg, $wanted->owner, 'raw', $name, $bytes / 1024);
}

sub volume_import ($class, $scfg, $storeid, $stream, $volname, $format, $snapname, @options) {
    check_transfer($format, @options);
    my (undef, undef, $may_rename) = @options;
    my $wanted = disk($storeid, $scfg, $volname);
    my $bytes = Tidewater::Proxmox::Stream::receive_size($stream);
    my $allocate = sub { allocate_import($class, $storeid, $wanted, $bytes, $may_rename) };
    my $name = $class->cluster_lock_storage($storeid, $scfg->{shared}, undef, $allocate);
    my $disk = disk($storeid, $scfg, $name);
    my $is_complete = eval {
        my $path = Tidewater::Proxmox::Device::activate($disk);
        Tidewater::Proxmox::Stream::receive_contents($stream, $path, $bytes);
        Tidewater::Proxmox::Device::deactivate($disk);
        $name = $class->create_base($storeid, $scfg, $name) if $wanted->is_template;
        1;
    };
    return "$storeid:$name" if $is_complete;
    my $error = $@;
    eval { $class->free_image($storeid, { %$scfg, 'tidewater-trash' => '1m' }, $name); 1 } or warn $@;
    die $error;
}

1;
