"""Values that decide where data lives."""

import json

import release
from cluster import API, NODES, eventually, helm, kubectl, scratch_directory, send_signal
from release import SYSTEM, tidewater
from workspace import TestCase, Writer, claim_spec

MOVED = "--set=cluster.dataDir=/var/lib/moved"


class Layout(TestCase):
    def test_upgrade_that_moves_data_changes_nothing(self):
        def generations():
            return [each["metadata"]["generation"] for each in SYSTEM.list("daemonsets")]

        # `helm uninstall` would remove only the objects of the refused revision.
        self.addCleanup(release.install)
        before = generations()
        changes = {
            MOVED: "cluster.dataDir changes from /var/lib/tidewater to /var/lib/moved",
            "--set=cluster.chunkserver.devices[0].path=/var/lib/disk": "chunkserver.devices loses d0 in dataDir",
            "--set=cluster.chunkserver.nodes.node2.devices[0].name=other": "nodes.node2.devices loses d0",
            "--set=cluster.nodeSelector.disk=fast": "cluster.nodeSelector gains disk=fast",
            "--set=cluster.meta.nodes[0].name=node1": "on node3 at 10.213.0.13",
            "--set=cluster.meta.port=7500": "cluster.meta.port changes",
            "--set=volumePrefix=prod/": "volumePrefix changes from csi/ to prod/",
        }
        message = release.refusal(*changes)
        for text in changes.values():
            self.assertIn(text, message)
        external = "--set=existingCluster.endpoints={10.213.0.1:7400},existingCluster.tls=false"
        outdated = f"--set=cluster.confirmChange={release.confirmation(message)}"
        self.assertIn("removes the chart's servers", release.refusal(external, outdated))
        self.assertEqual(generations(), before)

    def test_rendered_manifests_that_move_data_restart_no_server(self):
        servers = release.server_pods()
        nodes = SYSTEM.get("configmaps", "tidewater-meta-nodes")["data"]["nodes"]
        values = (f"--values={release.VALUES}", f"--set-json=cluster.meta.nodes={nodes}", MOVED)
        rendered = helm("template", "tidewater", release.CHART, "--namespace=tidewater", "--no-hooks", *values)
        try:
            kubectl("apply", "--server-side", "--field-manager=helm", "--filename=-", stdin=rendered)
            release.await_log("rollout", "cluster.dataDir changes")
            eventually("the job to fail", lambda: "PodFailurePolicy" in json.dumps(SYSTEM.list("jobs")))
        finally:
            SYSTEM.delete("jobs")
            release.install("--take-ownership")
        self.assertEqual(release.server_pods(), servers)

    def test_rollout_stops_at_a_fault_and_applies_settings_per_node(self):
        def settings(**nodes):
            return f"--set-json=cluster.chunkserver.nodes={json.dumps(nodes)}"

        writer, servers = Writer(self.space), release.server_pods()
        # A stopped server's pod stays ready.
        stopped = release.ready_pod("chunkserver", "node3")
        send_signal(stopped, "SIGSTOP")
        try:
            release.apply("--set=cluster.chunkserver.config=colour = 1")
            release.await_log("rollout", "NODE_DOWN")
            self.assertEqual(release.server_pods(), servers)
        finally:
            send_signal(stopped, "SIGCONT")
        release.await_log("chunkserver", "colour")
        release.await_log("rollout", "waiting for the chunkserver pods")
        writer.await_progress()
        self.assertEqual(len(servers - release.server_pods()), 1)

        extra = {"name": "extra", "path": "/var/lib/tidewater/extra", "tier": "hdd", "capacity": "1GiB"}
        release.install(settings(node2={"zone": "east", "devices": [{"name": "d0", "capacity": "8GiB"}, extra]}))
        found = {
            each["topology"]["host"]: (each["topology"]["zone"], len(each["devices"]))
            for each in tidewater("node", "list")["items"]
        }
        self.assertEqual([found[node] for node in NODES], [("", 1), ("east", 2), ("", 1)])
        self.assertTrue((release.data_directory("node2") / "extra/slots").exists())
        # Direct reads need both devices in the plugin, at the chunkserver's paths.
        plugin = release.ready_pod("node", "node2")["metadata"]["name"]
        kubectl("-n", "tidewater", "exec", plugin, "--", "ls", "/var/lib/tidewater/d0/slots", "/devices/extra/slots")
        release.install(f"--set=cluster.confirmChange={release.confirmation(release.refusal())}")
        writer.verify()

    def test_single_meta_node_grows_to_three_after_a_backup_to_a_claim(self):
        name, backups = self.space.namespace, scratch_directory()
        spec = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": str(backups)}}
        API.create("persistentvolumes", name, spec=spec)
        self.addCleanup(API.delete, "persistentvolumes", name)
        SYSTEM.create("persistentvolumeclaims", name, spec=claim_spec(storage_class="", volumeName=name))
        self.addCleanup(SYSTEM.delete, "persistentvolumeclaims", name)
        release.destroy()
        release.install("--set=cluster.meta.nodes[0].name=node1")

        nodes = json.dumps([{"name": node} for node in NODES])
        release.apply(f"--set-json=cluster.meta.nodes={nodes}", f"--set=cluster.backup.claim={name}")
        for member in ("2=10.213.0.12:7400", "3=10.213.0.13:7400"):
            eventually(f"{member} to join", lambda m=member: tidewater("cluster", "add-member", m), interval=1)
        eventually("the backup", lambda: list(backups.glob("upgrade-*")))
        # This revision takes over the unfinished rollout.
        release.install()
        release.await_recovery()
        self.assertEqual([each["voter"] for each in tidewater("cluster", "members")["items"]], [True] * 3)
