"""The leader's task that deletes the unfinished uploads of `put` and `sync` which nobody has continued.

It also makes the directories of all unfinished uploads private. Release 0.7 creates them with the default mode.
"""

from itertools import islice
from typing import Final

from dfs.errors import DfsError
from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.leader_calls import call_leader
from dfs.master.leadership import TASK_TIMEOUT_S, Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.tree.file_walk import entries_in, visible_after
from dfs.master.state.tree.nodes import Directory
from dfs.net import messages as m
from dfs.net.parts import CallId, NewAttributes
from dfs.paths import basename
from dfs.rules.ids import new_session_id
from dfs.rules.partial_names import KEPT_S, is_partial_file, is_saved_upload, is_unfinished
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

STEP_MAX: Final = 1000  # entries examined per run, which takes about a millisecond
FIRST_REST_RUNS: Final = 60  # a master that has just started has more urgent work
REST_RUNS: Final = 3600  # runs between two scans

log = get_logger(__name__)


class UploadExpiryTask:
    """Scans for the directories of dfs.rules.partial_names. A change is an ordinary request to the leader."""

    name = "upload_expiry"
    interval_s = 1.0

    def __init__(self, state: MasterState, leadership: Leadership, connections: Connections) -> None:
        self._state, self._leadership, self._connections = state, leadership, connections
        self._after, self._rests = "", FIRST_REST_RUNS

    def component(self) -> Component:
        return Component(tasks=[self])

    async def run_once(self) -> None:
        if self._rests > 0:
            self._rests -= 1
            return
        seen = list(islice(visible_after(self._state.parts.namespace.root, self._after), STEP_MAX))
        self._after, self._rests = (seen[-1][0], 0) if len(seen) == STEP_MAX else ("", REST_RUNS)
        since_us = (self._leadership.clock.wall_ms() - KEPT_S * 1000) * 1000
        expired = [
            (f"/{path}", node.inode)
            for path, node in seen
            if isinstance(node, Directory) and is_expired(basename(path), node, since_us)
        ]
        exposed = [
            (f"/{path}", node.inode)
            for path, node in seen
            if isinstance(node, Directory) and is_exposed(basename(path), node)
        ]
        for path, inode in expired:
            deletion = m.Delete(_new_call(), path, recursive=True, skip_trash=True, inode=inode)
            await self._change(deletion, "unfinished_upload_expired")
        for path, inode in exposed:
            if (path, inode) not in expired and not self._state.parts.snapshots.is_in_mirror(path):
                chmod = m.SetAttributes(_new_call(), path, NewAttributes(mode=0o700), inode=inode)
                await self._change(chmod, "unfinished_upload_made_private")

    async def _change(self, request: m.Delete | m.SetAttributes, event: str) -> None:
        try:
            reply = await call_leader(self._leadership, self._connections, request, Deadline.after(TASK_TIMEOUT_S))
        except DfsError as error:  # the next scan decides again
            reply = m.ErrorReply(error.code, error.message)
        if isinstance(reply, m.ErrorReply):
            log.info("unfinished_upload_kept", path=request.path, reason=reply.text)
        else:
            log.info(event, path=request.path)


def _new_call() -> CallId:
    return CallId(new_session_id(), 1, 1)


def is_exposed(name: str, directory: Directory) -> bool:
    """Return whether a directory holds unfinished uploads, and other users than its owner have access to it."""
    return is_unfinished(name, is_directory=True) and bool(directory.attributes.mode & 0o077)


def is_expired(name: str, directory: Directory, since_us: int) -> bool:
    """Return whether a directory holds nothing but an unfinished upload that has not changed since `since_us`."""
    if not is_saved_upload(name) or directory.ctime_us >= since_us:
        return False
    return all(
        is_partial_file(inner) and not isinstance(node, Directory) and node.ctime_us < since_us
        for inner, node in entries_in(directory, "")
    )
