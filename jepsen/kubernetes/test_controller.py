"""The controller's loops: binding modes, reclaim policies, metrics, settings, and outages that must not evict."""

import contextlib
import time
import unittest

import release
from cluster import API, eventually, helm, kubectl, on, send_signal
from workspace import TestCase, fault, pod_spec

CLAIMS = "persistentvolumeclaims"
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

    def test_pod_runs_only_in_an_allowed_topology(self):
        only = [{"matchLabelExpressions": [{"key": "kubernetes.io/hostname", "values": ["node2"]}]}]
        self.space.claim("data", storage_class=self.storage_class(allowedTopologies=only))
        self.space.volume_of("data")
        self.space.pod("misplaced", "data", node="node1")
        self.space.await_event("misplaced", "FailedScheduling")
        self.assertEqual(self.space.start("pod", "data")["spec"]["nodeName"], "node2")

    def test_both_roles_export_metrics(self):
        def scrape(pod, port):
            return release.SYSTEM.shell(pod["metadata"]["name"], f"curl -sf 127.0.0.1:{port}/metrics")

        self.space.claim("data")
        self.space.start("pod", "data", node="node1")
        node = scrape(release.ready_pod("node", "node1"), 9809)
        self.assertIn('tidewater_csi_operation_seconds_count{method="NodeStageVolume",code="Ok"}', node)
        controllers = "\n".join(scrape(pod, 9808) for pod in release.pods("controller"))
        self.assertIn('tidewater_csi_operation_seconds_count{method="CreateVolume",code="Ok"}', controllers)
        self.assertIn('tidewater_csi_events_total{reason="ProvisioningSucceeded"}', controllers)
        self.assertEqual(controllers.splitlines().count("tidewater_csi_controller_active 1"), 1)


class Settings(unittest.TestCase):
    def render(self, template, *settings):
        values = f"--values={release.CHART}/ci/own-cluster-values.yaml"
        options = (f"--set={setting}" for setting in ("snapshotter.enabled=false", *settings))
        return helm("template", release.CHART, values, f"--show-only=templates/{template}.yaml", *options)

    def test_disabled_features_have_no_permissions(self):
        off = ("snapshots.enabled=false", "drainGuard.enabled=false", "controller.handleNodeLoss=false")
        full, least = self.render("controller-rbac"), self.render("controller-rbac", *off)
        for resource in ("[pods]", "[nodes]", "volumesnapshot", "poddisruptionbudgets", "kube-node-lease"):
            self.assertIn(resource, full)
            self.assertNotIn(resource, least)

    def test_binding_mode_and_node_selector_are_passed_on(self):
        mode = "WaitForFirstConsumer"
        self.assertIn(f"volumeBindingMode: {mode}", self.render("storage", f"storageClass.volumeBindingMode={mode}"))
        self.assertIn("--node-label=pool=db", self.render("controller", "node.nodeSelector.pool=db"))


class Outages(TestCase):
    def test_lost_node_keeps_a_pod_without_a_controller(self):
        evict = self.space.storage_class(onNodeLoss="evict")
        for claim in ("bare", "owned"):
            self.space.claim(claim, storage_class=evict)
        node = self.space.stateful_set("app", pod_spec("owned"))["spec"]["nodeName"]
        self.space.start("bare", "bare", node=node)
        with fault("unplug", "plug", node):
            self.space.ready("app-0", other_than=node)
            self.assertTrue(self.space.exists("pods", "bare"))
        self.space.shell("bare", "echo kept >/data/file; sync /data/file")

    def test_dead_holder_does_not_keep_a_released_volume(self):
        self.space.claim("data")
        self.space.start("pod", "data", node="node2")
        volume = self.space.volume_of("data")
        # The kubelet stays alive, so the node is not lost.
        with paused("keeper"), paused("node"):
            kubectl("-n", self.space.namespace, "delete", "pod", "pod", "--force")
            self.space.remove(CLAIMS, "data")
            eventually("the volume to be deleted", lambda: volume not in release.volume_names(), interval=1)
        release.await_recovery()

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
