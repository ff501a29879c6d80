"""Drains wait while the cluster needs their node, and proceed when it is safe."""

from concurrent.futures import ThreadPoolExecutor

from test_controller import paused
from test_postgresql import drain_all_nodes

import release
from cluster import API, NODES, eventually, script, send_signal
from drains import await_blocked, cordon, evict, uncordon_all
from workspace import TestCase, Writer


class Drains(TestCase):
    def setUp(self):
        super().setUp()
        uncordon_all()
        self.addCleanup(uncordon_all)

    def test_one_of_several_drains_proceeds_and_its_node_counts_as_gone(self):
        Writer(self.space)
        for node in NODES:
            cordon(node)
        with ThreadPoolExecutor() as pool:
            (first,) = eventually(
                "an eviction", lambda: [node for node, won in zip(NODES, pool.map(evict, NODES), strict=True) if won]
            )
        others = [node for node in NODES if node != first]
        for node in others:
            await_blocked(node, "would keep 1 of its replicas")
            self.assertFalse(evict(node))
        self.assertEqual(release.tidewater("status")["serversAlive"], len(NODES))
        cordon(first, cordoned=False)
        eventually("the next drain", lambda: evict(others[0]))

    def test_drain_waits_while_another_server_is_down(self):
        Writer(self.space)
        for component, reason in (("chunkserver", "of its replicas"), ("meta", "a quorum is 2")):
            server = release.ready_pod(component, "node3")
            send_signal(server, "SIGSTOP")
            try:
                await_blocked("node1", reason)
                self.assertFalse(evict("node1"))
                eventually("the faulty node to be evictable", lambda: evict("node3", dry_run=True))
            finally:
                send_signal(server, "SIGCONT")

    def test_drain_waits_without_meta_nodes_or_controllers(self):
        with paused("meta"):
            await_blocked("node1", "cannot ask the meta nodes")
            self.assertFalse(evict("node1"))
        uncordon_all()
        with paused("controller"):
            eventually("the budget to close", lambda: not any(evict(node, dry_run=True) for node in NODES))

    def test_node_that_an_autoscaler_removes_blocks_only_until_it_is_replaced(self):
        taint = {"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"}
        old = API.get("nodes", "node3")
        API.patch("nodes", "node3", spec={"taints": [taint]})
        try:
            # The autoscaler evicts the other pods of DaemonSets without waiting for the guard.
            for component in ("meta", "chunkserver", "node", "keeper"):
                annotations = release.ready_pod(component, "node3")["metadata"]["annotations"]
                self.assertEqual(annotations["cluster-autoscaler.kubernetes.io/enable-ds-eviction"], "false")
            eventually("the eviction", lambda: evict("node3"))
            await_blocked("node1", "would")
            eventually("the guard to go", lambda: not release.pods("guard", "node3"))
        finally:
            script("kill", "node3")
            API.remove("nodes", "node3")
            is_evictable = evict("node1", dry_run=True)
            API.create("nodes", "node3", metadata={"labels": old["metadata"]["labels"]}, spec=old["spec"])
            script("boot", "node3")
        self.assertFalse(is_evictable)
        release.await_recovery()
        eventually("the next drain", lambda: evict("node1", dry_run=True))

    def test_rolling_drain_loses_no_commit(self):
        self.assertGreater(drain_all_nodes(self.space), 100 * len(NODES))
