"""The operations of a sync whose target is in the cluster."""

import contextlib
import io
import stat
from collections.abc import Iterator
from functools import cached_property, partial
from typing import Any, BinaryIO, Final, cast

from msgspec.structs import replace

from dfs import paths
from dfs.client.calls.attributes import as_copy, attributes_of, creator, mode_of_source
from dfs.client.packs import PackEvents, PackItem
from dfs.errors import (
    AlreadyExists,
    DfsError,
    InvalidArgument,
    LimitExceeded,
    LocalError,
    LocalNotFound,
    NotFound,
)
from dfs.net.parts import CONTENT_XATTRS, NewAttributes, split_time
from dfs.rules.inheritance import is_private
from dfs.sync.attributes import Update
from dfs.sync.direction import Direction
from dfs.sync.local_tree import time_ms
from dfs.sync.plan import EPOCH_MS, Action, Entry, Step, Type
from dfs.sync.same_size import set_remote_time
from dfs.sync.shared_directories import shared_attributes
from dfs.sync.walk import make_root
from dfs.sync.xattrs import UnchangedFile, initial_xattrs, local_names, set_remote_xattrs
from dfs.system import presence
from dfs.system.users import effective_group_id, effective_user_id

_SPECIAL_TYPES: Final = {Type.PIPE: stat.S_IFIFO, Type.SOCKET: stat.S_IFSOCK}


