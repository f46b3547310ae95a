"""Stores changes that cannot be applied to their file in the trash, from which the user can restore them.

A copy is created as an ordinary file and then deleted. `dfs.mount.commit.copies` decides when and where to make one.
"""

import stat
from contextlib import suppress

from msgspec.structs import replace

from dfs import errors, paths
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.calls.content_calls import ContentCalls
from dfs.mount.commit.calls.replay import Replay
from dfs.mount.commit.calls.target import Target
from dfs.mount.commit.commit_plan import plan_replacement, rules_for
from dfs.mount.handover.local_copies import save_local_copy
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes


class TrashCopies:
    """Creates and deletes the copies. Thread-safe."""

    def __init__(self, client: MountClient, calls: ContentCalls, replay: Replay) -> None:
        self._core = client.core
        self._lookup = client.lookup
        self._calls = calls
        self._replay = replay

    def store(self, path: str, label: str, base: FileStatus, ranges: DirtyRanges, chunk_size: int) -> str:
        """Store uncommitted changes of `base` as a deleted file, whose name extends `path`. Return its path.

        If the trash is disabled, make a local copy and return "". If that fails, or the deletion is refused, the file
        stays in its directory. The data is durable unless this raises.
        """
        with self._replay.unrecorded():
            copy_path, revision = self._store_copy(path, label, base, ranges, chunk_size)
            try:
                deleted = self._core.change(lambda call: m.Delete(call, copy_path, version=revision), m.DeleteReply)
            except errors.DfsError as error:
                if error.may_have_happened or isinstance(error, GONE):  # the copy may no longer exist
                    raise
                return copy_path
            if deleted.trash_id:
                return copy_path
            # The trash is disabled, so the deletion has destroyed the copy.
            if save_local_copy(copy_path, ranges):
                return ""
            second_path, _ = self._store_copy(path, label, base, ranges, chunk_size)
            return second_path

    def _store_copy(
        self, path: str, label: str, base: FileStatus, ranges: DirtyRanges, chunk_size: int
    ) -> tuple[str, int]:
        """Store changes in a file of their own, with holes for the unwritten bytes. Return its path and revision."""
        ranges = ranges.without_base()
        rules = rules_for(ranges)
        owner_only = NewAttributes(mode=base.mode & stat.S_IRWXU, creator=(base.uid, base.gid))
        copy_path = self._unused_path(path, label, base)
        self._core.upload.check_quota(copy_path, ranges.size * base.replication, is_new=True)  # before any upload

        target = Target(copy_path, chunk_size, rules=rules, is_new=True)
        parts = plan_replacement(ranges, rules)
        no_revision = replace(base, version=0)  # a new file has no revision for the call to expect
        created = self._calls.replace_content(target, no_revision, parts, owner_only, tries=1)
        inode = created.status.inode
        target = target._replace(path=paths.at_inode(inode))
        try:
            done = self._calls.write_ranges(target, created, ranges, committed=[(0, created.status.size)])
        except errors.DfsError:
            with suppress(errors.DfsError):  # if the partial copy stays, the next attempt takes another name
                self._core.change(lambda call: m.Delete(call, copy_path, skip_trash=True, inode=inode), m.DeleteReply)
            raise
        return copy_path, done.status.version

    def _unused_path(self, path: str, label: str, base: FileStatus) -> str:
        """Return an unused path for a copy. An existing file may be the only copy of another mount's changes."""
        number = base.version
        while True:
            candidate = paths.saved_path(path, label, base.inode, number)
            try:
                self._lookup(candidate)
            except errors.NotFound:
                return candidate
            number += 1
