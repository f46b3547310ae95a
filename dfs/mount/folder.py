"""A directory of the cluster as the kernel sees it: all requests, whatever they are about."""

from __future__ import annotations

import struct
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from dfs.errors import InvalidArgument, NotFound
from dfs.mount import protocol as k
from dfs.mount.attributes import AttributeRequests
from dfs.mount.cluster import MountClient
from dfs.mount.content import Memory
from dfs.mount.feed import ChangeFeed
from dfs.mount.locks import LockRequests
from dfs.mount.names import Handler, Names
from dfs.mount.nodes import Nodes
from dfs.mount.notes import Notes
from dfs.mount.open_files import Notify, OpenFiles
from dfs.net.parts import Kind

_CHANGING: Final = frozenset(
    {
        k.Allocate,
        k.CopyRange,
        k.Create,
        k.MakeDirectory,
        k.MakeNode,
        k.MakeSymlink,
        k.RemoveDirectory,
        k.RemoveXattr,
        k.Rename,
        k.SetAttributes,
        k.SetXattr,
        k.Unlink,
    }
)
_NOTHING: Final = nullcontext(0)
_NUMBER: Final = struct.Struct("=Q")
_NAMED: Final = (k.Lookup, k.Create, k.MakeDirectory, k.MakeNode, k.MakeSymlink)  # their answers refer to a node
_OPENED: Final = {k.Open: k.Release, k.Create: k.Release, k.OpenDirectory: k.ReleaseDirectory}


class Folder:
    """Thread-safe. `handlers` answer requests by the class of their bodies."""

    def __init__(
        self,
        client: MountClient,
        path: str,
        *,
        memory_size: int,
        notify: Notify,
        is_async: bool = False,
        notes: Notes | None = None,
        features: k.Feature = k.WANTED,
    ) -> None:
        """Raise when `path` is no directory of the cluster. `notes`: of the servers of this folder; what an earlier one
        has noted needs no answer of the cluster. `features`: the result of INIT; a successor uses the recorded ones."""
        notes = notes or Notes()
        known = notes.folder()
        if known is None:
            try:
                root = client.look(path)
            except NotFound as error:
                raise NotFound(f"{error.message} in the cluster; `dfs mkdir -p` makes it") from None
            if root.kind is not Kind.DIRECTORY:
                raise InvalidArgument(f"{path!r} is a file; only a directory can be mounted")
            known = notes.note_folder(root, client.cluster_status().chunk_size, features)
        features = k.Feature(known.features)
        self._calls = notes.calls
        self._nodes = Nodes(known.root, notes)
        names = Names(client, self._nodes)
        self._files = OpenFiles(
            client,
            self._nodes,
            names,
            chunk_size=known.chunk_size,
            memory=Memory(memory_size),
            notify=notify,
            notes=notes,
            is_async=is_async,
            has_direct_writes=k.Feature.DIRECT_IO_ALLOW_MMAP in features,
        )
        self._feed = ChangeFeed(client, self._nodes, notify)
        if k.Feature.HAS_EXPIRE_ONLY in features:
            self._feed.start()
        attributes = AttributeRequests(self._nodes, names, self._files)
        self.handlers: dict[type[k.Body], Handler] = {**names.handlers, **self._files.handlers, **attributes.handlers}
        earlier = notes.lock_holder()
        self._locks = LockRequests(
            client.lock_holder,
            self._nodes,
            notify,
            self.handlers,
            self._files.lock,
            notes=notes,
            inherited=None if earlier is None else client.held_locks,
        )
        self.handlers |= self._locks.handlers
        client.lock_holder.note = notes.note_lock_holder
        if earlier is not None:
            client.lock_holder.resume(earlier)

    def noting(self, header: k.Header, body: k.Body) -> AbstractContextManager[int]:
        """Note the calls that are made for a request in the block, which ends when it is answered. Gives the number of
        earlier servers that began with it."""
        if header.unique & k.REPEATED:
            return self._calls.of(header.unique & ~k.REPEATED, is_repeated=True)
        return self._calls.of(header.unique) if type(body) in _CHANGING else _NOTHING

    def begin_again(self, header: k.Header) -> None:
        """Hear of a request that an earlier server took and did not answer, before it is done again."""
        self._files.begin_again(header)

    def forget(self, body: k.Forget) -> None:
        """Hear which nodes the kernel refers to no more."""
        for number, count in body.nodes:
            self._nodes.forget(number, count)

    def interrupt(self, unique: int) -> None:
        """Hear that whoever waits for the answer to a request got a signal."""
        self._locks.interrupt(unique)

    def undo(self, header: k.Header, body: k.Body, answer: tuple[bytes | bytearray | memoryview, ...]) -> None:
        """Take back what an answer gave that the kernel did not want any more: who asked was killed."""
        if isinstance(body, _NAMED):
            (node,) = _NUMBER.unpack_from(answer[0])
            self._nodes.forget(node, 1)
        if isinstance(body, k.ReadDirectory) and body.is_plus:
            for entry in answer:
                self._nodes.forget(_NUMBER.unpack_from(entry)[0], 1)
        if type(body) in _OPENED:
            (handle,) = _NUMBER.unpack_from(answer[-1])
            release = _OPENED[type(body)]
            self.handlers[release](header, release(handle))

    def commit_due(self) -> None:
        """Begin to commit what has waited for long."""
        self._files.commit_due()

    def close(self) -> None:
        """Commit all that waits."""
        self._feed.close()
        self._files.close()
