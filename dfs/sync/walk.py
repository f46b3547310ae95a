"""Local and remote tree walks for `put -r` and `get -r`.

A walk holds one listing per level in memory, never the whole tree. Symbolic links are not followed: `put` does not read
through them, and `get` does not write through them.
"""

import contextlib
import os
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.attributes import as_copy
from dfs.client.local_files import make_local_directory
from dfs.client.local_names import LocalNames, name_error
from dfs.client.unpacking import UnpackItem
from dfs.errors import AlreadyExists, LocalError, NotADirectory, NotFound
from dfs.net.messages import LocateManyReply
from dfs.net.parts import Kind
from dfs.rules.partial_names import is_unfinished
from dfs.rules.upload_names import UPLOADS
from dfs.sync.patterns import Rules
from dfs.sync.plan import child_path
from dfs.sync.transfer import Transfer
from dfs.system.directories import entry_status, file_mode, is_directory, is_link


class LocalEntry(NamedTuple):
    """A local file or directory to upload."""

    source: Path
    target: str
    status: os.stat_result
    is_empty: bool = False  # a directory without entries to upload


def _is_left_out(path: str, rules: Rules, *, is_directory: bool) -> bool:
    if is_unfinished(path.rpartition("/")[2], is_directory=is_directory):
        return True
    return bool(rules) and rules.excludes(path, is_directory=is_directory)


def _is_not_downloaded(root: str, path: str, rules: Rules, *, is_directory: bool) -> bool:
    """Return whether `get -r` omits an entry. A copy of the whole cluster has the parts that S3 has acknowledged."""
    if root == "/" and path.rpartition("/")[2] == UPLOADS:
        return rules.excludes(path, is_directory=is_directory)
    return _is_left_out(path, rules, is_directory=is_directory)


def local_sizes(root: Path, rules: Rules) -> Iterator[int]:
    """Yield the sizes of the regular files under `root` that pass the filters, ignoring unreadable entries."""
    stack = [(root, "")]
    while stack:
        directory, relative = stack.pop()
        with contextlib.suppress(OSError), os.scandir(directory) as entries:  # the upload's own walk reports the error
            for entry in entries:
                path = child_path(relative, paths.from_local(entry.name))
                if _is_left_out(path, rules, is_directory=is_directory(entry)):
                    continue
                if is_directory(entry):
                    stack.append((directory / entry.name, path))
                elif entry.is_file(follow_symlinks=False):
                    yield entry.stat(follow_symlinks=False).st_size


def remote_sizes(client: DfsClient, root: str, rules: Rules) -> Iterator[int]:
    """Yield the sizes of the regular files under the cluster directory `root` that pass the filters."""
    top, excluded = len(paths.join(root, "")), "/"  # the prefix of the last excluded directory
    for full, status in client.walk(root):
        path = full[top:]
        if path.startswith(excluded):
            continue
        if _is_not_downloaded(root, path, rules, is_directory=status.kind is Kind.DIRECTORY):
            excluded = f"{path}/"
        elif status.kind is Kind.FILE and not status.link:
            yield status.size


def local_entries(transfer: Transfer, root: Path, target: str, rules: Rules) -> Iterator[LocalEntry]:
    """Yield the files and directories under `root` that pass the filters, by name and each before its contents.

    A directory other than `root` is yielded before its entries are examined, and again afterwards if it is empty.
    """
    stack = [(root, target)]
    top = len(paths.join(target, ""))
    while stack:
        directory, remote = stack.pop()
        try:
            with os.scandir(directory) as scan:
                entries = sorted(scan, key=lambda entry: entry.name)
            own_status = directory.stat()
        except OSError as error:
            transfer.failed(str(directory), error)
            if directory != root:
                transfer.tally.mark_uncertain(paths.parent(remote))
            continue
        transfer.tally.add(directories=1)
        if directory != root:
            yield LocalEntry(directory, remote, own_status)
        below: list[tuple[Path, str]] = []
        has_files = False
        for entry in entries:
            path, child = directory / entry.name, paths.join(remote, paths.from_local(entry.name))
            if _is_left_out(child[top:], rules, is_directory=is_directory(entry)):
                continue
            if is_directory(entry):
                below.append((path, child))
            elif entry.is_file(follow_symlinks=False):
                has_files = True
                try:
                    status = entry_status(entry)
                except OSError as error:
                    transfer.failed(str(path), error)
                    transfer.tally.mark_uncertain(remote)
                    continue
                with transfer.reporter.working_on(str(path)):
                    yield LocalEntry(path, child, status)
            else:
                hint = "; `dfs sync` stores links" if entry.is_symlink() else ""
                transfer.skipped(f"{entry.path}: {_type_text(entry)} is not stored{hint}")
        if not below and not has_files:
            yield LocalEntry(directory, remote, own_status, is_empty=True)
        stack.extend(reversed(below))


