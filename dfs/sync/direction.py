"""The passes of a sync, which are the same in both directions: copy content, create hard links, set attributes."""

import abc
import contextlib
import os
import stat
from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path, PurePath
from typing import Final, NamedTuple

from dfs import paths
from dfs.errors import DfsError, LimitExceeded
from dfs.net.messages import KeyRights
from dfs.rules.small_data import PACKED_FILE_SIZE_MAX
from dfs.sync.attributes import NO_CHANGES, Attributes, ListAttributes, Preserve, Update, plan_attributes
from dfs.sync.links.followed import FollowedLinks, LocalLinks, RemoteLinks
from dfs.sync.links.hard import HardLinks
from dfs.sync.local_tree import LocalTree, list_local_attributes, list_with_inodes, local_attributes
from dfs.sync.names import TIME_STEP_MS_MAX, SyncNames
from dfs.sync.omissions import Omissions
from dfs.sync.plan import (
    EMPTY_LISTING,
    Action,
    Entry,
    Listing,
    PlanOptions,
    Protection,
    Step,
    Type,
    child_path,
    plan_tree,
)
from dfs.sync.remote_tree import RemoteAttributes, RemoteTree, list_directory, remote_attributes
from dfs.sync.same_size import has_same_content
from dfs.sync.step_report import StepReport
from dfs.sync.total import Total
from dfs.sync.transfer import Transfer
from dfs.sync.xattrs import local_xattrs, without_restored
from dfs.system.file_names import LongPath

_NO_WRITE_RIGHT: Final = "it differs from the stored file, and the access key lacks the write right"


class RunOptions(NamedTuple):
    """The options of a sync that affect how it runs and what it reports, but not which files it copies or deletes."""

    preserve: Preserve = Preserve()
    is_dry: bool = False
    is_verbose: bool = False
    is_quiet: bool = False
    nested_source: str | None = None  # the source's path within the target, if a mount makes them overlap
    check_roots: Callable[[Listing, Listing], None] | None = None  # see `plan_tree`
    backup_directory: Path | None = None  # keeps what a download deletes or replaces; without symbolic links
    reserved: Collection[PurePath] = ()  # see `FollowedLinks`
    notes_links: bool = False  # point to -L if an upload stores a link to a directory outside the source


