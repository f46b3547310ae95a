"""How `status` and `df` show the compactor's progress and its survey of the stored bytes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dfs.cli.output import fields, size_text
from dfs.net.messages import CompactionStatus, SpaceUsage


def compaction_lines(status: CompactionStatus) -> Iterator[str]:
    """Yield the progress of compaction; nothing if it is idle."""
    dead = "" if status.usage is None else f"; {size_text(status.usage.dead_stored_size)} of dead bytes with replicas"
    if status.state == "running":
        yield f"compaction: {size_text(status.left_size)} to copy{dead}"
    elif status.state == "off":
        yield f"compaction: disabled in cluster.ini{dead}"
    if status.error:
        yield f"compaction: the last pass failed: {status.error}"


def compaction_json(status: CompactionStatus) -> dict[str, Any] | None:
    """Return None below feature level 3."""
    if not status.state:
        return None
    progress = fields(status, "state left_size copied_size copied_count extent_count")
    return {**progress, **usage_json(status), "error": status.error or None}


def usage_json(status: CompactionStatus) -> dict[str, Any]:
    """Return the survey's figures, which are None before the first survey. Their age is 0 while they are current."""
    if status.usage is None:
        return dict.fromkeys((*SpaceUsage.__struct_fields__, "usage_age_s"))
    age_s = round(status.usage_age_s, 3) if status.is_usage_stale else 0.0
    return {**fields(status.usage, " ".join(SpaceUsage.__struct_fields__)), "usage_age_s": age_s}
