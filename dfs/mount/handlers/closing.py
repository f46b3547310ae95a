"""Handlers that commit and close files: FLUSH, RELEASE, FSYNC and FSYNCDIR.

The kernel sends FLUSH at each close(2), which waits for the reply and returns its error. FLUSH therefore commits the
file. RELEASE follows asynchronously, when the last descriptor or mapping of the handle is gone. It removes the handle,
and commits what is still dirty if the file has no other user.

A commit sends the changes that are buffered in the file's `Content` to the cluster. With close=async, it may only put
them in the write-back queue, so a successful close does not mean that the masters have them. FSYNC and FSYNCDIR also
wait for that queue, with `MountClient.flush`.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from dfs import errors, paths
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.handler import Handler
from dfs.mount.handlers.open_file import OpenFile
from dfs.mount.handlers.open_files import OpenFiles
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient


class CloseRequests:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        files: OpenFiles,
        contents: Mapping[Node, Content],
        *,
        metadata: ObjectMetadata,
        handover: HandoverState,
        is_async: bool,
    ) -> None:
        """`contents` holds the open files. `is_async`: the mount has close=async."""
        self._client = client
        self._nodes = nodes
        self._files = files
        self._background_commits = files.background_commits
        self._contents = contents
        self._metadata = metadata
        self._handover = handover
        self._is_async = is_async
        self.handlers: dict[type[k.Body], Handler] = {
            k.Flush: self._flush,
            k.Release: self._release,
            k.Fsync: self._fsync,
            k.FsyncDirectory: self._fsync_directory,
        }

    # --- closing --------------------------------------------------------------------------------------------

    def _flush(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Commit a file when a descriptor is closed, unless it was only emptied and its data is still to come.

        `echo x > f` duplicates its descriptor and closes the original before it writes. A commit at that point would
        publish an empty file. So the commit is left to a later FLUSH or RELEASE if the process still has the file open.

        With close=async, the commit may only enter the write-back queue, and this does not wait for it to be sent. If
        the masters then reject it, a later request fails (dfs.mount.handlers.rejections).
        """
        handle, _ = body
        file = self._files.by_handle(handle)
        if not file.is_writable:  # a reader neither waits for other handles' writes nor gets their errors
            return ()
        content = file.content
        was_just_emptied = file.is_emptied
        file.is_emptied = False
        # This is the first close since O_TRUNC, and nothing was written. A stale content must report its error instead.
        is_before_first_write = was_just_emptied and not content.has_dirty_data and not content.is_stale

        if self._background_commits.awaits_data(content):
            # The file is emptied, and its quota or the cluster was full when last seen, so its new data may be refused.
            # The old content must then survive every close while the opener or the caller has the file open, such as
            # the close by a child that has inherited the descriptor.
            pids = {header.pid, file.opener_pid}
            file.is_flush_deferred = any(_has_open(pid, file.node) for pid in pids)
        else:  # only the first close is deferred
            file.is_flush_deferred = is_before_first_write and _has_open(header.pid, file.node)
        if file.is_flush_deferred:
            content.end_append(header.pid)  # as `commit` does: no later commit need wait for more of an append
        else:
            file.commit(header)

        # A program such as tar sets the metadata of an S3 object as an extended attribute before it writes the data.
        # Store that now (dfs.mount.data.object_metadata), if the access key permits it.
        if self._files.may_change(file.node):
            self._metadata.closed(content)
        if content.user_count == 1:  # while the file was open, its commits did not change the ctime that it shows
            content.show_stored_ctime()
        return ()

    def _release(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        handle, _ = body
        file = self._files.handles.remove(handle)
        if file is None:
            return ()
        content = file.content
        self._nodes.hold(file.node)  # a FORGET can overtake the commit, and a lookup must still find this node
        try:
            # FLUSH has skipped its commit because of an open descriptor, but that belonged to another handle. `release`
            # would commit only for the last user.
            if file.is_flush_deferred and content.user_count > 1:
                content.commit_quietly()
            self._files.contents.release(content)
            if file.is_writable:
                content.record_close()
            self._handover.records.drop([file.slot])
        finally:
            self._nodes.forget(file.node.id, 1)
        return ()

    # --- syncing --------------------------------------------------------------------------------------------

    def _fsync(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        (handle,) = body
        self.sync(self._files.by_handle(handle), header)
        return ()

    def sync(self, file: OpenFile, caller: k.Header) -> None:
        """Make a file durable, and with it everything that is already in the write-back queue."""
        file.commit(caller)
        file.draft.record_sync()  # the masters may keep this content as a version (dfs.mount.remote.drafts)
        self._client.flush()
        # If the mount has given up (*abandoned*) the changes of an earlier, closed handle, report that once, so that
        # the command `sync FILE` fails. A handle that has written would take that error for the loss of its own data.
        # The request is identified without `RESENT`, so that it gets the error again if the kernel resends it.
        if not file.has_written:
            self._files.abandoned.report([file.node.inode], caller.unique & ~k.RESENT)

    def _fsync_directory(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        """With close=async, make all changes of the mount durable. Otherwise changes of names are durable already."""
        if not self._is_async:
            self._client.flush()
            return ()
        for content in tuple(self._contents.values()):
            self._commit_for_directory(content, header.node)
        self._client.flush()
        inodes = self._files.abandoned.inodes_below(self._nodes[header.node].shown_path)
        self._files.abandoned.report(inodes, header.unique & ~k.RESENT)
        return ()

    def _commit_for_directory(self, content: Content, directory_id: int) -> None:
        """Commit a file, which may be anywhere in the mount, for the fsync of a directory.

        Raise any error, except that a full quota or missing rights count only for a file below that directory.
        """
        try:
            if not self._background_commits.drop_if_deleted(content):
                content.commit()
        except errors.DfsError as error:
            is_refusal = isinstance(error, errors.QuotaExceeded | errors.AccessDenied)
            # A key that has lost all rights to a file gets no `AccessDenied`: the masters report the file as deleted.
            if not is_refusal and not self._background_commits.is_denied(content):
                raise  # neither a quota nor missing rights
            if self._nodes[directory_id] in content.node.lineage():
                raise


def _has_open(pid: int, node: Node) -> bool:
    """Return whether a process has a file open that has one of the names of a node."""
    names = {node.name, *(name for _, name in node.aliases)}
    return any(has_descriptor(pid, name) for name in names)


def has_descriptor(pid: int, name: str) -> bool:
    """Return whether a process has a file of this name open. Return True if /proc does not tell."""
    try:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                if paths.from_local(descriptor.readlink().name) == name:
                    return True
    except OSError:
        return True
    return False
