"""Volumes and their snapshots as directories of the cluster. Every operation can be repeated after an interruption.

A volume exists if `ROOT/ID/data` does. That directory has the quota. `ROOT/ID` has the snapshots, which pods therefore
cannot see and which survive the volume, and an extended attribute with what the volume was created from.
"""

from __future__ import annotations

import secrets
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.trees import DRAFT_PREFIX
from dfs.csi.arguments import DATA, split_snapshot_id, volume_directory
from dfs.errors import AlreadyExists, DirectoryNotEmpty, HasSnapshots, NoAttribute, NotFound, Unsupported
from dfs.feature_level import LEVEL_PRESERVING_COPIES
from dfs.log import get_logger
from dfs.net.parts import NewAttributes, SnapshotStatus

SOURCE_XATTR: Final = "trusted.dfs.source"  # a volume ID, a snapshot ID or nothing; access keys cannot change it
CLONE_PREFIX: Final = ".clone-"  # of the temporary snapshot that a clone is copied from; no snapshot ID has it

log = get_logger(__name__)


class Source(NamedTuple):
    """The content of a new volume. At most one field is set."""

    snapshot_id: str = ""
    volume_id: str = ""


class Snapshot(NamedTuple):
    id: str
    volume_id: str
    size: int  # the capacity that a restore needs
    created_ms: int


