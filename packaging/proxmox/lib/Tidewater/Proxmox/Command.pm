package Tidewater::Proxmox::Command;

# Runs the `tidewater` command for a storage. Results come from outside Perl, so callers must validate what they use.

use v5.36;

use Exporter qw(import);
use IO::Select;
use IPC::Open3 qw(open3);
use JSON qw(decode_json);
use List::Util qw(max);
use Symbol qw(gensym);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime);

our @EXPORT_OK = qw(attempt now query tidewater);

# The command's entire environment. The caller's could name another cluster, and is tainted.
our %ENVIRONMENT = (
    PATH => '/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin',
    HOME => '/root',
);

# `pvestatd` asks all storages in turn, so one that is down must answer quickly.
our $QUERY_SECONDS = 3;
my %EXIT_CODES = (3 => 'NotFound', 4 => 'Conflict', 5 => 'Unreachable', 9 => 'TimedOut');

sub now () {
    return clock_gettime(CLOCK_MONOTONIC);
}

my sub connection_flags ($scfg) {
    my @flags;
    for my $flag (qw(endpoint tls-dir)) {
        my $setting = $scfg->{"tidewater-$flag"} // next;
        my ($value) = $setting =~ m/\A([^[:cntrl:]]+)\z/ or die "invalid tidewater-$flag\n";
        push @flags, "--$flag=$value";
    }
    return @flags;
}

# Reads the handles to their ends, and returns their contents.
my sub collect ($deadline, @handles) {
    my %texts = map { $_ => '' } @handles;
    my $unfinished = IO::Select->new(@handles);
    while ($unfinished->count) {
        die "the cluster did not answer in time\n" if defined($deadline) && now() >= $deadline;
        my $seconds = defined($deadline) ? max(0, $deadline - now()) : undef;
        for my $handle ($unfinished->can_read($seconds)) {
            my $count = sysread($handle, $texts{$handle}, 1 << 16, length($texts{$handle}));
            next if !defined($count) && $!{EINTR};
            $unfinished->remove($handle) if !$count;
        }
    }
    return @texts{@handles};
}

my sub failure ($status, $errors) {
    # Warnings may precede the error.
    my ($line) = $errors =~ m/^(\{"error":.*)$/m;
    my $error = defined($line) ? decode_json($line)->{error} : { message => $errors };
    # A user of Proxmox cannot give the command any flags.
    delete $error->{hint} if ($error->{hint} // '') =~ m/(?:\A|\s)--[a-z]/;
    my $message = join('; ', grep { defined && length } $error->@{qw(message hint)});
    $message =~ s/\s+/ /g;
    $message ||= "the command ended with status $status";
    utf8::encode($message);
    return { code => $EXIT_CODES{ $status >> 8 } // 'Other', message => "tidewater: $message\n" };
}

my sub run ($scfg, $deadline, @arguments) {
    local %ENV = %ENVIRONMENT;
    my @command = ('tidewater', '--output=json', connection_flags($scfg), @arguments);
    my $error_pipe = gensym;
    my $pid = open3(my $input_pipe, my $output_pipe, $error_pipe, @command);
    close($input_pipe);
    my ($output, $errors) = eval { collect($deadline, $output_pipe, $error_pipe) };
    # Proxmox's own timeouts and signal handlers also end up here.
    my $interruption = $@;
    kill('KILL', $pid) if $interruption;
    waitpid($pid, 0);
    die "tidewater: $interruption" if $interruption;
    return (undef, failure($?, $errors)) if $?;
    return (decode_json($output), undef);
}

# Returns the command's result, or undef and a failure with a `code` and a `message`.
sub attempt ($scfg, @arguments) {
    return run($scfg, undef, @arguments);
}

# Returns the command's result, or dies.
sub tidewater ($scfg, @arguments) {
    my ($result, $failure) = attempt($scfg, @arguments);
    die $failure->{message} if $failure;
    return $result;
}

# Runs commands that change nothing, each given as an array, within one short deadline. Returns their results, or dies.
sub query ($scfg, @commands) {
    my $deadline = now() + $QUERY_SECONDS;
    my @results;
    for my $command (@commands) {
        my ($result, $failure) = run($scfg, $deadline, @$command);
        die $failure->{message} if $failure;
        push @results, $result;
    }
    return @results;
}

1;
