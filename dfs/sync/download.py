"""The operations of a sync whose target is a local directory."""

import contextlib
import os
import stat
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.client.calls.attributes import set_local
from dfs.client.local_files import make_local_directory
from dfs.client.unpacking import UnpackEvents, UnpackItem, is_packable
from dfs.errors import DfsError, InvalidArgument, InvalidName, NotADirectory, NotFound
from dfs.net.messages import LocateManyReply
from dfs.net.parts import FileStatus, Kind
from dfs.rules.formatting import count_text
from dfs.rules.inheritance import is_private
from dfs.rules.partial_names import is_partial_file, partial_file_name
from dfs.rules.upload_names import UPLOADS
from dfs.sync.attributes import Update
from dfs.sync.backup_directory import BackupDirectory
from dfs.sync.direction import Direction, RunOptions
from dfs.sync.local_tree import WritableDirectories, set_local_attributes
from dfs.sync.omissions import versions_note
from dfs.sync.plan import Action, Entry, PlanOptions, Step, Type, child_path, compared_ms, plan_tree
from dfs.sync.remote_tree import DirectoryModes, leads_to_directory
from dfs.sync.source_cluster import SourceCluster
from dfs.sync.transfer import Transfer
from dfs.sync.xattrs import set_local_xattrs
from dfs.system import descriptors, presence
from dfs.system.directories import is_link, make_link, make_special, remove_if_present
from dfs.system.file_names import folded

BULK_FILES_MIN: Final = 100  # fewer small files are downloaded one by one instead of locating the whole tree


