"""VolumeSnapshot objects, whose definitions are installed after the driver has started."""

import time

from snapshot_controller import CLASSES, CONTENTS, GROUP, Snapshot, create, install_definitions, remove_definitions
from test_controller import paused

import release
from cluster import API
from workspace import TestCase


def stored(snapshot):
    return sum(snapshot.uid in each["name"] for each in release.tidewater("snapshot", "list")["items"])


class Snapshots(TestCase):
    @classmethod
    def setUpClass(cls):
        install_definitions()
        cls.addClassCleanup(remove_definitions)
        for policy in ("Delete", "Retain"):
            create(API, CLASSES, policy.lower(), driver=release.DRIVER, deletionPolicy=policy)

    def setUp(self):
        super().setUp()
        self.space.claim("data")
        self.volume = self.space.volume_of("data")

    def take(self, name="saved", snapshot_class="delete"):
        return Snapshot(self.space, name, snapshot_class, volumeHandle=self.volume)

    def restore(self, name):
        self.space.claim("restored", "128Mi", dataSource={"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": name})

    def test_snapshot_outlives_its_claim_and_its_restore_outlives_it(self):
        self.space.start("pod", "data")
        self.space.shell("pod", "echo before >/data/file; sync /data/file /data")
        snapshot = self.take()
        status = snapshot.await_ready()
        self.assertEqual(status["restoreSize"], 64 << 20)
        self.assertAlmostEqual(status["creationTime"] / 1e9, time.time(), delta=3600)
        self.space.shell("pod", "echo after >/data/file; sync /data/file")
        self.space.remove("pods", "pod")
        self.space.remove("persistentvolumeclaims", "data")
        # Deleting only the content must not take the data from the VolumeSnapshot.
        API.delete(CONTENTS, snapshot.content)
        self.restore("saved")
        self.space.volume_of("restored")
        snapshot.delete()
        self.assertEqual(stored(snapshot), 0)
        self.space.start("restored", "restored")
        self.assertEqual(self.space.shell("restored", "cat /data/file"), "before")

    def test_retained_snapshot_is_imported(self):
        snapshot = self.take(snapshot_class="retain")
        handle = snapshot.await_ready()["snapshotHandle"]
        snapshot.delete()
        API.remove(CONTENTS, snapshot.content)
        imported = Snapshot(self.space, "imported", "delete", snapshotHandle=handle)
        self.restore("imported")
        self.space.await_event("restored", "ProvisioningFailed", "not ready")
        imported.await_ready()
        self.space.volume_of("restored")
        imported.delete()
        self.assertEqual(stored(snapshot), 0)

    def test_lost_status_neither_repeats_nor_leaks_a_snapshot(self):
        snapshot = self.take()
        first = snapshot.await_ready()
        # A crash between the creation and its record leaves this state.
        API.patch(CONTENTS, f"{snapshot.content}/status", status=None)
        self.assertEqual(snapshot.await_ready(), first)
        self.assertEqual(stored(snapshot), 1)
        with paused("controller"):
            API.patch(CONTENTS, f"{snapshot.content}/status", status=None)
            snapshot.sync_deletion()
        snapshot.delete()
        self.assertEqual(stored(snapshot), 0)

    def test_failures_are_reported_and_retried(self):
        create(API, CLASSES, "odd", driver=release.DRIVER, deletionPolicy="Delete", parameters={"colour": "red"})
        refused = self.take(snapshot_class="odd")
        missing = Snapshot(self.space, "missing", "delete", snapshotHandle=f"{self.volume}@none")
        orphan = Snapshot(self.space, "orphan", "delete", volumeHandle="csi/none")
        for snapshot, text in ((refused, "colour"), (missing, "there is no snapshot"), (orphan, "csi/none")):
            snapshot.await_error(text)
        API.patch(CLASSES, "odd", parameters=None)
        self.assertNotIn("error", refused.await_ready())
        for snapshot in (refused, missing, orphan):
            snapshot.delete()
