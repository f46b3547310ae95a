"""Limits the queue by the time that it takes to send, so that a recall is answered soon on any link. No I/O."""

from typing import Final

from dfs.rules.small_data import MOUNT_PACKED_SIZE_MAX, PACK_SIZE

QUEUE_S: Final = 2.0  # the time to send a full queue
CONCLUSIVE_S: Final = 0.25  # a faster batch may have been too small to show the speed of the link
QUEUE_SIZE_MIN: Final = MOUNT_PACKED_SIZE_MAX  # bytes
QUEUE_SIZE_FIRST: Final = 1536 * 1024  # until a batch was measured; 3 seconds at 4 Mbit/s
QUEUE_SIZE_MAX: Final = 16 * 1024 * 1024  # the masters keep this much memory free for inline chunks


class Pace:
    """Not thread-safe."""

    def __init__(self) -> None:
        self.queue_size_max = QUEUE_SIZE_FIRST

    @property
    def batch_size_max(self) -> int:
        return min(PACK_SIZE, self.queue_size_max)

    def record(self, size: int, duration_s: float) -> None:
        """Record how long a batch took to store and commit."""
        allowed = int(size * QUEUE_S / max(duration_s, 1e-6))
        allowed = allowed if duration_s >= CONCLUSIVE_S else max(allowed, self.queue_size_max)
        self.queue_size_max = min(max(allowed, QUEUE_SIZE_MIN), QUEUE_SIZE_MAX)
