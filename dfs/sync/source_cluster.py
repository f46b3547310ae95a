"""Record which cluster a local directory is a copy of, in an extended attribute.

The record must be stored with the copy, because a backup job may run in a new container each time. A file would appear
in `diff -r`, and be restored with the data. With -X, an attribute of the copy is a difference too, so the parent
directory has the record if possible.

The attribute is `user.dfs.sync.source` on the copy, or `user.dfs.sync.source.HANDLE` on its parent. The latter follows
a rename within the parent, but no other move. A cluster's identity survives a restore of its metadata, but a recreated
cluster has a new one, even with the same name and secret.

`dfs sync -X` never copies the record, but `rsync -X` does unless it is given `--filter='-x user.dfs.sync.*'`.
"""

import contextlib
import os
from pathlib import Path

from dfs.client import DfsClient
from dfs.client.status import cluster_identity
from dfs.errors import LocalError
from dfs.sync.attributes import SOURCE_XATTR
from dfs.sync.xattrs import set_local_xattrs
from dfs.system.extended_attributes import HAS_XATTRS, get_xattr, list_xattrs, set_xattr
from dfs.system.file_handle import file_handle


class SourceCluster:
    """The identity of the cluster that a download reads, and the one that its target directory has recorded."""

    def __init__(self, client: DfsClient, target: Path) -> None:
        self._target = Path(os.path.realpath(target))
        self._identity = _identity(client)
        self._recorded: bytes | None = None
        self._location = self._target, SOURCE_XATTR  # the directory and the attribute that have the record
        for location in self._location, (self._target.parent, _name_in_parent(self._target)):
            with contextlib.suppress(OSError):  # no directory, no record, or no support in the file system
                self._recorded, self._location = get_xattr(*location), location
                break

    @property
    def is_same(self) -> bool:
        """Whether the target is known to be a copy of this cluster."""
        return self._identity is not None and self._recorded == b"%d" % self._identity

    @property
    def is_foreign(self) -> bool:
        """Whether the target is known to be a copy of another cluster."""
        return self._recorded is not None and self._identity is not None and not self.is_same

    def record(self, *, creates: bool, prefers_parent: bool) -> None:
        """Replace the record of another cluster, and with `creates` add a missing one if the file system allows it."""
        (directory, name), value = self._location, b"%d" % self._identity if self._identity else None
        if self.is_foreign:
            set_local_xattrs(directory, {name: value})
        elif creates and value and self._recorded is None and HAS_XATTRS:
            if prefers_parent and _record_in_parent(self._target, value):
                return
            with contextlib.suppress(LocalError):
                set_local_xattrs(directory, {name: value})


def _name_in_parent(target: Path) -> str:
    """Return the attribute for the record of a directory in its parent, or "" if there can be none.

    It contains the file handle, which survives a rename, and which no later directory reuses.
    """
    with contextlib.suppress(OSError):
        if HAS_XATTRS and not os.path.ismount(target) and (handle := file_handle(target)):
            return f"{SOURCE_XATTR}.{handle.hex()}"
    return ""


def _record_in_parent(target: Path, value: bytes) -> bool:
    """Add a record to the parent of `target`, remove those of its former entries, and return whether that worked."""
    if not (name := _name_in_parent(target)):
        return False
    try:
        if records := {it for it in list_xattrs(target.parent) if it.startswith(f"{SOURCE_XATTR}.")}:
            for stale in records.difference(map(_name_in_parent, target.parent.iterdir())):
                set_xattr(target.parent, stale, None)
        set_xattr(target.parent, name, value)
    except OSError:
        return False
    return True


def _identity(client: object) -> int | None:
    """Return the cluster's identity, or None for a client without masters."""
    return cluster_identity(client) if isinstance(client, DfsClient) else None
