"""Execute an upload or download of `dfs sync` in three passes: copy content, create hard links, set attributes."""

from __future__ import annotations

import abc
import contextlib
import os
import stat
from collections.abc import Callable, Generator, Iterator, Mapping
from functools import cached_property, partial
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.cli import output
from dfs.cli.exit_codes import EXIT_NOT_FOUND, LocalError, is_fatal
from dfs.cli.transfer.runner import Run, Workers
from dfs.cli.transfer.walk import local_child, make_root
from dfs.client.calls.attributes import attributes_of, creator, set_local
from dfs.client.local_files import settle
from dfs.client.packs import PackEvents, PackItem
from dfs.client.unpacking import UnpackEvents, UnpackItem, is_packable
from dfs.errors import AlreadyExists, DfsError, InvalidName, LimitExceeded, NotADirectory, NotFound, Unsupported
from dfs.feature_level import LEVEL_INODES
from dfs.net.messages import KeyRights, LocateManyReply
from dfs.net.parts import TIME_MS_MIN, Kind, NewAttributes, split_time
from dfs.small_data import PACKED_FILE_SIZE_MAX
from dfs.sync.attributes import Attributes, ListAttributes, Preserve, Update, plan_attributes
from dfs.sync.hard_links import HardLinks
from dfs.sync.large_files import download_large, has_same_content, set_remote_time, upload_large
from dfs.sync.local_tree import (
    LocalTree,
    WritableDirectories,
    list_local_attributes,
    list_with_inodes,
    local_attributes,
    set_local_attributes,
    time_ms,
)
from dfs.sync.plan import (
    EMPTY_LISTING,
    EPOCH_MS,
    Action,
    Entry,
    Listing,
    PlanOptions,
    Protection,
    Step,
    Type,
    compared_ms,
    part_name,
    plan_tree,
)
from dfs.sync.remote_tree import RemoteAttributes, RemoteTree, list_directory, remote_attributes

BULK_FILES_MIN: Final = 100  # fewer small files are downloaded one by one instead of locating the whole tree
_SPECIAL_TYPES: Final = {Type.PIPE: stat.S_IFIFO, Type.SOCKET: stat.S_IFSOCK}
_PUBLIC_DIRECTORY: Final = 0o755
_NO_WRITE_RIGHT: Final = "it differs from the stored file, and the access key lacks the write right"


class RunOptions(NamedTuple):
    """The options of a sync that affect how it runs and what it prints, but not which files it copies or deletes."""

    preserve: Preserve = Preserve()
    is_dry: bool = False
    is_verbose: bool = False
    is_quiet: bool = False
    nested_source: str | None = None  # the source's path within the target, if a mount makes them overlap
    check_roots: Callable[[Listing, Listing], None] | None = None  # see `plan_tree`


