"""The address of the dashboard that `dfs serve` runs, saved so that `dfs web --link` needs no options."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from dfs.system.files import Sync, publish_file

FILE: Final = "dashboard.json"


class DashboardAddress(msgspec.Struct, frozen=True):
    """`listen` is the dashboard's `--listen` option, and `origin` is the URL that browsers use."""

    listen: str
    origin: str

    def save(self, run_dir: Path) -> None:
        publish_file(run_dir / FILE, msgspec.json.encode(self), Sync.NONE)

    @classmethod
    def load(cls, run_dir: Path) -> DashboardAddress | None:
        try:
            return msgspec.json.decode((run_dir / FILE).read_bytes(), type=cls)
        except (OSError, msgspec.MsgspecError):
            return None
