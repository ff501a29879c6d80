"""Crashes and outages of the driver, the servers and the nodes."""

import time
from pathlib import Path

import release
from cluster import API, eventually, is_container_running, on, script, send_signal
from release import tidewater
from workspace import IDLE, TestCase, Writer, fault, pod_spec

KUBELET = "/var/lib/kubelet"
# Longer than the kernel's default timeout for block requests.
OUTAGE_SECONDS = 35


class Driver(TestCase):
    def test_io_continues_through_restarts_of_plugin_and_keeper(self):
        writer = Writer(self.space, node="node1")
        for restart in (release.kill, release.replace):
            for component in ("node", "keeper"):
                restart(component, writer.node)
                writer.await_progress()
        writer.verify()

    def test_io_waits_during_an_outage(self):
        writer = Writer(self.space)
        servers = release.pods("chunkserver")
        try:
            for server in servers:
                send_signal(server, "SIGSTOP")
            time.sleep(OUTAGE_SECONDS)
        finally:
            for server in servers:
                send_signal(server, "SIGCONT")
        writer.await_progress()
        self.assertGreater(writer.longest_pause_seconds(), OUTAGE_SECONDS - 5)
        writer.verify()
        release.await_recovery()

    def test_pod_with_a_dead_mount_is_deleted(self):
        self.space.claim("data")
        self.space.start("pod", "data", node="node2")
        self.space.shell("pod", "echo kept >/data/file; sync /data/file /data")
        # Stopped first, so that neither can take over from the other.
        servers = [release.ready_pod(component, "node2") for component in ("keeper", "node")]
        for signal in ("SIGSTOP", "SIGKILL"):
            for server in servers:
                send_signal(server, signal)
        write = "dd if=/dev/zero of=/data/other count=1 conv=fsync 2>/dev/null || echo failed"
        if not Path("/sys/module/nbd").exists():
            self.assertEqual(self.space.shell("pod", write), "failed")

        self.space.remove("pods", "pod")
        self.space.start("pod", "data", node="node2")
        self.assertEqual(self.space.shell("pod", f"{write}; cat /data/file"), "kept")
        release.await_plugins()

    def test_unrecognised_data_is_not_formatted(self):
        read = "dd if=/dev/data bs=4k skip=5000 count=1 | head -n 1"
        self.space.claim("raw", volumeMode="Block")
        self.space.start("raw", "raw", node="node1", block=True)
        self.space.shell("raw", "echo precious | dd of=/dev/data bs=4k seek=5000 conv=sync,fsync")
        self.space.remove("pods", "raw")

        alias = self.space.namespace
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "64Mi"},
            "csi": {"driver": release.DRIVER, "volumeHandle": self.space.volume_of("raw")},
        }
        API.create("persistentvolumes", alias, spec=spec)
        self.space.claim("files", storage_class="", volumeName=alias)
        # A kubelet confuses two persistent volumes that share a handle, and would never unstage the first.
        self.space.pod("files", "files", node="node2")
        self.space.await_event("files", "FailedMount", "a volume with data is never formatted")
        self.space.remove("pods", "files")

        self.space.start("raw", "raw", node="node1", block=True)
        self.assertEqual(self.space.shell("raw", read), "precious")

    def test_interrupted_format_is_repeated(self):
        # The limit keeps the format running until the plugin is killed.
        self.space.claim("data", "16Gi", self.space.storage_class(iopsLimit="1", burst="1s"))
        volume = self.space.volume_of("data")
        self.space.pod("pod", "data", node="node3")
        eventually("the format to start", lambda: tidewater("volume", "show", volume)["usedBytes"])
        self.assertEqual(self.space.get("pods", "pod")["status"]["phase"], "Pending")
        release.kill("node", "node3")
        tidewater("volume", "set", volume, "--iops-limit=none")
        self.space.ready("pod")
        self.assertEqual(self.space.shell("pod", "echo new >/data/file; sync /data/file; cat /data/file"), "new")

    def test_crash_during_creation_leaks_no_volume(self):
        before = release.volume_names()
        claims = [f"claim-{number}" for number in range(20)]
        controllers = release.pods("controller")
        for claim in claims:
            self.space.claim(claim)
            if claim == claims[len(claims) // 2]:
                for controller in controllers:
                    send_signal(controller, "SIGKILL")
        # Some of these claims have a volume by now, some have only a finalizer, and some have nothing.
        for claim in claims[::2]:
            self.space.delete("persistentvolumeclaims", claim)
        kept = {self.space.volume_of(claim) for claim in claims[1::2]}
        eventually("the deleted claims to go", lambda: len(self.space.list("persistentvolumeclaims")) == len(kept))
        eventually("only the claimed volumes to remain", lambda: release.volume_names() - before == kept, interval=1)

    def test_publish_checks_the_staging_path(self):
        self.space.claim("data")
        self.space.start("first", "data", node="node1")
        self.space.shell("first", "echo kept >/data/file")
        mounts = on("node1", "findmnt", "--raw", "--noheadings", "--output=TARGET").split()
        (staging,) = {path for path in mounts if path.startswith(KUBELET) and path.endswith("/globalmount")}
        # The kubelet still takes the volume for staged, as it may after a reboot.
        on("node1", "umount", staging)
        self.space.start("second", "data", node="node1")
        self.assertEqual(self.space.shell("second", "cat /data/file"), "kept")

    def test_plugin_registers_again_and_selects_a_driver(self):
        def sockets():
            return on("node3", "find", f"{KUBELET}/plugins_registry", "-type", "s").split()

        script("kubelet", "node3")
        on("node3", "rm", *sockets())
        eventually("a new registration socket", sockets)
        self.space.claim("data")
        self.space.start("pod", "data", node="node3")
        device = "/dev/nbd" if Path("/sys/module/nbd").exists() else "/dev/loop"
        self.assertRegex(self.space.shell("pod", "grep ' /data ' /proc/mounts"), f"^{device}")
        release.await_recovery()


class Nodes(TestCase):
    def test_rebooted_node_mounts_the_volume_again(self):
        self.space.claim("data")
        log_boot = f"echo started >>/data/starts; sync /data/starts /data; echo synced; {IDLE}"
        self.space.stateful_set("app", pod_spec("data", log_boot, node="node3"))
        eventually("the first start", lambda: self.space.log("app-0"))
        with fault("kill", "boot", "node3"):
            pass
        eventually("the second start", lambda: self.space.shell("app-0", "cat /data/starts") == "started\nstarted")

    def test_partitioned_node_is_fenced(self):
        # The first pod overwrites a block until it fails. The second reports the block, and overwrites it once.
        program = f"""
            read_block() {{ dd if=/dev/data bs=4k count=1 iflag=direct status=none | tr -d '\\0'; }}
            write_block() {{ echo $1 | dd of=/dev/data bs=4k conv=sync,fsync oflag=direct status=none; }}
            found=$(read_block)
            if [ -z "$found" ]; then
              n=0
              while write_block $((n += 1)); do echo $n; sleep 0.1; done
            else
              write_block successor
              echo $found
            fi
            {IDLE}
        """
        self.space.claim("data", storage_class=self.space.storage_class(onNodeLoss="evict"), volumeMode="Block")
        old = self.space.stateful_set("app", pod_spec("data", program, block=True), first_node="node2")
        node = old["spec"]["nodeName"]
        eventually("the first write", lambda: self.space.log("app-0"))
        waiting = Writer(self.space, node=node)

        with fault("unplug", "plug", node):
            self.space.ready("app-0", other_than=node)
            found = int(eventually("the successor's write", lambda: self.space.log("app-0")))
            self.assertTrue(is_container_running(old))
            log = on(node, "cat", f"/var/log/pods/{self.space.namespace}_app-0_{old['metadata']['uid']}/main/0.log")
            acknowledged = max(int(word) for line in log.splitlines() if (word := line.split()[-1]).isdigit())
            self.assertIn(found, (acknowledged, acknowledged + 1))

        eventually("the old pod to exit", lambda: not is_container_running(old), interval=1)
        self.assertEqual(
            self.space.shell("app-0", "dd if=/dev/data bs=4k count=1 iflag=direct | head -n 1"), "successor"
        )
        # This pod's class does not allow eviction, so its I/O has only waited.
        waiting.verify()
