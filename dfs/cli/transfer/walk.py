"""The walks over local and remote trees for `put -r` and `get -r`.

A tree is never held in memory: each walk keeps one listing per level. Symbolic links are not followed, neither read
from (put) nor written through (get).
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs import paths
from dfs.cli.exit_codes import LocalError
from dfs.cli.transfer.runner import Run
from dfs.client import DfsClient
from dfs.client.unpacking import UnpackItem
from dfs.errors import AlreadyExists
from dfs.net.messages import LocateManyReply
from dfs.net.parts import Kind
from dfs.sync.patterns import Rules


class LocalEntry(NamedTuple):
    """A file to store, or a directory that no file brings about."""

    source: Path
    target: str
    facts: os.stat_result | None  # None: a directory


def local_size(root: Path) -> int:
    """Return the bytes of all regular files below; what cannot be read counts nothing."""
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
            continue  # the walk that stores will meet it again and report it
    return total


def local_entries(run: Run, root: Path, target: str, rules: Rules) -> Iterator[LocalEntry]:
    """Yield what is below a local directory and takes part, sorted by name; directories only when they are empty.

    A file's commit makes the directories above it, so that a tree costs one call per file.
    """
    stack = [(root, target)]
    top = len(paths.join(target, ""))
    while stack:
        directory, remote = stack.pop()
        try:
            with os.scandir(directory) as scan:
                entries = sorted(scan, key=lambda entry: entry.name)
        except OSError as error:
            run.failed(str(directory), error)
            if directory != root:
                run.tally.doubt(paths.parent(remote))
            continue
        run.tally.add(directories=1)
        below: list[tuple[Path, str]] = []
        has_files = False
        for entry in entries:
            path, child = Path(entry.path), paths.join(remote, entry.name)
            if rules and rules.excludes(child[top:], is_directory=entry.is_dir(follow_symlinks=False)):
                continue
            if entry.is_dir(follow_symlinks=False):
                below.append((path, child))
            elif entry.is_file(follow_symlinks=False):
                has_files = True
                try:
                    facts = entry.stat(follow_symlinks=False)
                except OSError as error:
                    run.failed(entry.path, error)
                    run.tally.doubt(remote)
                    continue
                yield LocalEntry(path, child, facts)
            else:
                run.tally.add(skipped=1)
                way = "; `dfs sync` stores links" if entry.is_symlink() else ""
                run.skip(f"{entry.path}: {_what(entry)} is not stored{way}")
        if not below and not has_files:
            yield LocalEntry(directory, remote, None)
        stack.extend(reversed(below))


def _what(entry: os.DirEntry[str]) -> str:
    if entry.is_symlink():
        return "a symbolic link"
    mode = entry.stat(follow_symlinks=False).st_mode
    if stat.S_ISFIFO(mode):
        return "a named pipe"
    return "a socket" if stat.S_ISSOCK(mode) else "a device"


def make_root(client: DfsClient, path: str, *, parents: bool) -> None:
    """Make the remote root of a tree; an existing directory is fine."""
    try:
        client.make_directory(path, parents=parents)
    except AlreadyExists:
        if client.stat(path).kind is not Kind.DIRECTORY:
            raise LocalError(f"{path!r} exists and is a file; a directory cannot go there") from None


def remote_pages(run: Run, root: str, target: Path, rules: Rules) -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
    """Yield the files below a remote directory that take part, page by page; make its directories under `target` on the
    way."""
    if not _make_local(run, root, target):
        return
    skipped = ""  # a directory, with "/", that takes no part or could not be made here: nothing below it is fetched
    for page in run.cli.client.locate_many(root):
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
                local = local_child(target / parent, name)
            except LocalError as error:
                run.failed(path, error)
                skipped = f"{file.path}/"
                continue
            if file.kind is Kind.FILE:
                items.append(UnpackItem(file, path, local))
            elif not _make_local(run, path, local):
                skipped = f"{file.path}/"
        yield page, items


def local_child(directory: Path, name: str) -> Path:
    """Return the local path of a remote name, directly in `directory`; raise `LocalError` when there is none."""
    if name in ("", ".", "..") or "/" in name or "\0" in name or os.sep in name:
        raise LocalError(f"the name {name!r} would leave the target directory; it is not fetched")
    return directory / name


def _make_local(run: Run, path: str, target: Path) -> bool:
    try:
        if target.is_symlink():
            raise LocalError(f"{str(target)!r} is a symbolic link; nothing is written through it")
        target.mkdir(exist_ok=True)
    except (OSError, LocalError) as error:
        run.failed(path, error)
        return False
    run.tally.add(directories=1)
    return True
