"""Stands in for the snapshot controller of kubernetes-csi/external-snapshotter, whose image the tests cannot pull.

It makes the requests that the driver can observe, in that controller's order. As there, a sync reads the objects anew,
and is repeated after any failure.
"""

import json

import release
from cluster import API, Api, ApiError, eventually, request

GROUP = "snapshot.storage.k8s.io"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
SNAPSHOTS, CONTENTS, CLASSES = "volumesnapshots", "volumesnapshotcontents", "volumesnapshotclasses"
KINDS = {SNAPSHOTS: "VolumeSnapshot", CONTENTS: "VolumeSnapshotContent", CLASSES: "VolumeSnapshotClass"}
FINALIZER = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"
RELEASED = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted"


def install_definitions() -> None:
    """The definitions accept any fields, but have the status subresource of the real ones."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
    for plural, kind in KINDS.items():
        metadata = {"name": f"{plural}.{GROUP}", "annotations": {"api-approved.kubernetes.io": "unapproved, a test"}}
        scope = "Namespaced" if plural == SNAPSHOTS else "Cluster"
        spec = {"group": GROUP, "names": {"kind": kind, "plural": plural}, "scope": scope, "versions": [version]}
        request("POST", DEFINITIONS, {"metadata": metadata, "spec": spec})
    eventually("the definitions", lambda: all(API.list(plural) == [] for plural in KINDS))


def remove_definitions() -> None:
    for content in API.list(CONTENTS):
        API.patch(CONTENTS, content["metadata"]["name"], metadata={"finalizers": None})
    for plural in KINDS:
        request("DELETE", f"{DEFINITIONS}/{plural}.{GROUP}")
    eventually("the definitions to go", lambda: GROUP not in request("GET", DEFINITIONS))


def create(api: Api, plural: str, name: str, **fields: object) -> dict:
    """Succeeds if the object exists already."""
    try:
        return api.create(plural, name, apiVersion=f"{GROUP}/v1", kind=KINDS[plural], **fields)
    except ApiError as error:
        if error.status != 409:
            raise
        return api.get(plural, name)


class Snapshot:
    """A VolumeSnapshot and its content. The source is a `volumeHandle` or a `snapshotHandle`."""

    def __init__(self, space: Api, name: str, snapshot_class: str, **source: str) -> None:
        self.space, self.name = space, name
        self.uid = create(space, SNAPSHOTS, name)["metadata"]["uid"]
        self.content = f"snapcontent-{self.uid}"
        reference = {"namespace": space.namespace, "name": name}
        self.spec = {
            "driver": release.DRIVER,
            "source": source,
            "sourceVolumeMode": "Filesystem",
            "deletionPolicy": API.get(CLASSES, snapshot_class)["deletionPolicy"],
            "volumeSnapshotClassName": snapshot_class,
            # An admin creates the content of an existing snapshot, and the controller binds it later.
            "volumeSnapshotRef": reference | ({"uid": self.uid} if "volumeHandle" in source else {}),
        }
        create(API, CONTENTS, self.content, spec=self.spec)

    def sync(self) -> dict:
        """Binds and protects the content, copies its status to the snapshot, and returns that status."""
        content = create(API, CONTENTS, self.content, spec=self.spec)
        if "uid" not in content["spec"]["volumeSnapshotRef"]:
            API.patch(CONTENTS, self.content, spec={"volumeSnapshotRef": {"uid": self.uid}})
        if not content["metadata"].keys() & {"finalizers", "deletionTimestamp"}:
            API.patch(CONTENTS, self.content, metadata={"finalizers": [FINALIZER]})
        status = content.get("status", {})
        copied = {"readyToUse": status.get("readyToUse", False), "error": status.get("error")}
        bound = {"boundVolumeSnapshotContentName": self.content}
        self.space.patch(SNAPSHOTS, f"{self.name}/status", status=copied | bound)
        return status

    def await_ready(self) -> dict:
        eventually(f"snapshot {self.name} to be ready", lambda: self.sync().get("readyToUse"))
        return self.sync()

    def await_error(self, text: str) -> None:
        eventually(f"an error with {text!r}", lambda: text in json.dumps(self.sync().get("error")))

    def sync_deletion(self) -> bool:
        """Returns whether the VolumeSnapshot may go."""
        if not API.exists(CONTENTS, self.content):
            return True
        API.patch(CONTENTS, self.content, metadata={"annotations": {RELEASED: "yes"}})
        if self.spec["deletionPolicy"] == "Retain":
            return True
        API.delete(CONTENTS, self.content)
        return False

    def delete(self) -> None:
        eventually(f"the content of {self.name} to be released", self.sync_deletion)
        self.space.delete(SNAPSHOTS, self.name)
