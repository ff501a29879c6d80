package Tidewater::Proxmox::Stream;

# Proxmox's transfer format `raw+size`: the size in bytes as a little-endian 64-bit number, and then the contents.

use v5.36;

use Fcntl qw(O_RDONLY O_WRONLY SEEK_END SEEK_SET);
use IO::Handle;
use List::Util qw(min);

my $PIECE_BYTES = 1 << 20;

my sub read_exactly ($handle, $bytes) {
    my $data = '';
    while (length($data) < $bytes) {
        my $count = sysread($handle, $data, $bytes - length($data), length($data));
        next if !defined($count) && $!{EINTR};
        die "cannot read the disk's contents: $!\n" if !defined($count);
        die "the stream ended before the end of the disk\n" if !$count;
    }
    return $data;
}

my sub write_all ($handle, $data) {
    my $offset = 0;
    while ($offset < length($data)) {
        my $count = syswrite($handle, $data, length($data) - $offset, $offset);
        die "cannot write the disk's contents: $!\n" if !defined($count) && !$!{EINTR};
        $offset += $count // 0;
    }
    return;
}

sub send_device ($path, $stream) {
    sysopen(my $device, $path, O_RDONLY) or die "cannot open $path: $!\n";
    my $bytes = sysseek($device, 0, SEEK_END) // die "cannot measure $path: $!\n";
    sysseek($device, 0, SEEK_SET) // die "cannot seek in $path: $!\n";
    write_all($stream, pack('Q<', $bytes));
    for (my $offset = 0; $offset < $bytes; $offset += $PIECE_BYTES) {
        write_all($stream, read_exactly($device, min($PIECE_BYTES, $bytes - $offset)));
    }
    return;
}

sub receive_size ($stream) {
    my ($bytes) = unpack('Q<', read_exactly($stream, 8)) =~ m/\A([0-9]+)\z/;
    return $bytes;
}

# The device must be that of a new volume, because pieces of zeroes are skipped.
sub receive_contents ($stream, $path, $bytes) {
    sysopen(my $device, $path, O_WRONLY) or die "cannot open $path: $!\n";
    for (my $offset = 0; $offset < $bytes; $offset += $PIECE_BYTES) {
        my $data = read_exactly($stream, min($PIECE_BYTES, $bytes - $offset));
        next if $data eq "\0" x length($data);
        sysseek($device, $offset, SEEK_SET) // die "cannot seek in $path: $!\n";
        write_all($device, $data);
    }
    $device->sync or die "cannot write to $path: $!\n";
    close($device) or die "cannot write to $path: $!\n";
    return;
}

1;
