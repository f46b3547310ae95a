"""The client library. `DfsClient` is the entry point for all file system operations.

Public names are imported lazily, so that commands that need only the settings, such as `dfs pwd`, do not import the
network code.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dfs.client.appender import Appender
    from dfs.client.filesystem import DfsClient, FileChecksum
    from dfs.client.objects import ObjectTree
    from dfs.client.read.open_file import DfsFile
    from dfs.client.rpc.connections import ClusterAccess, ReadRules
    from dfs.client.writer import DfsWriter
    from dfs.net.parts import FileStatus, Kind, NewAttributes

__all__ = [
    "Appender",
    "ClusterAccess",
    "DfsClient",
    "DfsFile",
    "DfsWriter",
    "FileChecksum",
    "FileStatus",
    "Kind",
    "NewAttributes",
    "ObjectTree",
    "ReadRules",
]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.filesystem"), name)
