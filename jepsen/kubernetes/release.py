"""The chart's release in the test cluster."""

import json
import re
import shutil
from pathlib import Path

from cluster import (
    API,
    DEADLINE_SECONDS,
    NODES,
    ROOT,
    Api,
    CommandError,
    eventually,
    helm,
    is_ready,
    kubectl,
    send_signal,
    state,
)

DRIVER = "csi.tidewater.dev"
CHART = ROOT / "packaging/helm/tidewater"
VALUES = Path(__file__).resolve().with_name("values.yaml")
SYSTEM = Api("tidewater")
WAIT = ("--wait", f"--timeout={3 * DEADLINE_SECONDS}s")


def apply(*options: str, chart: Path = CHART) -> None:
    """Installs or upgrades the release, and waits only for its hooks."""
    command = ("upgrade", "--install", "tidewater", chart, "--namespace=tidewater", "--create-namespace")
    helm(*command, "--values", VALUES, *options)


def install(*options, chart=CHART):
    """Installs or upgrades the release."""
    apply(*WAIT, "--wait-for-jobs", *options, chart=chart)
    await_plugins()


def refusal(*options: str) -> str:
    """Returns the message with which an upgrade is refused."""
    try:
        apply(*options)
    except CommandError as error:
        return error.result.stderr
    raise AssertionError(f"the chart accepted {options}")


def confirmation(message: str) -> str:
    found = re.search(r"confirmChange=(change-[0-9a-f]{8})", message)
    assert found, message
    return found[1]


def uninstall():
    helm("uninstall", "tidewater", "--namespace=tidewater", "--ignore-not-found", "--no-hooks")
    # Helm leaves the jobs of failed hooks.
    SYSTEM.delete("jobs")
    eventually("the release's pods to exit", lambda: not SYSTEM.list("pods"))


def destroy() -> None:
    """Uninstalls the release, and deletes its cluster."""
    uninstall()
    records = ("tidewater-cluster", "tidewater-meta-nodes", "tidewater-recovery")
    kubectl("-n", "tidewater", "delete", "configmap", "--ignore-not-found", *records)
    for node in NODES:
        shutil.rmtree(data_directory(node), ignore_errors=True)


def data_directory(node: str) -> Path:
    """A node's `cluster.dataDir`, as this process sees it."""
    return state() / node / "lib/tidewater"


def server_pods() -> set[str]:
    return {pod["metadata"]["name"] for pod in pods("meta") + pods("chunkserver")}


def await_log(component: str, text: str, node: str | None = None) -> str:
    def find() -> str | None:
        logs = (SYSTEM.log(pod["metadata"]["name"]) for pod in pods(component, node))
        return next((log for log in logs if text in log), None)

    return eventually(f"a {component} pod to log {text!r}", find, interval=0.5)


def pods(component, node=None):
    found = SYSTEM.list("pods", labelSelector=f"app.kubernetes.io/component={component}")
    return [pod for pod in found if node in (None, pod["spec"].get("nodeName"))]


def ready_pod(component, node=None):
    return eventually(f"a ready {component} pod", lambda: next(filter(is_ready, pods(component, node)), None))


def tidewater(*args, component="controller"):
    """Runs the CLI with a component's certificate, and returns its JSON."""
    pod = ready_pod(component)["metadata"]["name"]
    return json.loads(kubectl("-n", "tidewater", "exec", pod, "--", "tidewater", "--output=json", *args))


def volume_names():
    return {volume["name"] for volume in tidewater("volume", "list")["items"]}


def is_registered(node):
    return any(driver["name"] == DRIVER for driver in API.get("csinodes", node)["spec"].get("drivers") or [])


def await_plugin(node):
    def is_connected():
        return "the keeper is connected" in SYSTEM.log(ready_pod("node", node)["metadata"]["name"])

    ready_pod("keeper", node)
    eventually(f"the plugin on {node} to reach its keeper", is_connected)
    eventually(f"the plugin on {node} to register", lambda: is_registered(node))


def await_plugins():
    for node in NODES:
        await_plugin(node)


def await_recovery():
    """Waits until the cluster can take the next fault."""

    def are_nodes_usable():
        return all(is_ready(node) and not node["spec"].get("taints") for node in API.list("nodes"))

    def is_replicated():
        status = tidewater("status")
        return status["serversAlive"] == len(NODES) and status["segmentsDegraded"] == status["segmentsInactive"] == 0

    eventually("all nodes to be usable", are_nodes_usable)
    for component in ("meta", "chunkserver"):
        for node in NODES:
            ready_pod(component, node)
    eventually("all controllers to be ready", lambda: all(map(is_ready, pods("controller"))))
    await_plugins()
    eventually("all segments to be replicated", is_replicated, interval=1)


def kill(component, node):
    """Kills a component's process, and waits until the kubelet has restarted it."""

    def restarts(pod):
        return pod["status"]["containerStatuses"][0]["restartCount"]

    old = ready_pod(component, node)
    send_signal(old, "SIGKILL")
    eventually(f"the {component} to restart", lambda: restarts(ready_pod(component, node)) > restarts(old))
    await_plugin(node)


def replace(component, node):
    """Deletes a component's pod, and waits for its successor."""
    SYSTEM.remove("pods", ready_pod(component, node)["metadata"]["name"])
    ready_pod(component, node)
    await_plugin(node)
