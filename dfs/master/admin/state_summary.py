"""Summarize the state of a running master or of a data directory, for comparison with other copies."""

from collections.abc import Iterator
from pathlib import Path

from dfs.master.host import Host
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.queries.lineage import summarize
from dfs.net import messages as m
from dfs.raft.storage.offline import read_data_dir, read_origin

CURRENT_WITHIN_S = 10.0  # a follower that is at most this stale has applied all but the latest changes


def summarize_directory(data_dir: Path, *, is_own: bool = False) -> m.StateSummary:
    """Load the state in a data directory and summarize it; raise like `read_data_dir`."""
    state = MasterState()
    read_data_dir(data_dir, state, is_own=is_own)
    return summarize(state.parts, _origin_ms(data_dir))


def _origin_ms(data_dir: Path) -> int:
    origin = read_origin(data_dir)
    return 0 if origin is None else origin.time_ms


async def summarize_state(state: MasterState, leadership: Leadership, host: Host) -> m.Message:
    """Describe this master's state. One without a leader may be unable to apply its log, so a child reads its disk."""
    data_dir = leadership.config.master(leadership.name).data_dir
    if leadership.status().leader is not None and leadership.is_within(CURRENT_WITHIN_S):
        return m.SummarizeStateReply(summarize(state.parts, _origin_ms(data_dir)))

    def produce() -> Iterator[bytes]:
        yield m.encode(m.SummarizeStateReply(summarize_directory(data_dir, is_own=True)))

    async with host.fork_state(None, produce) as child:
        return m.decode(m.SummarizeStateReply.type_code, await child.receive() or b"")
