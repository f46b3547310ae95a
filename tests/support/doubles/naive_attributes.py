"""The naive judge, continued: attributes and symbolic links.

In the simplest form: a tuple that is made anew for each change, and a path that is read again from its beginning after
each link.
"""

from __future__ import annotations

import stat
from typing import Any, NamedTuple

import msgspec

from dfs import errors
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from dfs.paths import join, normalise, parent

PRESENT = 1  # the inode or version that a call expects and that is there; any other one is not


class Its(NamedTuple):
    """What a node is besides its content."""

    mode: int
    uid: int = 0
    gid: int = 0
    link: bytes = b""
    xattrs: tuple[tuple[str, bytes], ...] = ()


FILE, DIRECTORY = Its(0o100644), Its(0o040755)


class NaiveDirectory(int):
    """A directory: the time of its last change, with `its`."""

    its = DIRECTORY

    def __new__(cls, mtime_ms: int, its: Its = DIRECTORY) -> NaiveDirectory:
        made = super().__new__(cls, mtime_ms)
        made.its = its
        return made


def changed(its: Its, new: NewAttributes | None) -> Its:
    if new is None:
        return its
    for number in (new.mode, new.uid, new.gid):
        if number is not None and not 0 <= number <= (1 << 32) - 2:
            raise errors.InvalidArgument("number")
    mode = its.mode if new.mode is None else its.mode & 0o170000 | new.mode & 0o7777
    xattrs = {} if new.drops_xattrs else dict(its.xattrs)
    for name, value in new.xattrs:
        if not name:
            raise errors.InvalidArgument("name")
        if name in xattrs and new.xattr_flags & 1:
            raise errors.AlreadyExists(name)
        if name not in xattrs and (value is None or new.xattr_flags & 2):
            raise errors.NoAttribute(name)
        xattrs.pop(name, None)
        if value is not None:
            xattrs[name] = value
    if sum(len(name.encode()) + len(value) for name, value in xattrs.items()) > 16 * 1024:
        raise errors.LimitExceeded("xattrs")
    uid, gid = (old if given is None else given for old, given in ((its.uid, new.uid), (its.gid, new.gid)))
    return Its(mode, uid, gid, its.link, tuple(sorted(xattrs.items())))


def created(its: Its, new: NewAttributes | None) -> Its:
    """Return what something new is made with."""
    uid, gid = (new and new.creator) or (0, 0)
    return changed(its._replace(uid=uid, gid=gid), new)


class AttributeJudge:
    """The commands of attributes, and the way through links; the rest of the judge has the tree."""

    tree: Any

    def _set_attributes(self: Any, command: m.SetAttributes) -> None:
        found = self._need(command.path)
        self._check_expected(found, command.inode, command.version)
        its = changed(found.its, command.attributes)
        mtime_ms = found if isinstance(found, int) else found.mtime_ms
        if command.attributes.mtime_us is not None:
            mtime_ms = self._moment(0, command.attributes)
        if isinstance(found, int):
            self.tree[command.path] = NaiveDirectory(mtime_ms, its)
        else:
            found.its, found.mtime_ms = its, mtime_ms

    def _check_expected(self: Any, found: Any, inode: int, version: int) -> None:
        if not {inode, version} <= {0, PRESENT} or (version and isinstance(found, int)):
            raise errors.Conflict("another inode or version is expected")

    def _moment(self: Any, mtime_ms: int, new: NewAttributes | None) -> int:
        """Return the time that something gets."""
        now_ms = self._time(mtime_ms)
        if new is None or new.mtime_us is None:
            return now_ms
        if not -1 <= new.mtime_us <= 253_402_300_799_999_000:
            raise errors.InvalidArgument("time")
        return self.now_ms if new.mtime_us == -1 else new.mtime_us // 1000

    def _create_file(self: Any, command: m.CreateFile) -> None:
        new = command.attributes or NewAttributes()
        kind = (new.mode or 0) & ~0o7777 or (0o120000 if command.link else 0o100000)
        found = self._look(command.path, parents=command.parents)
        if found is not None:
            if command.is_exclusive or kind != 0o100000:
                raise errors.AlreadyExists(command.path)
            if isinstance(found, int):
                raise errors.IsADirectory(command.path)
            return
        if kind not in (0o120000, 0o100000, 0o010000, 0o140000, 0o020000, 0o060000) or (kind == 0o120000) != (
            command.link != b""
        ):
            raise errors.InvalidArgument("type")
        its = Its(kind | (0o777 if command.link else 0o644), link=command.link)
        self._put(command.path, self._empty_file(created(its, new), self._moment(0, new)))

    # --- links

    def _through_links(self: Any, command: m.Message) -> m.Message:
        """Return a command with the paths that its paths lead to."""
        match command:
            case m.Undelete():
                return command  # a path of the past
            case m.RemoveDirectory() | m.Delete() | m.Rename() | m.MakeDirectory():
                is_last = False
            case m.SetAttributes(is_itself=True) | m.CreateFile(is_exclusive=True):
                is_last = False
            case _:
                is_last = True
        changes: dict[str, Any] = {}
        for field in ("path", "source", "target", "sources", "files"):
            value = getattr(command, field, None)
            if isinstance(value, str):
                is_copied_itself = isinstance(command, m.Copy) and command.recursive and field == "source"
                changes[field] = self._led(value, is_last and not is_copied_itself)
            elif field == "sources" and value:
                changes[field] = tuple(self._led(path, True) for path in value)
            elif field == "files" and value:
                keeps_loops = isinstance(command, m.CommitMany)  # each file fails by itself
                changes[field] = tuple(
                    msgspec.structs.replace(it, path=self._led(it.path, True, keeps_loops)) for it in value
                )
        return msgspec.structs.replace(command, **changes)

    def _led(self: Any, path: str, is_last: bool, keeps_loops: bool = False) -> str:
        asked = path
        if not path.startswith("/") or not {"", ".", ".."}.isdisjoint(path[1:].split("/")):
            return path
        for _ in range(41):
            names = path[1:].split("/")
            for count in range(1, len(names) + 1):
                here = "/" + "/".join(names[:count])
                try:
                    node = self._read(here)[0]
                except errors.DfsError:
                    return path
                if not isinstance(node, int) and stat.S_ISLNK(node.its.mode) and (is_last or count < len(names)):
                    target = normalise(node.its.link.decode(), parent(here))
                    path = "/".join([target.rstrip("/"), *names[count:]]) or "/"
                    break
            else:
                return path
        if keeps_loops:
            return asked
        raise errors.LinkLoop(join("/", path[:50]))
