"""Volumes and their snapshots as directories of the cluster. Every operation can be repeated after an interruption.

A volume exists if `ROOT/ID/data` does. That directory has the quota. Pods cannot see the rest of `ROOT/ID`:

- the snapshots, which survive the volume;
- the empty file `claim/NAMESPACE/NAME`, by which an administrator finds the volume, also in the trash;
- extended attributes with what the volume was created from, and with its *ratio*, the capacity per file or directory.
"""

import secrets
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.trees import DRAFT_PREFIX
from dfs.csi import arguments
from dfs.csi.arguments import DATA, OutOfRange, split_snapshot_id, volume_directory
from dfs.errors import AlreadyExists, DirectoryNotEmpty, HasSnapshots, NotFound, Unsupported
from dfs.net.directory_keys import IMPLICIT
from dfs.net.parts import NewAttributes, SnapshotStatus
from dfs.runtime.log import get_logger

SOURCE_XATTR: Final = "trusted.dfs.source"  # a volume ID, a snapshot ID or nothing; access keys cannot change it
RATIO_XATTR: Final = "trusted.dfs.bytes_per_inode"  # in decimal; 0 or absent if files are unlimited
CLAIM: Final = "claim"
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


class Limits(NamedTuple):
    """The quota of a volume; 0 is unlimited."""

    capacity: int  # bytes, without replicas
    names: int


