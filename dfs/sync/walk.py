"""Local and remote tree walks for `put -r` and `get -r`.

A walk holds one listing per level in memory, never the whole tree. Symbolic links are not followed: `put` does not read
through them, and `get` does not write through them.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs import paths
from dfs.client import DfsClient
from dfs.client.unpacking import UnpackItem
from dfs.errors import AlreadyExists, LocalError
from dfs.net.messages import LocateManyReply
from dfs.net.parts import Kind
from dfs.sync.patterns import Rules
from dfs.sync.transfer import Transfer


class LocalEntry(NamedTuple):
    """A local file to upload, or an empty local directory. Other directories are created with their files."""

    source: Path
    target: str
    status: os.stat_result | None  # None: a directory


def local_size(root: Path) -> int:
    """Return the total size of the regular files under `root`, ignoring unreadable entries."""
    total = 0
    stack = [str(root)]
    while stack:
        try:
            with os.scandir(stack.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        stack.append(entry.path)
                    elif entry.is_file(follow_symlinks=False):
                        total += entry.stat(follow_symlinks=False).st_size
        except OSError:
            continue  # the upload's own walk reports the error
    return total


def local_entries(transfer: Transfer, root: Path, target: str, rules: Rules) -> Iterator[LocalEntry]:
    """Yield the files and empty directories under `root` that pass the filters, sorted by name.

    Committing a file creates its parent directories, so a tree needs only one request per file.
    """
    stack = [(root, target)]
    top = len(paths.join(target, ""))
    while stack:
        directory, remote = stack.pop()
        try:
            with os.scandir(directory) as scan:
                entries = sorted(scan, key=lambda entry: entry.name)
        except OSError as error:
            transfer.failed(str(directory), error)
            if directory != root:
                transfer.tally.mark_uncertain(paths.parent(remote))
            continue
        transfer.tally.add(directories=1)
        below: list[tuple[Path, str]] = []
        has_files = False
        for entry in entries:
            path, child = Path(entry.path), paths.join(remote, paths.from_local(entry.name))
            if rules and rules.excludes(child[top:], is_directory=entry.is_dir(follow_symlinks=False)):
                continue
            if entry.is_dir(follow_symlinks=False):
                below.append((path, child))
            elif entry.is_file(follow_symlinks=False):
                has_files = True
                try:
                    status = entry.stat(follow_symlinks=False)
                except OSError as error:
                    transfer.failed(entry.path, error)
                    transfer.tally.mark_uncertain(remote)
                    continue
                yield LocalEntry(path, child, status)
            else:
                hint = "; `dfs sync` stores links" if entry.is_symlink() else ""
                transfer.skipped(f"{entry.path}: {_type_text(entry)} is not stored{hint}")
        if not below and not has_files:
            yield LocalEntry(directory, remote, None)
        stack.extend(reversed(below))


def _type_text(entry: os.DirEntry[str]) -> str:
    if entry.is_symlink():
        return "a symbolic link"
    mode = entry.stat(follow_symlinks=False).st_mode
    if stat.S_ISFIFO(mode):
        return "a named pipe"
    return "a socket" if stat.S_ISSOCK(mode) else "a device"


def make_root(client: DfsClient, path: str, *, parents: bool) -> None:
    """Create the remote root of a tree, unless it already exists as a directory."""
    try:
        client.make_directory(path, parents=parents)
    except AlreadyExists:
        if client.stat(path).kind is not Kind.DIRECTORY:
            raise LocalError(f"cannot create directory {path!r}: it exists and is a file") from None


def remote_pages(
    transfer: Transfer, root: str, target: Path, rules: Rules
) -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
    """Yield pages of the files under `root` that pass the filters, creating their directories under `target`."""
    if not _make_local(transfer, root, target):
        return
    skipped = ""  # prefix, ending in "/", of a directory that is excluded or could not be created locally
    for page in transfer.client.locate_many(root):
        items: list[UnpackItem] = []
        for file in page.files:
            if skipped and file.path.startswith(skipped):
                continue
            if rules and rules.excludes(file.path, is_directory=file.kind is Kind.DIRECTORY):
                skipped = skipped if file.kind is Kind.FILE else f"{file.path}/"
                continue
            path = paths.join(root, file.path)
            try:
                parent, _, name = file.path.rpartition("/")
                local = local_child(target / paths.to_local(parent), name)
            except LocalError as error:
                transfer.failed(path, error)
                skipped = f"{file.path}/"
                continue
            if file.kind is Kind.FILE:
                items.append(UnpackItem(file, path, local))
            elif not _make_local(transfer, path, local):
                skipped = f"{file.path}/"
        yield page, items


def local_child(directory: Path, name: str) -> Path:
    """Return the local path of the cluster name `name` in `directory`; raise `LocalError` if it would escape."""
    if name in ("", ".", "..") or "/" in name or "\0" in name or os.sep in name:
        raise LocalError(f"skipped the name {name!r}: it would escape the target directory")
    return directory / paths.to_local(name)


def _make_local(transfer: Transfer, path: str, target: Path) -> bool:
    try:
        if target.is_symlink():
            raise LocalError(f"{str(target)!r} is a symbolic link; refusing to write through it")
        target.mkdir(exist_ok=True)
    except (OSError, LocalError) as error:
        transfer.failed(path, error)
        return False
    transfer.tally.add(directories=1)
    return True
