"""The procedures of docs/guides/kubernetes-recovery.md."""

import shutil

import release
from cluster import NODES, eventually, is_ready, send_signal
from guide import GuideCase
from release import data_directory, tidewater
from workspace import TestCase, Writer


def servers_on(node):
    return [f"s{each['id']}" for each in tidewater("node", "list")["items"] if each["topology"]["host"] == node]


def removed_servers():
    ids = {each["id"] for each in tidewater("node", "list")["items"]}
    return [f"s{number}" for number in range(1, max(ids)) if number not in ids]


def destage(node):
    """Moves the writes in a chunkserver's journal to its device."""

    def rounds():
        metrics = release.SYSTEM.shell(pod["metadata"]["name"], "curl -sf 127.0.0.1:7491/metrics")
        return [line for line in metrics.splitlines() if line.startswith("tidewater_requested_destages_total")]

    pod = release.ready_pod("chunkserver", node)
    before = rounds()
    send_signal(pod, "SIGUSR1")
    eventually("the destage round", lambda: rounds() != before, interval=1)


class Recovery(GuideCase, TestCase):
    def hold(self):
        self.shell("instruct chunkserver.node2=hold; restart chunkserver node2")
        release.await_log("chunkserver", "holds this server", "node2")

    def test_lost_device_and_lost_directory_need_an_instruction(self):
        writer = Writer(self.space)
        directory = data_directory("node2") / "chunkserver"
        (server,) = servers_on("node2")
        destage("node2")
        self.run_section("Checking a server's directory")

        self.hold()
        (directory / "d0/slots").unlink()
        self.shell("instruct; restart chunkserver node2")
        release.await_log("chunkserver", "slot file is missing", "node2")
        self.run_section("Giving up a device")
        release.await_recovery()

        self.hold()
        shutil.rmtree(directory)
        self.shell("instruct chunkserver=replace=s999; restart chunkserver node2")
        release.await_log("chunkserver", f"replace={server} ", "node2")
        self.assertFalse(any(map(is_ready, release.pods("chunkserver", "node2"))))
        self.assertEqual((servers_on("node2"), list(directory.iterdir())), ([server], []))
        self.run_section("Replacing a chunkserver's directory", [("s2", server)])
        release.await_recovery()
        self.assertNotIn(server, servers_on("node2"))
        writer.verify()

    def test_metadata_is_backed_up_and_restored(self):
        self.space.claim("data")
        self.space.start("pod", "data")
        backups = data_directory("node1") / "backups"
        for year in range(1901, 1961):
            (backups / f"scheduled-{year}0101T000000Z").touch()
        self.run_section("Metadata backups")
        *older, backup = sorted(backups.glob("scheduled-*"))
        self.assertEqual(len(older), 47)
        self.space.shell("pod", "echo kept >/data/file")
        self.space.remove("pods", "pod")

        # Earlier tests on this cluster have replaced servers.
        without = "".join(f" --without {server}" for server in removed_servers())
        self.run_section("Rebuilding a lost backup", [("--out rebuilt", f"--out rebuilt{without}")])
        self.assertGreater((self.directory / "rebuilt").stat().st_size, 0)

        # Empty meta nodes must not become a new cluster.
        self.shell("instruct meta=hold; restart meta")
        self.shell("inside meta node1 'tidewater debug verify-meta /var/lib/tidewater'")
        for node in NODES:
            shutil.rmtree(data_directory(node) / "meta")
        self.shell("instruct; restart meta")
        release.apply()
        release.await_log("rollout", "no meta node answers for the cluster")

        confirmation = release.confirmation(release.refusal(f"--values={self.directory}/restored.yaml"))
        replacements = {"CONFIRMATION": confirmation, "BACKUP": backup.name, "10.0.0.": "10.213.0.1"}
        self.run_section("Restoring the metadata", replacements.items())

        def voters():
            return [each["id"] for each in tidewater("cluster", "members")["items"] if each["voter"]]

        eventually("three voters", lambda: voters() == [11, 12, 13], interval=1)
        release.await_log("rollout", "all servers are current")
        release.await_recovery()
        self.space.start("pod", "data")
        self.assertEqual(self.space.shell("pod", "cat /data/file"), "kept")
