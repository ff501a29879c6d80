#!/usr/bin/perl -T
# One Proxmox host for Host.pm, which starts this script in taint mode and in new mount and UTS namespaces.
# Each line of input is a call of a function of PVE::Storage, and each line of output is its result.

use v5.36;

use JSON qw(decode_json encode_json);
use Scalar::Util qw(tainted);

die "the plugin must be tested in taint mode\n" if !${^TAINT};

# Proxmox validates its users' arguments before it calls a plugin.
sub untainted ($value) {
    return [map { untainted($_) } @$value] if ref($value) eq 'ARRAY';
    return { map { untainted($_) } %$value } if ref($value) eq 'HASH';
    return defined($value) ? ($value =~ m/\A(.*)\z/s)[0] : undef;
}

sub is_tainted ($value) {
    my @parts = ref($value) eq 'ARRAY' ? @$value : ref($value) eq 'HASH' ? %$value : ();
    return tainted($value) || grep { is_tainted($_) } @parts;
}

# The argument `{ open => [MODE, PATH] }` stands for a file handle.
sub opened ($argument) {
    return $argument if ref($argument) ne 'HASH' || !$argument->{open};
    my ($mode, $path) = $argument->{open}->@*;
    open(my $handle, $mode, $path) or die "cannot open $path: $!\n";
    return $handle;
}

sub perform ($config, $call) {
    local $ENV{PVE_MIGRATED_FROM} = $call->{migrated_from} // '';
    my $name = $call->{function};
    if (my ($method) = $name =~ m/\Aplugin->(\w+)\z/) {
        return [PVE::Storage::Custom::TidewaterPlugin->$method($call->{arguments}->@*)];
    }
    if (my ($event) = $name =~ m/\Ahook->(\w+)\z/) {
        my ($storeid, @unstored) = $call->{arguments}->@*;
        my $options = $event eq 'update' ? {} : $config->{ids}{$storeid};
        my $hook = "on_${event}_hook";
        return [PVE::Storage::Custom::TidewaterPlugin->$hook($storeid, $options, @unstored)];
    }
    my $function = PVE::Storage->can($name) or die "no function $name\n";
    return [$function->($config, map { opened($_) } $call->{arguments}->@*)];
}

sub answer ($config, $call) {
    my $results = eval { perform($config, $call) } or return { error => "$@" };
    return { error => "$call->{function} returned tainted data" } if is_tainted($results);
    return { results => $results };
}

my $setup = untainted(decode_json(scalar(readline(STDIN))));
require PVE::Cluster if $setup->{is_real};
require PVE::Storage;
my $config = PVE::Storage::Plugin->parse_config('storage.cfg', $setup->{config});
{
    no warnings qw(once redefine); ## no critic (ProhibitNoWarnings)
    %Tidewater::Proxmox::Command::ENVIRONMENT = $setup->{environment}->%*;
    *PVE::RESTEnvironment::is_worker = sub (@) { return $setup->{is_task} };
    *PVE::Storage::config = sub () { return $config };
    $Tidewater::Proxmox::Owner::CA_FILE = '/run/pve-root-ca.pem';
    # A busy machine can take longer than the plugin allows a query.
    $Tidewater::Proxmox::Command::QUERY_SECONDS = 60 if !$setup->{keeps_deadline};
    # The tests wait for a guest's exit themselves.
    $Tidewater::Proxmox::Device::USERS_WAIT_SECONDS = 0;
    $Tidewater::Proxmox::Device::IDLE_SECONDS = $setup->{idle_seconds} if $setup->{idle_seconds};
    $Tidewater::Proxmox::Device::SILENCE_SECONDS = $setup->{silence_seconds}
        if $setup->{silence_seconds};
}
local $ENV{PATH} = $setup->{environment}{PATH};

STDOUT->autoflush(1);
say encode_json({ results => [] });
while (my $line = readline(STDIN)) {
    say encode_json(answer($config, untainted(decode_json($line))));
}
