"""Pin the chunks of an export that the leader did not make: one from a stopped master, or one that was imported.

The command leaves a request in the master's data directory, and the master sends it to the leader after it starts.
"""

import asyncio
from pathlib import Path
from typing import Final

import msgspec

from dfs.errors import DfsError
from dfs.master.connections import Connections
from dfs.master.deletion.pins import allocation_times
from dfs.master.leader_calls import call_leader
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.request_files import write_request
from dfs.net import messages as m
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

REQUEST_FILE: Final = Path("raft", "export.json")
RETRY_S: Final = 0.2
TIMEOUT_S: Final = 5.0

log = get_logger(__name__)


def request_pin(state: MasterState, data_dir: Path, exported_ms: int) -> None:
    """Ask a stopped master to have `state` pinned; raise `DfsError`."""
    path, request = data_dir / REQUEST_FILE, m.KeepExport(state.clock_ms, max(allocation_times(state)), exported_ms)
    if (old := _read(path)) is not None:
        allocated_max_ms = max(old.allocated_max_ms, request.allocated_max_ms)
        request = m.KeepExport(min(old.since_ms, request.since_ms), allocated_max_ms, exported_ms)
    write_request(path, request, "recording the export")


async def send_request(data_dir: Path, leadership: Leadership, connections: Connections) -> None:
    """Send the request in a data directory, if there is one, until a leader has committed it; then remove it."""
    path = data_dir / REQUEST_FILE
    if (request := _read(path)) is None:
        return
    while True:
        try:
            await call_leader(leadership, connections, request, Deadline.after(TIMEOUT_S))
            break
        except DfsError:
            await asyncio.sleep(RETRY_S)
    try:
        path.unlink()
    except OSError as error:  # the next start repeats the request, which does not extend the pin
        log.warning("export_request_not_removed", path=path, reason=error)


def _read(path: Path) -> m.KeepExport | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=m.KeepExport)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("export_request_unreadable", path=path, reason=error, action="export again")
        return None
