"""Claims of a storage class that names a Secret."""

import subprocess
import uuid

import release
from cluster import NODES, eventually
from workspace import TestCase, Writer

SECRET = "volume-key"
PARAMETERS = {
    "csi.storage.k8s.io/provisioner-secret-name": SECRET,
    "csi.storage.k8s.io/provisioner-secret-namespace": "${pvc.namespace}",
    "csi.storage.k8s.io/node-stage-secret-name": SECRET,
    "csi.storage.k8s.io/node-stage-secret-namespace": "${pvc.namespace}",
}


def random_text() -> str:
    return f"text-{uuid.uuid4().hex}"


def is_stored(text: str) -> bool:
    """Whether a server's file contains the text."""
    directories = [release.data_directory(node) for node in NODES]
    # Splitting at zero bytes keeps the lines of sparse files short.
    search = subprocess.run(["grep", "-rqzF", "--devices=skip", text, *directories], check=False)
    assert search.returncode in (0, 1), "the search failed"
    return search.returncode == 0


class Encryption(TestCase):
    def setUp(self) -> None:
        super().setUp()
        release.install(f"--set=controller.secretNamespaces={{{self.space.namespace}}}")
        self.addCleanup(release.install)
        self.encrypted = self.space.storage_class(**PARAMETERS)
        self.key = random_text()
        self.space.create("secrets", SECRET, stringData={"key": self.key})

    def store(self, name: str, storage_class: str) -> str:
        """Creates a claim and its pod, and returns the line that fills /data/file."""
        text = random_text()
        self.space.claim(name, storage_class=storage_class)
        self.space.start(name, name)
        self.space.shell(name, f"yes {text} | head -n 1000 >/data/file; sync /data/file")
        return text

    def test_servers_store_neither_the_plaintext_nor_the_key(self) -> None:
        secret = self.store("secret", self.encrypted)
        plain = self.store("plain", "tidewater")
        eventually("the search to find an unencrypted volume's data", lambda: is_stored(plain))
        self.assertFalse(is_stored(secret))
        self.assertFalse(is_stored(self.key))

    def test_clone_and_mount_need_the_right_key(self) -> None:
        text = self.store("data", self.encrypted)
        source = {"kind": "PersistentVolumeClaim", "name": "data"}
        self.space.claim("keyless", dataSource=source)
        self.space.pod("keyless", "keyless")
        self.space.await_event("keyless", "ProvisioningFailed", "encrypted")

        self.space.claim("clone", storage_class=self.encrypted, dataSource=source)
        self.space.volume_of("clone")
        self.space.patch("secrets", SECRET, stringData={"key": random_text()})
        self.space.pod("clone", "clone")
        self.space.await_event("clone", "FailedMount", "key")
        self.space.patch("secrets", SECRET, stringData={"key": self.key})
        self.space.ready("clone")
        self.assertEqual(self.space.shell("clone", "tail -n 1 /data/file"), text)

    def test_writes_continue_while_the_driver_restarts(self) -> None:
        writer = Writer(self.space, storage_class=self.encrypted)
        for component in ("node", "keeper"):
            release.replace(component, writer.node)
            writer.await_progress()
        writer.verify()
