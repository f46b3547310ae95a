"""Copy a tree of any size, or set its replication factor.

A tree that fits in one Raft command is handled atomically. A larger one takes several (dfs.net.messages.tree_steps).
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable
from typing import Final

from dfs import paths
from dfs.client.rpc.masters import Caller
from dfs.errors import AccessDenied, DfsError, IsADirectory, LimitExceeded, NotFound, Unsupported
from dfs.feature_level import LEVEL_RETAINED_REPLICAS, LEVEL_TREE_STEPS
from dfs.net import messages as m
from dfs.net.parts import CallId, FileStatus, Kind

DRAFT_PREFIX: Final = ".dfs-cp-"


class TreeCalls(Caller):
    """The recursive operations behind `DfsClient.copy` and `DfsClient.set_replication`. Paths are normalized."""

    def _copy(self, source: str, target: str, *, recursive: bool, overwrite: bool) -> FileStatus:
        try:
            return self._change(lambda call: m.Copy(call, source, target, recursive, overwrite), m.StatReply).status
        except LimitExceeded:
            if not recursive or (root := self._large_tree(source)) is None:
                raise
        if self._is_append_only():  # the key could neither rename nor remove a draft
            self._in_steps(lambda call, after: m.CopyStep(call, source, target, root.inode, after))
            return self._ask(m.Stat(target), m.StatReply).status
        draft = paths.join(paths.parent(target), DRAFT_PREFIX + secrets.token_hex(4))
        try:
            self._in_steps(lambda call, after: m.CopyStep(call, source, draft, root.inode, after))
            return self._change(lambda call: m.Rename(call, draft, target), m.StatReply).status
        except BaseException:
            with contextlib.suppress(DfsError):
                self._change(lambda call: m.Delete(call, draft, recursive=True, skip_trash=True), m.DeleteReply)
            raise

    def _is_append_only(self) -> bool:
        try:
            return not self._ask(m.GetKey(), m.KeyReply).key.rights & m.KeyRights.WRITE
        except NotFound:  # the client has the cluster secret
            return False

    def _set_replication(self, path: str, replication: int, *, recursive: bool, retained: bool, is_node: bool) -> int:
        """Only the cluster secret (`is_node`) can raise the factor of snapshots and deleted files."""
        is_in_snapshot = paths.split_snapshot(path) is not None
        if not ((retained or is_in_snapshot) and is_node and self._has_feature_level(LEVEL_RETAINED_REPLICAS)):
            if retained:
                what = "raising the replication factor of snapshots and deleted files needs"
                if not is_node:
                    raise AccessDenied(f"{what} the cluster secret, not an access key")
                raise Unsupported(f"{what} feature level {LEVEL_RETAINED_REPLICAS}; run `dfs admin finish-upgrade`")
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
        if not self._has_feature_level(LEVEL_TREE_STEPS):
            return None
        status = self._ask(m.Stat(path), m.StatReply).status
        return status if status.kind is Kind.DIRECTORY else None

    def _in_steps(self, build: Callable[[CallId, str], m.Mutation]) -> int:
        """Send steps until the tree is done; return its number of files."""
        file_count, reply = 0, m.TreeStepReply(0, "", True)
        while reply.has_more:
            reply = self._change(lambda call: build(call, reply.after), m.TreeStepReply)  # noqa: B023 - called at once
            file_count += reply.file_count
        return file_count
