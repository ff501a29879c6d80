"""Tests the package against the cluster in $TIDEWATER_ENDPOINT.

`cli/tests/cluster/libraries.rs` runs this file. It sets $KEY_FILE, and $SERVER_PIDS to the ids of the chunkservers.
"""

import array
import ast
import asyncio
import contextlib
import ctypes
import datetime
import errno
import inspect
import io
import mmap
import os
import pickle
import random
import signal
import socket
import subprocess
import sys
import tarfile
import threading
import time
import unittest
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import tidewater
from tidewater import AsyncVolume, Outcome, _info, _native

MIB = 1 << 20
BLOCK = 4096
SIZE = 8 * MIB
KEY_FILE = Path(os.environ["KEY_FILE"])
CLUSTER = tidewater.Cluster(timeout=120)
# The tests of I/O share an encrypted volume, because each new volume must first be placed.
SHARED = CLUSTER.volume("py/shared")


def setUpModule() -> None:
    SHARED.create(SIZE, key_file=KEY_FILE)
    # A process that was started in the background ignores SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@contextlib.contextmanager
def servers_stopped() -> Iterator[None]:
    pids = [int(pid) for pid in os.environ["SERVER_PIDS"].split()]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            while "stopped" not in Path(f"/proc/{pid}/status").read_text():
                time.sleep(0.001)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class Case(unittest.TestCase):
    @contextlib.contextmanager
    def refused(self, kind: type[tidewater.Error], reason: str) -> Iterator[None]:
        with self.assertRaises(kind) as caught:
            yield
        self.assertEqual((caught.exception.reason, caught.exception.outcome), (reason, Outcome.NOT_APPLIED))


