"""Replace the symbolic links in the source listings of `sync -L` with their referents.

A link that cannot be followed becomes an entry of the type `UNRESOLVED`. The plan reports it as a failure, and leaves
the target entry of that name alone.
"""

import abc
import errno
import os
import stat
from collections.abc import Callable, Collection, Mapping
from pathlib import Path, PurePath, PurePosixPath
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.errors import AccessDenied, DfsError, InvalidName, LinkLoop, NotADirectory, NotFound
from dfs.sync.attributes import Attributes, ListAttributes, Preserve
from dfs.sync.local_tree import local_attributes, local_entry
from dfs.sync.plan import Entry, Listing, Type, child_path
from dfs.sync.remote_tree import remote_attributes, remote_entry

_DANGLING: Final = "the symbolic link points to nothing"
_LOOP: Final = "the symbolic link points to a directory that contains it; exclude it"
_RESERVED: Final = "it leads to a mount or a node directory of this cluster; exclude it"


class FollowedLinks(abc.ABC):
    """Follows the links of one source tree. Thread-safe.

    `reserved` holds the real paths of directories that no link may lead into, because the sync writes to them.
    """

    _errors: tuple[type[Exception], ...]  # those that concern only one link

    def __init__(self, reserved: Collection[PurePath]) -> None:
        self._reserved = reserved
        self._reserved_names = {paths.from_local(directory.name) for directory in reserved}

    def listing(self, lister: Callable[[str], Listing], directory: str) -> Listing:
        listing = lister(directory)
        followed = {
            name: self.follow(child_path(directory, name))
            for name, entry in listing.items()
            if entry.type is Type.LINK or name in self._reserved_names
        }
        return {**listing, **followed} if followed else listing

    def attributes(self, lister: ListAttributes, directory: str) -> Mapping[str, Attributes]:
        """List the attributes in a directory, without the entries that `listing` returns as unresolved."""
        found = {}
        for name, attributes in lister(directory).items():
            if not stat.S_ISLNK(attributes.mode) and name not in self._reserved_names:
                found[name] = attributes
            elif self.follow(path := child_path(directory, name)).type is not Type.UNRESOLVED:
                found[name] = self._attributes(path)
        return found

    def follow(self, path: str) -> Entry:
        """Return the entry that a path leads to, or an unresolved entry that says why it is not copied."""
        try:
            real = self._real_path(path)
            if any(real.is_relative_to(directory) for directory in self._reserved):
                return Entry(Type.UNRESOLVED, link=_RESERVED)
            entry = self._entry(path)
            if entry.type is Type.DIRECTORY and self._is_above(real, path):
                return Entry(Type.UNRESOLVED, link=_LOOP)
        except self._errors as error:
            return Entry(Type.UNRESOLVED, link=_reason(error))
        return entry

    def leads_to_outside_directory(self, path: str) -> bool:
        """Return whether following a link would copy a directory that is not in the tree otherwise."""
        is_directory = self.follow(path).type is Type.DIRECTORY
        return is_directory and not self._real_path(path).is_relative_to(self._real_path(""))

    def _is_above(self, real: PurePath, path: str) -> bool:
        """Return whether `real` contains a directory on the way to `path`, which other links may be part of."""
        names = path.split("/")
        return any(self._real_path("/".join(names[:count])).is_relative_to(real) for count in range(len(names)))

    @abc.abstractmethod
    def _real_path(self, path: str) -> PurePath: ...

    @abc.abstractmethod
    def _entry(self, path: str) -> Entry: ...

    @abc.abstractmethod
    def _attributes(self, path: str) -> Attributes: ...


def _reason(error: Exception) -> str:
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return _DANGLING
    text = error.strerror if isinstance(error, OSError) and not isinstance(error, DfsError) else error
    return f"the symbolic link cannot be followed: {text}"


class LocalLinks(FollowedLinks):
    _errors = (OSError,)

    def __init__(self, root: Path, reserved: Collection[PurePath], *, with_inodes: bool = False) -> None:
        super().__init__(reserved)
        self._root, self._with_inodes = root, with_inodes

    def _real_path(self, path: str) -> Path:
        return Path(os.path.realpath(self._root / paths.to_local(path)))

    def _entry(self, path: str) -> Entry:
        link = self._root / paths.to_local(path)
        entry = local_entry(link, link.stat(), with_inode=self._with_inodes)
        if entry.type in (Type.FILE, Type.DIRECTORY) and not os.access(link, os.R_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))  # before it replaces another type of entry
        return entry

    def _attributes(self, path: str) -> Attributes:
        return local_attributes(self._real_path(path).stat())


class RemoteLinks(FollowedLinks):
    _errors = (AccessDenied, InvalidName, LinkLoop, NotADirectory, NotFound)

    def __init__(
        self, client: DfsClient, root: str, reserved: Collection[PurePath], preserve: Preserve, *, with_inodes: bool
    ) -> None:
        super().__init__(reserved)
        self._client, self._root, self._preserve, self._with_inodes = client, root, preserve, with_inodes

    def _full(self, path: str) -> str:
        return paths.join(self._root, path) if path else self._root

    def _real_path(self, path: str) -> PurePath:
        return PurePosixPath(self._client.realpath(self._full(path)))

    def _entry(self, path: str) -> Entry:
        return remote_entry(self._client.stat(self._full(path)), with_inode=self._with_inodes)

    def _attributes(self, path: str) -> Attributes:
        status = self._client.stat(self._full(path), with_xattrs=self._preserve.xattrs)
        return remote_attributes(status, self._preserve)
