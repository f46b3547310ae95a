"""Compare what all interfaces show of a directory with what the cluster holds."""

import contextlib
import errno
import os
import stat
from functools import partial

from dfs.errors import NoAttribute
from dfs.rules import acl
from dfs.rules.partial_names import is_saved_upload
from tests.differential.mount_worker import digest
from tests.support.swarm import steps
from tests.support.swarm.actor import Actor, Skip, expect
from tests.support.swarm.configuration import EXPIRING, LOGS, ROOT, TAGGED
from tests.support.swarm.interfaces import S3, Interface, Mounted

UPLOADS = ".s3-uploads"  # S3 listings omit this directory


def writable_mounts(actor: Actor) -> list[Mounted]:
    return [one for one in actor.interfaces if isinstance(one, Mounted) and "write" in one.rights]


def sync_mounts(actor: Actor) -> None:
    """Make all deferred changes durable. This fails if one was rejected."""
    for mount in writable_mounts(actor):
        with contextlib.suppress(Skip), actor.record("fsync directory", mount, "", ""):
            mount.sync(".")


def compare_directory(actor: Actor, directory: str) -> None:
    """Read everything with the cluster secret, and wait until each interface shows the same."""
    with contextlib.suppress(Skip):
        steps.list_directory(actor, actor.admin, "list", directory)
    paths = [f"{directory}/{name}" for name in sorted(_names(actor.admin, directory)) if "resident" not in name]
    mounts = [one for one in actor.interfaces if isinstance(one, Mounted) and one.rights & {"write", "append"}]
    for path in paths:
        for mount in mounts if actor.configuration.has_tight_quota else ():
            with contextlib.suppress(FileNotFoundError):
                if steps.error_of(mount.sync, path, errno.EIO):  # retries a commit that the quota has refused
                    mount.sync(path)  # it was superseded, which is reported once
        with contextlib.suppress(Skip):
            steps.read_path(actor, actor.admin, "whole", path)
    paths = [path for path in paths if not path.partition("/")[2].startswith((EXPIRING, TAGGED))]
    references: dict[tuple[str, str], object] = {}
    for via in actor.interfaces:
        if via.rights >= {"read", "list"}:
            _compare(actor, via, directory, paths, references)


def _compare(
    actor: Actor, via: Interface, directory: str, paths: list[str], references: dict[tuple[str, str], object]
) -> None:
    views = [("names", directory, _names)]
    views += [("content", path, _content) for path in paths if via.has_close_to_open or path not in LOGS]
    views += [("status", path, _status) for path in paths if isinstance(via, Mounted) and path not in LOGS]
    with contextlib.suppress(Skip):  # each further difference would take as long
        for style, path, view in views:
            with actor.record("compare", via, style, path):
                if (style, path) not in references:
                    references[style, path] = view(actor.admin, path)
                if view(via, path) != references[style, path]:
                    expect(partial(view, via, path), partial(view, actor.admin, path))


def _names(via: Interface, directory: str) -> set[str]:
    style = "version 2" if isinstance(via, S3) else via.styles("list")[0]
    return {name for name in via.list(style, directory, lambda: None) if name != UPLOADS and not is_saved_upload(name)}


def _content(via: Interface, path: str) -> str:
    return digest(via.read(via.styles("read")[0], path))


def _status(via: Interface, path: str) -> tuple[object, ...]:
    """Return the mode, group, size, link count, modification time and ACL, from a mount or from the library."""
    value = b""
    if isinstance(via, Mounted):
        shown = (via.point / path).stat()
        if acl.ACCESS in os.listxattr(via.point / path):
            value = os.getxattr(via.point / path, acl.ACCESS)
        return stat.filemode(shown.st_mode), shown.st_gid, shown.st_size, shown.st_nlink, shown.st_mtime_ns, value
    stored = via.client.stat(f"{ROOT}/{path}")
    with contextlib.suppress(NoAttribute):
        value = via.client.getxattr(f"{ROOT}/{path}", acl.ACCESS)
    return stat.filemode(stored.mode), stored.gid, stored.size, stored.link_count, stored.mtime_ns, value
