package Host;

# Simulated Proxmox hosts, each with its own host name and /run. They need root, a running cluster in
# TIDEWATER_ENDPOINT, and `tidewater` on the PATH.
#
# TIDEWATER_PROXMOX_SOURCES may name a directory with checkouts of pve-storage and pve-common. The hosts then use
# Proxmox's real library instead of the one in t/fake.

use v5.36;

use Carp qw(croak);
use Cwd qw(abs_path getcwd);
use Exporter qw(import);
use File::Basename qw(dirname);
use IPC::Open2 qw(open2);
use JSON qw(decode_json encode_json);
use Time::HiRes qw(sleep time);

our @EXPORT_OK = qw(cli wait_for);

my $ROOT = abs_path(dirname(__FILE__) . '/../..');
my $DEADLINE_SECONDS = 180;
my @HOSTS;

sub wait_for ($what, $condition) {
    my $deadline = time + $DEADLINE_SECONDS;
    until ($condition->()) {
        croak "timed out waiting for $what" if time > $deadline;
        sleep(0.1);
    }
    return;
}

my sub output_of (@command) {
    open(my $pipe, '-|', @command) or croak "cannot run $command[0]: $!";
    my $output = do { local $/ = undef; readline($pipe) };
    return close($pipe) ? $output : undef;
}

