package PVE::Storage::Plugin;

# Stands in for the base class of Proxmox's storage plugins, with only the methods that the plugin inherits and uses.

use v5.36;

our @SHARED_STORAGE;

# Parses `TYPE: ID` lines, each followed by indented `KEY VALUE` lines.
sub parse_config ($class, $filename, $text) {
    my $options = PVE::Storage::Custom::TidewaterPlugin->options;
    my %storages;
    my $section;
    for my $line (split(/\n/, $text)) {
        if (my ($type, $storeid) = $line =~ m/\A(\w+): (\S+)\z/) {
            my $is_shared = grep { $_ eq $type } @SHARED_STORAGE;
            $section = $storages{$storeid} = { type => $type, shared => $is_shared };
        } elsif (my ($key, $value) = $line =~ m/\A\s+(\S+) (.*)\z/) {
            die "unknown option $key\n" if !$options->{$key};
            $section->{$key} = $value;
        }
    }
    return { ids => \%storages };
}

sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    my @volids = map { $_->{volid} } $class->list_images($storeid, $scfg, $vmid)->@*;
    my $number = 0;
    $number++ while grep { m/-$vmid-disk-$number\z/ } @volids;
    return "vm-$vmid-disk-$number";
}

sub cluster_lock_storage ($class, $storeid, $is_shared, $timeout, $code) {
    return $code->();
}

1;
