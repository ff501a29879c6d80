package PVE::Cluster;

# Lets Proxmox's real storage library run without its cluster file system.

use v5.36;

use Exporter qw(import);

our @EXPORT_OK = qw(cfs_lock_file cfs_read_file cfs_register_file cfs_write_file);

# The library loads these modules of other Proxmox packages, but the tested functions do not use them.
$INC{"PVE/$_.pm"} = __FILE__ ## no critic (RequireLocalizedPunctuationVars)
    for qw(APIClient/LWP DataCenterConfig RADOS RPCEnvironment SSHInfo);

sub cfs_register_file (@) { return }
sub cfs_read_file (@) { die "the tests pass the configuration themselves\n" }
sub cfs_write_file (@) { die "the tests do not change the configuration\n" }
sub cfs_lock_file (@) { die "the tests do not change the configuration\n" }

sub cfs_lock_storage ($storeid, $timeout, $code, @arguments) {
    my $result = eval { $code->(@arguments) };
    # The caller finds a failure in `$@`.
    return $result;
}

1;
