"""The node plugin: prerequisites, access modes, freed space, and volumes that fail."""

import release
from cluster import NODES, eventually, is_ready, kubectl, on
from release import SYSTEM, tidewater
from workspace import TestCase, fault, pod_spec

MIB = 1 << 20


def kubelet_entry(entries):
    return next(entry for entry in entries if entry["name"] == "kubelet")


def reconfigure(change):
    """Edits the pod template of the node plugins, and returns the previous one."""
    old, new = (SYSTEM.get("daemonsets", "tidewater-node")["spec"]["template"] for _ in range(2))
    change(new["spec"])
    SYSTEM.patch("daemonsets", "tidewater-node", spec={"template": new})
    return old


class Prerequisites(TestCase):
    def assert_unusable(self, change, advice):
        def unready_node():
            events = SYSTEM.list("events", fieldSelector="reason=Unhealthy")
            named = {event["involvedObject"]["name"] for event in events if advice in event["message"]}
            unready = (pod for pod in release.pods("node") if pod["metadata"]["name"] in named and not is_ready(pod))
            return next((pod["spec"]["nodeName"] for pod in unready), None)

        self.space.claim("data")
        old = reconfigure(change)
        try:
            self.space.pod("pod", "data", node=eventually(f"a plugin to advise {advice}", unready_node))
            self.space.await_event("pod", "FailedMount", "would not see a mount")
        finally:
            SYSTEM.patch("daemonsets", "tidewater-node", spec={"template": old})
            kubectl("-n", "tidewater", "rollout", "status", "daemonset/tidewater-node")
            release.await_plugins()
        self.space.ready("pod")
        self.assertRegex(self.space.shell("pod", "grep ' /data ' /proc/mounts"), "^/dev/(loop|nbd)")

    def test_link_to_the_kubelet_directory_is_reported(self):
        def use_link(spec):
            plugin = spec["containers"][0]
            plugin["command"] = [word.replace("/var/lib/kubelet", link) for word in plugin["command"]]
            kubelet_entry(plugin["volumeMounts"])["mountPath"] = link
            kubelet_entry(spec["volumes"])["hostPath"]["path"] = link

        # As in MicroK8s, the chart's directory is a link to the one that the kubelet uses.
        link = "/var/lib/linked"
        for node in NODES:
            on(node, "ln", "-sfn", "/var/lib/kubelet", link)
        self.assert_unusable(use_link, "set node.kubeletDir=/var/lib/kubelet")

    def test_missing_propagation_is_reported(self):
        def receive_only(spec):
            kubelet_entry(spec["containers"][0]["volumeMounts"])["mountPropagation"] = "HostToContainer"

        self.assert_unusable(receive_only, "mountPropagation: Bidirectional")


