package Tidewater::Proxmox::Disk;

# The names of one disk in Proxmox and in Tidewater. Every part is validated, and so is safe in taint mode.

use v5.36;

my $LINKS = '/run/tidewater-proxmox';
# No dot is allowed, which also hides templates under their retired names.
my $NAME = qr/(?:vm|base)-[1-9][0-9]*-[A-Za-z0-9_][A-Za-z0-9_-]*/;
# Keeps Proxmox's snapshots apart from those of schedules, backups and lock handovers.
my $SNAPSHOT_PREFIX = 'pve-';
my $TEMPLATE_SNAPSHOT = 'template';

our $PREFIX_PATTERN = '[A-Za-z0-9][A-Za-z0-9_./-]*';

my sub validated ($what, $text, $pattern) {
    my ($clean) = ($text // '') =~ m/\A($pattern)\z/;
    return $clean // die "invalid $what '" . ($text // '') . "'\n";
}

# Splits `NAME` or `TEMPLATE/NAME` into the name and the template.
sub split_volname ($volname) {
    my ($template, $name) = $volname =~ m{\A(?:((?=base-)$NAME)/)?($NAME)\z}
        or die "invalid volume name '$volname': expected vm-ID-NAME or base-ID-NAME\n";
    return ($name, $template);
}

sub owner_of ($name) {
    return (split(/-/, $name))[1];
}

sub is_template_name ($name) {
    return $name =~ m/\Abase-/ ? 1 : 0;
}

# The start of the names of a storage's volumes.
sub prefix ($storeid, $scfg) {
    return validated('prefix', $scfg->{'tidewater-prefix'} // "pve/$storeid/", $PREFIX_PATTERN);
}

# The flags of `volume create` for a storage's volumes.
sub replica_flags ($scfg) {
    my $replicas = $scfg->{'tidewater-replicas'} // return;
    return '--replicas=' . validated('tidewater-replicas', $replicas, qr/[0-9]+/);
}

sub new ($class, $storeid, $scfg, $volname) {
    my ($name, $template) = split_volname($volname);
    my $self = {
        storeid => validated('storage ID', $storeid, qr/[A-Za-z][A-Za-z0-9_.-]*/),
        scfg => $scfg,
        prefix => prefix($storeid, $scfg),
        name => $name,
        template => $template,
    };
    return bless($self, $class);
}

# The disk of a row of `volume list`, or nothing if the volume is not one of this storage.
sub from_volume ($class, $storeid, $scfg, $volume) {
    my $prefix = prefix($storeid, $scfg);
    my ($name) = $volume->{name} =~ m/\A\Q$prefix\E($NAME)\z/ or return;
    my ($template) =
        ($volume->{parent} // '') =~ m/\A\Q$prefix\E((?=base-)$NAME)\@$TEMPLATE_SNAPSHOT\z/;
    return $class->new($storeid, $scfg, defined($template) ? "$template/$name" : $name);
}

# The same disk under another name.
sub renamed ($self, $name) {
    return bless({ %$self, name => validated('volume name', $name, $NAME) }, ref($self));
}

sub scfg ($self) { return $self->{scfg} }
sub name ($self) { return $self->{name} }
sub owner ($self) { return owner_of($self->{name}) }
sub is_template ($self) { return is_template_name($self->{name}) }

# Proxmox finds the linked clones of a template only by this form of their names.
sub volname ($self) {
    return join('/', $self->{template} // (), $self->{name});
}

sub volid ($self) {
    return "$self->{storeid}:" . $self->volname;
}

# The name of the Tidewater volume.
sub volume ($self) {
    return $self->{prefix} . $self->{name};
}

my sub snapshot_name ($snapname) {
    return validated('snapshot name', $snapname, qr/[A-Za-z0-9_][A-Za-z0-9_.-]*/);
}

# The Tidewater snapshot for one of Proxmox's.
sub snapshot ($self, $snapname) {
    return $self->volume . "\@$SNAPSHOT_PREFIX" . snapshot_name($snapname);
}

# Proxmox's name for a Tidewater snapshot, or nothing if Proxmox did not create it.
sub snapname_of ($name) {
    return $name =~ m/\A$SNAPSHOT_PREFIX([A-Za-z0-9_][A-Za-z0-9_.-]*)\z/ ? $1 : ();
}

# The snapshot that holds a template's contents, for its linked clones and its readers.
sub template_snapshot ($self) {
    return $self->volume . "\@$TEMPLATE_SNAPSHOT";
}

sub link_directory ($self) {
    return "$LINKS/$self->{storeid}";
}

# The fixed path of the block device, which resolves only while the disk is active on this host.
sub path ($self, $snapname = undef) {
    my $path = $self->link_directory . "/$self->{name}";
    return length($snapname // '') ? "$path\@" . snapshot_name($snapname) : $path;
}

1;
