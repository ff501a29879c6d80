"""A client for Tidewater, a distributed block store.

A `Cluster` returns a `VolumeRef` for each name, which manages the volume and opens it. An open `Volume` is a seekable
binary file, and an `AsyncVolume` offers the same I/O to asyncio. Failures raise subclasses of `Error`.

Calls release the GIL, and Ctrl-C interrupts them. A forked child cannot use the package once its parent has connected.
"""

from ._asyncio import AsyncVolume
from ._errors import (
    AccessDeniedError,
    ClosedError,
    ConflictError,
    CorruptError,
    Error,
    ExistsError,
    FencedError,
    ForkedError,
    InvalidError,
    LostWriteError,
    NoSpaceError,
    NotFoundError,
    Outcome,
    SecretError,
    UnavailableError,
)
from ._file import Volume
from ._info import AttachmentInfo, Limits, SnapshotInfo, VolumeInfo
from ._native import VERSION, Cluster, VolumeRef

__version__ = VERSION
__all__ = [
    "AccessDeniedError",
    "AsyncVolume",
    "AttachmentInfo",
    "ClosedError",
    "Cluster",
    "ConflictError",
    "CorruptError",
    "Error",
    "ExistsError",
    "FencedError",
    "ForkedError",
    "InvalidError",
    "Limits",
    "LostWriteError",
    "NoSpaceError",
    "NotFoundError",
    "Outcome",
    "SecretError",
    "SnapshotInfo",
    "UnavailableError",
    "Volume",
    "VolumeInfo",
    "VolumeRef",
]
