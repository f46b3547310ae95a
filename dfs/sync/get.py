"""Download files and directory trees as `dfs get` does."""

import os
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dfs import paths
from dfs.client.batch_reads import located_pages
from dfs.client.calls.attributes import set_local
from dfs.client.local_files import drop_special_link, is_special, open_special
from dfs.client.unpacking import UnpackEvents, UnpackItem, is_packable
from dfs.errors import AlreadyExists, DfsError, LocalError, NameCollision, TargetExists
from dfs.net.messages import LocateManyReply
from dfs.sync.patterns import Rules
from dfs.sync.remote_tree import leads_to_directory
from dfs.sync.transfer import Transfer
from dfs.sync.walk import remote_pages
from dfs.system import presence
from dfs.system.descriptors import remove
from dfs.system.directories import make_link


@dataclass(frozen=True, slots=True)
class Downloader:
    """The state and options of one `get` invocation."""

    transfer: Transfer
    check_target: Callable[[Path], None]  # raises `LocalError` if the target of a symbolic link must not be written
    force: bool
    preserve: bool
    skips_existing: bool

    def get_tree(self, root: str, mode: int, local: Path, rules: Rules, earlier: Sequence[str] = ()) -> None:
        """Download a directory that has `mode`; `earlier` lists those already downloaded to the same `local`."""
        pages = (
            (page, list(self._small_files(items, earlier)))
            for page, items in remote_pages(self.transfer, root, mode, local, rules, earlier)
        )
        events = UnpackEvents(self._fetched, self._failed, self._get_individually)
        self.transfer.client.get_many(pages, events, overwrite=self.force)

    def get_files(self, files: Mapping[str, tuple[int, Path]]) -> None:
        """Download files, given with their sizes and new local paths. Small files are read in batches."""
        events = UnpackEvents(self._fetched, self._failed, self._get_individually)
        self.transfer.client.get_many(self._located(files), events, overwrite=self.force)

    def _located(self, files: Mapping[str, tuple[int, Path]]) -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
        for named, page in located_pages(self.transfer.client._locate_files, files):
            packed = {file.path: file for file in page.files if is_packable(file)}
            for path in named:
                if path not in packed:
                    self.transfer.do(path, partial(self.get_file, files[path][0], path, files[path][1]))
            yield page, [UnpackItem(file, path, files[path][1]) for path, file in packed.items()]

    def _small_files(self, items: list[UnpackItem], earlier: Sequence[str]) -> Iterator[UnpackItem]:
        """Yield the files that can be read together, and queue or skip the others."""
        for item in items:
            exists = (self.skips_existing or self.force) and os.path.lexists(item.target)
            if exists and self.skips_existing:
                self.transfer.skipped()
                self.transfer.skip_ahead(item.file.size)
            elif self.force and (first := self._earlier_source(item.file.path, earlier)):
                self.transfer.failed(item.path, NameCollision(first, item.path, str(item.target)))
            elif item.file.mode and stat.S_IFMT(item.file.mode) not in (stat.S_IFREG, stat.S_IFLNK):
                self.transfer.skipped(f"{item.path}: skipped: pipes, sockets and devices are not downloaded")
            elif item.file.link:
                self.transfer.do(item.path, partial(self._make_link, item.path, item.file.link, item.target))
            elif exists or not is_packable(item.file):  # an existing target needs per-file checks
                self._get_individually(item)
            else:
                yield item

    def _earlier_source(self, path: str, earlier: Sequence[str]) -> str | None:
        """Return the file in an earlier source directory that has the same local target, if any."""
        return next(filter(self.transfer.client.exists, (paths.join(tree, path) for tree in earlier)), None)

    def _get_individually(self, item: UnpackItem) -> None:
        self.transfer.do(item.path, partial(self._get_into_tree, item.file.size, item.path, item.target))

    def _fetched(self, item: UnpackItem) -> None:
        self.transfer.completed(str(item.target), item.file.size)
        self.transfer.advance(item.file.size)
        try:
            if self.preserve:
                set_local(item.target, item.file)
        except OSError as error:  # the file was removed, or timestamps are unsupported: fail only this file
            self.transfer.failed(item.path, error)

    def _failed(self, item: UnpackItem, error: DfsError) -> None:
        is_taken = isinstance(error, AlreadyExists) and not self.force
        self.transfer.failed(item.path, _exists(item.target) if is_taken else error)

    def _make_link(self, path: str, link: bytes, local: Path) -> None:
        """Recreate a symbolic link locally with the same target."""
        if os.path.lexists(local):
            if not self.force:
                raise _exists(local)
            if is_special(local) and not presence.is_symlink(local):
                raise LocalError(f"{str(local)!r} is a device, FIFO or socket; a symbolic link does not replace it")
            remove(local)
        make_link(local, link, partial(leads_to_directory, self.transfer.client, path))
        self.transfer.completed(str(local), 0)

    def _get_into_tree(self, size: int, path: str, local: Path) -> None:
        """Download one file of a tree; an existing symbolic link at `local` is replaced, never followed."""
        if not presence.is_symlink(local):
            self.get_file(size, path, local)
        elif self.force:
            drop_special_link(local)
            self._fetch(size, path, local)
        else:
            raise _exists(local)

    def get_file(self, size: int, path: str, local: Path) -> None:
        if self.skips_existing and os.path.lexists(local):
            self.transfer.skipped()
            self.transfer.skip_ahead(size)
            return
        if presence.is_dir(local):
            raise LocalError(f"the local target {str(local)!r} is a directory; cannot replace it with a file")
        if is_special(local):
            with open_special(local) as stream:
                self.transfer.client.get(path, stream, progress=self.transfer.advance)
            self.transfer.completed(str(local), size)
            return
        if presence.is_symlink(local) and self.force:
            self.check_target(local)
            local = Path(os.path.realpath(local))  # an explicitly named link is kept, and its target is replaced
        if os.path.lexists(local) and not self.force:
            raise _exists(local)
        self._fetch(size, path, local)

    def _fetch(self, size: int, path: str, local: Path) -> None:
        try:
            status = self.transfer.get(path, size, local, overwrite=self.force, preserve=self.preserve)
        except AlreadyExists as error:
            if self.force:
                raise
            raise _exists(local) from error
        self.transfer.completed(str(local), status.size)


def _exists(local: Path) -> TargetExists:
    return TargetExists(f"the local file {str(local)!r}")