class Direction(abc.ABC):
    """Base class for one upload or download of `dfs sync`.

    Small files are transferred in batches while the trees are being compared. Worker threads transfer the other files.
    """

    def __init__(self, run: Run, local: Path, remote: str, plan_options: PlanOptions, options: RunOptions) -> None:
        self.run = run
        self.client = run.cli.client
        self.local = local
        self.remote = remote
        self.plan_options = plan_options
        self.options = options
        self.list_local: Callable[[str], Listing] = LocalTree(local)
        self.list_remote: Callable[[str], Listing] = RemoteTree(
            partial(self.client.list_directories, remote), self._list_remote_directory
        )
        if plan_options.hard_links:  # the compact listings have no inode numbers
            self.list_local = lambda path: list_with_inodes(self.local_path(path))
            self.list_remote = partial(self._list_remote_directory, may_have_appends=True)
        self._hard_links = HardLinks()
        self._shared: set[str] = set()  # files whose new attributes must not reach their other links in the target
        self._listed: set[str] = set()  # paths that --verbose has printed
        self._unreadable: set[str] = set()  # directories whose listing error has been reported
        self._refused: list[str] = []  # the first attribute change that the target did not permit

    def execute(self) -> None:
        """Copy the content, then create the hard links, then set the attributes. These passes never overlap."""
        self._run_passes(self.copy_content)
        if self._shared:
            self._run_passes(self._copy_shared)
        if self._refused:
            self.run.skip(f"warning: some attributes were not preserved; first error: {self._refused[0]}")

    def _run_passes(self, content_pass: Callable[[], None]) -> None:
        for one_pass in (content_pass, self._make_hard_links, self.copy_attributes):
            with Workers(self.run.failed) as self.run.workers:
                one_pass()
                self.run.workers.finish()

    @cached_property
    def feature_level(self) -> int:
        return self.client.cluster_status().level

    @cached_property
    def time_ms_min(self) -> int:
        """The earliest modification time that the cluster stores."""
        return self.client.stored_time_ns(TIME_MS_MIN * 1_000_000) // 1_000_000

    @cached_property
    def is_append_only(self) -> bool:
        """Whether entries can only be added to the target. Each then gets its attributes when it is created."""
        is_key = not self.plan_options.is_target_local and self.client.access.uses_key
        return is_key and self.client.keys.own().rights & (KeyRights.APPEND | KeyRights.WRITE) == KeyRights.APPEND

    @abc.abstractmethod
    def copy_content(self) -> None:
        """Create, replace and remove files and directories in the target so that it matches the source."""

    @abc.abstractmethod
    def copy_attributes(self) -> None:
        """Copy the modes, owners, groups and times that the command's options select to the target."""

    @abc.abstractmethod
    def send(self, path: str, size: int) -> int:
        """Copy one file individually and return its size. Other hard links of a replaced file keep the old content."""

    @abc.abstractmethod
    def make(self, step: Step) -> None:
        """Create a directory in the target."""

    @abc.abstractmethod
    def link(self, step: Step) -> None:
        """Create or replace a symbolic link."""

    @abc.abstractmethod
    def hard_link(self, primary: str, step: Step) -> None:
        """Make `step.path` in the target a hard link to the path `primary`, replacing an existing file atomically."""

    @abc.abstractmethod
    def link_count(self, path: str) -> int:
        """Return the number of hard links of a file in the target."""

    @abc.abstractmethod
    def make_special(self, step: Step) -> None:
        """Create a named pipe or a socket."""

    @abc.abstractmethod
    def remove(self, path: str, old: Entry, *, is_part: bool) -> None:
        """Remove a file or directory tree from the target. `is_part` marks a leftover of an interrupted transfer."""

    @abc.abstractmethod
    def set_time(self, step: Step) -> None:
        """Copy the modification time of a file to the target."""

    @abc.abstractmethod
    def set_attributes(self, update: Update) -> None:
        """Set the attributes of an entry in the target."""

    def prepare_parent(self, path: str) -> None:  # noqa: B027 - the cluster does not enforce permissions
        """Make the directory that contains a target entry writable."""

    def has_source(self, path: str) -> bool:  # noqa: ARG002 - only a local source can be case-insensitive
        """Return whether `path` exists in the source although not listed there, as on a case-insensitive disk."""
        return False

    def protection(self, path: str, _kind: Type) -> str:
        """Return why a target entry must not be removed or replaced, or ""."""
        return "it is the source directory, seen through a mount" if path == self.options.nested_source else ""

    def remote_path(self, path: str) -> str:
        """Return the cluster path for a path relative to the synchronized directory."""
        return paths.join(self.remote, path) if path else self.remote

    def local_path(self, path: str) -> Path:
        """Return the local path for a path relative to the synchronized directory."""
        return self.local / paths.to_local(path)

    def _list_remote_directory(self, path: str, may_have_appends: bool) -> Listing:
        directory, with_inodes = self.remote_path(path), self.plan_options.hard_links
        return list_directory(self.client, directory, may_have_appends=may_have_appends, with_inodes=with_inodes)

    # --- the content pass

    def run_plan(
        self,
        list_source: Callable[[str], Listing],
        list_target: Callable[[str], Listing],
        protection: Protection | None,
    ) -> Iterator[Step]:
        """Compare the trees and apply each change, except small file copies, which are yielded for batching."""

        def listed(lister: Callable[[str], Listing], path: str) -> Listing | None:
            try:
                return lister(path)
            except (OSError, DfsError) as error:
                if lister is list_target and isinstance(error, FileNotFoundError):
                    return EMPTY_LISTING
                if not path:
                    raise
                self._unreadable.add(path)
                self.run.failed(path, error)
                return None

        listers = partial(listed, list_source), partial(listed, list_target)
        plan_options = self.plan_options._replace(time_ms_min=self.time_ms_min)
        steps = plan_tree(*listers, plan_options, protection, self.options.check_roots)
        failed_prefix = "/"  # a directory that could not be created: a symbolic link out of the tree may have its name
        for step in _additions(steps) if self.is_append_only else steps:
            if step.path.startswith(failed_prefix) or self._hard_links.hold(step):
                continue
            if not (yield from self._start(step)):
                failed_prefix = f"{step.path}/"
        for step in self._hard_links.primaries():
            yield from self._start(step)

    def _start(self, step: Step) -> Generator[Step, None, bool]:
        """Apply or queue the change to one path, or yield it for batching if it copies a small file.

        Return False if removing the old entry or creating the directory failed.
        """
        self.report(step)
        if step.action in (Action.SKIP, Action.KEEP, Action.CONFLICT):
            return True
        if step.action is Action.UNCHANGED:
            self._hard_links.record(step.path, is_replaced=False)
            return True
        if not self.options.is_dry:
            self.prepare_parent(step.path)
        if step.action is Action.COMPARE:
            self.run.do(step.path, partial(self.compare, step))
        elif self.options.is_dry:
            self._hard_links.record(step.path, is_replaced=True)
        elif not self.prepare(step):
            return False
        elif step.action in (Action.ADD, Action.REPLACE):
            if step.entry.type is Type.FILE and step.entry.size <= self.plan_options.part_size:
                yield step
            else:
                self.run.do(step.path, partial(self._create, step))
        return True

    def _create(self, step: Step) -> None:
        if step.entry.type is Type.FILE:
            self._transfer(step.path, step.entry.size)
        elif step.entry.type is Type.LINK:
            self.link(step)
        else:
            self.make_special(step)

    def _transfer(self, path: str, size: int) -> None:
        self.created(path, self.send(path, size))

    def created(self, path: str, size: int = 0) -> None:
        """Count an entry that was created or replaced in the target."""
        self.run.tally.add(files=1, size=size)
        self._hard_links.record(path, is_replaced=True)

    def report(self, step: Step) -> None:
        """Print the action for one path if requested. Count skipped entries, and in a dry run the planned changes."""
        tally, is_file = self.run.tally, step.action in (Action.ADD, Action.REPLACE)
        if step.action is Action.SKIP:
            tally.add(skipped=1)
            if self.options.is_verbose:
                hint = "" if step.entry.type is Type.OTHER else "; -a or -D copies it"
                self.run.skip(f"{step.path}: skipped: it is a {step.entry.type.value}{hint}")
        elif step.action is Action.KEEP:
            tally.add(skipped=1)
            if not self.options.is_quiet:
                self.run.skip(f"{step.path}: not deleted: {step.reason}")
        elif step.action is Action.CONFLICT:
            self.run.failed(step.path, LocalError(f"cannot replace {step.path!r}: {step.reason}"))
        elif step.action is Action.HARD_LINK:
            self._print(step.action.value, step.path, is_directory=False)
            if self.options.is_dry:
                tally.add(files=1, removed=step.old is not None)
        elif is_file or step.action in (Action.MAKE, Action.REMOVE):
            is_directory = Type.DIRECTORY in (step.entry.type, step.old.type if step.old else None)
            self._print(step.action.value, step.path, is_directory=is_directory)
            if self.options.is_dry:
                tally.add(files=is_file, size=step.entry.size, removed=step.old is not None)

    def _print(self, label: str, path: str, *, is_directory: bool) -> None:
        if self.options.is_verbose and path not in self._listed:
            self._listed.add(path)
            output.line(f"{label:7}  {output.display(path or '.')}{'/' * is_directory}")

    def prepare(self, step: Step) -> bool:
        """Remove the old target entry and create a directory, if `step` needs either; return whether that succeeded."""
        if step.action in (Action.REMOVE, Action.EXPIRE) and not self.plan_options.is_target_local:
            self.run.do(step.path, partial(self._remove_and_count, step))
            return True
        with self.run.failures.catch():
            if step.old is not None:
                self._remove_and_count(step)
            if step.action is Action.MAKE:
                self.make(step)
            return True
        return False

    def _remove_and_count(self, step: Step) -> None:
        assert step.old is not None, "the step has an entry to remove"
        if step.action is Action.REMOVE and self.has_source(step.path):
            self.report(
                Step(Action.KEEP, step.path, reason="the source has this name in a different case or Unicode form")
            )
            return
        self.remove(step.path, step.old, is_part=step.action is Action.EXPIRE)
        self.run.tally.add(removed=step.action is not Action.EXPIRE)

    def submit(self, path: str, size: int) -> None:
        """Queue the transfer of one file."""
        self.run.do(path, partial(self._transfer, path, size))

    def compare(self, step: Step) -> None:
        """Compare a source and a target file of equal size; copy the file if they differ, otherwise only its mtime."""
        if not has_same_content(self.client, self.remote_path(step.path), self.local_path(step.path)):
            if self.is_append_only:
                self.report(step._replace(action=Action.CONFLICT, reason=_NO_WRITE_RIGHT))
                return
            self.report(step._replace(action=Action.REPLACE))
            if self.options.is_dry:
                self._hard_links.record(step.path, is_replaced=True)
            else:
                self._transfer(step.path, step.entry.size)
            return
        # A new time must not reach hard links that exist only in the target, so such a file is copied instead.
        sets_time = not step.has_same_time and not self.is_append_only
        is_replaced = sets_time and self.link_count(step.path) > self._hard_links.existing_count(step)
        if sets_time and not self.options.is_dry:
            if is_replaced:
                self.send(step.path, step.entry.size)
            else:
                self.set_time(step)
        self._hard_links.record(step.path, is_replaced=is_replaced)

    # --- the hard link pass

    def _make_hard_links(self) -> None:
        for primary, step in self._hard_links.take_links():
            if self._shared:  # a repeated pass: the name has already been reported and prepared
                step = step._replace(action=Action.UNCHANGED, old=None)  # noqa: PLW2901
            else:
                self.report(step._replace(action=Action.HARD_LINK))
            if not self.options.is_dry:
                self.prepare_parent(step.path)
                if self.prepare(step):
                    self.run.do(step.path, partial(self._link_or_copy, primary, step))

    def _link_or_copy(self, primary: str, step: Step) -> None:
        """Create a hard link. If the target refuses it, copy the data and still report the error."""
        try:
            self.hard_link(primary, step)
        except (OSError, LimitExceeded) as error:
            if step.action is not Action.UNCHANGED and not is_fatal(error):
                self._create(step)
            raise
        self.run.tally.add(files=not self._shared)

    # --- the attribute pass

    def attribute_updates(self, *, is_upload: bool) -> Iterator[Callable[[], None]]:
        """Report the attribute updates and yield a task for each, directories after their contents."""
        if not self.options.preserve.is_enabled:
            return
        try:
            local_root, remote_root = (
                local_attributes(self.local.stat()),
                remote_attributes(self.client.stat(self.remote)),
            )
        except FileNotFoundError:
            if self.options.is_dry:  # the target was not created
                return
            raise
        local = partial(self._list_attributes, lambda path: list_local_attributes(self.local_path(path)))
        remote = partial(self._list_attributes, RemoteAttributes(self.client, self.remote))
        sides = ((local_root, remote_root), local, remote) if is_upload else ((remote_root, local_root), remote, local)
        preserve = self.options.preserve
        preserve = preserve._replace(
            nanoseconds=preserve.times and self.feature_level >= LEVEL_INODES, time_ms_min=self.time_ms_min
        )
        for update in plan_attributes(*sides, preserve, self.plan_options.rules):
            changes, names = update.changes, self._hard_links.names(update.path)
            if (changes.mode, changes.uid, changes.gid) != (None, None, None):  # a time alone is not worth a line
                self._print("attrs", update.path, is_directory=update.is_directory)
            if self.options.is_dry:
                continue
            if update.link_count > len(names) and not self.is_append_only:
                self._shared.add(names[0])
            else:
                yield partial(self._update, update)

    def _copy_shared(self) -> None:
        """Copy again the files whose attributes differ and that have extra hard links in the target.

        Changing the attributes in place would also change those other links, such as a backup made with `cp -al`.
        """

        def copy_again(path: str) -> None:
            self.send(path, 0)
            self._hard_links.record(path, is_replaced=True)

        for path in sorted(self._shared):
            if reason := self.protection(path, Type.FILE):
                self.report(Step(Action.CONFLICT, path, reason=reason))
                continue
            self.prepare_parent(path)
            self.run.do(path, partial(copy_again, path))

    def _list_attributes(self, lister: ListAttributes, path: str) -> Mapping[str, Attributes]:
        try:
            return {} if path in self._unreadable else lister(path)
        except (FileNotFoundError, NotADirectoryError):  # removed or replaced concurrently
            return {}
        except (OSError, DfsError) as error:
            self.run.failed(path, error)
            return {}

    def _update(self, update: Update) -> None:
        try:
            self.set_attributes(update)
        except FileNotFoundError:
            pass  # removed concurrently
        except (PermissionError, Unsupported) as error:
            # A FAT disk, another user's directory, or a cluster that has not finished its upgrade. The data is there.
            if not self._refused:
                self._refused.append(
                    f"{update.path or '.'}: {error if isinstance(error, DfsError) else error.strerror}"
                )