class Upload(Direction):
    """A sync from a local directory to the cluster."""

    def copy_content(self) -> None:
        if not presence.exists(self.local):
            raise LocalNotFound(f"{str(self.local)!r} does not exist")
        if not presence.is_dir(self.local):
            raise LocalNotFound(f"{str(self.local)!r} is a file; use `dfs put`")
        if not self.options.is_dry:
            with contextlib.suppress(AlreadyExists):  # `make_root` explains that the target is a file
                self._make_early("")
            make_root(self.client, self.remote, mode_of_source(self.local), parents=True)
        events = PackEvents(self._uploaded, self._failed, lambda item: self.submit(self._relative(item), 0))
        self.client.put_many(
            self._small_files(), events, overwrite=not self.is_append_only, parents=True, keeps_time=True
        )

    def copy_attributes(self) -> None:
        for task in self.attribute_updates(is_upload=True):
            self.transfer.do(self.remote, task)

    def check_omissions(self, path: str) -> None:
        with contextlib.suppress(OSError):  # the upload reports it
            self.omissions.record(local_names(self.local_path(path)))
            self.omissions.record(self._root_xattr_names)

    @cached_property
    def _root_xattr_names(self) -> list[str]:
        return local_names(self.local_entry(""))

    def _small_files(self) -> Iterator[PackItem]:
        # Without a protection, the plan does not need to list a directory before removing it.
        protection = self.protection if self.options.nested_source or self.names.local.is_foreign("") else None
        for step in self.run_plan(self.list_local, self.list_remote, protection):
            if step.entry.time_ms <= EPOCH_MS or self._needs_more(step.path):
                self.submit(step.path, step.entry.size)
                continue
            source, attributes = self.local_path(step.path), None
            if self.options.preserve.inherits_group:
                with contextlib.suppress(OSError):  # the upload reports it
                    attributes = shared_attributes(source.stat())
            yield PackItem(source, self.remote_path(step.path), attributes=attributes)

    def _needs_more(self, path: str) -> bool:
        """Whether a new file must be created with a group or extended attributes that `put_many` would not give it."""
        if self.is_append_only and self.options.preserve.has_xattrs:
            return True
        if not (self.is_append_only and self.options.preserve.groups and effective_user_id()):
            return False
        with contextlib.suppress(OSError):  # the upload reports it
            return self.local_path(path).stat().st_gid != effective_group_id()
        return False

    def _preserved(self, path: str) -> NewAttributes:
        """Return the attributes to create an entry with, if the attribute pass cannot set them."""
        preserve, new = self.options.preserve, creator()
        if not self.is_append_only:
            return new
        status = self.local_path(path).lstat() if path else self.local.stat()
        if preserve.times:
            mtime_us, rest_ns = split_time(self.client.stored_time_ns(status.st_mtime_ns))
            new = replace(new, mtime_us=mtime_us, mtime_rest_ns=rest_ns)
        if preserve.has_xattrs:  # dropping the others removes an inherited ACL
            xattrs = initial_xattrs(self.local_entry(path), preserve)
            new = replace(new, xattrs=xattrs, drops_xattrs=preserve.acls)
        uid, gid = status.st_uid if preserve.owners else None, status.st_gid
        return replace(new, uid=uid, gid=gid if preserve.may_set_group(status.st_uid, gid) else None)

    def _relative(self, item: PackItem) -> str:
        return item.path.removeprefix(self.remote).lstrip("/")

    def _uploaded(self, item: PackItem, size: int) -> None:
        self.created(self._relative(item), size)
        self.transfer.advance(size)

    def _failed(self, item: PackItem, error: DfsError) -> None:
        self.transfer.failed(str(item.source), error)

    def send(self, path: str, size: int) -> int:  # noqa: ARG002 - the file may have changed since it was listed
        source, target = self.local_path(path), self.remote_path(path)
        status = source.stat()
        copied = shared_attributes if self.options.preserve.inherits_group else attributes_of
        new, preserved = copied(status, self.client.stored_time_ns(status.st_mtime_ns)), self._preserved(path)
        new = replace(new, xattrs=preserved.xattrs, drops_xattrs=preserved.drops_xattrs)
        options: dict[str, Any] = {
            "overwrite": not self.is_append_only,
            "parents": True,
            "mtime_ms": max(EPOCH_MS, time_ms(status)),  # for `MemoryClient`, which ignores `attributes`
            "attributes": new if preserved.gid is None else replace(new, gid=status.st_gid),
        }
        if any(name.startswith(CONTENT_XATTRS) for name, _ in new.xattrs):  # verified by an earlier read
            with io.FileIO(source) as file:
                stream = cast(BinaryIO, UnchangedFile(file, status))
                return self.transfer.put(stream, target, **options).size
        return self.transfer.put(source, target, **options).size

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

    def file_count(self, directory: str) -> int:
        return self.client.stat(self.remote_path(directory)).file_count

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

        A private directory is private from the start, whether or not the sync preserves modes.
        """
        preserve, mode = self.options.preserve, mode_of_source(self.local_path(path))
        if not is_private(mode) and not (self.is_append_only and preserve.is_enabled):
            return False
        new = replace(self._preserved(path), mode=stat.S_IMODE(mode) if mode and preserve.modes else None)
        new = as_copy(new, mode, may_replace=False)
        made = self.client.make_directory(self.remote_path(path), parents=True, attributes=new)
        if mode and preserve.modes and made.mode & ~mode & 0o055 and not self.is_append_only:  # it existed
            kept = made.mode & stat.S_ISGID if preserve.inherits_group else 0  # the attribute pass decides
            self.client.chmod(self.remote_path(path), stat.S_IMODE(mode) | kept)
        return True

    def remove(self, path: str, old: Entry, *, is_part: bool) -> None:
        with contextlib.suppress(NotFound) if is_part else contextlib.nullcontext():  # its upload may have finished
            self.client.delete(self.remote_path(path), recursive=old.type is Type.DIRECTORY, skip_trash=is_part)

    def set_time(self, step: Step) -> None:
        set_remote_time(self.client, self.remote_path(step.path), self.local_path(step.path), step.entry)

    def set_attributes(self, update: Update) -> None:
        self.client.set_attributes(self.remote_path(update.path), update.changes, follow_symlinks=not update.path)

    def set_xattrs(self, update: Update) -> None:
        try:
            set_remote_xattrs(
                self.client, self.remote_path(update.path), update.xattrs, follow_symlinks=not update.path
            )
        except (InvalidArgument, LimitExceeded) as error:  # these do not name the file
            raise LocalError(
                f"cannot copy the extended attributes of {str(self.local_path(update.path))!r}: {error}"
            ) from None