# Runs `tidewater` as the cluster's operator.
sub cli ($line) {
    my $output = output_of(qw(tidewater -o json), split(' ', $line));
    return decode_json($output // croak "`tidewater $line` failed");
}

my sub storage_config (%storages) {
    my $text = '';
    for my $storeid (sort keys %storages) {
        my %options = (
            'tidewater-endpoint' => $ENV{TIDEWATER_ENDPOINT},
            'tidewater-tls-dir' => $ENV{TIDEWATER_TLS_DIR},
            $storages{$storeid}->%*,
        );
        my @given = grep { defined($options{$_}) } sort keys %options;
        $text .= join('', "tidewater: $storeid\n", map({ "\t$_ $options{$_}\n" } @given), "\n");
    }
    return $text;
}

# The settings are `storages`, with options by storage ID, shorter `idle_seconds` and `silence_seconds`, and `is_task`
# if the calls come from one of Proxmox's tasks instead of a daemon. `keeps_deadline` keeps the short one of queries.
# `cluster` names another Proxmox cluster than the default one.
sub start ($class, $name, %settings) {
    my $sources = $ENV{TIDEWATER_PROXMOX_SOURCES};
    my @libraries = ("$ROOT/lib", "$ROOT/t/fake");
    my $prepare = "mount -t tmpfs run /run && mkdir /run/lock && hostname $name";
    $prepare .= ' && echo ' . ($settings{cluster} // 'default') . ' >/run/pve-root-ca.pem';
    if ($sources) {
        @libraries = ("$ROOT/t/stubs", map { "$sources/$_/src" } qw(pve-storage pve-common));
        # Proxmox finds the plugin where its package would install it.
        $prepare .= " && mount -t overlay -o 'lowerdir=$ROOT/lib:/usr/share/perl5' perl /usr/share/perl5";
    }
    my @perl = ('perl', '-T', (map { "-I$_" } @libraries), "$ROOT/t/host.pl");
    my @command = (qw(unshare --mount --uts sh -c), "$prepare && exec \"\$@\"", '-', @perl);
    my $pid = open2(my $replies, my $calls, @command);
    my $self = bless({ name => $name, pid => $pid, replies => $replies, calls => $calls }, $class);
    push @HOSTS, $self;
    $self->_send({
        %settings,
        is_real => $sources ? 1 : 0,
        config => storage_config(($settings{storages} // { tw => {} })->%*),
        environment => { PATH => $ENV{PATH}, STATE_DIRECTORY => getcwd() . '/state' },
    });
    $self->finish;
    return $self;
}

sub name ($self) { return $self->{name} }

sub _send ($self, $message) {
    say { $self->{calls} } encode_json($message);
    return;
}

# Starts a function of PVE::Storage without its first argument, `plugin->METHOD`, or `hook->EVENT` for a storage ID.
sub begin ($self, $function, @arguments) {
    my %call = (function => $function, arguments => \@arguments);
    return $self->_send({ %call, migrated_from => $self->{migrated_from} });
}

sub finish ($self) {
    my $reply = decode_json(readline($self->{replies}) // croak "$self->{name} has exited");
    croak $reply->{error} if $reply->{error};
    return wantarray ? $reply->{results}->@* : $reply->{results}[0];
}

sub call ($self, @call) {
    $self->begin(@call);
    return $self->finish;
}

# The error of a call, or an empty string.
sub error_of ($self, @call) {
    return eval { $self->call(@call); 1 } ? '' : $@;
}

# Activates disks as the start of a guest does, and returns their paths.
sub activate ($self, @volids) {
    $self->call('activate_volumes', \@volids);
    my @paths = map { scalar($self->call('path', $_)) } @volids;
    return wantarray ? @paths : $paths[0];
}

# The same for a guest that is arriving from `$source`.
sub activate_from ($self, $source, @volids) {
    local $self->{migrated_from} = $source->name;
    return $self->activate(@volids);
}

sub deactivate ($self, @volids) {
    return $self->call('deactivate_volumes', \@volids);
}

my sub inside ($self, @command) {
    return ('nsenter', "--target=$self->{pid}", qw(--mount --uts --wd=.), @command);
}

# Runs a shell command on this host. Returns its output, or undef if it fails.
sub try_shell ($self, $script) {
    return output_of(inside($self, qw(bash -euo pipefail -c), $script));
}

sub shell ($self, $script) {
    my $output = $self->try_shell($script) // croak "`$script` failed on $self->{name}";
    chomp($output);
    return $output;
}

# Starts a process on this host, and returns its id.
sub spawn ($self, @command) {
    my $pid = fork() // croak "cannot fork: $!";
    if (!$pid) {
        exec(qw(setpriv --pdeathsig KILL), inside($self, @command)) or croak "cannot exec: $!";
    }
    $self->{processes}{$pid} = 1;
    return $pid;
}

sub stop ($self, $pid) {
    kill('KILL', $pid);
    waitpid($pid, 0);
    delete $self->{processes}{$pid};
    return;
}

# Starts a process that only keeps a device open, as an idle guest does.
sub keep_open ($self, $path) {
    my $pid = $self->spawn('sh', '-c', 'exec sleep infinity <"$0"', $path);
    wait_for("$path to be open", sub { (readlink("/proc/$pid/fd/0") // '') =~ m{/(?:loop|nbd)\d} });
    return $pid;
}

# Starts a process that only locks the pid file of a guest, as QEMU does.
sub run_as_qemu ($self, $vmid) {
    my $path = "/run/qemu-server/$vmid.pid";
    $self->shell('mkdir -p /run/qemu-server');
    # A `struct flock` with only its type set covers the entire file.
    my $script = <<~'END';
        open(my $file, '>', shift) or die $!;
        fcntl($file, F_SETLK, my $lock = pack('s x62', F_WRLCK)) or die $!;
        syswrite($file, "$$\n");
        sleep;
        END
    my $pid = $self->spawn(qw(perl -MFcntl -e), $script, $path);
    wait_for("the lock on $path", sub { defined($self->try_shell("test -s $path")) });
    return $pid;
}

# Writes a word to a block of a device, bypassing the page cache. Returns whether that succeeded.
sub write_block ($self, $path, $word, $block = 0) {
    my $dd = "dd of=$path bs=4k seek=$block oflag=direct conv=sync,fsync status=none";
    return defined($self->try_shell("printf $word | $dd"));
}

# Returns undef if the read fails.
sub read_block ($self, $path, $block = 0, $flags = 'iflag=direct') {
    return $self->try_shell("dd if=$path bs=4k skip=$block count=1 $flags status=none | tr -d '\\0'");
}

sub devices ($self) {
    return decode_json($self->shell('tidewater volume device list -o json'))->{items}->@*;
}

sub device_at ($self, $path) {
    return (grep { $_->{link} eq $path } $self->devices)[0];
}

# Kills the host's guests, and the processes of all its devices at once.
sub crash ($self) {
    my @pids = grep { defined } map { $_->@{qw(serverPid keeperPid)} } $self->devices;
    kill($_, @pids) for qw(STOP KILL);
    $self->stop($_) for keys $self->{processes}->%*;
    return;
}

# Loop devices belong to the whole machine, and would outlive the test.
END {
    local $? = $?;
    for my $host (@HOSTS) {
        kill('KILL', keys $host->{processes}->%*);
        $host->try_shell("tidewater volume device detach --force $_->{device}") for $host->devices;
    }
}

1;
