"""The cluster-wide limits that make writes fail in every directory."""

from dfs.master.state.file_extents import EXTENTS_TOTAL_MAX
from dfs.master.state.levels import LEVEL_FILE_SIZES
from dfs.master.state.parts import NODES_MAX, StateParts
from dfs.net.parts import SIZE_TOTAL_MAX


def reached_limits(parts: StateParts, now_ms: int) -> tuple[str, ...]:
    """Return their names. One counts as reached at 99.9%, because a refused request leaves some room unused."""
    usage = {
        "entries": parts.node_count / NODES_MAX,
        "size": parts.total_size / SIZE_TOTAL_MAX if parts.level < LEVEL_FILE_SIZES else 0,
        "extents": parts.chunks.pages.extent_count / EXTENTS_TOTAL_MAX,
        "sessions": parts.sessions.usage(now_ms),
    }
    return tuple(name for name, share in usage.items() if share >= 0.999)