def _type_text(entry: os.DirEntry[str]) -> str:
    if entry.is_symlink() or stat.S_ISLNK(mode := file_mode(entry_status(entry))):
        return "a symbolic link"
    if stat.S_ISFIFO(mode):
        return "a named pipe"
    return "a socket" if stat.S_ISSOCK(mode) else "a device"


def make_root(client: DfsClient, path: str, source_mode: int, *, parents: bool) -> None:
    """Create the remote copy of a directory, unless it exists. `source_mode` is as `local_mode` returns it."""
    try:
        client.make_directory(path, parents=parents, attributes=as_copy(None, source_mode, may_replace=False))
    except AlreadyExists:
        if client.stat(path).kind is not Kind.DIRECTORY:
            raise LocalError(f"cannot create directory {path!r}: it exists and is a file") from None


def remote_pages(
    transfer: Transfer, root: str, mode: int, target: Path, rules: Rules, earlier: Sequence[str] = ()
) -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
    """Yield pages of the files under `root` that pass the filters, creating their directories under `target`.

    `mode` is that of `root`. `earlier` lists the source directories that the same command has downloaded to `target`.
    """
    if not _make_local(transfer, root, mode, target):
        return
    skipped = ""  # prefix, ending in "/", of a directory that is excluded or could not be created locally
    names = _TreeNames(transfer.client, root, target, rules, earlier)
    for page in transfer.client.locate_many(root):
        names.begin(page)
        items: list[UnpackItem] = []
        for file in page.files:
            if skipped and file.path.startswith(skipped):
                continue
            if _is_not_downloaded(root, file.path, rules, is_directory=file.kind is Kind.DIRECTORY):
                skipped = skipped if file.kind is Kind.FILE else f"{file.path}/"
                continue
            path = paths.join(root, file.path)
            if reason := names.problem(file.path):
                transfer.failed(path, name_error(path, reason))
                skipped = f"{file.path}/"
                continue
            local = target / paths.to_local(file.path)
            if file.kind is Kind.FILE:
                items.append(UnpackItem(file, path, local))
            elif not _make_local(transfer, path, file.mode, local):
                skipped = f"{file.path}/"
        with transfer.reporter.working_on(items[0].path if items else root):
            yield page, items


class _TreeNames:
    """Applies the rule for local names to the pages of a tree. It needs all names of a directory at once."""

    def __init__(self, client: DfsClient, root: str, target: Path, rules: Rules, earlier: Sequence[str]) -> None:
        self._client, self._root, self._rules, self._earlier = client, root, rules, earlier
        self._local = LocalNames(target)
        self._unchecked: dict[str, set[str]] = {}  # the names on this page, by directory
        self._reasons: dict[str, dict[str, str]] = {}  # by directory and name; "" if it can be stored
        self._open: set[str] = set()  # the directories that may continue on the next page

    def begin(self, page: LocateManyReply) -> None:
        self._reasons = {directory: found for directory, found in self._reasons.items() if directory in self._open}
        parts = page.files[-1].path.split("/") if page.has_more and page.files else []
        self._open = {"/".join(parts[:count]) for count in range(len(parts))}
        self._unchecked = {}
        for file in page.files:
            if not (self._rules and self._rules.excludes(file.path, is_directory=file.kind is Kind.DIRECTORY)):
                directory, _, name = file.path.rpartition("/")
                self._unchecked.setdefault(directory, set()).add(name)

    def problem(self, path: str) -> str:
        """Return why an entry of the current page cannot be stored, or ""."""
        directory, _, name = path.rpartition("/")
        known = self._reasons.setdefault(directory, {})
        if name not in known:
            names = self._unchecked[directory]
            if directory in self._open and not known:
                names |= self._list(self._root, directory)
            taken = {other for other, reason in known.items() if not reason}
            taken.update(*(self._list(tree, directory) for tree in self._earlier))
            names -= known.keys()
            known |= dict.fromkeys(names, "") | self._local.refused(directory, names, taken)
        return known[name]

    def _list(self, root: str, directory: str) -> set[str]:
        with contextlib.suppress(NotFound, NotADirectory):
            return {
                entry.path
                for entry in self._client.list(paths.join(root, directory) if directory else root)
                if not self._rules.excludes(
                    child_path(directory, entry.path), is_directory=entry.kind is Kind.DIRECTORY
                )
            }
        return set()


def _make_local(transfer: Transfer, path: str, mode: int, target: Path) -> bool:
    try:
        if is_link(target):
            raise LocalError(f"{str(target)!r} is a symbolic link; refusing to write through it")
        make_local_directory(target, mode)
    except (OSError, LocalError) as error:
        transfer.failed(path, error)
        return False
    transfer.tally.add(directories=1)
    return True
