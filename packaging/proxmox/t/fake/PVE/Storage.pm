package PVE::Storage;

# Stands in for Proxmox's storage library. Each function passes its arguments on in the order that the plugin API defines.

use v5.36;

use Symbol qw(qualify_to_ref);

use PVE::Storage::Custom::TidewaterPlugin;

my $PLUGIN = 'PVE::Storage::Custom::TidewaterPlugin';

sub APIVER () { return 14 }

my sub locate ($config, $volid) {
    my ($storeid, $volname) = split(/:/, $volid, 2);
    return ($config->{ids}{$storeid}, $storeid, $volname);
}

my @ON_A_VOLUME = qw(
    volume_resize volume_size_info volume_snapshot volume_snapshot_delete volume_snapshot_info
    volume_snapshot_rollback rename_volume
);
for my $name (@ON_A_VOLUME) {
    *{ qualify_to_ref($name) } = sub ($config, $volid, @rest) {
        return $PLUGIN->$name(locate($config, $volid), @rest);
    };
}

for my $name (qw(volume_export volume_import)) {
    *{ qualify_to_ref($name) } = sub ($config, $stream, $volid, @rest) {
        my ($scfg, $storeid, $volname) = locate($config, $volid);
        return $PLUGIN->$name($scfg, $storeid, $stream, $volname, @rest);
    };
}

my sub call_with_storeid_first ($method, $config, $volid, @rest) {
    my ($scfg, $storeid, $volname) = locate($config, $volid);
    return $PLUGIN->$method($storeid, $scfg, $volname, @rest);
}

sub activate_volumes ($config, $volids, $snapname = undef) {
    call_with_storeid_first('activate_volume', $config, $_, $snapname, {}) for @$volids;
    return;
}

sub deactivate_volumes ($config, $volids, $snapname = undef) {
    call_with_storeid_first('deactivate_volume', $config, $_, $snapname, {}) for @$volids;
    return;
}

sub map_volume (@arguments) {
    return call_with_storeid_first('map_volume', @arguments);
}

sub path ($config, $volid, $snapname = undef) {
    my ($scfg, $storeid, $volname) = locate($config, $volid);
    return $PLUGIN->path($scfg, $volname, $storeid, $snapname);
}

sub qemu_blockdev_options ($config, $volid, @) {
    return { driver => 'host_device', filename => scalar(path($config, $volid)) };
}

sub volume_has_feature ($config, $feature, $volid, @rest) {
    my ($scfg, $storeid, $volname) = locate($config, $volid);
    return $PLUGIN->volume_has_feature($scfg, $feature, $storeid, $volname, @rest);
}

sub vdisk_alloc ($config, $storeid, @rest) {
    return "$storeid:" . $PLUGIN->alloc_image($storeid, $config->{ids}{$storeid}, @rest);
}

sub vdisk_list ($config, $storeid, @rest) {
    return { $storeid => $PLUGIN->list_images($storeid, $config->{ids}{$storeid}, @rest) };
}

sub vdisk_create_base ($config, $volid) {
    my (undef, $storeid) = locate($config, $volid);
    return "$storeid:" . call_with_storeid_first('create_base', $config, $volid);
}

sub vdisk_clone ($config, $volid, $vmid) {
    my ($scfg, $storeid, $volname) = locate($config, $volid);
    return "$storeid:" . $PLUGIN->clone_image($scfg, $storeid, $volname, $vmid, undef);
}

sub vdisk_free ($config, $volid) {
    my ($scfg, $storeid, $volname) = locate($config, $volid);
    for my $image ($PLUGIN->list_images($storeid, $scfg)->@*) {
        my $template = ($PLUGIN->parse_volname((locate($config, $image->{volid}))[2]))[3];
        die "$volname is still in use by linked clones\n" if ($template // '') eq $volname;
    }
    return $PLUGIN->free_image($storeid, $scfg, $volname);
}

sub storage_info ($config) {
    my %info;
    for my $storeid (keys $config->{ids}->%*) {
        my $scfg = $config->{ids}{$storeid};
        $info{$storeid} = { shared => $scfg->{shared}, active => 0 };
        my @status = eval { $PLUGIN->status($storeid, $scfg, {}) } or next;
        $info{$storeid}->@{qw(total avail used active)} = @status;
    }
    return \%info;
}

1;
