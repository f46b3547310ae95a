"""The files that `dfs serve` keeps in `run_dir`, from which other commands learn about it."""

import os
from pathlib import Path
from typing import Final

import msgspec

from dfs.system.files import Sync, publish_file

DASHBOARD_FILE: Final = "dashboard.json"  # while it runs, so that `dfs web --link` needs no options
USER_FILE: Final = "user"  # the user ID that was last found to have access to all files


def is_served(run_dir: Path) -> bool:
    """Return whether `dfs serve` has ever run this cluster."""
    return os.path.lexists(run_dir / USER_FILE)


class DashboardAddress(msgspec.Struct, frozen=True):
    """`listen` is the dashboard's `--listen` option, and `origin` is the URL that browsers use."""

    listen: str
    origin: str

    def save(self, run_dir: Path) -> None:
        publish_file(run_dir / DASHBOARD_FILE, msgspec.json.encode(self), Sync.NONE)

    @classmethod
    def load(cls, run_dir: Path) -> DashboardAddress | None:
        try:
            return msgspec.json.decode((run_dir / DASHBOARD_FILE).read_bytes(), type=cls)
        except OSError, msgspec.MsgspecError:
            return None
