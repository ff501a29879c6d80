"""The guides' installation, claim, upgrade and removal."""

import re

import release
from cluster import Api, CommandError, eventually, helm
from external import ExternalCluster
from guide import GuideCase
from workspace import Workspace, Writer

DEFAULT = Api("default")


def identity():
    secrets = release.SYSTEM.list("secrets", labelSelector="app.kubernetes.io/name=tidewater")
    return release.tidewater("cluster", "info")["cluster"], [secret["data"] for secret in secrets]


class Guide(GuideCase):
    @classmethod
    def tearDownClass(cls):
        release.install()
        release.await_recovery()

    def setUp(self):
        super().setUp()
        # The guide shows a new cluster. An old one would still be recovering its segments.
        release.destroy()

    def test_install_claim_upgrade_uninstall_and_reinstall(self):
        self.run_section("Installing the chart")
        self.run_section("Claiming a volume")
        release.await_plugins()
        before, servers = identity(), release.server_pods()
        with self.assertRaisesRegex(CommandError, "(?s)volumes are in use.*statefulset/notes") as refused:
            helm("uninstall", "tidewater", "--namespace=tidewater")
        self.shell(re.search("`(helm rollback .*?)`", str(refused.exception))[1])
        self.run_section("Upgrading the chart")
        self.assertEqual(release.server_pods(), servers)
        self.run_section("Restarting the servers")
        self.assertEqual(release.server_pods() & servers, {name for name in servers if "-meta-" in name})
        DEFAULT.shell("notes-0", "echo kept >/data/file; sync /data/file")
        self.assertEqual(DEFAULT.get("pods", "notes-0")["status"]["containerStatuses"][0]["restartCount"], 0)
        self.run_section("Uninstalling the chart")

        release.uninstall()
        self.assertIn("cluster.dataDir changes", release.refusal("--set=cluster.dataDir=/var/lib/other"))
        release.install()
        self.assertEqual(identity(), before)
        self.shell("kubectl apply -f notes.yaml; kubectl rollout status statefulset/notes")
        self.assertEqual(DEFAULT.shell("notes-0", "cat /data/file"), "kept")
        volume = DEFAULT.get("persistentvolumeclaims", "data-notes-0")["spec"]["volumeName"]
        DEFAULT.delete("statefulsets", "notes")
        DEFAULT.remove("persistentvolumeclaims", "data-notes-0")
        eventually("the volume to be deleted", lambda: f"csi/{volume}" not in release.volume_names())

    def test_existing_cluster(self):
        external = ExternalCluster(self.addCleanup)
        self.addCleanup(release.uninstall)
        replacements = {
            "/var/lib/tidewater": str(external.directory),
            "10.0.0.1:7400": external.ENDPOINT,
            "--wait": "--wait --set storageClass.parameters.replicas=1",
        }
        self.run_section("Using an existing cluster", replacements.items())
        for secret in ("csi-controller", "csi-node"):
            self.addCleanup(release.SYSTEM.delete, "secrets", secret)
        self.assertEqual(release.pods("meta") + release.pods("chunkserver"), [])
        self.assertIn("existingCluster.endpoints is not set", release.refusal())

        space = Workspace()
        self.addCleanup(space.close)
        writer = Writer(space)
        self.assertEqual(external.admin("volume", "list", "--output=name").split(), [space.volume_of("writer")])
        writer.verify()
