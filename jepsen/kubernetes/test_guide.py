"""Runs the commands of docs/guides/kubernetes.md, and compares their output with what the guide shows."""

import re
import shlex
import unittest

import release
from cluster import ROOT, Api, eventually, on, scratch_directory, state
from external import ExternalCluster
from workspace import Workspace, Writer

GUIDE = (ROOT / "docs/guides/kubernetes.md").read_text()
DEFAULT = Api("default")


def transcript(title):
    """The commands of a section, each with the lines of its output."""
    (section,) = (part for part in GUIDE.split("\n## ") if part.startswith(f"{title}\n"))
    blocks = re.findall(r"^```console\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    return [entry.splitlines() for block in blocks for entry in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]]


def shape(line):
    """The words of a line that are the same in every run."""
    return [word for word in line.split() if not re.search(r"\d", word)]


class Guide(unittest.TestCase):
    def setUp(self):
        self.directory = scratch_directory()
        (self.directory / "packaging").symlink_to(ROOT / "packaging")
        for text, name in re.findall(r"^```yaml\n(# (\S+)\n.*?)^```", GUIDE, re.MULTILINE | re.DOTALL):
            (self.directory / name).write_text(text.replace("image: busybox", "image: localhost/busybox:test"))
        self.addCleanup(release.await_recovery)
        self.addCleanup(release.install)
        release.uninstall()

    def run_section(self, title, replacements=()):
        commands = transcript(title)
        self.assertTrue(commands, title)
        for text, *shown in commands:
            command = text
            if command.startswith("helm install"):
                command += f" --values {shlex.quote(str(release.VALUES))}"
            for old, new in replacements:
                command = command.replace(old, new)
            printed = on("control", "sh", "-c", f'cd "$0"; PATH={state()}/bin:$PATH; {command}', self.directory)
            # The source for the guide's output.
            with (state() / "guide.log").open("a") as log:
                log.write(f"$ {command}\n{printed}")
            real = [shape(line) for line in printed.splitlines()]
            for line in shown:
                if line != "...":
                    self.assertIn(shape(line), real, f"{command}\n{printed}")

    def test_install_claim_upgrade_and_uninstall(self):
        self.run_section("Installing the chart")
        self.run_section("Claiming a volume")
        release.await_plugins()
        self.run_section("Upgrading the chart")
        release.await_plugins()
        DEFAULT.shell("notes-0", "sync /data/log")
        self.assertEqual(DEFAULT.get("pods", "notes-0")["status"]["containerStatuses"][0]["restartCount"], 0)
        self.run_section("Uninstalling the chart")

        release.uninstall()
        release.install()
        volume = DEFAULT.get("persistentvolumeclaims", "data-notes-0")["spec"]["volumeName"]
        self.assertIn(f"csi/{volume}", release.volume_names())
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

        space = Workspace()
        self.addCleanup(space.close)
        writer = Writer(space)
        self.assertEqual(external.admin("volume", "list", "--output=name").split(), [space.volume_of("writer")])
        writer.verify()
