"""Drains of nodes, and the guards that delay them."""

import json

import release
from cluster import API, DEADLINE_SECONDS, NODES, ApiError, eventually, kubectl, request
from release import SYSTEM


def guard(node: str) -> str:
    return f"tidewater-guard-{node}"


def cordon(node: str, cordoned: bool = True) -> None:
    API.patch("nodes", node, spec={"unschedulable": cordoned})


def drain(node: str) -> None:
    kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", f"--timeout={DEADLINE_SECONDS}s")


def evict(node: str, dry_run: bool = False) -> bool:
    """Asks once for the eviction of a node's guard, and returns whether its budget agreed."""
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": guard(node)}}
    try:
        request("POST", SYSTEM.path("pods", guard(node)) + "/eviction" + ("?dryRun=All" if dry_run else ""), body)
    except ApiError as error:
        if error.status != 429:
            raise
        return False
    return True


def await_blocked(node: str, reason: str) -> None:
    """Waits until a node's guard gives this reason, and its budget no longer refuses all evictions outright."""

    def is_blocked() -> bool:
        given = SYSTEM.get("pods", guard(node))["metadata"]["annotations"].get(f"{release.DRIVER}/reason", "")
        path = "/apis/policy/v1/namespaces/tidewater/poddisruptionbudgets/tidewater-guard-blocked"
        return reason in given and json.loads(request("GET", path))["status"]["desiredHealthy"] <= len(NODES)

    eventually(f"the guard of {node} to report {reason!r}", is_blocked)


def uncordon_all() -> None:
    """Returns once any node may be drained."""
    for node in NODES:
        cordon(node, cordoned=False)
    for node in NODES:
        release.ready_pod("guard", node)
    eventually("all guards to be evictable", lambda: all(evict(node, dry_run=True) for node in NODES), interval=1)
