package Guest;

# A QEMU and its swtpm on one Host, started as Proxmox starts them. The current directory must hold `vmlinuz` and
# `initramfs`, and QEMU must name the emulator. All guests append to the file `console`.

use v5.36;

use Carp qw(croak);
use IO::Socket::UNIX;
use JSON qw(decode_json encode_json);

use Host qw(wait_for);

my $started = 0;

# `$disks` has the volume IDs `disk` and `tpm`. With `$source`, the guest waits for a migration from that guest.
sub start ($class, $host, $disks, $source = undef) {
    my $id = ++$started;
    my @volids = $disks->@{qw(disk tpm)};
    $source ? $host->activate_from($source->host, @volids) : $host->activate(@volids);
    my $state = $host->call('map_volume', $disks->{tpm});
    my $swtpm = $host->spawn(
        qw(swtpm socket --tpm2 --terminate --tpmstate),
        "backend-uri=file://$state,mode=0600",
        '--ctrl', "type=unixio,path=tpm$id.sock",
    );
    wait_for('swtpm', sub { -S "tpm$id.sock" });
    my $blockdev = $host->call('qemu_blockdev_options', $disks->{disk}, '10.0', {});
    # virtual_machine/emulator.sh explains the size of the memory.
    my @options = split(' ', <<~"END");
        -nodefaults -display none -no-reboot -accel tcg -m 131080k -kernel vmlinuz -initrd initramfs
        -qmp unix:qmp$id.sock,server=on,wait=off -chardev file,id=console,path=console,append=on -serial chardev:console
        -chardev socket,id=tpm,path=tpm$id.sock -tpmdev emulator,id=tpm,chardev=tpm -device tpm-tis,tpmdev=tpm
        -blockdev driver=$blockdev->{driver},filename=$blockdev->{filename},cache.direct=on,node-name=disk
        -device virtio-blk-pci,drive=disk,id=vda
        END
    push @options, '-append', 'console=ttyS0 quiet panic=-1';
    push @options, '-S', '-incoming', "unix:migration$id.sock" if $source;
    my $qemu = $host->spawn($ENV{QEMU}, @options);
    my $monitor;
    wait_for('QEMU', sub { $monitor = IO::Socket::UNIX->new(Peer => "qmp$id.sock") });
    my %fields = (id => $id, host => $host, volids => \@volids, pids => [$qemu, $swtpm]);
    my $self = bless({ %fields, monitor => $monitor }, $class);
    $self->qmp('qmp_capabilities');
    return $self;
}

sub host ($self) { return $self->{host} }

sub qmp ($self, $command, %arguments) {
    say { $self->{monitor} } encode_json({ execute => $command, arguments => \%arguments });
    while (my $line = readline($self->{monitor})) {
        my $reply = decode_json($line);
        croak "$command: $reply->{error}{desc}" if $reply->{error};
        return $reply->{return} if exists($reply->{return});
    }
    croak 'QEMU has exited';
}

sub begin_migration ($self, $destination, $bytes_per_second) {
    $self->qmp('migrate-set-parameters', 'max-bandwidth' => $bytes_per_second);
    return $self->qmp('migrate', uri => "unix:migration$destination->{id}.sock");
}

sub await_migration ($self, $wanted) {
    my $has_status = sub {
        my $status = $self->qmp('query-migrate')->{status} // '';
        croak 'the migration has failed' if $status eq 'failed';
        return $status eq $wanted;
    };
    return wait_for("the migration to be $wanted", $has_status);
}

# Ends the processes, and deactivates the disks.
sub stop ($self) {
    $self->{host}->stop($_) for $self->{pids}->@*;
    return $self->{host}->deactivate($self->{volids}->@*);
}

# The captures of each line of the console that matches.
sub printed ($pattern) {
    open(my $console, '<', 'console') or return;
    my $text = do { local $/ = undef; readline($console) } // '';
    close($console);
    croak "the guest has failed:\n" . substr($text, -2000) if $text =~ m/guest exited|Kernel panic/;
    return $text =~ m/$pattern/g;
}

# Waits until the guest has checked its disk and its TPM again.
sub await_progress () {
    for my $pattern (qr/round (\d+)/, qr/counter (\d+)/) {
        my $before = () = printed($pattern);
        wait_for("the guest to print $pattern", sub { (() = printed($pattern)) > $before + 1 });
    }
    return;
}

1;
