"""Moves a vhost-user guest in every order of a pause, a gateway's outage, and the start and end of the transfer.

Usage: orders.py CHUNKSERVER_PID [PATTERN]

QEMU names the emulator, and TIDEWATER_PREVIOUS the binary that an upgrade replaces. PATTERN selects orders.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from machine import FLUSH, GET_ID, PAGE, READ, WRITE, Machine, Request, wait_for

# The steps that end a gateway. All but the last concern the source.
OUTAGES = ["stop", "crash", "upgrade", "crash_destination"]
STALL = threading.Lock()


def tidewater(*arguments: object) -> str:
    done = subprocess.run(["tidewater", *map(str, arguments)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def is_ordered(steps: list[str], *wanted: str) -> bool:
    return [step for step in steps if step in wanted] == list(wanted)


def orders() -> Iterator[list[str]]:
    """A resize takes each position in turn, because all combinations would take five times as long."""
    turn = itertools.count()
    for transfer, outage in itertools.product(["migrate", "save"], OUTAGES):
        for optional in [], ["pause"], ["restart"], ["pause", "restart"]:
            for steps in map(list, itertools.permutations([transfer, outage, *optional])):
                if is_ordered(steps, "restart", outage):
                    continue
                # As under libvirt, a save pauses the guest first.
                if transfer == "save" and (outage == "crash_destination" or not is_ordered(steps, "pause", "save")):
                    continue
                # Neither an old source nor an absent destination can protect the guest.
                if outage in ("upgrade", "crash_destination") and "restart" not in steps:
                    continue
                steps.insert(next(turn) % (len(steps) + 1), "resize")
                yield steps
    yield ["lose", "pause", "save"]
    yield ["lose", "crash", "save"]
    yield ["pause", "stop", "restart", "resume", "revive", "migrate"]
    yield ["numa", "pause", "stop", "restart", "resume", "migrate"]
    yield ["stop", "pause", "restart", "resume", "crash", "restart", "migrate"]


def may_be_refused(steps: list[str]) -> bool:
    outage = next((step for step in steps if step in ("stop", "crash", "upgrade")), None)
    if outage is None or is_ordered(steps, "pause", outage):
        return False
    transfer = "save" if "save" in steps else "migrate"
    if "restart" not in steps:
        return outage == "crash" or is_ordered(steps, transfer, outage)
    # QEMU never stops the rings that it has started for a paused guest.
    return is_ordered(steps, "pause", "restart") and is_ordered(steps, transfer, "restart")


class Host:
    def __init__(self, name: str, volume: str, has_numa: bool, cleanup: ExitStack) -> None:
        self.name = name
        self.volume = volume
        self.has_numa = has_numa
        self.cleanup = cleanup
        self.directory = Path(volume, name).absolute()
        self.directory.mkdir(parents=True)

    def start_gateway(self, binary: str = "tidewater") -> None:
        script = f"""hostname {self.name}; exec "$0" gateway run --export-all --one-client --take-over=own \
            --unix nbd --vhost-user-dir {self.directory} --metrics-listen 127.0.0.1:0 2>>gateway.log"""
        starts = self.logged("accepting NBD clients")
        variables = {
            "STATE_DIRECTORY": str(self.directory),
            "RUST_LOG": "info",
            "TIDEWATER_PARENT": str(os.getpid()),
        }
        command = ["unshare", "--uts", "sh", "-ec", script, binary]
        self.gateway = subprocess.Popen(command, cwd=self.directory, env=os.environ | variables)
        self.cleanup.callback(self.gateway.wait)
        self.cleanup.callback(self.gateway.kill)
        wait_for("the gateway", lambda: self.logged("accepting NBD clients") > starts)

    def end_gateway(self, how: signal.Signals) -> None:
        self.gateway.send_signal(how)
        self.gateway.wait()
        wait_for("the disconnection", lambda: not self.machine.is_connected())

    def is_up(self) -> bool:
        return self.gateway.poll() is None

    def logged(self, text: str) -> int:
        return sum(log.read_text().count(text) for log in self.directory.glob("*.log"))

    def start_machine(self, requests: list[Request], is_incoming: bool) -> Machine:
        disk = tidewater("vm", "socket", self.volume, "--vhost-user-dir", self.directory, "-o", "name").strip()
        self.machine = Machine(self.directory, Path(disk), requests, is_incoming, self.has_numa)
        self.cleanup.callback(self.machine.kill)
        self.machine.connect()
        return self.machine


class Scenario:
    """Each step of an order is a method."""

    def __init__(self, volume: str, steps: list[str], cleanup: ExitStack) -> None:
        self.volume = volume
        self.steps = steps
        self.size_bytes = 1 << 20
        self.blocks: list[bytes] = []
        self.is_paused = False
        self.is_moving = False
        self.has_lost_disk = False
        tidewater("volume", "create", volume, "--size", self.size_bytes, "--replicas", 1)
        self.source = Host("a", volume, "numa" in steps, cleanup)
        self.destination = Host("b", volume, "numa" in steps, cleanup)
        self.source.start_gateway(os.environ["TIDEWATER_PREVIOUS"] if "upgrade" in steps else "tidewater")
        self.destination.start_gateway()
        self.guest = self.source.start_machine([], is_incoming=False)
        self.guest.boot()
        self.write()
        self.guest.verify()
        if "migrate" in steps:
            tidewater("attach", "announce", volume, "--to", self.destination.name)
            self.receive("unix:incoming")

    def run(self) -> str:
        for step in self.steps:
            getattr(self, step)()
            if not self.is_paused and not self.has_lost_disk:
                self.work()
        has_arrived = self.complete()
        if self.has_lost_disk:
            assert not has_arrived, "the move has hidden the loss"
            return "refused"
        if has_arrived:
            self.guest.kill()
            self.guest = self.destination.machine
        else:
            assert may_be_refused(self.steps), "the guest was refused"
            if "save" in self.steps:
                return "refused"
            self.resume()
            self.restart()
        self.guest.verify()
        self.write()
        self.guest.submit(Request(FLUSH))
        self.guest.await_answers()
        for block, data in enumerate(self.blocks):
            self.guest.submit(Request(READ, block, data))
        self.guest.verify()
        if "crash_destination" in self.steps:
            # QEMU 7.2 gives the new gateway no channel on which to announce a size.
            assert self.destination.logged("QEMU has missed a restart"), "no warning"
        else:
            wait_for("the new size", lambda: self.guest.size_bytes() == self.size_bytes)
        return "arrived" if has_arrived else "stayed"

    def write(self) -> None:
        self.blocks.append(os.urandom(PAGE))
        self.guest.submit(Request(WRITE, len(self.blocks) - 1, self.blocks[-1]))

    def work(self) -> None:
        self.write()
        for _ in range(2):
            self.guest.submit(Request(READ, 0, self.blocks[0]))
        if self.source.is_up():
            self.guest.await_answers()

    def numa(self) -> None:
        """Checks that the guest was started with several blocks of memory."""
        assert len(self.guest.call("query-memdev")) == 4

    def pause(self) -> None:
        self.guest.call("stop")
        self.is_paused = True

    def resume(self) -> None:
        self.guest.call("cont")
        self.is_paused = False

    def revive(self) -> None:
        """Crashes the gateway of a QEMU that has missed a restart, and applies the guide's remedy."""
        self.crash()
        self.restart()
        self.pause()
        self.resume()

    def resize(self) -> None:
        self.size_bytes *= 2
        tidewater("volume", "resize", self.volume, self.size_bytes)

    def stop(self) -> None:
        self.source.end_gateway(signal.SIGTERM)

    upgrade = stop

    def crash(self) -> None:
        """Kills the gateway after an answer has overtaken a write."""
        with STALL:
            os.kill(int(sys.argv[1]), signal.SIGSTOP)
            try:
                if not self.is_paused:
                    self.write()
                    self.write()
                    number = self.guest.submit(Request(GET_ID, data=self.volume.encode()))
                    wait_for("the serial number", lambda: number in self.guest.answers())
                self.source.gateway.kill()
            finally:
                os.kill(int(sys.argv[1]), signal.SIGCONT)
        self.source.end_gateway(signal.SIGKILL)

    def crash_destination(self) -> None:
        self.destination.end_gateway(signal.SIGKILL)

    def lose(self) -> None:
        """Makes the guest stale, as lost writes do."""
        self.source.end_gateway(signal.SIGKILL)
        self.detach()
        self.restart()
        self.has_lost_disk = True

    def detach(self) -> None:
        for session in tidewater("attach", "list", self.volume, "-o", "name").split():
            tidewater("attach", "detach", "--yes", session)

    def restart(self) -> None:
        had_backlog = self.guest.has_backlog()
        for host in self.source, self.destination:
            if not host.is_up():
                host.start_gateway()
                if had_backlog and self.is_paused and not self.is_moving:
                    wait_for("a second disconnection", lambda: self.source.logged("VQ 0 ring restore failed") > 1)
                wait_for("the reconnection", host.machine.is_connected)

    def migrate(self) -> None:
        self.send("unix:../b/incoming")

    def save(self) -> None:
        self.send("exec:cat >saving && mv saving saved")

    def send(self, uri: str) -> None:
        """Returns once QEMU has sent the rings and the buffers."""
        self.guest.call("migrate-set-parameters", {"max-bandwidth": 512 << 10})
        self.guest.call("migrate", {"uri": uri})
        wait_for("the first pages", lambda: self.guest.call("query-migrate").get("ram", {}).get("normal", 0) > 64)
        self.guest.call("migrate-set-parameters", {"max-bandwidth": 40 << 10})
        self.is_moving = True

    def receive(self, uri: str) -> None:
        self.destination.start_machine(self.guest.requests, is_incoming=True).call("migrate-incoming", {"uri": uri})

    def complete(self) -> bool:
        """Completes the transfer, and returns whether the destination runs the guest."""
        assert self.guest.call("query-migrate")["status"] == "active"
        self.guest.call("migrate-set-parameters", {"max-bandwidth": 1 << 30})
        wait_for("the transfer", lambda: self.guest.call("query-migrate")["status"] in ("completed", "failed"))
        if self.guest.call("query-migrate")["status"] == "failed":
            # A destination that rejects the device's state may exit before the source has sent its last bytes.
            wait_for("the destination's refusal", lambda: self.destination.logged("Failed to load vhost-user-blk"))
            return False
        if "save" in self.steps:
            wait_for("the saved image", (self.source.directory / "saved").exists)
            self.source.end_gateway(signal.SIGKILL)
            self.guest.kill()
            self.detach()
            self.receive("exec:cat ../a/saved")
        machine = self.destination.machine

        def resume() -> None:
            wait_for("the image to load", lambda: machine.call("query-status")["status"] == "paused")
            machine.call("cont")

        with ThreadPoolExecutor(1) as pool:
            resumed = pool.submit(resume)
            wait_for("the guest to resume", lambda: resumed.done() or self.destination.logged("blocking a guest"))
            try:
                # A refusal that does not block QEMU needs a moment to show.
                resumed.result(timeout=1)
            except (TimeoutError, ConnectionError):
                machine.kill()
                return False
        return True


def check(number: int, steps: list[str]) -> bool:
    volume = f"order{number}"
    try:
        with ExitStack() as cleanup:
            outcome = Scenario(volume, steps, cleanup).run()
    except (AssertionError, OSError):
        print(f"{volume}: {' '.join(steps)}: FAILED\n{traceback.format_exc()}", flush=True)
        return False
    print(f"{volume}: {' '.join(steps)}: {outcome}", flush=True)
    return True


if __name__ == "__main__":
    pattern = sys.argv[2] if len(sys.argv) > 2 else ""
    selected = [steps for steps in orders() if re.search(pattern, " ".join(steps))]
    with ThreadPoolExecutor(4) as workers:
        results = list(workers.map(check, itertools.count(), selected))
    sys.exit(0 if results and all(results) else 1)