def _additions(steps: Iterator[Step]) -> Iterator[Step]:
    """Adapt a plan to a key without the write right: report changed files instead of uploading them in vain."""
    for step in steps:
        if step.action is Action.REPLACE:
            yield step._replace(action=Action.CONFLICT, reason=_NO_WRITE_RIGHT)
        elif step.action is not Action.EXPIRE:
            yield step


class Upload(Direction):
    """A sync from a local directory to the cluster."""

    def copy_content(self) -> None:
        if not self.local.exists():
            raise LocalError(f"{str(self.local)!r} does not exist", EXIT_NOT_FOUND)
        if not self.local.is_dir():
            raise LocalError(f"{str(self.local)!r} is a file; use `dfs put`", EXIT_NOT_FOUND)
        if self.plan_options.hard_links and self.feature_level < LEVEL_INODES:
            raise Unsupported(
                f"-H requires feature level {LEVEL_INODES}; omit it, or upgrade all nodes and run "
                "`dfs admin finish-upgrade`"
            )
        if not self.options.is_dry:
            with contextlib.suppress(AlreadyExists):  # `make_root` explains that the target is a file
                self._make_early("")
            make_root(self.client, self.remote, parents=True)
        events = PackEvents(self._uploaded, self._failed, lambda item: self.submit(self._relative(item), 0))
        self.client.put_many(
            self._small_files(), events, overwrite=not self.is_append_only, parents=True, keeps_time=True
        )

    def copy_attributes(self) -> None:
        for task in self.attribute_updates(is_upload=True):
            self.run.do(self.remote, task)

    def _small_files(self) -> Iterator[PackItem]:
        # Without a protection, the plan does not need to list a directory before removing it.
        protection = self.protection if self.options.nested_source else None
        for step in self.run_plan(self.list_local, self.list_remote, protection):
            if step.entry.size > PACKED_FILE_SIZE_MAX or step.entry.time_ms <= EPOCH_MS or self._needs_group(step.path):
                self.submit(step.path, step.entry.size)
            else:
                yield PackItem(self.local_path(step.path), self.remote_path(step.path))

    def _needs_group(self, path: str) -> bool:
        """Whether a new file must be created with a group that `put_many` would not give it."""
        if not (self.is_append_only and self.options.preserve.groups and os.geteuid()):
            return False
        with contextlib.suppress(OSError):  # the upload reports it
            return self.local_path(path).stat().st_gid != os.getegid()
        return False

    def _preserved(self, path: str) -> NewAttributes:
        """Return the owner, group and time to create an entry with, if the attribute pass cannot set them."""
        preserve, new = self.options.preserve, creator()
        if not self.is_append_only:
            return new
        status = self.local_path(path).lstat() if path else self.local.stat()
        if preserve.times:
            mtime_us, rest_ns = split_time(self.client.stored_time_ns(status.st_mtime_ns))
            new = replace(new, mtime_us=mtime_us, mtime_rest_ns=rest_ns)
        uid, gid = status.st_uid if preserve.owners else None, status.st_gid
        return replace(new, uid=uid, gid=gid if preserve.may_set_group(gid) else None)

    def _relative(self, item: PackItem) -> str:
        return item.path.removeprefix(self.remote).lstrip("/")

    def _uploaded(self, item: PackItem, size: int) -> None:
        self.created(self._relative(item), size)
        self.run.advance(size)

    def _failed(self, item: PackItem, error: DfsError) -> None:
        self.run.failed(str(item.source), error)

    def send(self, path: str, size: int) -> int:  # noqa: ARG002 - the file may have changed since it was listed
        source, target = self.local_path(path), self.remote_path(path)
        status = source.stat()
        entry = Entry(Type.FILE, status.st_size, time_ms(status))
        if entry.size > self.plan_options.part_size and not self.is_append_only:  # resuming needs a rename
            upload_large(self.client, source, target, entry, self.run.advance, self.plan_options.part_size)
        else:
            new = attributes_of(status, self.client.stored_time_ns(status.st_mtime_ns))
            self.client.put(
                source,
                target,
                overwrite=not self.is_append_only,
                parents=True,
                mtime_ms=max(EPOCH_MS, entry.time_ms),  # for feature level 1, which ignores `attributes`
                attributes=replace(new, gid=status.st_gid) if self._preserved(path).gid is not None else new,
                progress=self.run.advance,
            )
        return entry.size

    def link(self, step: Step) -> None:
        link = self.remote_path(step.path)
        create = partial(self.client.symlink, step.entry.link, link, attributes=self._preserved(step.path))
        if step.action is Action.REPLACE:
            self.client.delete(link)  # to the trash: a file may have replaced the link since it was listed
        try:
            create()
        except NotFound:  # the parent is created implicitly by files that are still in flight
            self.client.make_directory(paths.parent(link), parents=True)
            create()
        self.created(step.path)

    def hard_link(self, primary: str, step: Step) -> None:
        path = self.remote_path(step.path)
        link = partial(self.client.link, self.remote_path(primary), path, follow_symlinks=False, overwrite=True)
        try:
            link()
        except NotFound:  # the directory contains only hard links, so no upload has created it
            self.client.make_directory(paths.parent(path), parents=True)
            link()

    def link_count(self, path: str) -> int:
        return self.client.lstat(self.remote_path(path)).link_count

    def make_special(self, step: Step) -> None:
        mode = _SPECIAL_TYPES[step.entry.type] | stat.S_IMODE(self.local_path(step.path).lstat().st_mode)
        attributes = replace(self._preserved(step.path), mode=mode)
        self.client.create_file(self.remote_path(step.path), attributes, parents=True)
        self.created(step.path)

    def make(self, step: Step) -> None:
        if not self._make_early(step.path) and step.is_empty:  # other directories are created with their files
            self.client.make_directory(self.remote_path(step.path), parents=True)

    def _make_early(self, path: str) -> bool:
        """If the attributes of a directory cannot wait for the attribute pass, create it with them and return True.

        Setting a restrictive mode only at the end would expose the files to other users of a mount until then.
        """
        preserve = self.options.preserve
        mode = stat.S_IMODE(self.local_path(path).stat().st_mode) if preserve.modes else None
        is_private = mode is not None and mode & _PUBLIC_DIRECTORY != _PUBLIC_DIRECTORY
        if not is_private and not (self.is_append_only and preserve.is_enabled):
            return False
        new = replace(self._preserved(path), mode=mode)
        self.client.make_directory(self.remote_path(path), parents=True, attributes=new)
        return True

    def has_source(self, path: str) -> bool:
        return os.path.lexists(self.local_path(path))

    def remove(self, path: str, old: Entry, *, is_part: bool) -> None:
        self.client.delete(self.remote_path(path), recursive=old.type is Type.DIRECTORY, skip_trash=is_part)

    def set_time(self, step: Step) -> None:
        set_remote_time(self.client, self.remote_path(step.path), self.local_path(step.path), step.entry)

    def set_attributes(self, update: Update) -> None:
        self.client.set_attributes(self.remote_path(update.path), update.changes, follow_symlinks=not update.path)