class Use(TestCase):
    def test_volume_moves_away_from_a_monitoring_pod(self):
        self.space.claim("data")
        self.space.start("before", "data", node="node2")
        self.space.shell("before", "echo kept >/data/file")
        volumes = [{"name": "data", "hostPath": {"path": "/var/lib/kubelet"}}]
        self.space.create("pods", "agent", spec={**pod_spec("data", node="node2"), "volumes": volumes})
        self.space.ready("agent")
        self.assertIn("globalmount", self.space.shell("agent", "cat /proc/mounts"))
        self.space.remove("pods", "before")
        self.space.start("after", "data", node="node1")
        self.assertEqual(self.space.shell("after", "cat /data/file"), "kept")

    def test_full_volume_is_reported_and_deleted_files_free_their_space(self):
        def used_bytes():
            return tidewater("volume", "show", self.space.volume_of("data"))["usedBytes"] or 0

        self.space.claim("data")
        self.space.start("pod", "data")
        self.space.shell("pod", "yes >/data/file || sync /data/file")
        self.space.await_event("pod", "VolumeFull", "grow the claim")
        eventually("the space to be used", lambda: used_bytes() > 32 * MIB, interval=1)
        self.space.shell("pod", "rm /data/file; sync -f /data")
        eventually("the space to be freed", lambda: used_bytes() < 16 * MIB, interval=1)

    def test_every_access_mode_of_a_claim_counts(self):
        self.space.claim("written", accessModes=["ReadOnlyMany", "ReadWriteOnce"])
        self.space.pod("writer", "written")
        self.space.claim("read", accessModes=["ReadWriteOnce", "ReadOnlyMany"])
        for node in NODES[:2]:
            spec = pod_spec("read", node=node)
            spec["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
            self.space.create("pods", node, spec=spec)
            self.space.ready(node)
        self.space.pod("late", "read", node=NODES[0])
        self.space.await_event("late", "FailedMount", "staged for readers")
        for node in NODES[:2]:
            self.space.delete("pods", node)
        for pod in ("writer", "late"):
            self.space.ready(pod)
            self.assertEqual(self.space.shell(pod, "echo new >/data/file; cat /data/file"), "new")

    def test_raw_volume_migrates_live(self):
        def write(pod, text):
            return self.space.shell(pod, f"echo {text} | dd of=/dev/data bs=4k conv=sync oflag=direct || echo failed")

        read = "dd if=/dev/data bs=4k count=1 iflag=direct | head -n 1"
        self.space.claim("disk", accessModes=["ReadWriteOnce", "ReadWriteMany"], volumeMode="Block")
        self.space.start("source", "disk", node="node1", block=True)
        self.space.start("target", "disk", node="node2", block=True)
        for text in ("one", "two"):
            write("source", text)
            self.assertEqual(self.space.shell("target", read), text)
        write("target", "moved")
        self.assertEqual(write("source", "stale"), "failed")
        self.space.await_event("source", "VolumeMoved")
        self.space.remove("pods", "source")
        self.assertEqual(self.space.shell("target", read), "moved")


class Failures(TestCase):
    def deploy(self, name, node):
        """Starts a Deployment with a claim, writes a file, and returns the pod's name."""
        self.space.claim(name)
        template = {"metadata": {"labels": {"app": name}}, "spec": pod_spec(name, node=node)}
        self.space.create("deployments", name, spec={"selector": {"matchLabels": {"app": name}}, "template": template})
        pod = self.pod_of(name)
        self.space.ready(pod)
        self.space.shell(pod, "echo kept >/data/file; sync /data/file /data")
        return pod

    def pod_of(self, app, other_than=None):
        def names():
            return {pod["metadata"]["name"] for pod in self.space.list("pods", labelSelector=f"app={app}")}

        return eventually(f"a new pod of {app}", lambda: names() - {other_than}).pop()

    def assert_recovered(self, pod):
        self.space.ready(pod)
        self.assertEqual(self.space.shell(pod, "echo >/data/new; sync /data/new; cat /data/file"), "kept")

    def test_failed_volume_gives_an_event_and_optionally_a_new_pod(self):
        self.space.claim("bare")
        self.space.start("bare", "bare", node="node1")
        pods = {name: self.deploy(name, "node1") for name in ("lost", "stopped")}
        for claim in ("bare", "lost"):
            (attachment,) = tidewater("attach", "list", self.space.volume_of(claim))["items"]
            tidewater("attach", "detach", attachment["session"], "--yes")
        uid = self.space.get("pods", pods["stopped"])["metadata"]["uid"]
        on("node1", "sh", "-c", f"mount -o remount,ro /var/lib/kubelet/pods/{uid}/volumes/*csi/*/mount")
        for pod, reason in (("bare", "VolumeLost"), (pods["lost"], "VolumeLost"), (pods["stopped"], "VolumeReadOnly")):
            self.space.await_event(pod, reason)
            self.assertTrue(is_ready(self.space.get("pods", pod)))
        self.assertNotIn("pods/eviction", kubectl("get", "clusterrole", "tidewater-node", "--output=json"))

        self.addCleanup(release.install)
        release.install("--set=node.replacePods=true")
        for name, pod in pods.items():
            self.space.await_event(pod, "PodReplaced")
            self.assert_recovered(self.pod_of(name, other_than=pod))
        self.assertTrue(is_ready(self.space.get("pods", "bare")))

    def test_deployment_waits_for_its_pod_on_a_silent_node(self):
        old = self.deploy("app", "node3")
        with fault("unplug", "plug", "node3"):
            # The old pod is deleted and stays terminating, as after Kubernetes' eviction from an unreachable node.
            strategy = {"rollingUpdate": {"maxUnavailable": 1}}
            template = {"spec": pod_spec("app", node="node1")}
            self.space.patch("deployments", "app", spec={"strategy": strategy, "template": template})
            new = self.pod_of("app", other_than=old)
            self.space.await_event(new, "FailedMount", f"delete pod {old} --force")
            kubectl("-n", self.space.namespace, "delete", "pod", old, "--force")
            self.assert_recovered(new)
