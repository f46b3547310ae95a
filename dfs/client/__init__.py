"""The client library. `DfsClient` is the entry point for all file system operations.

Public names are imported lazily, so that commands that need only the settings, such as `dfs pwd`, do not import the
network code.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dfs.client.appender import Appender
    from dfs.client.calls.versions import Version
    from dfs.client.filesystem import DfsClient, FileChecksum
    from dfs.client.objects import ObjectTree
    from dfs.client.read.chunks import ReadCounts
    from dfs.client.read.open_file import DfsFile
    from dfs.client.rpc.connections import ClusterAccess, ReadRules
    from dfs.client.versioning.locks import LockReport
    from dfs.client.versioning.report import RestoreStep, VersionsReport
    from dfs.client.watch.table import WatchEvent
    from dfs.client.writer import DfsWriter
    from dfs.net.messages import DefaultRetention, DeletedVersion, VersioningSettings, VersioningState, VersioningStatus
    from dfs.net.parts import FileStatus, Kind, NewAttributes
    from dfs.net.stamps import LockMode, Stamp, VersionLock

__all__ = [
    "Appender",
    "ClusterAccess",
    "DefaultRetention",
    "DeletedVersion",
    "DfsClient",
    "DfsFile",
    "DfsWriter",
    "FileChecksum",
    "FileStatus",
    "Kind",
    "LockMode",
    "LockReport",
    "NewAttributes",
    "ObjectTree",
    "ReadCounts",
    "ReadRules",
    "RestoreStep",
    "Stamp",
    "Version",
    "VersionLock",
    "VersioningSettings",
    "VersioningState",
    "VersioningStatus",
    "VersionsReport",
    "WatchEvent",
]
_MODULES = {  # of the names that dfs.client.filesystem does not have
    "DeletedVersion": "dfs.net.messages",
    "LockReport": "dfs.client.versioning.locks",
    "Version": "dfs.client.calls.versions",
    "WatchEvent": "dfs.client.watch.table",
    **dict.fromkeys(
        ("DefaultRetention", "VersioningSettings", "VersioningState", "VersioningStatus"), "dfs.net.messages"
    ),
    **dict.fromkeys(("RestoreStep", "VersionsReport"), "dfs.client.versioning.report"),
    **dict.fromkeys(("LockMode", "Stamp", "VersionLock"), "dfs.net.stamps"),
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES.get(name, f"{__name__}.filesystem")), name)
