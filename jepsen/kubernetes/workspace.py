"""A namespace with claims and pods, for one test or measurement."""

import contextlib
import itertools
import sys
import unittest
import uuid
from datetime import datetime

import release
from cluster import API, Api, ApiError, CommandError, eventually, is_ready, kubectl, script

IDLE = "trap exit TERM; sleep 1000d & wait"
# Prints each number once it is durable, reads it back past the page cache, and exits after any error.
WRITER = """
trap exit TERM
n=0
while :; do
  n=$((n + 1))
  echo $n | dd of=/data/numbers oflag=append conv=notrunc,fsync status=none
  [ "$(dd if=/data/numbers iflag=direct bs=1M status=none | tail -n 1)" = $n ]
  echo $n
  sleep 0.1
done
"""


def claim_spec(size="64Mi", storage_class="tidewater", **fields):
    resources = {"requests": {"storage": size}}
    return {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "resources": resources, **fields}


def pod_spec(claim, command=IDLE, node=None, block=False, **container):
    """A pod with a claim's file system at /data, or its device at /dev/data."""
    if block:
        container["volumeDevices"] = [{"name": "data", "devicePath": "/dev/data"}]
    else:
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    main = {"name": "main", "image": "localhost/busybox:test", "imagePullPolicy": "Never"}
    return {
        "containers": [{**main, "command": ["sh", "-ec", command], **container}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        "nodeSelector": {"kubernetes.io/hostname": node} if node else {},
        "terminationGracePeriodSeconds": 5,
        "automountServiceAccountToken": False,
    }


class Workspace(Api):
    def __init__(self):
        super().__init__(f"test-{uuid.uuid4().hex[:8]}")
        self.classes = []
        API.create("namespaces", self.namespace)
        eventually("the service account", lambda: self.exists("serviceaccounts", "default"))

    def close(self):
        """Deletes everything, and waits until the driver has deleted the volumes."""

        def volumes():
            found = API.list("persistentvolumes")
            return [each for each in found if each["spec"].get("claimRef", {}).get("namespace") == self.namespace]

        for resource in ("statefulsets", "deployments", "pods", "persistentvolumeclaims"):
            self.delete(resource)
        eventually("the pods to be deleted", lambda: not self.list("pods"))
        for volume in volumes():
            if volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain":
                API.delete("persistentvolumes", volume["metadata"]["name"])
        eventually("the volumes to be deleted", lambda: not volumes())
        for name in self.classes:
            API.delete("storageclasses", name)
        API.delete("namespaces", self.namespace)

    def storage_class(self, **parameters):
        name = f"{self.namespace}-{len(self.classes)}"
        API.create("storageclasses", name, provisioner=release.DRIVER, parameters=parameters, allowVolumeExpansion=True)
        self.classes.append(name)
        return name

    def claim(self, name, *args, **fields):
        self.create("persistentvolumeclaims", name, spec=claim_spec(*args, **fields))

    def volume_of(self, claim):
        """Waits until a claim is bound, and returns the name of its Tidewater volume."""
        name = eventually(
            f"claim {claim} to be bound", lambda: self.get("persistentvolumeclaims", claim)["spec"].get("volumeName")
        )
        return API.get("persistentvolumes", name)["spec"]["csi"]["volumeHandle"]

    def pod(self, name, claim, **options):
        self.create("pods", name, spec={**pod_spec(claim, **options), "restartPolicy": "Never"})

    def start(self, name, claim, **options):
        self.pod(name, claim, **options)
        return self.ready(name)

    def stateful_set(self, name, spec, first_node=None):
        """Its pod is NAME-0. The pod prefers `first_node`, and may move to any other."""
        if first_node:
            match = {"key": "kubernetes.io/hostname", "operator": "In", "values": [first_node]}
            preferred = [{"weight": 100, "preference": {"matchExpressions": [match]}}]
            spec["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
        labels = {"app": name}
        template = {"metadata": {"labels": labels}, "spec": spec}
        self.create("statefulsets", name, spec={"selector": {"matchLabels": labels}, "template": template})
        return self.ready(f"{name}-0")

    def ready(self, name, other_than=None):
        """Waits until a pod is ready on a node other than the given one, and returns it."""

        def ready_pod():
            pod = self.get("pods", name)
            assert pod["status"].get("phase") != "Failed", f"pod {name} failed: {self.log(name, tailLines=5)}"
            return is_ready(pod) and pod["spec"]["nodeName"] != other_than and pod

        return eventually(f"pod {name} to be ready", ready_pod)

    def await_event(self, name, reason, text=""):
        def message():
            events = self.list("events", fieldSelector=f"involvedObject.name={name},reason={reason}")
            return next((event["message"] for event in events if text in event["message"]), None)

        return eventually(f"a {reason} event of {name} with {text!r}", message)


class Writer:
    """A pod that writes to its own claim until an error occurs."""

    def __init__(self, workspace, name="writer", node=None, storage_class="tidewater"):
        self.workspace, self.name = workspace, name
        workspace.claim(name, storage_class=storage_class)
        self.node = workspace.start(name, name, command=WRITER, node=node)["spec"]["nodeName"]
        self.await_progress()

    def acknowledged(self):
        last = self.workspace.log(self.name, tailLines=1).strip()
        phase = self.workspace.get("pods", self.name)["status"]["phase"]
        assert phase == "Running", f"the writer failed: {last}"
        return int(last) if last.isdigit() else 0

    def await_progress(self):
        before = self.acknowledged()
        eventually("the writer to continue", lambda: self.acknowledged() > before + 1)

    def longest_pause_seconds(self):
        lines = self.workspace.log(self.name, timestamps="true").splitlines()
        times = [datetime.fromisoformat(line.split()[0]) for line in lines]
        return max((later - earlier).total_seconds() for earlier, later in itertools.pairwise(times))

    def verify(self):
        """Mounts the volume again, and checks that it holds every acknowledged number."""
        self.await_progress()
        count = self.acknowledged()
        self.workspace.remove("pods", self.name)
        self.workspace.start(self.name, self.name)
        stored = self.workspace.shell(self.name, f"head -n {count} /data/numbers").split()
        assert stored == [str(number) for number in range(1, count + 1)], f"{count} were written, found {stored}"


@contextlib.contextmanager
def fault(start, end, node):
    """Applies two commands of scripts/kubernetes.sh to a node, such as `kill` and `boot`."""
    script(start, node)
    try:
        yield
    finally:
        script(end, node)
        release.await_recovery()


class TestCase(unittest.TestCase):
    """Gives each test a workspace, and describes the cluster if the test fails."""

    def setUp(self):
        self.space = Workspace()
        self.addCleanup(self.space.close)

    def run(self, result=None):
        self.result, self.problems = result, len(result.failures) + len(result.errors)
        return super().run(result)

    def tearDown(self):
        if len(self.result.failures) + len(self.result.errors) == self.problems:
            return
        with contextlib.suppress(CommandError, ApiError):
            print(kubectl("get", "pods,pvc", "--all-namespaces", "--output=wide"), file=sys.stderr)
            print(kubectl("-n", self.space.namespace, "events", "--types=Warning"), file=sys.stderr)
            selector = "--selector=app.kubernetes.io/component in (controller, node, keeper)"
            print(kubectl("-n", "tidewater", "logs", selector, "--prefix", "--tail=15"), file=sys.stderr)