class Volumes:
    """The volumes below `root`. The caller runs one operation per volume at a time.

    `cloning` has the names of the temporary snapshots that this process uses, and is shared by all instances.
    """

    def __init__(self, client: DfsClient, root: str, cloning: set[str]) -> None:
        status = client.cluster_status()
        if status.is_state_missing:  # nothing may be created, and a volume that is not found may still exist
            raise Unsupported("the masters seem to have lost their metadata; see `dfs status`")
        if status.level < LEVEL_PRESERVING_COPIES:
            raise Unsupported(
                f"volumes need feature level {LEVEL_PRESERVING_COPIES}, but the cluster has {status.level}; unless it "
                "is just starting, upgrade all nodes and run `dfs admin finish-upgrade`"
            )
        self.client, self._root, self._cloning = client, root, cloning
        self._replication = status.replication

    def create(self, volume_id: str, source: Source, capacity_for: Callable[[int], int]) -> int:
        """Create a volume unless it exists, and return its capacity. `capacity_for` gets the size of the content."""
        directory = volume_directory(self._root, volume_id)
        data, recorded = paths.join(directory, DATA), "".join(source).encode()
        if not self._exists(directory):
            with self._content(source) as content:
                capacity_for(self._size_of(content))  # a refusal must leave nothing behind
                self.client.make_directory(directory, parents=True)
                self._require_directory(directory)
                self.client.setxattr(directory, SOURCE_XATTR, recorded)
                self._remove_drafts(directory)
                if content:
                    self.client.copy(content, data, recursive=True, preserve=True)
                else:
                    self.client.make_directory(data, attributes=NewAttributes(mode=0o777))
            log.info("volume_created", path=data, source=recorded.decode())
        elif self._source_of(directory) != recorded:
            raise AlreadyExists(f"volume {volume_id!r} exists, and was created from another source")
        return self._capacity(data) or self._set_capacity(data, capacity_for(self._size_of(data)))

    def expand(self, volume_id: str, capacity: int) -> int:
        """Raise the capacity of a volume, and return the new one."""
        data = paths.join(self.require(volume_id), DATA)
        current = self._capacity(data)
        return current if current >= capacity else self._set_capacity(data, capacity)

    def delete(self, volume_id: str) -> None:
        """Move the content of a volume to the trash. Its snapshots remain."""
        with suppress(NotFound):
            directory = volume_directory(self._root, volume_id)
            self._require_directory(directory)
            self._remove_drafts(directory)
            if self._exists(directory):
                self.client.delete(paths.join(directory, DATA), recursive=True)
                log.info("volume_deleted", path=directory)
            self._remove_if_unused(directory)

    def require(self, volume_id: str) -> str:
        """Return the directory of a volume; raise `NotFound`."""
        if not self._exists(directory := volume_directory(self._root, volume_id)):
            raise NotFound(f"volume {volume_id!r} does not exist in {paths.shown(self._root)}")
        return directory

    def create_snapshot(self, volume_id: str, name: str) -> Snapshot:
        """Take a snapshot unless it exists. Its name must be unique among all volumes."""
        found = [one for one in self.client.snapshots.list(self._root) if one.name == name]
        if found and not (found := [one for one in found if paths.basename(one.directory) == volume_id]):
            raise AlreadyExists(f"another volume has a snapshot named {name!r}")
        status = found[0] if found else self.client.snapshots.create(self.require(volume_id), name)
        return Snapshot(f"{volume_id}@{name}", volume_id, self._without_replicas(status.stored_size), status.created_ms)

    def delete_snapshot(self, snapshot_id: str) -> None:
        with suppress(NotFound):
            volume_id, name = split_snapshot_id(snapshot_id)
            directory = volume_directory(self._root, volume_id)
            self._require_directory(directory)
            self._remove_snapshot(directory, name)

    def remove_abandoned_clone_sources(self) -> None:
        """Remove the temporary snapshots of clones that a restart has interrupted."""
        with suppress(NotFound):
            for status in filter(self._is_abandoned, tuple(self.client.snapshots.list(self._root))):
                self._remove_snapshot(status.directory, status.name)

    def _is_abandoned(self, status: SnapshotStatus) -> bool:
        return status.name.startswith(CLONE_PREFIX) and status.name not in self._cloning

    @contextmanager
    def _content(self, source: Source) -> Iterator[str]:
        """Yield the path of an immutable directory with the content of a source, or "" if there is no source."""
        if source.snapshot_id:
            volume_id, name = split_snapshot_id(source.snapshot_id)
            directory = volume_directory(self._root, volume_id)
            self._require_directory(directory)
            yield self._data_in(directory, name)
        elif source.volume_id:
            directory, name = self.require(source.volume_id), CLONE_PREFIX + secrets.token_hex(8)
            self._cloning.add(name)
            try:
                self.client.snapshots.create(directory, name)
                yield self._data_in(directory, name)
            finally:
                self._cloning.discard(name)
                self._remove_snapshot(directory, name)
        else:
            yield ""

    def _data_in(self, directory: str, snapshot: str) -> str:
        self._require_directory(data := paths.join(self.client.snapshots.path(directory, snapshot), DATA))
        return data

    def _exists(self, directory: str) -> bool:
        try:
            self._require_directory(directory)
            self._require_directory(paths.join(directory, DATA))
        except NotFound:
            return False
        return True

    def _require_directory(self, path: str) -> None:
        """The nodes' key can write below the root, and a symbolic link there could lead anywhere."""
        if not stat.S_ISDIR(self.client.lstat(path).mode):
            raise NotFound(f"{paths.shown(path)} is not a directory")

    def _source_of(self, directory: str) -> bytes | None:
        try:
            return self.client.getxattr(directory, SOURCE_XATTR)
        except NoAttribute:
            return None

    def _size_of(self, path: str) -> int:
        return self._without_replicas(self.client.stat(path).stored_size) if path else 0

    def _without_replicas(self, stored_size: int) -> int:
        return -(-stored_size // self._replication)

    def _capacity(self, data: str) -> int:
        """Return 0 if the directory has no quota."""
        path = self.client.realpath(data)
        return (
            sum(one.stored_size for one in self.client.quotas.effective(path) if one.path == path) // self._replication
        )

    def _set_capacity(self, data: str, capacity: int) -> int:
        self.client.quotas.set(data, stored_size=capacity * self._replication)
        log.info("volume_capacity_set", path=data, capacity=capacity)
        return capacity

    def _remove_drafts(self, directory: str) -> None:
        """Remove what an interrupted copy has left."""
        for entry in tuple(self.client.list(directory)):
            if (name := paths.basename(entry.path)).startswith(DRAFT_PREFIX):
                self.client.delete(paths.join(directory, name), recursive=True, skip_trash=True)

    def _remove_snapshot(self, directory: str, name: str) -> None:
        with suppress(NotFound):
            self.client.snapshots.remove(directory, name)
        self._remove_if_unused(directory)

    def _remove_if_unused(self, directory: str) -> None:
        with suppress(DirectoryNotEmpty, HasSnapshots, NotFound):
            self.client.remove_directory(directory)
