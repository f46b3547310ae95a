"""Write an export of the metadata, from the leader or from the data directory of a stopped master."""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple, cast

from dfs.client import DfsClient
from dfs.client.local_files import local_error
from dfs.config import ClusterConfig
from dfs.errors import DfsError, NotFound
from dfs.master.admin.data_directory import RAFT_DIRECTORY
from dfs.master.admin.export import export_lines
from dfs.master.backup.offline_exports import request_pin
from dfs.master.raft_state import MasterState
from dfs.master.state.queries.lineage import summarize
from dfs.net.sockets import is_own_address
from dfs.raft.storage.checkpoint import read_pieces, verify_checkpoint
from dfs.raft.storage.offline import read_data_dir
from dfs.rules.addresses import host_of
from dfs.rules.formatting import count_text, utc_time
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.system import presence
from dfs.system.descriptor_paths import rewound_path, scratch_file


class ExportSource(NamedTuple):
    """The pieces of a checkpoint of the state at a log index."""

    pieces: Iterable[bytes]
    log_index: int


@contextlib.contextmanager
def leader_state(client: DfsClient, name: str, scratch: Path | None) -> Iterator[ExportSource]:
    """Fetch the leader's state into an unnamed file in the directory `scratch`. `name` is the export's, for errors."""
    with contextlib.ExitStack() as stack:
        try:
            fetched = stack.enter_context(scratch_file(scratch))
        except OSError as error:
            raise local_error(error, "create", name) from None
        client.admin.fetch_state(cast(BinaryIO, fetched))
        index = verify_checkpoint(rewound_path(fetched)).index
        yield ExportSource(read_pieces(rewound_path(fetched)), index)


def stopped_state(data_dir: Path, say: Callable[[str], None]) -> ExportSource:
    """Read the state of a stopped master, and have the next leader pin its chunks. `say` gets notes and warnings."""
    state = MasterState()
    index = read_data_dir(data_dir, state).index
    pieces, summary = state.dump(), summarize(state.parts)
    changed = f"last change {utc_time(summary.changed_date_ms)}" if summary.changed_ms else "never changed"
    held = f"{data_dir} holds {count_text(summary.file_count, 'file')}, {changed}"
    say(f"{held}; `dfs admin recover` compares it with the backups")
    try:
        if presence.exists(data_dir / RAFT_DIRECTORY):  # no master starts with a state that was set aside
            request_pin(state, data_dir, SYSTEM_CLOCK.wall_ms())
    except DfsError as error:
        say(f"warning: the export will not be pinned: {error.message}")
    return ExportSource(pieces, index)


def write_export(source: ExportSource, cluster: str, target: BinaryIO) -> tuple[int, int]:
    """Write an export; return the number of its records, without the first and last line, and its size in bytes."""
    count = size = 0
    for line in export_lines(source.pieces, cluster=cluster, log_index=source.log_index):
        count, size = count + 1, size + target.write(line)
    return count - 2, size


def require_here(data_dir: Path, load_config: Callable[[], ClusterConfig | None]) -> None:
    """Raise `NotFound`, naming the right machine, if a missing directory is that of a master elsewhere."""
    config = None if os.path.lexists(data_dir) else load_config()
    masters = [it for it in (config.masters if config else ()) if it.data_dir == data_dir.absolute()]
    if masters and not any(is_own_address(it.address) for it in masters):
        places = ", ".join(f"master {it.name} is on {host_of(it.address)}" for it in masters)
        raise NotFound(f"{data_dir} does not exist on this machine; {places}, so run this command there")
