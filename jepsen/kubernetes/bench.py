"""Measures the driver on the test cluster, and prints a Markdown table."""

import argparse
import contextlib
import os
import statistics
import time

from test_postgresql import drain_all_nodes

import release
from cluster import NODES, container_id, ctr, on
from workspace import Workspace, Writer, fault, pod_spec

VOLUMES_PER_POD = 10


def spread(seconds: list[float]) -> str:
    return f"median {statistics.median(seconds):.1f} s, worst {max(seconds):.1f} s"


def claim_to_pod(space: Workspace, runs: int) -> tuple[str, str, str]:
    seconds = []
    for run in range(runs):
        began = time.monotonic()
        space.claim(f"new-{run}", "1Gi")
        space.start(f"new-{run}", f"new-{run}")
        seconds.append(time.monotonic() - began)
    return f"from creating a claim and its pod to the running pod, {runs} runs", spread(seconds), "10 s"


def node_loss(space: Workspace, runs: int) -> tuple[str, str, str]:
    """Each run loses another node, so that three runs include the nodes of the meta leader and the controller."""
    evict = space.storage_class(onNodeLoss="evict")
    seconds = []
    for name in NODES[:runs]:
        space.claim(name, "1Gi", evict)
        node = space.stateful_set(name, pod_spec(name), first_node=name)["spec"]["nodeName"]
        began = time.monotonic()
        with fault("kill", "boot", node):
            space.ready(f"{name}-0", other_than=node)
            seconds.append(time.monotonic() - began)
        space.delete("statefulsets", name)
    return f"from powering a node off to its pod running elsewhere, {runs} runs", spread(seconds), "15 s"


def rolling_drain(space: Workspace) -> tuple[str, str, str]:
    what = "lost commits and I/O errors while each node is drained and power-cycled under pgbench"
    try:
        return what, f"none in {drain_all_nodes(space)} commits", "none"
    except AssertionError as error:
        return what, str(error), "none"


def restarts(space: Workspace, count: int) -> tuple[str, str, str]:
    writer = Writer(space, node=NODES[0])
    what = f"I/O errors during {count} restarts of the plugin, half of them by SIGKILL"
    try:
        for number in range(count):
            # A new pod between two kills avoids the kubelet's back-off.
            (release.replace, release.kill)[number % 2]("node", writer.node)
            writer.await_progress()
        pause = writer.longest_pause_seconds()
        writer.verify()
    except AssertionError as error:
        return what, str(error), "none"
    return what, f"none; longest pause {pause:.1f} s", "none"


def idle_plugin(space: Workspace, volumes: int, seconds: int) -> tuple[str, str, str]:
    node = NODES[0]
    pods = [f"idle-{number}" for number in range(volumes // VOLUMES_PER_POD)]
    for pod in pods:
        claims = [f"{pod}-{number}" for number in range(VOLUMES_PER_POD)]
        for claim in claims:
            space.claim(claim)
        spec = pod_spec(claims[0], node=node)
        spec["volumes"] = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims]
        spec["containers"][0]["volumeMounts"] = [{"name": claim, "mountPath": f"/{claim}"} for claim in claims]
        space.create("pods", pod, spec=spec)
    for pod in pods:
        space.ready(pod)
    plugin = container_id(release.ready_pod("node", node))
    (pid,) = (task.split()[1] for task in ctr(node, "tasks", "list").splitlines() if task.startswith(plugin))

    def cpu_seconds() -> float:
        # User and system time, of the process and of its children.
        ticks = on(node, "cat", f"/proc/{pid}/stat").rpartition(")")[2].split()[11:15]
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

    # New ext4 file systems initialise their inode tables in the background.
    time.sleep(seconds / 2)
    before, began = cpu_seconds(), time.monotonic()
    time.sleep(seconds)
    cores = (cpu_seconds() - before) / (time.monotonic() - began)
    resident_kib = int(on(node, "grep", "VmRSS", f"/proc/{pid}/status").split()[1])
    what = f"resident memory and CPU of an idle node plugin with {volumes} volumes, over {seconds} s"
    return what, f"{resident_kib / 1024:.0f} MiB, {100 * cores:.1f} % of a core", "200 MiB, 2 %"


# Each function with its full and its quick arguments.
MEASUREMENTS = {
    "claim-to-pod": (claim_to_pod, [10], [2]),
    "idle-plugin": (idle_plugin, [50, 30], [10, 4]),
    "restarts": (restarts, [20], [2]),
    "node-loss": (node_loss, [len(NODES)], [1]),
    "rolling-drain": (rolling_drain, [], []),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="fewer runs and volumes")
    parser.add_argument("--only", action="append", choices=MEASUREMENTS, help="run this measurement (repeatable)")
    args = parser.parse_args()
    print("| measurement | result | target |\n| --- | --: | --: |", flush=True)
    for name in args.only or MEASUREMENTS:
        measure, full, quick = MEASUREMENTS[name]
        with contextlib.closing(Workspace()) as space:
            print(f"| {' | '.join(measure(space, *(quick if args.quick else full)))} |", flush=True)


if __name__ == "__main__":
    main()
