"""The cluster-wide limits that make writes fail in every directory."""

from dfs.master.state.file_extents import EXTENTS_TOTAL_MAX
from dfs.master.state.parts import NODES_MAX, StateParts


def reached_limits(parts: StateParts, now_ms: int) -> tuple[str, ...]:
    """Return their names. One counts as reached at 99.9%, because a refused request leaves some room unused."""
    usage = {
        "entries": parts.node_count / NODES_MAX,
        "extents": parts.chunks.pages.extent_count / EXTENTS_TOTAL_MAX,
        "sessions": parts.sessions.usage(now_ms),
    }
    return tuple(name for name, share in usage.items() if share >= 0.999)
