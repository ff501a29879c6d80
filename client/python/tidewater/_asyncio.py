"""An open volume for asyncio. The event loop's own thread runs the operations, and watches one descriptor for them."""

from __future__ import annotations

import asyncio
import weakref
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack

from ._native import Operation, Queue, VolumeRef

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

    from ._file import Volume
    from ._info import Mode, OpenOptions

_T = TypeVar("_T")
# The most results that one turn of the event loop delivers.
_BATCH = 256
_queues: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Queue[_Call[Any]]] = weakref.WeakKeyDictionary()


class _Call(asyncio.Future[_T]):
    """The result of an operation that has started."""

    def __init__(self, operation: Operation[_T]) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(loop=loop)
        queue = _queues.get(loop)
        if queue is None:
            queue = _queues[loop] = Queue()
            loop.add_reader(queue.fileno(), _deliver, queue)
        self._queue = queue
        self._id = queue.submit(operation, self)

    def cancel(self, msg: object = None) -> bool:
        # A cancelled task resumes only in a later turn of the loop, and its canceller may write before then.
        self._queue.abandon(self._id)
        return super().cancel(msg)


def _deliver(queue: Queue[_Call[Any]]) -> None:
    for call, result, error in queue.take(_BATCH):
        if call.cancelled():
            continue
        if error is None:
            call.set_result(result)
        else:
            call.set_exception(error)


class AsyncVolume:
    """The methods of `Volume` that take an offset, as coroutines. Any number of them may run at once.

    A cancelled call never touches its buffers again. A cancelled write may still take effect, and later writes that
    overlap it wait for it.
    """

    volume: Volume
    """The blocking handle of the same attachment."""

    def __init__(self, volume: Volume) -> None:
        self.volume = volume

    @classmethod
    async def open(cls, volume: VolumeRef, mode: Mode = "exclusive", **options: Unpack[OpenOptions]) -> Self:
        """Opens a volume like `VolumeRef.open`, without blocking the event loop."""
        return cls(await asyncio.to_thread(lambda: volume.open(mode, **options)))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, asyncio.CancelledError | KeyboardInterrupt):
            await asyncio.to_thread(self.volume._close_after_interruption)
        else:
            await self.close()

    @property
    def size(self) -> int:
        return self.volume.size

    async def close(self) -> None:
        session = self.volume._take_session()
        if session is not None:
            await _Call(session.close())

    async def flush(self) -> None:
        await _Call(self.volume._session.flush())

    async def read_at(self, offset: int, size: int) -> bytes:
        return await _Call(self.volume._session.read(offset, size))

    async def readinto_at(self, offset: int, *buffers: WriteableBuffer) -> int:
        return await _Call(self.volume._session.read_into(offset, buffers))

    async def write_at(self, offset: int, *buffers: ReadableBuffer) -> int:
        return await _Call(self.volume._session.write(offset, buffers))

    async def compare_and_write(self, offset: int, expected: ReadableBuffer, data: ReadableBuffer) -> bool:
        return await _Call(self.volume._session.compare_and_write(offset, expected, data))

    async def write_zeroes(self, offset: int, size: int) -> None:
        await _Call(self.volume._session.write_zeroes(offset, size))

    async def discard(self, offset: int, size: int) -> None:
        await _Call(self.volume._session.discard(offset, size))

    async def data_ranges(self, offset: int, size: int) -> list[tuple[int, int]]:
        return await _Call(self.volume._session.data_ranges(offset, size))

    async def wait_for_resize(self, known_size: int) -> int:
        return await _Call(self.volume._session.wait_for_resize(known_size))
