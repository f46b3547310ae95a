"""Copy a tree of any size, or set its replication factor.

A tree that fits in one Raft command is handled atomically. A larger one takes several (dfs.net.messages.tree_steps).

A large copy is built as `.dfs-cp-XXXXXXXX` beside the target and then renamed, so that it appears complete or not at
all. A key without the write right cannot rename, and builds it at the target. A preserving copy handles the files with
hard links last, and holds their paths in memory.

A preserving copy can give a file an older modification time. Caches in dfs notice its new revision, but programs that
compare only times, such as `make`, can miss the change.
"""

import contextlib
import secrets
import stat
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from dfs import paths
from dfs.client.rpc.masters import Caller
from dfs.errors import AccessDenied, DfsError, IsADirectory, LimitExceeded, NotFound
from dfs.net import messages as m
from dfs.net.parts import CallId, FileStatus, Kind

DRAFT_PREFIX: Final = ".dfs-cp-"
_LINKS_SIZE_MAX: Final = 256 * 1024  # characters of hard links per step; the last group may exceed it
_LINK_SIZE: Final = 128  # added for each name, so that a step stays below `COPIED_LINKS_MAX`


class TreeCalls(Caller):
    """The recursive operations behind `DfsClient.copy` and `DfsClient.set_replication`. Paths are normalized."""

    def _copy(self, source: str, target: str, *, recursive: bool, overwrite: bool, preserve: bool) -> FileStatus:
        def copy_at_once(path: str) -> FileStatus:
            return self._change(
                lambda call: m.Copy(call, source, path, recursive, overwrite, preserve), m.StatReply
            ).status

        if recursive and overwrite and self._replaces_with_special_file(source, target):
            return self._through_draft(target, copy_at_once, overwrite=True)
        try:
            return copy_at_once(target)
        except LimitExceeded:
            if not recursive or (root := self._large_tree(source)) is None:
                raise
        copy_in_steps = partial(self._copy_in_steps, source, inode=root.inode, preserve=preserve)
        if self._is_append_only(target):  # the key could neither rename nor remove a draft
            copy_in_steps(target)
            return self._ask(m.Stat(target), m.StatReply).status
        return self._through_draft(target, copy_in_steps, overwrite=False)

    def _replaces_with_special_file(self, source: str, target: str) -> bool:
        """Whether a symbolic link or special file is to replace the name `target`.

        `Copy` would follow a symbolic link there, and destroy the file that it points to.
        """
        try:
            one = self._ask(m.Stat(source, is_itself=True), m.StatReply).status
            if one.kind is Kind.DIRECTORY or not one.mode or stat.S_ISREG(one.mode) or source == target:
                return False
            other = self._ask(m.Stat(target, is_itself=True), m.StatReply).status
        except NotFound:
            return False
        return other.kind is Kind.FILE and not self._is_append_only(target)

    def _through_draft(self, target: str, build: Callable[[str], object], *, overwrite: bool) -> FileStatus:
        """Build a copy under a temporary name beside `target`, and rename it."""
        draft = paths.join(paths.parent(target), DRAFT_PREFIX + secrets.token_hex(4))
        try:
            build(draft)
            return self._change(lambda call: m.Rename(call, draft, target, overwrite), m.StatReply).status
        except BaseException:
            with contextlib.suppress(DfsError):
                self._change(lambda call: m.Delete(call, draft, recursive=True, skip_trash=True), m.DeleteReply)
            raise

    def _copy_in_steps(self, source: str, target: str, *, inode: int, preserve: bool) -> None:
        def step(call: CallId, after: str = "", links: tuple[tuple[str, ...], ...] = ()) -> m.CopyStep:
            return m.CopyStep(call, source, target, inode, after, preserve, links)

        names: dict[str, list[str]] = {}  # of each file with hard links
        for reply in self._steps(step):
            for identity, path in reply.linked if isinstance(reply, m.CopyStepReply) else ():
                names.setdefault(identity, []).append(path)
        groups = [tuple(group) for group in reversed(names.values())]
        while groups:
            reply = self._change(partial(step, links=tuple(_next_groups(groups))), m.TreeStepReply)
            del groups[-reply.file_count :]

    def _is_append_only(self, target: str) -> bool:
        try:
            return not self._ask(m.GetKey(), m.KeyReply).key.grants.rights_at(target) & m.KeyRights.WRITE
        except NotFound:  # the client has the cluster secret
            return False

    def _set_replication(self, path: str, replication: int, *, recursive: bool, retained: bool, is_node: bool) -> int:
        """Only the cluster secret (`is_node`) can raise the factor of snapshots and deleted files."""
        is_in_snapshot = paths.split_snapshot(path) is not None
        if retained and not is_node:
            raise AccessDenied(
                "raising the replication factor of snapshots and deleted files needs the cluster secret, not an "
                "access key"
            )
        if not (is_node and (retained or is_in_snapshot)):
            return self._set_live_replication(path, replication, recursive=recursive)
        status = self._ask(m.Stat(path), m.StatReply).status
        if status.kind is Kind.DIRECTORY and not recursive:
            raise IsADirectory(f"{paths.shown(path)} is a directory; setrep -R changes all files below it")
        if not is_in_snapshot:  # first, so that a file that is deleted or snapshotted meanwhile is not missed
            self._raise_live_replication(path, status, replication)
        self._in_steps(lambda call, after: m.RaiseRetainedStep(call, path, replication, after))
        return status.file_count if status.kind is Kind.DIRECTORY else 1

    def _raise_live_replication(self, path: str, status: FileStatus, replication: int) -> None:
        if status.kind is Kind.DIRECTORY:
            self._in_steps(
                lambda call, after: m.SetReplicationStep(
                    call, path, replication, status.inode, after, is_raise_only=True
                )
            )
        elif status.replication < replication:
            self._set_live_replication(path, replication, recursive=False)

    def _set_live_replication(self, path: str, replication: int, *, recursive: bool) -> int:
        try:
            reply = self._change(
                lambda call: m.SetReplication(call, path, replication, recursive), m.SetReplicationReply
            )
        except LimitExceeded:
            if not recursive or (root := self._large_tree(path)) is None:
                raise
            return self._in_steps(lambda call, after: m.SetReplicationStep(call, path, replication, root.inode, after))
        return reply.file_count

    def _large_tree(self, path: str) -> FileStatus | None:
        """Return the status of a directory that one command refused, or None if it cannot be handled in steps."""
        status = self._ask(m.Stat(path), m.StatReply).status
        return status if status.kind is Kind.DIRECTORY else None

    def _in_steps(self, build: Callable[[CallId, str], m.Mutation]) -> int:
        """Send steps until the tree is done; return its number of files."""
        return sum(reply.file_count for reply in self._steps(build))

    def _steps(self, build: Callable[[CallId, str], m.Mutation]) -> Iterator[m.TreeStepReply]:
        reply = m.TreeStepReply(0, "", True)
        while reply.has_more:
            reply = self._change(lambda call: build(call, reply.after), m.TreeStepReply)  # noqa: B023 - called at once
            yield reply


def _next_groups(groups: Sequence[tuple[str, ...]]) -> Iterator[tuple[str, ...]]:
    """Yield the groups of hard links for one step, from the end of `groups`."""
    room = _LINKS_SIZE_MAX
    for group in reversed(groups):
        yield group
        room -= sum(_LINK_SIZE + len(path) for path in group)
        if room <= 0:
            return
