"""Record which cluster a local directory is a copy of, in an extended attribute of that directory.

The record must be stored with the copy, because a backup job may run in a new container each time. A file would appear
in `diff -r`, and be restored with the data.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from dfs.client import DfsClient
from dfs.client.namespace import core_of
from dfs.clock import Deadline
from dfs.errors import LocalError
from dfs.net.messages import GetMasterStatus, GetMasterStatusReply
from dfs.sync.attributes import SOURCE_XATTR
from dfs.sync.xattrs import set_local_xattrs
from dfs.system.extended_attributes import HAS_XATTRS, get_xattr


class SourceCluster:
    """The identity of the cluster that a download reads, and the one that its target directory has recorded."""

    def __init__(self, client: DfsClient, target: Path) -> None:
        self._target = Path(os.path.realpath(target))
        self._identity = _identity(client)
        self._recorded: bytes | None = None
        with contextlib.suppress(OSError):  # no directory, no record, or no support in the file system
            self._recorded = get_xattr(self._target, SOURCE_XATTR)

    @property
    def is_same(self) -> bool:
        """Whether the target is known to be a copy of this cluster."""
        return self._identity is not None and self._recorded == b"%d" % self._identity

    @property
    def is_foreign(self) -> bool:
        """Whether the target is known to be a copy of another cluster."""
        return self._recorded is not None and self._identity is not None and not self.is_same

    def record(self, *, creates: bool) -> None:
        """Replace the record of another cluster, and with `creates` add a missing one if the file system allows it."""
        change = {SOURCE_XATTR: b"%d" % self._identity if self._identity else None}
        if self.is_foreign:
            set_local_xattrs(self._target, change)
        elif creates and self._identity and self._recorded is None and HAS_XATTRS:
            with contextlib.suppress(LocalError):
                set_local_xattrs(self._target, change)


def _identity(client: object) -> int | None:
    """Return the cluster's identity: 0 below feature level 4, and None if an old master or a fake does not tell it."""
    if not isinstance(client, DfsClient):
        return None
    core = core_of(client)
    return core.masters.call(GetMasterStatus(), GetMasterStatusReply, Deadline.after(core.timeout_s)).identity
