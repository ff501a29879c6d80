"""The controller's loops: binding modes, reclaim policies, data sources, and outages that must not evict."""

import contextlib
import json
import time

import release
from cluster import API, eventually, on, request, send_signal
from release import tidewater
from workspace import TestCase, pod_spec

CLAIMS = "persistentvolumeclaims"
SNAPSHOTS = "snapshot.storage.k8s.io"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
# Longer than the silence after which a kubelet, or the holder of an attachment, counts as lost.
SILENCE_SECONDS = 17


@contextlib.contextmanager
def paused(component):
    pods = release.pods(component)
    try:
        for pod in pods:
            send_signal(pod, "SIGSTOP")
        yield
    finally:
        for pod in pods:
            send_signal(pod, "SIGCONT")


class Claims(TestCase):
    def storage_class(self, **fields):
        name = self.space.namespace
        API.create("storageclasses", name, provisioner=release.DRIVER, **fields)
        self.space.classes.append(name)
        return name

    def persistent_volume(self, claim):
        return self.space.get(CLAIMS, claim)["spec"]["volumeName"]

    def test_claim_waits_for_its_first_pod(self):
        self.space.claim("data", storage_class=self.storage_class(volumeBindingMode="WaitForFirstConsumer"))
        self.space.await_event("data", "WaitForFirstConsumer")
        self.space.claim("later")
        self.space.volume_of("later")
        self.assertEqual(self.space.get(CLAIMS, "data")["status"]["phase"], "Pending")
        self.space.start("pod", "data")

    def test_retained_volume_outlives_both_objects(self):
        self.space.claim("data", storage_class=self.storage_class(reclaimPolicy="Retain"))
        volume, name = self.space.volume_of("data"), self.persistent_volume("data")
        self.space.remove(CLAIMS, "data")
        API.remove("persistentvolumes", name)
        self.assertIn(volume, release.volume_names())

    def test_deleting_the_persistent_volume_first_leaks_nothing(self):
        self.space.claim("data")
        volume, name = self.space.volume_of("data"), self.persistent_volume("data")
        API.delete("persistentvolumes", name)
        self.assertIn(volume, release.volume_names())
        self.space.remove(CLAIMS, "data")
        eventually("the persistent volume to go", lambda: not API.exists("persistentvolumes", name))
        self.assertNotIn(volume, release.volume_names())

    def test_claim_that_is_deleted_during_provisioning_leaks_nothing(self):
        def metadata():
            return self.space.get(CLAIMS, "data")["metadata"]

        with paused("meta"):
            self.space.claim("data")
            eventually("the finalizer", lambda: f"{release.DRIVER}/provisioning" in metadata()["finalizers"])
            uid = metadata()["uid"]
            self.space.delete(CLAIMS, "data")
            self.space.await_event("data", "ProvisioningFailed")
        eventually("the claim to go", lambda: not self.space.exists(CLAIMS, "data"))
        eventually("no volume to remain", lambda: not any(uid in name for name in release.volume_names()), interval=1)
        release.await_recovery()

    def test_unusable_claim_gives_an_event(self):
        self.space.claim("shared", accessModes=["ReadWriteMany"])
        self.space.claim("orphan", dataSource={"kind": "PersistentVolumeClaim", "name": "late"})
        self.space.await_event("shared", "ProvisioningFailed", "ReadWriteMany")
        self.space.await_event("orphan", "ProvisioningFailed", "does not exist")
        self.space.claim("late", "128Mi")
        self.space.await_event("orphan", "ProvisioningFailed", "request at least")

    def create_snapshot_object(self, kind, namespace, name, **fields):
        """Stands in for the snapshot controller and its sidecar, with a definition that accepts any fields."""
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        definition = {
            "metadata": {
                "name": f"{plural}.{SNAPSHOTS}",
                "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"},
            },
            "spec": {
                "group": SNAPSHOTS,
                "names": {"kind": kind, "plural": plural},
                "scope": "Namespaced" if namespace else "Cluster",
                "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
            },
        }
        request("POST", DEFINITIONS, definition)
        self.addCleanup(request, "DELETE", f"{DEFINITIONS}/{plural}.{SNAPSHOTS}")
        path = f"/apis/{SNAPSHOTS}/v1" + (f"/namespaces/{namespace}" if namespace else "") + f"/{plural}"
        body = {"apiVersion": f"{SNAPSHOTS}/v1", "kind": kind, "metadata": {"name": name}, **fields}
        return json.loads(eventually(f"a {kind}", lambda: request("POST", path, body)))

    def test_volume_snapshot_is_restored(self):
        self.space.claim("data")
        self.space.start("pod", "data")
        volume = self.space.volume_of("data")
        self.space.shell("pod", "echo before >/data/file; sync /data/file /data")
        tidewater("snapshot", "create", f"{volume}@saved")
        self.space.shell("pod", "echo after >/data/file; sync /data/file")

        content = self.space.namespace
        status = {"readyToUse": True, "boundVolumeSnapshotContentName": content}
        snapshot = self.create_snapshot_object("VolumeSnapshot", self.space.namespace, "saved", status=status)
        source = {"apiGroup": SNAPSHOTS, "kind": "VolumeSnapshot", "name": "saved"}
        self.space.claim("restored", "128Mi", dataSource=source)
        self.space.await_event("restored", "ProvisioningFailed", "not ready")
        spec = {"driver": release.DRIVER, "volumeSnapshotRef": {"uid": snapshot["metadata"]["uid"]}}
        status = {"snapshotHandle": f"{volume}@saved"}
        self.create_snapshot_object("VolumeSnapshotContent", None, content, spec=spec, status=status)
        self.space.start("restored", "restored")
        self.assertEqual(self.space.shell("restored", "cat /data/file"), "before")


class Outages(TestCase):
    def test_stopped_kubelet_and_meta_outage_evict_nobody(self):
        self.space.claim("data", storage_class=self.space.storage_class(onNodeLoss="evict"))
        pod = self.space.stateful_set("app", pod_spec("data"))
        node = pod["spec"]["nodeName"]
        # The node has its own process namespace, so this finds only its kubelet.
        kubelet = on(node, "pgrep", "-x", "kubelet").strip()
        on(node, "kill", "-STOP", kubelet)
        try:
            # Afterwards the kubelet is silent, and every heartbeat is as old as a lost node's.
            with paused("meta"):
                time.sleep(SILENCE_SECONDS)
            time.sleep(SILENCE_SECONDS)
        finally:
            on(node, "kill", "-CONT", kubelet)
        release.await_recovery()
        self.assertEqual(self.space.get("pods", "app-0")["metadata"]["uid"], pod["metadata"]["uid"])
        self.space.shell("app-0", "echo kept >/data/file; sync /data/file")
