"""The client library. `DfsClient` is the entry point for all file system operations.

Public names are imported lazily, so that commands that need only the settings, such as `dfs pwd`, do not import the
network code.
"""

lazy from dfs.client.appender import Appender
lazy from dfs.client.calls.versions import Version
lazy from dfs.client.filesystem import DfsClient, FileChecksum
lazy from dfs.client.objects import ObjectTree
lazy from dfs.client.read.chunks import ReadCounts
lazy from dfs.client.read.open_file import DfsFile
lazy from dfs.client.rpc.connections import ClusterAccess, ReadRules
lazy from dfs.client.versioning.locks import LockReport
lazy from dfs.client.versioning.report import RestoreStep, VersionsReport
lazy from dfs.client.watch.table import WatchEvent
lazy from dfs.client.writer import DfsWriter
lazy from dfs.net.messages import (
    DefaultRetention,
    DeletedVersion,
    VersioningSettings,
    VersioningState,
    VersioningStatus,
)
lazy from dfs.net.parts import FileStatus, Kind, NewAttributes
lazy from dfs.net.stamps import LockMode, Stamp, VersionLock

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