class Download(Direction):
    """A sync from the cluster to a local directory."""

    def __init__(
        self, transfer: Transfer, local: Path, remote: str, plan_options: PlanOptions, options: RunOptions
    ) -> None:
        super().__init__(transfer, local, remote, plan_options, options)
        self._writable = WritableDirectories()
        self._mode_of = DirectoryModes(self.client, may_walk=not plan_options.rules)
        self._backup = BackupDirectory(options.backup_directory, local) if options.backup_directory else None
        self._backup_path = self._backup.path_in_target if self._backup else None
        self._source: SourceCluster | None = None  # only with --delete

    def execute(self) -> None:
        with self._writable:
            super().execute()
        may_note = self.transfer.tally.file_count and not self.options.is_quiet
        if may_note and (note := versions_note(self.client, self.remote)):
            self.transfer.reporter.note(note)

    def copy_content(self) -> None:
        root = self.client.stat(self.remote)
        if root.kind is not Kind.DIRECTORY:
            raise NotADirectory(f"{self.remote!r} is a file; use `dfs get -f`")
        if self._backup_path and (found := self._in_source(self._backup_path)):
            raise InvalidArgument(f"the source also has {found!r}; choose another --backup-dir")
        if self.plan_options.deletes:
            self._source = SourceCluster(self.client, self.local)
            if not self._source.is_same:
                self._check_source(is_foreign=self._source.is_foreign, is_empty=not self._has_files(root))
        if not self.options.is_dry:
            make_local_directory(self.local, root.mode, parents=True)
            if self.options.preserve.modes and is_private(root.mode):  # an existing target must not wait for its mode
                with contextlib.suppress(OSError):  # the attribute pass reports it
                    self.local.chmod(stat.S_IMODE(self.local.stat().st_mode) & (root.mode | ~0o077))
        small = self.run_plan(self.list_remote, self.list_local, self.protection)
        first = list(islice(small, BULK_FILES_MIN))
        if len(first) < BULK_FILES_MIN:
            for step in first:
                self.submit(step.path, step.entry.size)
            return
        events = UnpackEvents(self._downloaded, self._failed, lambda item: self.submit(item.file.path, item.file.size))
        self.client.get_many(self._pages(chain(first, small)), events, overwrite=True)

    def _has_files(self, root: FileStatus) -> bool:
        """The totals of a status include old versions and unfinished transfers, so look for a file."""
        entries = self.client.walk(self.remote) if root.file_count else ()
        files = (path.split("/") for path, status in entries if status.kind is Kind.FILE)
        return any(UPLOADS not in names and not is_partial_file(names[-1]) for names in files)

    def _in_source(self, path: str) -> str | None:
        """Return the path of a source entry that would be stored at the local `path`, if any."""
        if self.client.exists(self.remote_path(path)):
            return path
        found = [""]
        for wanted in path.split("/"):
            parents, found = found, []
            for parent in parents:
                with contextlib.suppress(NotFound, NotADirectory):
                    listed = (entry.path for entry in self.client.list(self.remote_path(parent)))
                    similar = [name for name in listed if folded(name) == folded(wanted)]
                    twins = self.names.local.refused(parent, similar, taken=[wanted])
                    found += [child_path(parent, name) for name in similar if name == wanted or name in twins]
        return min(found, default=None)

    def _is_backup_directory(self, path: str) -> bool:
        if self._backup_path is None or folded(path) != folded(self._backup_path):
            return False
        with contextlib.suppress(OSError):  # a disk may list the name in another case
            return self.local_path(path).samefile(self.local_path(self._backup_path))
        return path == self._backup_path

    def _check_source(self, *, is_foreign: bool, is_empty: bool) -> None:
        """Refuse to delete or replace any file for a source that looks like a cluster that has lost its data."""
        if self.plan_options.is_forced or not (is_foreign or is_empty) or not presence.is_dir(self.local):
            return
        plan_options = self.plan_options._replace(is_forced=True)
        steps = plan_tree(
            self.list_remote, self.list_local, plan_options, self.protection, None, self.names.for_download
        )
        count = sum(self.removed_file_count(step) + (step.action in (Action.REPLACE, Action.COMPARE)) for step in steps)
        if count:
            problem = "the target is a copy of another cluster" if is_foreign else "the source contains no files"
            raise InvalidArgument(
                f"{problem}; this sync would delete or replace {count_text(count, 'file')} in {str(self.local)!r};"
                " if the cluster has lost its data, restore it first; otherwise add --force to allow this"
            )

    def begin_changes(self) -> None:
        if self._source is not None:  # a job that always has --force would never read a new record
            self._source.record(creates=not self.plan_options.is_forced, prefers_parent=self.options.preserve.xattrs)
        if self._backup is not None and self._backup_path:  # the plan must see it, or would remove it with its parent
            self.prepare_parent(self._backup_path)
            self._backup.create()

    def back_up(self, path: str) -> None:
        if self._backup is not None:
            self._backup.keep(Path(paths.to_local(path)))

    def copy_attributes(self) -> None:
        self._writable.restore()
        for task in self.attribute_updates(is_upload=False):
            with self.transfer.catch():  # in order: a directory's new mode may deny access to its contents
                task()

    def check_omissions(self, path: str) -> None:
        self.omissions.add_remote(path)

    def protection(self, path: str, kind: Type) -> str:
        """Refuse to remove local entries that cannot be uploaded, because the cluster has no copy of them."""
        if self._is_backup_directory(path):
            return "it is the backup directory"
        if not self.plan_options.transfers(kind):
            return f"it is a {kind.value}, which an upload skips"
        if not self._is_valid_name(path):
            return "the cluster cannot store its name"
        access = {Type.FILE: os.R_OK, Type.DIRECTORY: os.R_OK | os.X_OK}.get(kind)
        if (
            access is not None
            and not os.access(self.local_path(path), access)
            and os.path.lexists(self.local_path(path))
        ):
            return "it is not readable, so an upload cannot copy it"
        return super().protection(path, kind)

    def _is_valid_name(self, path: str) -> bool:
        try:
            return paths.split(self.remote_path(path))[-1] != paths.SNAPSHOTS
        except InvalidName:
            return False

    def _pages(self, steps: Iterator[Step]) -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
        """Yield each page of chunk locations from the leader, with the small files to download from that page.

        `steps`, the files to download, and the pages are both sorted by path, so they are merged in one pass.
        """
        step = next(steps, None)
        for page in self.client.locate_many(self.remote):
            items = []
            for file in page.files:
                while step is not None and step.path.split("/") < file.path.split("/"):
                    self.submit(step.path, step.entry.size)  # removed or created since the page was read
                    step = next(steps, None)
                if step is None:
                    break
                if step.path == file.path:
                    if is_packable(file) and not file.link:  # with -L, the page describes the link itself
                        items.append(UnpackItem(file, self.remote_path(file.path), self.local_path(file.path)))
                    else:
                        self.submit(step.path, step.entry.size)
                    step = next(steps, None)
            yield page, items
            if step is None:
                return
        for remaining in chain(() if step is None else (step,), steps):
            self.submit(remaining.path, remaining.entry.size)

    def _downloaded(self, item: UnpackItem) -> None:
        try:
            set_local(item.target, item.file)
        except OSError as error:  # removed concurrently, or the file system does not store times
            self.transfer.failed(item.path, error)
        self.created(item.file.path, item.file.size)
        self.transfer.advance(item.file.size)

    def _failed(self, item: UnpackItem, error: DfsError) -> None:
        self.transfer.failed(item.path, error)

    def send(self, path: str, size: int) -> int:
        source, target = self.remote_path(path), self.local_path(path)
        return self.transfer.get(source, size, target, overwrite=True, preserve=True).size

    def rename(self, step: Step) -> None:
        self.prepare_parent(step.path)
        target = self.local_path(step.path)
        target.with_name(paths.to_local(step.old_name)).rename(target)

    def link(self, step: Step) -> None:
        target = self.local_path(step.path)
        if step.action is Action.REPLACE and is_link(target):  # a file that has replaced the link is not removed
            target.unlink()
        is_for_directory = partial(leads_to_directory, self.client, self.remote_path(step.path))
        make_link(target, paths.encode_name(step.entry.link), is_for_directory)
        self.created(step.path)

    def hard_link(self, primary: str, step: Step) -> None:
        target = self.local_path(step.path)
        name = partial_file_name(f"{paths.basename(step.path)}.link")  # a later sync removes a leftover
        temporary = target.with_name(paths.to_local(name))
        remove_if_present(temporary)
        os.link(self.local_path(primary), temporary, follow_symlinks=False)
        try:
            descriptors.replace(temporary, target)
        finally:
            remove_if_present(temporary)  # rename(2) does nothing if both names are already the same file

    def link_count(self, path: str) -> int:
        return self.local_path(path).lstat().st_nlink

    def file_count(self, directory: str) -> int:
        return sum(
            self.file_count(child_path(directory, name)) if entry.type is Type.DIRECTORY else 1
            for name, entry in self.list_local(directory).items()
        )

    def make_special(self, step: Step) -> None:
        target, mode = self.local_path(step.path), stat.S_IMODE(self.client.stat(self.remote_path(step.path)).mode)
        try:
            make_special(target, mode | (stat.S_IFIFO if step.entry.type is Type.PIPE else stat.S_IFSOCK))
        except PermissionError:
            if step.entry.type is Type.PIPE or not os.access(target.parent, os.W_OK):
                raise
            self.transfer.skipped(f"{step.path}: skipped: this system cannot create a socket file")
            return
        self.created(step.path)

    def make(self, step: Step) -> None:
        make_local_directory(self.local_path(step.path), self._mode_of(self.remote_path(step.path)))

    def prepare_parent(self, path: str) -> None:
        self._writable.add(self.local_path(path).parent)

    def remove(self, path: str, old: Entry, *, is_part: bool) -> None:  # noqa: ARG002 - there is no local trash
        if old.type is Type.DIRECTORY:
            self._writable.remove_tree(self.local_path(path))
        else:
            descriptors.remove(self.local_path(path))

    def set_time(self, step: Step) -> None:
        time_ns = self.client.stat(self.remote_path(step.path)).mtime_ns
        if compared_ms(time_ns // 1_000_000) != step.entry.time_ms:  # changed since it was compared
            time_ns = step.entry.time_ms * 1_000_000
        os.utime(self.local_path(step.path), ns=(time_ns, time_ns))

    def set_attributes(self, update: Update) -> None:
        set_local_attributes(self.local_entry(update.path), update.changes)

    def set_xattrs(self, update: Update) -> None:
        set_local_xattrs(self.local_entry(update.path), update.xattrs)
