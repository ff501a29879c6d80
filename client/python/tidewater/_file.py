"""An open volume as a file object."""

from __future__ import annotations

import contextlib
import io
import operator
import threading
from typing import TYPE_CHECKING

from . import _errors

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

    from ._native import Session

# The most that one call of `read` or `readinto` transfers. One operation of the client is limited to 4 GiB.
_READ_BYTES_MAX = 1 << 30
# How long a `with` block that was interrupted waits for its volume to close.
_INTERRUPTED_CLOSE_SECONDS = 1.0


class Volume(io.RawIOBase):
    """An open volume, which `VolumeRef.open` returns. It is an unbuffered binary file of fixed size.

    The file methods work at any alignment, and share one position. The methods that take an offset leave that position
    alone, and any number of threads may use them at once.

    A call that Ctrl-C interrupts never touches its buffers again. An interrupted write may still take effect, and later
    writes that overlap it wait for it.
    """

    mode: str
    name: str

    def __init__(self, session: Session, name: str) -> None:
        self._open_session: Session | None = session
        self._position = 0
        # A signal handler may use the volume during a call.
        self._lock = threading.RLock()
        self.mode = "rb" if session.read_only else "rb+"
        self.name = name

    def __repr__(self) -> str:
        return f"<tidewater.Volume {self.name!r}>"

    def __del__(self) -> None:
        # A forked child leaves the volume to its parent.
        with contextlib.suppress(_errors.ForkedError):
            self.close()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object, /) -> None:
        if isinstance(error, KeyboardInterrupt):
            self._close_after_interruption()
        else:
            self.close()

    @property
    def _session(self) -> Session:
        if self._open_session is None:
            raise _errors.closed()
        return self._open_session

    @property
    def size(self) -> int:
        """The size in bytes, which follows a resize shortly afterwards."""
        return self._session.size

    @property
    def closed(self) -> bool:
        return self._open_session is None

    def close(self) -> None:
        """Waits for the operations in flight, flushes and detaches the volume. It is closed even if this fails."""
        session = self._take_session()
        if session is not None:
            session.close().wait()

    def _close_after_interruption(self) -> None:
        """Closes the volume in the background, so that an outage neither delays nor replaces the interruption."""

        def close(session: Session | None) -> None:
            if session is not None:
                with contextlib.suppress(_errors.Error):
                    session.close().wait()

        closer = threading.Thread(target=close, args=(self._take_session(),), daemon=True)
        closer.start()
        closer.join(_INTERRUPTED_CLOSE_SECONDS)

    def _take_session(self) -> Session | None:
        session, self._open_session = self._open_session, None
        return session

    def readable(self) -> bool:
        return True

    def writable(self) -> bool:
        return not self._session.read_only

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        # Each method uses the session first, because in a forked child another thread may have held the lock.
        size = self.size
        with self._lock:
            origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: size}
            if whence not in origins:
                raise ValueError(f"unsupported whence {whence}")
            position = origins[whence] + operator.index(offset)
            if position < 0:
                raise ValueError(f"negative seek position {position}")
            self._position = position
            return position

    def read(self, size: int | None = -1, /) -> bytes:
        """Reads `size` bytes, but at most 1 GiB and only up to the end. Without a size, reads all that remains."""
        if size is None or size < 0:
            return self.readall()
        end = self.size
        with self._lock:
            start = min(self._position, end)
            data = self.read_at(start, min(size, end - start, _READ_BYTES_MAX))
            self._position += len(data)
            return data

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self.read(_READ_BYTES_MAX), b""))

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        end = self.size
        with self._lock:
            start = min(self._position, end)
            count = self.readinto_at(start, memoryview(buffer).cast("B")[: min(end - start, _READ_BYTES_MAX)])
            self._position += count
            return count

    def write(self, buffer: ReadableBuffer, /) -> int:
        """Writes the whole buffer, or nothing if it would pass the end.

        A write that covers part of a 512-byte sector reads the sector first. It can therefore undo a concurrent write
        to the same sector through `write_at` or another handle.
        """
        session = self._session
        with self._lock:
            count = session.write_unaligned(self._position, buffer).wait()
            self._position += count
            return count

    def flush(self) -> None:
        """Makes all completed writes durable."""
        self._session.flush().wait()

    def read_at(self, offset: int, size: int) -> bytes:
        """Reads exactly `size` bytes, at any alignment."""
        return self._session.read(offset, size).wait()

    def readinto_at(self, offset: int, *buffers: WriteableBuffer) -> int:
        """Fills the buffers in order, at any alignment, and returns their total size."""
        return self._session.read_into(offset, buffers).wait()

    def write_at(self, offset: int, *buffers: ReadableBuffer) -> int:
        """Writes the buffers in order, and returns their total size. It and the offset must be multiples of 512."""
        return self._session.write(offset, buffers).wait()

    def compare_and_write(self, offset: int, expected: ReadableBuffer, data: ReadableBuffer) -> bool:
        """Atomically replaces an aligned block of 4,096 bytes if it equals `expected`. Returns whether it did."""
        return self._session.compare_and_write(offset, expected, data).wait()

    def write_zeroes(self, offset: int, size: int) -> None:
        """Fills a range with zeroes. The offset and the size must be multiples of 512."""
        self._session.write_zeroes(offset, size).wait()

    def discard(self, offset: int, size: int) -> None:
        """Like `write_zeroes`, and releases the range's space where possible."""
        self._session.discard(offset, size).wait()

    def data_ranges(self, offset: int, size: int) -> list[tuple[int, int]]:
        """Returns the offset and size of the parts of a range that hold data. All other parts read as zeroes."""
        return self._session.data_ranges(offset, size).wait()

    def wait_for_resize(self, known_size: int) -> int:
        """Waits until the volume is larger than `known_size`, and returns its size."""
        return self._session.wait_for_resize(known_size).wait()
