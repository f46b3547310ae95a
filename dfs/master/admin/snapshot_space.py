"""Handle `MeasureSnapshots` in a forked child of the leader. dfs.master.admin.tasks runs the request as a task."""

import asyncio
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from dfs.master.compaction.snapshot_space import measure_snapshots
from dfs.master.component import Component
from dfs.master.host import Host
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.reply_budget import first_page
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext

_ENCODER: Final = msgspec.msgpack.Encoder()


class SnapshotMeasurer:
    """Runs one child at a time, because each can use as much memory as the master."""

    def __init__(self, state: MasterState, leadership: Leadership, host: Host) -> None:
        self._state, self._leadership, self._host = state, leadership, host
        self._lock = asyncio.Lock()

    def component(self) -> Component:
        return Component(handlers={m.MeasureSnapshots: self.measure})

    @request(m.MeasureSnapshots, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=True)
    async def measure(self, message: m.MeasureSnapshots, context: RequestContext) -> m.Message:
        def produce() -> Iterator[bytes]:
            yield _ENCODER.encode(_page(measure_snapshots(self._state.parts), message))

        async with self._lock:
            await self._leadership.barrier(context.deadline)
            if not self._state.parts.snapshots.count:
                return m.MeasureSnapshotsReply(m.SnapshotSpace((), 0, 0, 0), has_more=False)
            async with self._host.fork_state(self._leadership, produce) as fork:
                frame = await fork.receive()
        return msgspec.msgpack.decode(frame or b"", type=m.MeasureSnapshotsReply)


def _page(space: m.SnapshotSpace, message: m.MeasureSnapshots) -> m.MeasureSnapshotsReply:
    after = message.after_directory, message.after_name
    entries = [it for it in space.entries if (it.snapshot.directory, it.snapshot.name) > after]
    page, has_more = first_page(entries, len(entries))
    return m.MeasureSnapshotsReply(replace(space, entries=page), has_more)