class Blocking(Case):
    def setUp(self) -> None:
        self.volume = self.enterContext(SHARED.open(key_file=KEY_FILE))

    def test_the_file_methods_match_a_file_in_memory(self) -> None:
        seed = int(os.environ.get("TIDEWATER_SEED", "1"))
        choices = random.Random(seed)
        model = io.BytesIO(choices.randbytes(2 * BLOCK))
        start = SIZE - 2 * BLOCK
        self.volume.write_at(start, model.getvalue())
        for _ in range(40):
            position, size = choices.randrange(2 * BLOCK), choices.choice([0, 1, 511, 512, 3000])
            self.assertEqual(self.volume.seek(position - 2 * BLOCK, io.SEEK_END), start + model.seek(position))
            if choices.random() < 0.5 and position + size <= 2 * BLOCK:
                data = choices.randbytes(size)
                self.assertEqual(self.volume.write(data), model.write(data))
            elif choices.random() < 0.5:
                self.assertEqual(self.volume.read(size), model.read(size), f"seed {seed}")
            else:
                buffer = bytearray(size)
                self.assertEqual(buffer[: self.volume.readinto(buffer)], model.read(size), f"seed {seed}")
            self.assertEqual(self.volume.tell(), start + model.tell())
        self.volume.seek(start)
        self.assertEqual(self.volume.read(), model.getvalue(), f"seed {seed}")

    def test_the_end_stops_reads_and_refuses_writes(self) -> None:
        self.volume.seek(1, io.SEEK_END)
        self.assertEqual((self.volume.read(1), self.volume.readinto(bytearray(1))), (b"", 0))
        self.volume.seek(-1, io.SEEK_END)
        with self.refused(tidewater.InvalidError, "out-of-range"):
            self.volume.write(b"ab")
        self.assertEqual(self.volume.tell(), SIZE - 1)
        self.assertRaises(ValueError, self.volume.seek, -1)
        with self.refused(tidewater.InvalidError, "out-of-range"):
            self.volume.read_at(0, 1 << 50)
        with self.refused(tidewater.InvalidError, "unaligned"):
            self.volume.write_at(1, bytes(512))

    def test_the_standard_library_takes_it_as_a_file(self) -> None:
        buffered = io.BufferedRandom(self.volume)
        with tarfile.open(fileobj=buffered, mode="w") as archive:
            archive.add(__file__, "test")
        buffered.seek(0)
        with tarfile.open(fileobj=buffered) as archive:
            member = archive.extractfile("test")
            self.assertEqual(member and member.read(), Path(__file__).read_bytes())
        buffered.close()
        self.assertTrue(self.volume.closed)
        with self.refused(tidewater.ClosedError, "closed"):
            self.volume.read(1)

    def test_any_buffer_can_be_written_and_any_contiguous_one_filled(self) -> None:
        data = bytes(range(256)) * 2
        mapped = mmap.mmap(-1, 512)
        mapped.write(data)
        buffers: list[Any] = [
            bytearray(data),
            array.array("I", data),
            (ctypes.c_uint16 * 256).from_buffer_copy(data),
            memoryview(bytearray(data)).cast("B", (2, 256)),
            mapped,
        ]
        gaps = memoryview(bytearray(byte for byte in data for _ in range(2)))[::2]
        self.assertEqual(self.volume.write_at(0, *buffers, gaps, b""), 6 * 512)
        self.assertEqual(self.volume.read_at(0, 6 * 512), data * 6)
        self.assertEqual(self.volume.readinto_at(1, *buffers), 5 * 512)
        self.assertEqual([bytes(buffer) for buffer in buffers], [data[1:] + data[:1]] * 5)
        for unusable in (gaps, data, "text"):
            self.assertRaises(TypeError, self.volume.readinto_at, 0, unusable)
        self.assertRaises(TypeError, self.volume.write, "text")

    def test_threads_count_with_compare_and_write(self) -> None:
        def increment(_: int) -> None:
            while True:
                old = self.volume.read_at(0, BLOCK)
                if self.volume.compare_and_write(0, old, bytes([old[0] + 1]) * BLOCK):
                    return

        self.volume.write_zeroes(0, BLOCK)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(increment, range(12)))
        self.assertEqual(self.volume.read_at(0, 1), bytes([12]))

    def interrupt(self, call: Callable[[], object]) -> None:
        # The timer's thread can run only if the call has released the GIL.
        with self.assertRaises(KeyboardInterrupt):
            threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
            call()

    def test_an_interrupted_call_leaves_its_buffer_alone(self) -> None:
        self.volume.write_at(0, b"o" * 3 * BLOCK)
        source, destination = bytearray(b"w" * 2 * BLOCK), bytearray(BLOCK)
        with servers_stopped():
            self.interrupt(lambda: self.volume.write_at(0, source))
            self.interrupt(lambda: self.volume.readinto_at(2 * BLOCK, destination))
            # A bytearray can change its size only if nobody still holds its memory.
            source[:] = b"x" * 3 * BLOCK
            destination.append(0)
        self.volume.write_at(0, b"n" * BLOCK)
        self.assertEqual(self.volume.read_at(0, BLOCK), b"n" * BLOCK)
        self.assertIn(self.volume.read_at(BLOCK, BLOCK), (b"o" * BLOCK, b"w" * BLOCK))
        self.assertEqual(destination, bytes(BLOCK + 1))

    def test_an_interrupted_block_ends_although_its_volume_cannot_close(self) -> None:
        def write() -> None:
            with volume:
                volume.write_at(0, bytes(BLOCK))

        stuck = CLUSTER.volume("interrupted")
        stuck.create(SIZE)
        volume = stuck.open(io_timeout=3600)
        volume.write_at(0, bytes(BLOCK))
        with servers_stopped():
            self.interrupt(write)
        self.assertTrue(volume.closed)

    def test_a_forked_child_gets_errors_and_the_parent_continues(self) -> None:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = os.fork()
        if child == 0:
            status = 1
            try:
                for call in (self.volume.read, SHARED.info, CLUSTER.volumes, tidewater.Cluster, self.volume.close):
                    with self.refused(tidewater.ForkedError, "forked"):
                        call()
                status = 0
            finally:
                os._exit(status)
        self.assertEqual(os.waitpid(child, 0)[1], 0)
        self.assertEqual(self.volume.write_at(0, bytes(512)), 512)

    def test_holders_conflict_and_fence_each_other(self) -> None:
        with self.refused(tidewater.ConflictError, "attached"):
            SHARED.open(key_file=KEY_FILE)
        with SHARED.open("read-only", key_file=KEY_FILE) as reader:
            self.assertEqual((reader.mode, reader.writable()), ("rb", False))
            with self.refused(tidewater.AccessDeniedError, "read-only"):
                reader.discard(0, BLOCK)
        with SHARED.open(key_file=KEY_FILE, take_over=True) as successor:
            successor.write_at(0, bytes(512))
            self.assertRaises(tidewater.FencedError, self.volume.write_at, 0, bytes(512))
        with contextlib.suppress(tidewater.FencedError):
            self.volume.close()


