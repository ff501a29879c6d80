"""A real QEMU without an operating system. This module is its virtio-blk driver, through QEMU's qtest socket."""

import json
import os
import socket
import struct
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

DEADLINE_SECONDS = 60
PAGE = 4096
QUEUES = 2
READ, WRITE, FLUSH, GET_ID = 0, 1, 4, 8
NEXT, WRITABLE = 1, 2
# Guest addresses. A migration sends the rings and buffers first, and the ballast keeps it from completing.
RINGS = 0x10_0000
HEADERS = 0x11_0000
BUFFERS = 0x12_0000
BALLAST = 0x20_0000
COMMON_CONFIG = 0xE000_0000
DEVICE_CONFIG = COMMON_CONFIG + 0x2000
NOTIFY = COMMON_CONFIG + 0x3000


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


def ring_addresses(queue: int) -> tuple[int, int, int]:
    """The descriptors, the available ring and the used ring. Only in queue 0 does the guest dirty the last one."""
    start = RINGS + 2 * PAGE * queue
    return start, start + 2048, start + (PAGE if queue else 2560)


@dataclass
class Request:
    kind: int
    block: int = 0
    # The data to write, or the expected result.
    data: bytes = b""


class Machine:
    def __init__(self, directory: Path, disk: Path, requests: list[Request], is_incoming: bool, has_numa: bool) -> None:
        self.directory = directory
        self.requests = requests
        # Every instruction halts the CPU.
        (directory / "bios").write_bytes(b"\xf4" * 65536)
        memory = "-machine memory-backend=ram -object memory-backend-memfd,id=ram,size=64M,share=on"
        if has_numa:
            node = "-object memory-backend-memfd,id=ram{0},size=16M,share=on -numa node,memdev=ram{0} "
            memory = "".join(map(node.format, range(4)))
        options = f"""
            -name {disk.stem} -nodefaults -display none -accel tcg -bios bios -m 64 -machine pc
            {memory} -qmp unix:qmp,server=on,wait=off
            -qtest unix:qtest,server=on,wait=off -qtest-log /dev/null -chardev socket,id=disk,path={disk},reconnect=1
            -device vhost-user-blk-pci,chardev=disk,addr=4,num-queues={QUEUES} -global apic-common.vapic=off
            {"-S -incoming defer" if is_incoming else ""}"""
        with (directory / "qemu.log").open("a") as log:
            self.process = subprocess.Popen([os.environ["QEMU"], *options.split()], cwd=directory, stderr=log)

    def connect(self) -> None:
        self.monitor = self.open("qmp")
        self.bus = self.open("qtest")
        self.monitor.readline()
        self.call("qmp_capabilities")

    def open(self, name: str) -> TextIO:
        with socket.socket(socket.AF_UNIX) as link:
            wait_for("QEMU to start", lambda: link.connect_ex(str(self.directory / name)) == 0)
            link.settimeout(DEADLINE_SECONDS)
            return link.makefile("rw")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def call(self, command: str, arguments: dict[str, Any] | None = None) -> Any:
        print(json.dumps({"execute": command, "arguments": arguments or {}}), file=self.monitor, flush=True)
        while line := self.monitor.readline():
            reply = json.loads(line)
            assert "error" not in reply, f"{command}: {reply}"
            if "return" in reply:
                return reply["return"]
        raise ConnectionError("QEMU has exited")

    def is_connected(self) -> bool:
        return not any(device["filename"].startswith("disconnected") for device in self.call("query-chardev"))

    def access(self, *words: object) -> str:
        print(" ".join(map(str, words)), file=self.bus, flush=True)
        reply = self.bus.readline()
        assert reply.startswith("OK"), f"{words}: {reply}"
        return reply.removeprefix("OK 0x").strip()

    def read(self, address: int, length: int) -> bytes:
        return bytes.fromhex(self.access("read", address, length)) if length else b""

    def write(self, address: int, data: bytes) -> None:
        self.access("write", address, len(data), f"0x{data.hex()}")

    def boot(self) -> None:
        def configure(width: str, register: int, value: int) -> None:
            self.access(f"write{width}", COMMON_CONFIG + register, value)

        self.access("memset", BALLAST, 8 << 20, 1)
        # Maps the device's fourth BAR, and enables memory access and DMA.
        for register, value in (0x20, COMMON_CONFIG), (0x04, 6):
            self.access("outl", 0xCF8, 1 << 31 | 4 << 11 | register)
            self.access("outl", 0xCFC, value)
        # Accepts FLUSH and MQ, and VERSION_1.
        for word, features in enumerate([1 << 9 | 1 << 12, 1]):
            configure("l", 8, word)
            configure("l", 12, features)
        configure("b", 20, 11)
        for queue in range(QUEUES):
            configure("w", 22, queue)
            configure("w", 24, 128)
            for register, address in zip((32, 40, 48), ring_addresses(queue), strict=True):
                configure("l", register, address)
            configure("w", 28, 1)
        configure("b", 20, 15)

    def size_bytes(self) -> int:
        return 512 * int(self.access("readl", DEVICE_CONFIG), 16)

    def submit(self, request: Request) -> int:
        """Returns the request's number. Requests alternate between the queues, and never reuse memory."""
        number = len(self.requests)
        self.requests.append(request)
        slot, queue = divmod(number, QUEUES)
        descriptors, available, _ = ring_addresses(queue)
        head = 3 * slot
        header = HEADERS + 32 * number
        buffer = BUFFERS + PAGE * number
        self.write(header, struct.pack("<QQB", request.kind, request.block * PAGE // 512, 0xFF))
        if request.kind == WRITE:
            self.write(buffer, request.data)
        chain = [
            (header, 16, NEXT, head + 1),
            (buffer, len(request.data), NEXT if request.kind == WRITE else NEXT | WRITABLE, head + 2),
            (header + 16, 1, WRITABLE, 0),
        ]
        self.write(descriptors + 16 * head, b"".join(struct.pack("<QIHH", *each) for each in chain))
        self.access("writew", available + 4 + 2 * slot, head)
        self.access("writew", available + 2, slot + 1)
        self.access("writew", NOTIFY + 4 * queue, queue)
        return number

    def answers(self) -> list[int]:
        numbers = []
        for queue in range(QUEUES):
            used = ring_addresses(queue)[2]
            entries = self.read(used + 4, 8 * int(self.access("readw", used + 2), 16))
            numbers += [head // 3 * QUEUES + queue for head, _ in struct.iter_unpack("<II", entries)]
        return sorted(numbers)

    def has_backlog(self) -> bool:
        return len(self.answers()) < len(self.requests)

    def await_answers(self) -> None:
        wait_for("the answers", lambda: not self.has_backlog())

    def status(self, number: int) -> int:
        return self.read(HEADERS + 32 * number + 16, 1)[0]

    def verify(self) -> None:
        """Checks that every request has succeeded exactly once, and that its data is in the guest's memory."""
        self.await_answers()
        assert self.answers() == list(range(len(self.requests))), f"wrong answers: {self.answers()}"
        for number, request in enumerate(self.requests):
            assert self.status(number) == 0, f"request {number} has status {self.status(number)}"
            found = self.read(BUFFERS + PAGE * number, len(request.data))
            assert found == request.data, f"request {number} has wrong memory"
