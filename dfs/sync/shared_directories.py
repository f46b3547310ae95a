"""Decide when an upload leaves groups to a setgid directory of the cluster.

Copying a user's private group there, whose number is the UID, would lock out the other members of the directory's
group. Any other group was chosen, perhaps to keep those members out, and is copied. Only the top directories count, so
a backup stays exact whatever setgid directories it contains.
"""

import os
import stat
from pathlib import Path

from msgspec.structs import replace

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.attributes import SET_IDS, attributes_of, mode_of_source
from dfs.errors import AccessDenied, NotADirectory, NotFound
from dfs.net.parts import NewAttributes
from dfs.sync.attributes import is_private_group


def inherits_group(client: DfsClient, source: Path, target: str) -> bool:
    """Whether the cluster directory `target`, or its nearest existing ancestor, is setgid and `source` is not.

    A local directory that is setgid is taken for a copy of a shared directory, whose groups are being restored.
    """
    source_mode = mode_of_source(source)
    if not source_mode or source_mode & stat.S_ISGID:
        return False
    try:
        return bool(client.stat(target).mode & stat.S_ISGID)
    except NotFound:
        return target != "/" and inherits_group(client, source, paths.parent(target))
    except AccessDenied, NotADirectory:  # above the directory of a key, or an error that the upload reports
        return False


def shared_attributes(local: os.stat_result, mtime_ns: int | None = None) -> NewAttributes:
    """Like `attributes_of`, in a setgid directory. As with `cp -p`, a file with a new group loses its set-ID bits."""
    attributes = attributes_of(local, mtime_ns)
    if not is_private_group(local.st_uid, local.st_gid):
        return attributes
    return replace(attributes, gid=None, mode=stat.S_IMODE(local.st_mode) & ~SET_IDS)
