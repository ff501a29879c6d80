package Tidewater::Proxmox::Owner;

# Records which storage owns a prefix. Guests are numbered alike in all Proxmox clusters, so two that shared a prefix would
# take each other's disks for their own.
#
# The record is an empty volume, whose name is `proxmox-owner/`, the prefix, and the owner's id.

use v5.36;

use Digest::SHA qw(sha256_hex);
use List::Util qw(any);

use Tidewater::Proxmox::Command qw(attempt query tidewater);
use Tidewater::Proxmox::Disk;

# All hosts of a Proxmox cluster have this file, and no other cluster has the same.
our $CA_FILE = '/etc/pve/pve-root-ca.pem';

my sub record_stem ($storeid, $scfg) {
    return 'proxmox-owner/' . Tidewater::Proxmox::Disk::prefix($storeid, $scfg);
}

my sub own_record ($storeid, $scfg) {
    open(my $file, '<', $CA_FILE) or die "cannot identify this Proxmox cluster by $CA_FILE: $!\n";
    my $certificate = do { local $/ = undef; readline($file) };
    close($file);
    my ($id) = sha256_hex("$storeid\n$certificate") =~ m/\A([0-9a-f]{16})/;
    return record_stem($storeid, $scfg) . $id;
}

my sub records ($storeid, $scfg, $volumes) {
    my $stem = record_stem($storeid, $scfg);
    return map { $_->{name} =~ m/\A(\Q$stem\E[0-9a-f]{16})\z/ } @$volumes;
}

my sub other_records ($storeid, $scfg, $volumes) {
    my $own = own_record($storeid, $scfg);
    return grep { $_ ne $own } records($storeid, $scfg, $volumes);
}

my sub has_disks ($storeid, $scfg, $volumes) {
    return any { Tidewater::Proxmox::Disk->from_volume($storeid, $scfg, $_) } @$volumes;
}

my sub list_volumes ($scfg) {
    my ($list) = query($scfg, [qw(volume list)]);
    return $list->{items};
}

# Runs a command for which the failure `$code` is as good as success. Proxmox's daemons must not wait long for it.
my sub change ($scfg, $code, @arguments) {
    my $timeout = "--timeout=${Tidewater::Proxmox::Command::QUERY_SECONDS}s";
    my (undef, $failure) = attempt($scfg, @arguments, $timeout);
    die $failure->{message} if $failure && $failure->{code} ne $code;
    return;
}

my sub create_record ($storeid, $scfg) {
    my @replicas = Tidewater::Proxmox::Disk::replica_flags($scfg);
    return change($scfg, 'Conflict', qw(volume create --size=4KiB), own_record($storeid, $scfg), @replicas);
}

my sub delete_record ($scfg, $name) {
    return change($scfg, 'NotFound', qw(volume delete --yes --keep=1m), $name);
}

my sub refuse ($storeid, $scfg, $reason, $command) {
    my $prefix = Tidewater::Proxmox::Disk::prefix($storeid, $scfg);
    die "the prefix '$prefix' $reason; add a storage with another --tidewater-prefix, or, if no other storage"
        . " uses this prefix, take it over with `pvesm $command $storeid --tidewater-adopt 1`\n";
}

my sub refuse_taken ($storeid, $scfg, $command) {
    return refuse($storeid, $scfg, 'belongs to another storage or Proxmox cluster', $command);
}

# Dies if another storage owns the prefix. `$volumes` are the rows of `volume list`.
sub check ($storeid, $scfg, $volumes = tidewater($scfg, qw(volume list))->{items}) {
    refuse_taken($storeid, $scfg, 'set') if other_records($storeid, $scfg, $volumes);
    return;
}

# Of two storages that record themselves at once, at least one sees the other's record, and withdraws its own.
my sub record_alone ($storeid, $scfg, $command) {
    create_record($storeid, $scfg);
    return if !other_records($storeid, $scfg, list_volumes($scfg));
    delete_record($scfg, own_record($storeid, $scfg));
    return refuse_taken($storeid, $scfg, $command);
}

# Makes a new storage the owner of an unused prefix.
sub claim_unused ($storeid, $scfg) {
    my $volumes = list_volumes($scfg);
    # Even the storage's own record counts, because a cloned installation of Proxmox has the same CA.
    refuse_taken($storeid, $scfg, 'add tidewater') if records($storeid, $scfg, $volumes);
    refuse($storeid, $scfg, 'already has disks', 'add tidewater') if has_disks($storeid, $scfg, $volumes);
    return record_alone($storeid, $scfg, 'add tidewater');
}

# Makes an existing storage the owner of its prefix, unless that has one. Release 0.4.0 recorded none.
sub claim ($storeid, $scfg) {
    my $volumes = list_volumes($scfg);
    return check($storeid, $scfg, $volumes) if records($storeid, $scfg, $volumes);
    return record_alone($storeid, $scfg, 'set');
}

# Replaces any other owner. The new record comes first, so that the old owner cannot claim the prefix again in between.
sub adopt ($storeid, $scfg) {
    create_record($storeid, $scfg);
    delete_record($scfg, $_) for other_records($storeid, $scfg, list_volumes($scfg));
    return;
}

# Frees the prefix of a removed storage, unless disks remain.
sub release ($storeid, $scfg) {
    return if has_disks($storeid, $scfg, list_volumes($scfg));
    return delete_record($scfg, own_record($storeid, $scfg));
}

1;