class Direction(abc.ABC):
    """Base class for one upload or download of `dfs sync`.

    Small files are transferred in batches while the trees are being compared. Worker threads transfer the other files.
    """

    def __init__(
        self, transfer: Transfer, local: Path, remote: str, plan_options: PlanOptions, options: RunOptions
    ) -> None:
        self.transfer = transfer
        self.client = transfer.client
        self.local = local
        self.remote = remote
        self.plan_options = plan_options
        self.options = options
        self._links = self._followed_links() if plan_options.follows_links else None
        self._notes_links = options.notes_links
        self.list_local, self.list_remote = self._listers()
        self._report = StepReport(
            transfer, is_dry=options.is_dry, is_verbose=options.is_verbose, is_quiet=options.is_quiet
        )
        self.omissions = Omissions(options.preserve)
        self._hard_links = HardLinks()
        self._total = Total()
        self._planned_size = 0  # of the files that the plan has started to copy
        self._shared: set[str] = set()  # files whose new attributes must not reach their other links in the target
        self._unreadable: set[str] = set()  # directories whose listing error has been reported
        self._refused: list[str] = []  # the first attribute change that the target did not permit

    def _followed_links(self) -> FollowedLinks:
        reserved, with_inodes = self.options.reserved, self.plan_options.hard_links
        if self.plan_options.is_target_local:
            return RemoteLinks(self.client, self.remote, reserved, self.options.preserve, with_inodes=with_inodes)
        return LocalLinks(self.local, reserved, with_inodes=with_inodes)

    def _listers(self) -> tuple[Callable[[str], Listing], Callable[[str], Listing]]:
        """Return new functions that list a local directory and a cluster directory, for use by one thread."""
        local: Callable[[str], Listing] = LocalTree(self.local)
        remote: Callable[[str], Listing] = RemoteTree(
            partial(self.client.list_directories, self.remote), self._list_remote_directory
        )
        one_by_one = partial(self._list_remote_directory, may_have_appends=True)
        if self.plan_options.hard_links:  # the compact listings have no inode numbers
            local, remote = lambda path: list_with_inodes(self.local_path(path)), one_by_one
        if self._links is None:
            return local, remote
        if self.plan_options.is_target_local:  # a page of many directories does not follow links
            return local, partial(self._links.listing, one_by_one)
        return partial(self._links.listing, local), remote

    def execute(self) -> None:
        """Copy the content, then create the hard links, then set the attributes. These passes never overlap."""
        if not self.options.is_dry:
            self.transfer.reporter.count(self._count_ahead())
        self._run_passes(self.copy_content)
        if self._shared:
            self._run_passes(self._copy_shared)
        if self._refused:
            self.transfer.reporter.note(f"warning: some attributes were not preserved; first error: {self._refused[0]}")
        with self.transfer.in_parallel():
            for survey in self.omissions.surveys(self.client, self.remote, self.plan_options.rules):
                self.transfer.do(self.remote, survey)
        if note := self.omissions.note():
            self.transfer.reporter.note(note)

    def _count_ahead(self) -> Iterator[int]:
        """Yield the sizes that the plan has not reached. This omits `names`, which would write to the local disk."""
        local, remote = self._listers()
        plan_options = self.plan_options
        if self.names.local.is_foreign(""):  # it may round times
            window_s = max(plan_options.comparison.window_s or 0, TIME_STEP_MS_MAX // 1000)
            plan_options = plan_options._replace(comparison=plan_options.comparison._replace(window_s=window_s))
        source, target = (remote, local) if plan_options.is_target_local else (local, remote)
        yield from self._total.count_ahead(source, target, plan_options)

    def _run_passes(self, content_pass: Callable[[], None]) -> None:
        for one_pass in (content_pass, self._make_hard_links, self.copy_attributes):
            with self.transfer.in_parallel():
                one_pass()

    @cached_property
    def names(self) -> SyncNames:
        return SyncNames(self.local, self.plan_options)

    @cached_property
    def is_append_only(self) -> bool:
        """Whether entries can only be added to the target. Each then gets its attributes when it is created."""
        if self.plan_options.is_target_local or not self.client.access.uses_key:
            return False
        grants, changes = self.client.grants(), KeyRights.APPEND | KeyRights.WRITE
        rights = grants.rights_at(self.remote) & changes or grants.rights_within(self.remote) & changes
        return rights == KeyRights.APPEND

    @abc.abstractmethod
    def copy_content(self) -> None:
        """Create, replace and remove files and directories in the target so that it matches the source."""

    @abc.abstractmethod
    def copy_attributes(self) -> None:
        """Copy the attributes that the command's options select to the target."""

    @abc.abstractmethod
    def check_omissions(self, path: str) -> None:
        """Tell `omissions` about a source entry that is copied."""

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
    def file_count(self, directory: str) -> int:
        """Return the number of entries below a directory in the target that are not directories."""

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
        """Set the mode, owner and time of an entry in the target."""

    @abc.abstractmethod
    def set_xattrs(self, update: Update) -> None:
        """Set and remove extended attributes and ACLs of an entry in the target."""

    def begin_changes(self) -> None:  # noqa: B027 - an upload needs no preparation
        """Prepare the target, after all checks have passed and before its first entry is changed."""

    def back_up(self, path: str) -> None:  # noqa: B027 - only a download has a backup directory
        """Keep a target entry that is about to be removed or replaced."""

    def prepare_parent(self, path: str) -> None:  # noqa: B027 - the cluster does not enforce permissions
        """Make the directory that contains a target entry writable."""

    def rename(self, step: Step) -> None:  # noqa: B027 - only a local disk can have several spellings of a name
        """Change the case or Unicode form of a name in the target."""

    def protection(self, path: str, _kind: Type) -> str:
        """Return why a target entry must not be removed or replaced, or ""."""
        return "it is the source directory, seen through a mount" if path == self.options.nested_source else ""

    def remote_path(self, path: str) -> str:
        """Return the cluster path for a path relative to the synchronized directory."""
        return paths.join(self.remote, path) if path else self.remote

    def local_path(self, path: str) -> Path:
        """Return the local path for a path relative to the synchronized directory; in an upload with -L, resolved."""
        local = self.local / paths.to_local(path)
        return LongPath(os.path.realpath(local)) if isinstance(self._links, LocalLinks) else local

    def local_entry(self, path: str) -> Path:
        """Like `local_path`, but follow the root, which may be a symbolic link that the user named."""
        return self.local_path(path) if path else self.local.resolve()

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
                self.transfer.failed(path, error)
                return None

        def check_roots(source: Listing, target: Listing) -> None:
            if self.options.check_roots is not None:
                self.options.check_roots(source, target)
            if not self.options.is_dry:
                self.begin_changes()

        listers = partial(listed, list_source), partial(listed, list_target)
        match = self.names.for_download if self.plan_options.is_target_local else self.names.for_upload
        steps = plan_tree(*listers, self.plan_options, protection, check_roots, match)
        failed_prefix = "/"  # a directory that could not be created: a symbolic link out of the tree may have its name
        for step in _additions(steps) if self.is_append_only else steps:
            self.transfer.reporter.expect(self._total.add(step))
            if step.path.startswith(failed_prefix) or self._hard_links.hold(step):
                continue
            if not (yield from self._start(step)):
                failed_prefix = f"{step.path}/"
        for step in self._hard_links.primaries():
            yield from self._start(step)
        self.transfer.reporter.expect(self._total.finish(self._planned_size))

    def _start(self, step: Step) -> Generator[Step, None, bool]:
        """Apply or queue the change to one path, or yield it for batching if it copies a small file.

        Return False if removing the old entry or creating the directory failed.
        """
        self._report.step(step)
        if step.action in (Action.SKIP, Action.KEEP, Action.CONFLICT, Action.REFUSE, Action.FAIL):
            return True
        if step.action is Action.RENAME:
            if not self.options.is_dry:
                with self.transfer.catch():
                    self.rename(step)
            return True
        if step.action is Action.UNCHANGED:
            self._hard_links.record(step.path, is_replaced=False)
            return True
        if step.action not in (Action.REMOVE, Action.EXPIRE) and not (
            self.options.is_quiet or self.omissions.is_complete
        ):
            self.check_omissions(step.path)
        if self._notes_links and step.entry.type is Type.LINK:
            self._note_link(step.path)
        if not self.options.is_dry:
            self.prepare_parent(step.path)
        if step.action is Action.COMPARE:
            self.transfer.do(step.path, partial(self.compare, step))
        elif self.options.is_dry:
            self._count_planned_removal(step)
            self._hard_links.record(step.path, is_replaced=True)
        elif not self.prepare(step):
            return False
        elif step.action in (Action.ADD, Action.REPLACE):
            self._planned_size += step.entry.size
            if step.entry.type is Type.FILE and step.entry.size <= PACKED_FILE_SIZE_MAX:
                with self.transfer.reporter.working_on(step.path):
                    yield step
            else:
                self.transfer.do(step.path, partial(self._create, step))
        return True

    def _note_link(self, path: str) -> None:
        if LocalLinks(self.local, ()).leads_to_outside_directory(path):
            self._notes_links = False
            self.transfer.reporter.note(f"note: {path!r} is copied as a symbolic link; add -L to copy its directory")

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
        self.transfer.tally.add(files=1, size=size)
        self._hard_links.record(path, is_replaced=True)

    def prepare(self, step: Step) -> bool:
        """Back up or remove the old target entry and create a directory, as needed; return whether that succeeded."""
        if step.action is Action.REMOVE and not self.plan_options.is_target_local:
            self.transfer.do(step.path, partial(self._remove_and_count, step))
            return True
        is_prepared = False
        with self.transfer.catch():
            if step.old is not None:
                self._remove_and_count(step)
            elif step.action not in (Action.ADD, Action.MAKE) and not self._shared:  # not in a repeated pass
                self.back_up(step.path)
            if step.action is Action.MAKE:
                self.make(step)
            is_prepared = True
        return is_prepared  # noqa: RET504 - `catch` may suppress an error

    def _remove_and_count(self, step: Step) -> None:
        assert step.old is not None, "the step has an entry to remove"
        if step.action is Action.EXPIRE:
            self.remove(step.path, step.old, is_part=True)
            return
        file_count = self.removed_file_count(step)
        self.back_up(step.path)
        self.remove(step.path, step.old, is_part=False)
        self.transfer.tally.add_removed(file_count)

    def _count_planned_removal(self, step: Step) -> None:
        if step.old is not None and step.action is not Action.EXPIRE:
            with self.transfer.catch():
                self.transfer.tally.add_removed(self.removed_file_count(step))

    def removed_file_count(self, step: Step) -> int:
        """Return the number of files that `step` removes from the target, not counting expired partial files."""
        if step.old is None or step.action is Action.EXPIRE:
            return 0
        return self.file_count(step.path) if step.old.type is Type.DIRECTORY else 1

    def submit(self, path: str, size: int) -> None:
        """Queue the transfer of one file."""
        self.transfer.do(path, partial(self._transfer, path, size))

    def compare(self, step: Step) -> None:
        """Compare a source and a target file of equal size; copy the file if they differ, otherwise only its mtime."""
        if not has_same_content(self.client, self.remote_path(step.path), self.local_path(step.path)):
            if self.is_append_only:
                self._report.step(step._replace(action=Action.CONFLICT, reason=_NO_WRITE_RIGHT))
                return
            self._report.step(step._replace(action=Action.REPLACE))
            if self.options.is_dry:
                self._hard_links.record(step.path, is_replaced=True)
            else:
                self.back_up(step.path)
                self.transfer.reporter.expect(step.entry.size)
                self._transfer(step.path, step.entry.size)
            return
        # A new time must not reach hard links that exist only in the target, so such a file is copied instead.
        sets_time = not step.has_same_time and not self.is_append_only
        is_replaced = sets_time and self.link_count(step.path) > self._hard_links.existing_count(step)
        if sets_time and not self.options.is_dry:
            if is_replaced:
                self.transfer.reporter.expect(step.entry.size)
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
                self._report.step(step._replace(action=Action.HARD_LINK))
            if self.options.is_dry:
                self._count_planned_removal(step)
            else:
                self.prepare_parent(step.path)
                if self.prepare(step):
                    self.transfer.do(step.path, partial(self._link_or_copy, primary, step))

    def _link_or_copy(self, primary: str, step: Step) -> None:
        """Create a hard link. If the target refuses it, copy the data and still report the error."""
        try:
            self.hard_link(primary, step)
        except (OSError, LimitExceeded) as error:
            if step.action is not Action.UNCHANGED and not self.transfer.reporter.is_fatal(error):
                self._create(step)
            raise
        self.transfer.tally.add(files=not self._shared)

    # --- the attribute pass

    def attribute_updates(self, *, is_upload: bool) -> Iterator[Callable[[], None]]:
        """Report the attribute updates and yield a task for each, directories after their contents."""
        preserve = self.options.preserve
        if not preserve.is_enabled:
            return
        try:
            local_root, remote_root = (
                local_attributes(self.local.stat())._replace(xattrs=local_xattrs(self.local_entry(""), preserve)),
                remote_attributes(self.client.stat(self.remote, with_xattrs=preserve.xattrs), preserve),
            )
        except FileNotFoundError:
            if self.options.is_dry:  # the target was not created
                return
            raise
        local = partial(self._list_attributes, self._list_local_attributes)
        list_remote: ListAttributes = RemoteAttributes(self.client, self.remote, preserve)
        if isinstance(self._links, RemoteLinks):
            list_remote = partial(self._links.attributes, list_remote)
        remote = partial(self._list_attributes, list_remote)
        sides = ((local_root, remote_root), local, remote) if is_upload else ((remote_root, local_root), remote, local)
        has_nanoseconds = preserve.times and not self.names.local.is_foreign("")
        preserve = preserve._replace(nanoseconds=has_nanoseconds)
        if not self.plan_options.by_content:  # with -c, the content pass has given each copy its exact time
            preserve = preserve._replace(comparison=self.plan_options.comparison)
        for planned in plan_attributes(*sides, preserve, self.plan_options.rules):
            update = planned
            if is_upload or planned.link_count > 1:  # the S3 metadata of each hard link has another name
                update = planned._replace(xattrs=without_restored(planned.xattrs, planned.old_xattrs))
            changes, names = update.changes, self._hard_links.names(update.path)
            if not update.xattrs and changes == NO_CHANGES:
                continue
            if update.xattrs or (changes.mode, changes.uid, changes.gid) != (None, None, None):  # not a time alone
                self._report.change("attrs", update.path, is_directory=update.is_directory)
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
                self._report.step(Step(Action.CONFLICT, path, reason=reason))
                continue
            self.prepare_parent(path)
            self.transfer.do(path, partial(copy_again, path))

    def _list_local_attributes(self, directory: str) -> Mapping[str, Attributes]:
        def lister(path: str) -> Mapping[str, Attributes]:
            return list_local_attributes(self.local_path(path))

        listed = self._links.attributes(lister, directory) if isinstance(self._links, LocalLinks) else lister(directory)
        found = self.names.respelled(directory, listed)
        preserve = self.options.preserve
        for name in list(found) if preserve.has_xattrs else ():
            path, attributes = child_path(directory, name), found.pop(name)
            if not self.plan_options.rules.excludes(path, is_directory=stat.S_ISDIR(attributes.mode)):
                with self.transfer.catch(), contextlib.suppress(FileNotFoundError):  # removed concurrently
                    found[name] = attributes._replace(xattrs=local_xattrs(self.local_path(path), preserve))
        return found

    def _list_attributes(self, lister: ListAttributes, path: str) -> Mapping[str, Attributes]:
        try:
            return {} if path in self._unreadable else lister(path)
        except FileNotFoundError, NotADirectoryError:  # removed or replaced concurrently
            return {}
        except (OSError, DfsError) as error:
            self.transfer.failed(path, error)
            return {}

    def _update(self, update: Update) -> None:
        try:
            if update.changes != NO_CHANGES:
                self.set_attributes(update)
        except FileNotFoundError:
            pass  # removed concurrently
        except PermissionError as error:  # a FAT disk, or another user's directory; the data is there
            if not self._refused:
                self._refused.append(
                    f"{update.path or '.'}: {error if isinstance(error, DfsError) else error.strerror}"
                )
        if update.xattrs:  # they can hold data, so a refusal is a failure
            with contextlib.suppress(FileNotFoundError):
                self.set_xattrs(update)


def _additions(steps: Iterator[Step]) -> Iterator[Step]:
    """Adapt a plan to a key without the write right: report changed files instead of uploading them in vain."""
    for step in steps:
        if step.action is Action.REPLACE:
            yield step._replace(action=Action.CONFLICT, reason=_NO_WRITE_RIGHT)
        elif step.action is not Action.EXPIRE:
            yield step
