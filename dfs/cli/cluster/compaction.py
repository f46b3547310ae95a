"""How `status` shows the compactor's progress."""

from collections.abc import Iterator

from dfs.cli.output import size_text
from dfs.net.messages import CompactionStatus


def compaction_lines(status: CompactionStatus) -> Iterator[str]:
    """Yield the progress of compaction; nothing if it is idle."""
    dead = "" if status.usage is None else f"; {size_text(status.usage.dead_stored_size)} of dead bytes with replicas"
    if status.state == "running":
        yield f"compaction: {size_text(status.left_size)} to copy{dead}"
    elif status.state == "off":
        yield f"compaction: disabled in cluster.ini{dead}"
    if status.error:
        yield f"compaction: the last pass failed: {status.error}"