class Download(Direction):
    """A sync from the cluster to a local directory."""

    def __init__(self, run: Run, local: Path, remote: str, plan_options: PlanOptions, options: RunOptions) -> None:
        super().__init__(run, local, remote, plan_options, options)
        self._writable = WritableDirectories()

    def execute(self) -> None:
        with self._writable:
            super().execute()

    def copy_content(self) -> None:
        if self.client.stat(self.remote).kind is not Kind.DIRECTORY:
            raise NotADirectory(f"{self.remote!r} is a file; use `dfs get -f`")
        if not self.options.is_dry:
            self.local.mkdir(self._initial_mode(""), parents=True, exist_ok=True)
        small = self.run_plan(self.list_remote, self.list_local, self.protection)
        first = list(islice(small, BULK_FILES_MIN))
        if len(first) < BULK_FILES_MIN:
            for step in first:
                self.submit(step.path, step.entry.size)
            return
        events = UnpackEvents(self._downloaded, self._failed, lambda item: self.submit(item.file.path, item.file.size))
        self.client.get_many(self._pages(chain(first, small)), events, overwrite=True)

    def copy_attributes(self) -> None:
        self._writable.restore()
        for task in self.attribute_updates(is_upload=False):
            with self.run.failures.catch():  # in order: a directory's new mode may deny access to its contents
                task()

    def protection(self, path: str, kind: Type) -> str:
        """Refuse to remove local entries that cannot be uploaded, because the cluster has no copy of them."""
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
            has_escapes = path.isascii() or self.feature_level >= LEVEL_INODES
            return paths.split(self.remote_path(path), has_escapes)[-1] != paths.SNAPSHOTS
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
                    if is_packable(file):
                        with self.run.failures.catch():  # the name may be invalid on this machine
                            items.append(UnpackItem(file, self.remote_path(file.path), self._checked_path(file.path)))
                    else:
                        self.submit(step.path, step.entry.size)
                    step = next(steps, None)
            yield page, items
            if step is None:
                return
        for remaining in chain(() if step is None else (step,), steps):
            self.submit(remaining.path, remaining.entry.size)

    def _checked_path(self, path: str) -> Path:
        directory, _, name = path.rpartition("/")
        return local_child(self.local_path(directory), name)

    def _downloaded(self, item: UnpackItem) -> None:
        try:
            set_local(item.target, item.file)
        except OSError as error:  # removed concurrently, or the file system does not store times
            self.run.failed(item.path, error)
        self.created(item.file.path, item.file.size)
        self.run.advance(item.file.size)

    def _failed(self, item: UnpackItem, error: DfsError) -> None:
        self.run.failed(item.path, error)

    def send(self, path: str, size: int) -> int:
        source, target = self.remote_path(path), self._checked_path(path)
        if size > self.plan_options.part_size:
            status = download_large(self.client, source, target, self.run.advance)
        else:
            status = self.client.get(source, target, overwrite=True, progress=self.run.advance)
            settle(target)
            set_local(target, status)
        return status.size

    def link(self, step: Step) -> None:
        target = self._checked_path(step.path)
        if step.action is Action.REPLACE and target.is_symlink():  # a file that has replaced the link is not removed
            target.unlink()
        target.symlink_to(paths.to_local(step.entry.link))
        self.created(step.path)

    def hard_link(self, primary: str, step: Step) -> None:
        target = self._checked_path(step.path)
        name = part_name(paths.basename(step.path), step.entry, "link")  # a later sync removes a leftover
        temporary = target.with_name(paths.to_local(name))
        temporary.unlink(missing_ok=True)
        os.link(self.local_path(primary), temporary, follow_symlinks=False)
        try:
            temporary.replace(target)
        finally:
            temporary.unlink(missing_ok=True)  # rename(2) does nothing if both names are already the same file

    def link_count(self, path: str) -> int:
        return self.local_path(path).lstat().st_nlink

    def make_special(self, step: Step) -> None:
        target, mode = self._checked_path(step.path), stat.S_IMODE(self.client.lstat(self.remote_path(step.path)).mode)
        if step.entry.type is Type.PIPE:
            os.mkfifo(target, mode)
        else:
            try:
                os.mknod(target, stat.S_IFSOCK | mode)
            except PermissionError:
                if not os.access(target.parent, os.W_OK):
                    raise
                self.run.tally.add(skipped=1)  # macOS creates sockets only with bind(2)
                self.run.skip(f"{step.path}: skipped: this system cannot create a socket file")
                return
        self.created(step.path)

    def make(self, step: Step) -> None:
        self._checked_path(step.path).mkdir(self._initial_mode(step.path), exist_ok=True)

    def _initial_mode(self, path: str) -> int:
        """Return the initial mode of a new directory: writable by its owner, and private if the source is.

        The final mode is set after the directory has been filled.
        """
        if not self.options.preserve.modes:
            return 0o777
        return stat.S_IMODE(self.client.stat(self.remote_path(path)).mode) | stat.S_IRWXU

    def prepare_parent(self, path: str) -> None:
        self._writable.add(self.local_path(path).parent)

    def remove(self, path: str, old: Entry, *, is_part: bool) -> None:  # noqa: ARG002 - there is no local trash
        if old.type is Type.DIRECTORY:
            self._writable.remove_tree(self.local_path(path))
        else:
            self.local_path(path).unlink()

    def set_time(self, step: Step) -> None:
        time_ns = self.client.stat(self.remote_path(step.path)).mtime_ns
        if compared_ms(time_ns // 1_000_000) != step.entry.time_ms:  # changed since it was compared
            time_ns = step.entry.time_ms * 1_000_000
        os.utime(self.local_path(step.path), ns=(time_ns, time_ns))

    def set_attributes(self, update: Update) -> None:
        # The root may be a symbolic link that the user named.
        set_local_attributes(self.local_path(update.path) if update.path else self.local.resolve(), update.changes)
