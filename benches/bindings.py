"""The Python sides of `make bench-bindings`. Prints the operations per second of random requests, one at a time.

bindings.py VOLUME|NBD_URI read|write BLOCK_BYTES 1 WARM_UP_MS MILLISECONDS
"""

import importlib
import random
import sys
import time
from collections.abc import Callable

import tidewater


def rate(request: Callable[[int], object], offsets: range, milliseconds: str) -> float:
    count, start = 0, time.monotonic()
    until = start + int(milliseconds) / 1000
    while time.monotonic() < until:
        request(random.choice(offsets))
        count += 1
    return count / (time.monotonic() - start)


def main() -> None:
    target, direction, block_bytes, _depth, warm_up_ms, milliseconds = sys.argv[1:]
    data = random.randbytes(int(block_bytes))
    requests: dict[str, Callable[[int], object]]
    if "://" in target:
        # libnbd has no type stubs.
        handle = importlib.import_module("nbd").NBD()
        handle.connect_uri(target)
        size, close = handle.get_size(), handle.shutdown
        requests = {"read": lambda at: handle.pread(len(data), at), "write": lambda at: handle.pwrite(data, at)}
    else:
        volume = tidewater.Cluster().volume(target).open()
        size, close = volume.size, volume.close
        requests = {"read": lambda at: volume.read_at(at, len(data)), "write": lambda at: volume.write_at(at, data)}
    offsets = range(0, size, len(data))
    rate(requests[direction], offsets, warm_up_ms)
    print(rate(requests[direction], offsets, milliseconds))
    close()


main()
