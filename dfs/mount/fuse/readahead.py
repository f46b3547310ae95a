"""Sets the kernel's readahead of a mount by the speed of the link.

The kernel reads one to two windows beyond a large random read. On a link of 100 Mbit/s, the largest window would waste
a third of the transfers.
"""

import contextlib
from pathlib import Path
from typing import Final

WINDOWS_KIB: Final = (2048, 1024, 512)  # the largest is two concurrent read requests; the kernel's default is 128


def window_kib(efficient_size: int) -> int:
    """Return the readahead. `efficient_size` is the shortest efficient request in bytes; it grows with the speed."""
    fitting = [kib for kib in WINDOWS_KIB if kib * 1024 <= efficient_size]
    return max(fitting, default=min(WINDOWS_KIB))


class KernelReadahead:
    """The setting of one mount. A change applies to files that are opened later."""

    def __init__(self, device: str) -> None:
        self._setting = Path(f"/sys/class/bdi/{device}/read_ahead_kb")
        self._kib = 0

    def follow(self, efficient_size: int) -> None:
        """Adapt the setting. This is best effort: only root can, and it affects only speed."""
        kib = window_kib(efficient_size)
        if kib != self._kib:
            self._kib = kib
            with contextlib.suppress(OSError):
                self._setting.write_text(str(kib), encoding="ascii")