class Asyncio(Case, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        self.volume = await self.enterAsyncContext(await AsyncVolume.open(SHARED, key_file=KEY_FILE, queue_depth=4))

    async def test_many_operations_run_at_once(self) -> None:
        blocks = [bytes([index]) * BLOCK for index in range(40)]
        await asyncio.gather(*(self.volume.write_at(index * BLOCK, block) for index, block in enumerate(blocks)))
        await self.volume.flush()
        self.assertEqual(await asyncio.gather(*(self.volume.read_at(i * BLOCK, BLOCK) for i in range(40))), blocks)
        self.assertTrue(await self.volume.compare_and_write(0, blocks[0], blocks[9]))
        await self.volume.discard(BLOCK, BLOCK)
        await self.volume.write_zeroes(2 * BLOCK, BLOCK)
        buffer = bytearray(4 * BLOCK)
        self.assertEqual(await self.volume.readinto_at(0, buffer), 4 * BLOCK)
        self.assertEqual(buffer, blocks[9] + bytes(2 * BLOCK) + blocks[3])
        self.assertEqual(await self.volume.data_ranges(0, BLOCK), [(0, BLOCK)])
        with self.refused(tidewater.InvalidError, "out-of-range"):
            await self.volume.write_at(SIZE, blocks[0])

    async def test_a_cancelled_call_releases_its_buffer_at_once(self) -> None:
        await self.volume.write_at(0, b"o" * 2 * BLOCK)
        buffer = bytearray(BLOCK)
        with servers_stopped():
            read = asyncio.create_task(self.volume.readinto_at(BLOCK, buffer))
            with self.assertRaises(TimeoutError):
                await asyncio.wait_for(self.volume.write_at(0, b"w" * BLOCK), 0.1)
            self.assertRaises(BufferError, buffer.append, 0)
            read.cancel()
            buffer.append(0)
        await self.volume.write_at(0, b"n" * BLOCK)
        self.assertEqual(await self.volume.read_at(0, BLOCK), b"n" * BLOCK)
        self.assertEqual((read.cancelled(), buffer), (True, bytes(BLOCK + 1)))

    async def test_a_cancelled_block_ends_although_its_volume_cannot_close(self) -> None:
        stuck = CLUSTER.volume("cancelled")
        stuck.create(SIZE)
        volume = await AsyncVolume.open(stuck, io_timeout=3600)
        await volume.write_at(0, bytes(BLOCK))
        with servers_stopped(), self.assertRaises(TimeoutError):
            async with asyncio.timeout(0.1), volume:
                await volume.write_at(0, bytes(BLOCK))
        self.assertTrue(volume.volume.closed)


class Management(Case):
    def test_volumes_have_labels_and_limits(self) -> None:
        first, second = CLUSTER.volume("py/l/first"), CLUSTER.volume("py/l/new")
        first.create(MIB, replicas=2, durability="flush", labels={"app": "web"})
        second.create(MIB)
        second = second.rename("py/l/second")
        second.set_labels({"app": "db", "owner": "Zoë"})
        self.assertEqual([v.name for v in CLUSTER.volumes({"app": None}, prefix="py/l/")], [first.name, second.name])
        self.assertEqual([v.labels for v in CLUSTER.volumes({"owner": "Zoë"})], [{"app": "db", "owner": "Zoë"}])
        first.set_labels({"app": None})
        first.set_limits(iops=5000, bytes_per_second=100 * MIB, burst=2)
        first.set_limits(bytes_per_second=None)

        async def grow(volume: AsyncVolume) -> int:
            notice = asyncio.create_task(volume.wait_for_resize(MIB))
            await asyncio.to_thread(first.resize, 2 * MIB)
            return await notice

        with first.open("shared", program="app", instance="1") as volume:
            self.assertEqual((asyncio.run(grow(AsyncVolume(volume))), volume.size), (2 * MIB, 2 * MIB))
            info = first.info()
        self.assertEqual((info.size, info.replicas, info.durability, info.labels), (2 * MIB, 2, "flush", {}))
        self.assertEqual(info.limits, tidewater.Limits(iops=5000, bytes_per_second=None, burst=2.0, weight=None))
        self.assertEqual([(a.mode, a.program, a.instance) for a in info.attachments], [("shared", "app", "1")])
        self.assertLess(abs(datetime.datetime.now(datetime.UTC) - info.created), datetime.timedelta(hours=1))
        second.delete()
        with self.refused(tidewater.NotFoundError, "not-found"):
            second.info()

    def test_snapshots_are_compared_cloned_and_rolled_back(self) -> None:
        data, log = CLUSTER.volume("py/data"), CLUSTER.volume("py/log")
        data.create(SIZE)
        log.create(SIZE)
        with data.open() as volume:
            CLUSTER.snapshot_group([data.name, log.name], "empty")
            volume.write_at(2 * MIB, b"d" * MIB)
            data.snapshot("written")
        self.assertEqual([s.volume for s in data.group("empty")], [data.name, log.name])
        self.assertEqual(data.changed_ranges("empty", "written"), [(2 * MIB, MIB)])
        clone = data.clone_to("written", "py/clone", size=2 * SIZE, labels={"copy": "yes"})
        info = clone.info()
        self.assertEqual((info.parent, info.size, info.labels), ((data.name, "written"), 2 * SIZE, {"copy": "yes"}))
        clone.flatten()
        data.clone_group("empty", {data.name: "py/data2", log.name: "py/log2"})
        data.roll_back("empty")
        with data.open() as volume, data.open(snapshot="written") as snapshot:
            self.assertEqual((volume.read_at(2 * MIB, 1), snapshot.read_at(2 * MIB, 1)), (b"\0", b"d"))
        data.delete_snapshot("written")
        self.assertEqual(
            [(s.is_ready, s.clones) for s in data.snapshots() if s.name == "empty"], [(True, ["py/data2"])]
        )
        with self.refused(tidewater.NotFoundError, "unknown-snapshot"):
            data.roll_back_group("written")

    def test_errors_have_types_and_survive_pickling(self) -> None:
        with self.assertRaises(FileExistsError) as caught:
            SHARED.create(SIZE)
        copy = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((type(copy), copy.errno, copy.reason), (tidewater.ExistsError, errno.EEXIST, "exists"))
        with self.refused(tidewater.SecretError, "key-required"):
            SHARED.open()
        with self.refused(tidewater.SecretError, "wrong-key"):
            SHARED.open(passphrase="wrong")
        with self.refused(tidewater.InvalidError, "invalid"):
            SHARED.open(key_file=KEY_FILE, passphrase="both")
        self.assertRaises(ValueError, SHARED.open, "append")
        self.assertRaises(TypeError, SHARED.set_limits, speed=1)
        for timeout in (0, -1, float("nan"), float("inf")):
            self.assertRaises(ValueError, tidewater.Cluster, timeout=timeout)

    def test_a_connection_takes_its_own_endpoints_and_certificate(self) -> None:
        endpoints = os.environ["TIDEWATER_ENDPOINT"].split(",")
        viewer = Path(os.environ["TIDEWATER_TLS_DIR"]).with_name("console")
        with tidewater.Cluster(endpoints, tls_dir=viewer, timeout=120) as cluster:
            self.assertTrue(cluster.volume(SHARED.name).info().is_encrypted)
            with self.refused(tidewater.AccessDeniedError, "denied"):
                cluster.volume(SHARED.name).delete()
        with self.refused(tidewater.ClosedError, "closed"):
            cluster.volumes()

    def test_a_failed_connection_names_its_addresses(self) -> None:
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{unused.getsockname()[1]}"
            with self.assertRaisesRegex(tidewater.UnavailableError, address):
                tidewater.Cluster([address], timeout=0.2)

    def test_a_program_may_exit_while_a_daemon_thread_waits(self) -> None:
        program = f"""
import threading, time, tidewater
volume = tidewater.Cluster(timeout=120).volume({SHARED.name!r}).open("read-only", key_file={str(KEY_FILE)!r})
threading.Thread(target=volume.wait_for_resize, args=(volume.size,), daemon=True).start()
time.sleep(0.1)
"""
        exited = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
        self.assertEqual((exited.returncode, exited.stderr), (0, b""))


class Stubs(unittest.TestCase):
    def test_the_stubs_match_the_extension_module(self) -> None:
        stubs = ast.parse(Path(tidewater.__file__).with_name("_native.pyi").read_text())
        classes = {node.name: node for node in stubs.body if isinstance(node, ast.ClassDef)}
        self.assertEqual(set(classes), {name for name, value in vars(_native).items() if isinstance(value, type)})
        for name, stub in classes.items():
            real = getattr(_native, name)
            methods = {node.name: node for node in stub.body if isinstance(node, ast.FunctionDef)}
            self.assertEqual({m for m in methods if m[0] != "_"}, {m for m in vars(real) if m[0] != "_"})
            for method in methods.values():
                if method.decorator_list:
                    continue
                for argument in ast.walk(method.args):
                    if isinstance(argument, ast.arg):
                        argument.annotation = None
                del method.args.args[0]
                function = real if method.name == "__new__" else getattr(real, method.name)
                parameters = [p for p in inspect.signature(function).parameters.values() if p.name != "self"]
                self.assertEqual(f"({ast.unparse(method.args)})", str(inspect.Signature(parameters)), method.name)

    def test_the_options_of_an_asynchronous_open_are_complete(self) -> None:
        names = list(inspect.signature(SHARED.open).parameters)
        self.assertEqual(["mode", *_info.OpenOptions.__annotations__], names)


if __name__ == "__main__":
    unittest.main()
