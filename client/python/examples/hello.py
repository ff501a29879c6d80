"""Creates a volume, writes to it and reads the data back. A key file as the argument encrypts the volume."""

import sys

import tidewater

key_file = sys.argv[1] if len(sys.argv) > 1 else None
hello = tidewater.Cluster().volume("hello")
try:
    hello.create(1 << 30, key_file=key_file)
    print("created volume hello")
except tidewater.ExistsError:
    print("volume hello already exists")

with hello.open(key_file=key_file) as volume:
    volume.write(b"hello, tidewater")
    volume.flush()
    volume.seek(0)
    print(f'read "{volume.read(16).decode()}"')
