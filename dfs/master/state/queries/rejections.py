"""The rejections of deferred changes that an operator should know about."""

from collections.abc import Iterator

from dfs.master.state.parts import StateParts
from dfs.net import messages as m


def current_rejections(parts: StateParts, now_ms: int) -> Iterator[m.RejectionStatus]:
    """Yield the rejections whose data is still in the trash, and the recent ones that have put none there."""
    for one in parts.rejections.values():
        summary = one.time_ms - parts.clock_offset_ms, one.path, one.change_count
        if kept := [entry for entry in map(parts.trash.get, one.trash_ids) if entry is not None]:
            yield m.RejectionStatus(*summary, len(kept), kept[0].path, is_in_trash=True)
        elif not one.trash_ids and now_ms - one.time_ms < m.RETENTION_MS:
            yield m.RejectionStatus(*summary, one.live_count, one.live_path, is_in_trash=False)
