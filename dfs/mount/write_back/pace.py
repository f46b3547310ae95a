"""Limits the queue of deferred changes by the time that it takes to send. No I/O.

When another client needs a delegated directory, the masters *recall* the delegation. That client then waits until the
mount has sent its whole queue, so the queue must be short on a slow link.
"""

from typing import Final

from dfs.rules.small_data import MOUNT_PACKED_SIZE_MAX, PACK_SIZE

QUEUE_S: Final = 2.0  # the time to send a full queue
CONCLUSIVE_S: Final = 0.25  # a batch that took less time may have been too small to show the speed of the link
QUEUE_SIZE_MIN: Final = MOUNT_PACKED_SIZE_MAX  # bytes
QUEUE_SIZE_FIRST: Final = 1536 * 1024  # until a batch was measured; 3 seconds at 4 Mbit/s
QUEUE_SIZE_MAX: Final = 16 * 1024 * 1024  # the masters keep this much memory free for inline chunks
_DURATION_MIN_S: Final = 1e-6  # prevents a division by zero


class Pace:
    """The size limits of the queue and of a batch, in bytes. Not thread-safe."""

    def __init__(self) -> None:
        self.queue_size_max = QUEUE_SIZE_FIRST

    @property
    def batch_size_max(self) -> int:
        return min(PACK_SIZE, self.queue_size_max)

    def record(self, size: int, duration_s: float) -> None:
        """Adapt the limits to how long a batch of `size` bytes took to store and commit."""
        sendable_size = int(size * QUEUE_S / max(duration_s, _DURATION_MIN_S))  # in `QUEUE_S`, at this speed
        if duration_s < CONCLUSIVE_S:  # such a batch can only raise the limit
            sendable_size = max(sendable_size, self.queue_size_max)
        self.queue_size_max = min(max(sendable_size, QUEUE_SIZE_MIN), QUEUE_SIZE_MAX)