class Volumes:
    """The volumes below `root`. The caller runs one operation per volume at a time.

    `cloning` has the names of the temporary snapshots that this process uses, and is shared by all instances.
    """

    def __init__(self, client: DfsClient, root: str, cloning: set[str]) -> None:
        status = client.cluster_status()
        if status.is_state_missing:  # nothing may be created, and a volume that is not found may still exist
            raise Unsupported("the masters seem to have lost their metadata; see `dfs status`")
        self.client, self._root, self._cloning = client, root, cloning
        self._replication, self._names_max = status.replication, status.space.inode_limit
        # A cluster that was created before release 0.7.0 reports 0, and its volumes have no default limit.
        self._default_ratio = arguments.BYTES_PER_INODE_DEFAULT if status.created_level else 0

    def create(
        self, volume_id: str, source: Source, capacity_for: Callable[[int], int], ratio: int | None, claim: str
    ) -> int:
        """Create a volume unless it exists, and return its capacity. `capacity_for` gets the size of the content.

        Without a `ratio`, a copy gets that of its source, and an empty volume the default.
        """
        directory = volume_directory(self._root, volume_id)
        data, recorded = paths.join(directory, DATA), "".join(source).encode()
        if self._is_foreign(directory):
            raise AlreadyExists(f"{paths.shown(directory)} exists, but this driver has not created it")
        if not self._exists(directory):
            with self._content(source) as content:
                if ratio is None:
                    ratio = self._recorded_ratio(paths.parent(content)) if content else self._default_ratio
                self._check_fits(content, capacity_for(self._size_of(content)), ratio)  # a refusal must leave nothing
                marks = NewAttributes(xattrs=((SOURCE_XATTR, recorded), (RATIO_XATTR, b"%d" % ratio)))
                self.client.make_directory(directory, parents=True, attributes=marks)
                self.client.set_attributes(directory, marks, follow_symlinks=False)  # it may have existed
                self._fill(directory, content, claim)
            log.info("volume_created", path=data, source=recorded.decode(), claim=claim)
        elif self._xattrs(directory).get(SOURCE_XATTR) != recorded:
            raise AlreadyExists(f"volume {volume_id!r} exists, and was created from another source")
        if not (capacity := self._limits(directory).capacity):
            capacity = capacity_for(self._size_of(data))
            self._set_limits(directory, capacity, self._names_for(capacity, self._recorded_ratio(directory)))
        return capacity

    def expand(self, volume_id: str, capacity: int) -> int:
        """Raise the capacity of a volume, and its limit on files in proportion. Return the new capacity."""
        current = self._limits(directory := self.require(volume_id))
        if capacity > current.capacity:
            self._set_limits(directory, capacity, max(current.names, self._names_for(capacity, self._ratio(directory))))
        return max(capacity, current.capacity)

    def delete(self, volume_id: str) -> None:
        """Move the content of a volume to the trash, where it gives way to the writes of pods. Its snapshots remain."""
        with suppress(NotFound):
            directory = volume_directory(self._root, volume_id)
            if self._is_foreign(directory):
                log.warning("volume_not_deleted", path=directory, reason="this driver has not created it")
                return
            if self._exists(directory):
                data = paths.join(directory, DATA)
                self.client.delete(data, recursive=True, yields_to=arguments.key_name(self._root))
                log.info("volume_deleted", path=directory)
            for path in self._claim_files(directory):
                self.client.delete(path)
            self._remove_leftovers(directory)
            self._remove_if_unused(directory)

    def require(self, volume_id: str) -> str:
        """Return the directory of a volume; raise `NotFound`."""
        if not self._exists(directory := volume_directory(self._root, volume_id)):
            raise NotFound(f"volume {volume_id!r} does not exist in {paths.shown(self._root)}; {arguments.STATIC_TEXT}")
        return directory

    def create_snapshot(self, volume_id: str, name: str) -> Snapshot:
        """Take a snapshot unless it exists. Its name must be unique among all volumes."""
        found = [one for one in self.client.snapshots.list(self._root) if one.name == name]
        if found and not (found := [one for one in found if paths.basename(one.directory) == volume_id]):
            raise AlreadyExists(f"another volume has a snapshot named {name!r}")
        status = found[0] if found else self._take_snapshot(self.require(volume_id), name)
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
                self._take_snapshot(directory, name)
                yield self._data_in(directory, name)
            finally:
                self._cloning.discard(name)
                self._remove_snapshot(directory, name)
        else:
            yield ""

    def _take_snapshot(self, directory: str, name: str) -> SnapshotStatus:
        """A snapshot has no quota, so the attribute must have the current ratio."""
        if not self._is_foreign(directory) and (ratio := self._ratio(directory)) != self._recorded_ratio(directory):
            self.client.setxattr(directory, RATIO_XATTR, b"%d" % ratio)
        return self.client.snapshots.create(directory, name)

    def _check_fits(self, content: str, capacity: int, ratio: int) -> None:
        if content and (limit := self._names_for(capacity, ratio)):
            status = self.client.stat(content)
            if (count := status.file_count + status.directory_count) > limit:
                raise OutOfRange(
                    f"the source has {count} files and directories, but a capacity of {capacity} bytes allows only "
                    f"{limit}; request at least {count * ratio} bytes"
                )

    def _fill(self, directory: str, content: str, claim: str) -> None:
        """Create the claim's file, and then the data, with which the volume exists."""
        self._remove_leftovers(directory)
        if claim:
            path = f"{directory}/{CLAIM}/{claim}"
            self.client.make_directory(paths.parent(path), parents=True)
            self.client.touch(path)
        if content:
            self.client.copy(content, paths.join(directory, DATA), recursive=True, preserve=True)
        else:
            self.client.make_directory(paths.join(directory, DATA), attributes=NewAttributes(mode=0o777))

    def _claim_files(self, directory: str) -> list[str]:
        try:
            self._require_directory(claims := paths.join(directory, CLAIM))
        except NotFound:
            return []
        return [path for path, status in self.client.walk(claims) if stat.S_ISREG(status.mode)]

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

    def _is_foreign(self, directory: str) -> bool:
        """Return whether the path exists, but the driver has not created it. Mark a recovered volume as its own again.

        For a volume that was deleted before feature level 8, `dfs undelete` recreates `ROOT/ID` as an implicit
        directory without our attributes, and returns the quota.
        """
        try:
            status = self.client.lstat(directory)
        except NotFound:
            return False
        if IMPLICIT in status.xattrs and self._exists(directory) and self._limits(directory).capacity:
            self.client.setxattr(directory, SOURCE_XATTR, self._xattrs(directory).get(SOURCE_XATTR, b""))
        return not stat.S_ISDIR(status.mode) or SOURCE_XATTR not in self._xattrs(directory)

    def _xattrs(self, directory: str) -> dict[str, bytes]:
        return dict(self.client.stat(directory, with_xattrs=True).xattrs)

    def _size_of(self, path: str) -> int:
        return self._without_replicas(self.client.stat(path).stored_size) if path else 0

    def _without_replicas(self, stored_size: int) -> int:
        return -(-stored_size // self._replication)

    def _limits(self, directory: str) -> Limits:
        path = self.client.realpath(paths.join(directory, DATA))
        quota = next((one for one in self.client.quotas.effective(path) if one.path == path), None)
        return Limits(0, 0) if quota is None else Limits(quota.stored_size // self._replication, quota.names)

    def _set_limits(self, directory: str, capacity: int, names: int) -> None:
        data = paths.join(directory, DATA)
        self.client.quotas.set(data, names=names or None, stored_size=capacity * self._replication)
        log.info("volume_capacity_set", path=data, capacity=capacity, names=names)

    def _names_for(self, capacity: int, ratio: int) -> int:
        return min(max(capacity // ratio, arguments.INODES_MIN), self._names_max) if ratio else 0

    def _recorded_ratio(self, directory: str) -> int:
        return int(self._xattrs(directory).get(RATIO_XATTR, b"0"))

    def _ratio(self, directory: str) -> int:
        """Return the recorded ratio, unless the quota disagrees because it was set by hand or the volume was recovered.

        The quota alone is no sufficient record, because its limit on files has a minimum and a maximum.
        """
        (capacity, names), recorded = self._limits(directory), self._recorded_ratio(directory)
        if not capacity or names == self._names_for(capacity, recorded):
            return recorded
        return max(1, capacity // names) if names else 0

    def _remove_leftovers(self, directory: str) -> None:
        """Remove the directories of the claim, and what an interrupted copy has left."""
        for entry in tuple(self.client.list(directory)):
            if (name := paths.basename(entry.path)) == CLAIM or name.startswith(DRAFT_PREFIX):
                self.client.delete(paths.join(directory, name), recursive=True, skip_trash=True)

    def _remove_snapshot(self, directory: str, name: str) -> None:
        with suppress(NotFound):
            self.client.snapshots.remove(directory, name)
        self._remove_if_unused(directory)

    def _remove_if_unused(self, directory: str) -> None:
        with suppress(DirectoryNotEmpty, HasSnapshots, NotFound):
            if not self._is_foreign(directory):
                self.client.remove_directory(directory)
