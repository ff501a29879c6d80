"""The exceptions."""

import enum
import errno


class Outcome(enum.StrEnum):
    """Whether a failed operation took effect."""

    NOT_APPLIED = "not-applied"
    """The operation did not and will not take effect."""
    UNKNOWN = "unknown"
    """The operation may take effect partly or fully, now or later."""
    APPLIED = "applied"
    """The operation took effect, but a later step failed."""


class Error(OSError):
    """A failure of the cluster or the client. `errno` has the closest system error."""

    reason: str = "other"
    """A stable name of the cause, such as "not-found"."""
    outcome: Outcome = Outcome.UNKNOWN


class NotFoundError(Error, FileNotFoundError):
    """The volume or the snapshot does not exist."""


class ExistsError(Error, FileExistsError):
    """The name is taken."""


class ConflictError(Error):
    """The volume's state forbids the call, for example because it is attached."""


class InvalidError(Error, ValueError):
    """An argument is invalid, such as a range beyond the volume's end."""


class AccessDeniedError(Error, PermissionError):
    """The certificate does not allow the call, or the volume was opened for reading only."""


class SecretError(Error):
    """The key file or passphrase of an encrypted volume is missing, unusable or wrong."""


class NoSpaceError(Error):
    """The cluster is full, or a quota would be exceeded."""


class UnavailableError(Error):
    """The cluster did not answer in time. Check `outcome` before repeating the call."""


class FencedError(Error):
    """Another client has taken the volume over. All further I/O on this handle fails."""


class CorruptError(Error):
    """The data does not match its checksum."""


class LostWriteError(Error):
    """An acknowledged write was lost before it was flushed. This needs the durability "flush"."""


class ClosedError(Error, ValueError):
    """The handle is closed."""


class ForkedError(Error):
    """This process was forked from one that had connected. Use the "spawn" or "forkserver" start method."""


_BY_REASON: dict[str, type[Error]] = {
    "closed": ClosedError,
    "corrupt": CorruptError,
    "fenced": FencedError,
    "forked": ForkedError,
    "lost": LostWriteError,
    "not-found": NotFoundError,
    "wrong-key": SecretError,
}
_BY_ERRNO: dict[int, type[Error]] = {
    errno.EACCES: AccessDeniedError,
    errno.EBUSY: ConflictError,
    errno.EDQUOT: NoSpaceError,
    errno.EEXIST: ExistsError,
    errno.EHOSTUNREACH: UnavailableError,
    errno.EINVAL: InvalidError,
    errno.ENOENT: NotFoundError,
    errno.ENOKEY: SecretError,
    errno.ENOSPC: NoSpaceError,
    errno.EPERM: AccessDeniedError,
    errno.ETIMEDOUT: UnavailableError,
}


def from_failure(code: int, message: str, reason: str, outcome: str) -> Error:
    """Creates the exception for a failure of the Rust client."""
    error = (_BY_REASON.get(reason) or _BY_ERRNO.get(code, Error))(code, message)
    error.reason = reason
    error.outcome = Outcome(outcome)
    return error


def closed() -> Error:
    return from_failure(errno.ESHUTDOWN, "the volume is closed", "closed", Outcome.NOT_APPLIED)
