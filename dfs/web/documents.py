"""The former location of `Json`, and the type of the dashboard's path of cluster.ini."""

from __future__ import annotations

from pathlib import Path
from typing import TypeAlias

from dfs.documents import Json

__all__ = ["Documents", "Json"]

Documents: TypeAlias = Path | None
