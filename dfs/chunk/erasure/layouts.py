"""A short-lived cache of group layouts, which a decoder looks up on the masters."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.net.parts import GroupLayout
from dfs.rules.ids import ChunkHandle
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.runtime.log import get_logger

DEGRADED_AGE_S: Final = 1.0  # how long a server keeps decoding a chunk after its home has returned
HEALTHY_AGE_S: Final = 0.2  # how long it keeps refusing after the home has failed
LEADERLESS_S: Final = 3.0  # after the leader did not answer, any master is asked for this long
LOOKUP_WAIT_S: Final = 3.0  # for the lookups of other threads; less than a client's stall timeout
LAYOUTS_MAX: Final = 1024  # cached layouts, of about 3 KiB each

Lookup = Callable[[m.LocateGroup], m.LocateGroupReply]

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class CachedLayout:
    """The group of a chunk, if any. `is_degraded` is also set if no leader could say whether the home is alive."""

    group: GroupLayout | None = None
    is_degraded: bool = False
    until_s: float = float("-inf")


_UNKNOWN: Final = CachedLayout()


class LayoutCache:
    """Thread-safe. `lookup` is called by one thread at a time."""

    def __init__(self, lookup: Lookup, clock: Clock = SYSTEM_CLOCK) -> None:
        self._lookup, self._clock = lookup, clock
        self._lock = threading.Lock()  # held during a lookup; readers of `_layouts` do not take it
        self._layouts: dict[ChunkHandle, CachedLayout] = {}
        self._leaderless_until_s = float("-inf")

    def get(self, handle: ChunkHandle, *, refresh: bool = False) -> CachedLayout:
        """Return the layout of a chunk's group, or the last known one if no master answers."""
        known = self._layouts.get(handle, _UNKNOWN)
        if not refresh and self._clock.monotonic() < known.until_s:
            return known
        if not self._lock.acquire(timeout=0 if known.is_degraded and not refresh else LOOKUP_WAIT_S):
            return known
        try:
            if (newer := self._layouts.get(handle, known)) is not known:
                return newer
            found = self._ask(handle) or replace(known, is_degraded=known.group is not None)
            age_s = DEGRADED_AGE_S if found.is_degraded else HEALTHY_AGE_S
            found = self._layouts[handle] = replace(found, until_s=self._clock.monotonic() + age_s)
            if len(self._layouts) > LAYOUTS_MAX:
                del self._layouts[next(iter(self._layouts))]
            return found
        finally:
            self._lock.release()

    def _ask(self, handle: ChunkHandle) -> CachedLayout | None:
        if self._clock.monotonic() >= self._leaderless_until_s:
            try:
                reply = self._lookup(m.LocateGroup(handle))
                return CachedLayout(reply.group, reply.is_degraded)
            except DfsError:
                self._leaderless_until_s = self._clock.monotonic() + LEADERLESS_S
        try:
            group = self._lookup(m.LocateGroup(handle, from_any_master=True)).group
        except DfsError as error:
            log.warning("group_not_located", handle=handle, code=error.code, reason=error.message)
            return None
        return CachedLayout(group, is_degraded=group is not None)
