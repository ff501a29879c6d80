"""The test cluster that scripts/kubernetes.sh runs: its hosts and its API."""

import functools
import http.client
import json
import os
import socket
import subprocess
import time
import uuid
from pathlib import Path
from urllib.parse import urlencode

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "scripts/kubernetes.sh"
NODES = ("node1", "node2", "node3")
CONTROL_ADDRESS = "10.213.0.1"
DEADLINE_SECONDS = int(os.environ.get("KUBERNETES_DEADLINE_SECONDS", "300"))

GROUPS = {
    "cronjobs": "batch",
    "csinodes": "storage.k8s.io",
    "daemonsets": "apps",
    "deployments": "apps",
    "jobs": "batch",
    "statefulsets": "apps",
    "storageclasses": "storage.k8s.io",
    "volumesnapshotclasses": "snapshot.storage.k8s.io",
    "volumesnapshotcontents": "snapshot.storage.k8s.io",
    "volumesnapshots": "snapshot.storage.k8s.io",
}


class CommandError(AssertionError):
    def __init__(self, result):
        command = " ".join(map(str, result.args[1:]))
        super().__init__(f"`{command}` exited with {result.returncode}: {result.stdout}{result.stderr}")
        self.result = result


class ApiError(AssertionError):
    def __init__(self, request, status, body):
        super().__init__(f"{request}: {status} {body}")
        self.status = status


def eventually(what, condition, seconds=DEADLINE_SECONDS, interval=0.2):
    """Returns the first true result of `condition`. A failed command or request counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if last := condition():
                return last
        except (CommandError, ApiError) as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what}; last result: {last}")
        time.sleep(interval)


def script(*args, stdin=""):
    result = subprocess.run(
        [SCRIPT, *map(str, args)],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=4 * DEADLINE_SECONDS,
        check=False,
    )
    if result.returncode:
        raise CommandError(result)
    return result.stdout


on = functools.partial(script, "on")
kubectl = functools.partial(script, "kubectl")
helm = functools.partial(script, "helm")


@functools.cache
def state():
    try:
        return Path(script("state").strip())
    except CommandError:
        raise RuntimeError("no test cluster is running; start one with `run.sh BINARY_DIRECTORY start`") from None


def scratch_directory():
    """A new directory that has the same path on all hosts."""
    directory = state() / "tmp" / uuid.uuid4().hex[:8]
    directory.mkdir()
    return directory


class Daemon:
    """A background process on the control host."""

    def __init__(self, *command):
        directory = scratch_directory()
        self.log = directory / "log"
        self.pid_file = directory / "pid"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [SCRIPT, "on", "control", "sh", "-c", 'echo $$ >"$0"; exec "$@"', self.pid_file, *map(str, command)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        eventually(f"{command[0]} to start", lambda: self.pid_file.exists() and self.pid_file.read_text())

    def is_running(self):
        return self.process.poll() is None

    def wait(self):
        self.process.wait(DEADLINE_SECONDS)

    def stop(self):
        if self.is_running():
            on("control", "kill", self.pid_file.read_text().strip())
        self.wait()


def request(method, path, body=None, content_type="application/json"):
    connection = http.client.HTTPConnection("localhost")
    connection.sock = socket.socket(socket.AF_UNIX)
    try:
        connection.sock.settimeout(DEADLINE_SECONDS)
        connection.sock.connect(str(state() / "api.sock"))
        connection.request(method, path, body and json.dumps(body), {"Content-Type": content_type})
        response = connection.getresponse()
        text = response.read().decode(errors="replace")
    finally:
        connection.close()
    if response.status >= 300:
        raise ApiError(f"{method} {path}", response.status, text)
    return text


class Api:
    """The objects of one namespace, or those that have none. A resource is named in the plural."""

    def __init__(self, namespace=None):
        self.namespace = namespace

    def path(self, resource, name=None):
        group = f"/apis/{GROUPS[resource]}/v1" if resource in GROUPS else "/api/v1"
        scope = f"/namespaces/{self.namespace}" if self.namespace else ""
        return f"{group}{scope}/{resource}" + (f"/{name}" if name else "")

    def get(self, resource, name):
        return json.loads(request("GET", self.path(resource, name)))

    def exists(self, resource, name):
        return bool(self.list(resource, fieldSelector=f"metadata.name={name}"))

    def list(self, resource, **query):
        return json.loads(request("GET", f"{self.path(resource)}?{urlencode(query)}"))["items"]

    def create(self, resource, name, **fields):
        body = {**fields, "metadata": {"name": name, **fields.get("metadata", {})}}
        return json.loads(request("POST", self.path(resource), body))

    def patch(self, resource, name, **fields):
        request("PATCH", self.path(resource, name), fields, "application/merge-patch+json")

    def delete(self, resource, name=None):
        """Without a name, deletes all objects of the resource."""
        request("DELETE", self.path(resource, name) + "?propagationPolicy=Background")

    def remove(self, resource, name):
        self.delete(resource, name)
        eventually(f"{resource}/{name} to be deleted", lambda: not self.exists(resource, name))

    def refresh(self, pod):
        """Makes the kubelet update a pod's volumes now, and not within a minute or two."""
        self.patch("pods", pod, metadata={"annotations": {"refreshed": uuid.uuid4().hex}})

    def log(self, pod, **query):
        return request("GET", f"{self.path('pods', pod)}/log?{urlencode(query)}")

    def shell(self, pod, command):
        return kubectl("-n", self.namespace, "exec", pod, "--", "sh", "-ec", command).strip()


API = Api()


def is_ready(pod_or_node):
    conditions = pod_or_node["status"].get("conditions", [])
    is_deleted = "deletionTimestamp" in pod_or_node["metadata"]
    return not is_deleted and any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


def container_id(pod):
    return pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")


def ctr(node, *args):
    return on(node, "ctr", "--namespace", "k8s.io", *args)


def send_signal(pod, signal):
    """Signals the main process of a pod."""
    ctr(pod["spec"]["nodeName"], "tasks", "kill", "--signal", signal, container_id(pod))


def is_container_running(pod):
    """Asks the node's runtime, which also knows pods that the API server has lost."""
    tasks = ctr(pod["spec"]["nodeName"], "tasks", "list").splitlines()
    return any(task.startswith(container_id(pod)) and "RUNNING" in task for task in tasks)
