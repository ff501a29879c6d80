"""The descriptions that listings return, and the keyword arguments that several functions share."""

import datetime
import os
from dataclasses import dataclass
from typing import Literal, TypedDict

Mode = Literal["exclusive", "shared", "read-only"]
Durability = Literal["sync", "flush"]


@dataclass(frozen=True)
class Limits:
    """The limits of a volume. None stands for no limit, or for the default."""

    iops: int | None
    bytes_per_second: int | None
    burst: float | None
    """How much unused allowance the volume can save, in seconds at the full rate."""
    weight: int | None


@dataclass(frozen=True)
class AttachmentInfo:
    """A holder of a volume."""

    session: int
    mode: Mode
    program: str
    instance: str
    host: str
    created: datetime.datetime


@dataclass(frozen=True)
class VolumeInfo:
    """The description of a volume."""

    id: int
    """A rename does not change the id."""
    name: str
    size: int
    replicas: int
    durability: Durability
    created: datetime.datetime
    is_encrypted: bool
    parent: tuple[str, str] | None
    """The volume and the snapshot from which this volume was cloned."""
    limits: Limits
    labels: dict[str, str]
    attachments: list[AttachmentInfo]


@dataclass(frozen=True)
class SnapshotInfo:
    """The description of a snapshot."""

    id: int
    """The snapshots of a group share their id."""
    volume: str
    name: str
    size: int
    created: datetime.datetime
    is_ready: bool
    is_scheduled: bool
    clones: list[str]


class LimitChanges(TypedDict, total=False):
    iops: int | None
    bytes_per_second: int | None
    burst: float | None
    weight: int | None


class OpenOptions(TypedDict, total=False):
    snapshot: str | None
    key_file: str | os.PathLike[str] | None
    passphrase: str | None
    program: str | None
    instance: str | None
    take_over: bool
    expiring: bool
    queue_depth: int | None
    io_timeout: float | None
