"""Claims, their parameters, clones, growth and programs."""

import json

import release
from cluster import API, CommandError, eventually, kubectl
from release import tidewater
from workspace import TestCase, pod_spec

MIB = 1 << 20


def source(claim):
    return {"kind": "PersistentVolumeClaim", "name": claim}


class Volumes(TestCase):
    def file_system_mib(self, pod):
        blocks, size = self.space.shell(pod, "stat -f -c '%b %S' /data").split()
        return int(blocks) * int(size) / MIB

    def expand(self, claim, size):
        self.space.patch("persistentvolumeclaims", claim, spec={"resources": {"requests": {"storage": size}}})

    def await_capacity(self, claim, size):
        def capacity():
            for pod in self.space.list("pods"):
                self.space.refresh(pod["metadata"]["name"])
            return self.space.get("persistentvolumeclaims", claim)["status"]["capacity"]["storage"]

        eventually(f"claim {claim} to have {size}", lambda: capacity() == size, interval=2)

    def test_claim_to_running_pod(self):
        self.space.claim("data")
        self.space.start("first", "data", node="node1")
        volume = self.space.volume_of("data")
        self.assertIn(" /data ext4 rw", self.space.shell("first", "echo kept >/data/file; cat /proc/mounts"))
        shown = tidewater("volume", "show", volume)
        self.assertEqual((shown["sizeBytes"], shown["replicas"]), (64 * MIB, 3))

        self.space.remove("pods", "first")
        self.space.start("second", "data", node="node2")
        self.assertEqual(self.space.shell("second", "cat /data/file"), "kept")

        self.space.remove("pods", "second")
        self.space.remove("persistentvolumeclaims", "data")
        eventually("the volume to be deleted", lambda: volume not in release.volume_names())
        self.assertIn(volume, json.dumps(tidewater("volume", "trash", "list")))

    def test_second_node_waits_for_the_first_writer(self):
        self.space.claim("data")
        self.space.start("first", "data", node="node1")
        self.space.pod("second", "data", node="node2")
        self.space.await_event("second", "FailedMount", "node1")
        self.space.shell("first", "echo kept >/data/file; sync /data/file")
        self.space.remove("pods", "first")
        self.space.ready("second")
        self.assertEqual(self.space.shell("second", "cat /data/file"), "kept")

    def test_parameters_are_applied(self):
        name = self.space.storage_class(replicas="2", fsType="xfs", tier="nvme", erasure="2+1", sloP99="500ms")
        self.space.claim("data", "320Mi", name)
        self.space.start("pod", "data")
        volume = self.space.volume_of("data")
        self.assertIn(" /data xfs ", self.space.shell("pod", "cat /proc/mounts"))
        shown = tidewater("volume", "show", volume)
        self.assertEqual(shown["replicas"], 2)
        self.assertIn("2+1", json.dumps(shown))
        pins = {policy["name"]: policy["pin"] for policy in tidewater("tier", "policy", "list")["items"]}
        self.assertEqual(pins[volume], "nvme")
        self.assertIn(volume, json.dumps(tidewater("slo", "list")))

    def test_bad_parameter_gives_an_event_that_names_it(self):
        before = release.volume_names()
        bad = {"replica": "3", "replicas": "many", "fsType": "ntfs", "erasure": "4", "onNodeLoss": "panic"}
        for name, value in bad.items():
            self.space.claim(name.lower(), storage_class=self.space.storage_class(**{name: value}))
        for name in bad:
            self.space.await_event(name.lower(), "ProvisioningFailed", f'"{name}"')
        self.assertLessEqual(release.volume_names(), before)

    def test_raw_block_volume_moves_and_grows(self):
        self.space.claim("data", volumeMode="Block")
        self.space.start("first", "data", block=True, node="node1")
        self.space.shell("first", "echo kept | dd of=/dev/data bs=4k seek=100 conv=sync,fsync")
        self.space.remove("pods", "first")
        self.space.start("second", "data", block=True, node="node2")
        self.assertEqual(self.space.shell("second", "dd if=/dev/data bs=4k skip=100 count=1 | head -n 1"), "kept")
        self.expand("data", "128Mi")
        self.await_capacity("data", "128Mi")
        self.assertEqual(self.space.shell("second", "blockdev --getsize64 /dev/data"), str(128 * MIB))

    def test_xfs_grows_online(self):
        self.space.claim("data", "320Mi", self.space.storage_class(fsType="xfs"))
        self.space.start("pod", "data")
        self.expand("data", "1Gi")
        self.await_capacity("data", "1Gi")
        self.assertGreater(self.file_system_mib("pod"), 900)

    def test_ext4_grows_at_stage_time(self):
        self.space.claim("data")
        self.space.start("pod", "data")
        self.space.shell("pod", "echo kept >/data/file")
        self.space.remove("pods", "pod")
        self.expand("data", "256Mi")
        volume = self.space.volume_of("data")
        eventually("the volume to grow", lambda: tidewater("volume", "show", volume)["sizeBytes"] == 256 * MIB)
        self.space.start("pod", "data")
        self.await_capacity("data", "256Mi")
        self.assertGreater(self.file_system_mib("pod"), 200)
        self.assertEqual(self.space.shell("pod", "cat /data/file"), "kept")

    def test_larger_clone_is_grown_and_outlives_its_source(self):
        self.space.claim("parent")
        self.space.start("parent", "parent", node="node1")
        self.space.shell("parent", "echo inherited >/data/file; sync /data/file /data")
        self.space.claim("clone", "256Mi", dataSource=source("parent"))
        self.space.volume_of("clone")

        parent = self.space.get("persistentvolumeclaims", "parent")["spec"]["volumeName"]
        self.space.shell("parent", "echo later >/data/file")
        self.space.remove("pods", "parent")
        self.space.remove("persistentvolumeclaims", "parent")
        eventually("the parent to be deleted", lambda: not API.exists("persistentvolumes", parent))
        self.space.start("clone", "clone", node="node2")
        self.assertEqual(self.space.shell("clone", "cat /data/file"), "inherited")
        self.assertGreater(self.file_system_mib("clone"), 200)

    def test_xfs_clone_mounts_beside_its_parent(self):
        xfs = self.space.storage_class(fsType="xfs")
        self.space.claim("parent", "320Mi", xfs)
        self.space.start("parent", "parent", node="node1")
        self.space.shell("parent", "echo parent >/data/file; sync /data/file /data")
        self.space.claim("clone", "320Mi", xfs, dataSource=source("parent"))
        self.space.start("clone", "clone", node="node1")
        self.assertEqual(self.space.shell("clone", "echo clone >>/data/file; cat /data/file"), "parent\nclone")
        self.assertEqual(self.space.shell("parent", "cat /data/file"), "parent")

    def test_kubelet_reports_usage(self):
        self.space.claim("data")
        self.space.start("pod", "data", node="node1")
        self.space.shell("pod", "dd if=/dev/urandom of=/data/file bs=1M count=8 conv=fsync")

        def used_bytes():
            summary = json.loads(kubectl("get", "--raw", "/api/v1/nodes/node1/proxy/stats/summary"))
            volumes = (volume for pod in summary["pods"] for volume in pod.get("volume", []))
            claim = {"name": "data", "namespace": self.space.namespace}
            return sum(volume["usedBytes"] for volume in volumes if volume.get("pvcRef") == claim)

        eventually("the claim's usage", lambda: 8 * MIB <= used_bytes() < 32 * MIB, interval=2)

    def test_workload_becomes_a_program(self):
        self.space.claim("data")
        busy = "trap exit TERM; while :; do dd if=/dev/urandom of=/data/file count=64 conv=fsync; sleep 0.2; done"
        labels = {"app": "web"}
        template = {"metadata": {"labels": labels}, "spec": pod_spec("data", busy, node="node2")}
        self.space.create("deployments", "web", spec={"selector": {"matchLabels": labels}, "template": template})
        pod = eventually("the pod", lambda: self.space.list("pods"))[0]["metadata"]["name"]
        self.space.ready(pod)
        program = f"k8s/{self.space.namespace}/deployment/web"

        def instances():
            try:
                shown = tidewater("program", "show", program)
            except CommandError as error:
                if error.result.returncode != 3:
                    raise
                return []
            return [(instance["id"], instance["topology"]["host"]) for instance in shown["instances"]]

        def is_profiled():
            rows = [row for row in tidewater("top")["items"] if row["name"] == program]
            return any(
                row["writeIops"] and row["cpuCores"] and row["memoryBytes"] and row["sentBytesPerSecond"] is not None
                for row in rows
            )

        eventually("the pod's instance", lambda: instances() == [(pod, "node2")], interval=1)
        eventually("the program's load and profile", is_profiled, interval=1)
        attachments = tidewater("attach", "list", self.space.volume_of("data"))["items"]
        self.assertEqual([(each["program"], each["instance"]) for each in attachments], [(program, pod)])
        self.space.delete("deployments", "web")
        eventually("the instance to be removed", lambda: not instances(), interval=1)
