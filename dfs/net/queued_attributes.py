"""Order a mode or an owner that a mount has queued behind a file's data among the changes of other clients. Pure.

The masters learn of such a change only with the commit. It then must not replace a value that was set after the
program's call, so it carries the values that the file had at that call, as `NewAttributes.seen`.
"""

from __future__ import annotations

import stat

from msgspec.structs import replace

from dfs.net.attributes import PERMISSIONS, SET_IDS, Attributes, CommandT
from dfs.net.parts import FileStatus, NewAttributes


def still_valid(new: NewAttributes, now: Attributes | FileStatus, ctime_us: int) -> NewAttributes:
    """Return what remains of `new` for a file that has the attributes `now` and this ctime."""
    if (seen := new.seen) is None:
        return new
    mode, uid, gid = new.mode, new.uid, new.gid
    # A value that `new` sets may come from an earlier attempt of the same commit.
    has_other_uid, has_other_gid = now.uid not in (seen.uid, uid), now.gid not in (seen.gid, gid)
    if ctime_us > seen.time_us:
        uid, gid = None if has_other_uid else uid, None if has_other_gid else gid
        cleared = seen.mode & ~now.mode & SET_IDS  # possibly by the writes of this commit
        if mode is not None:
            mode = mode & ~cleared if now.mode | cleared == seen.mode else None
    if mode is not None and (has_other_uid or has_other_gid):
        mode = _after_chown(mode)
    elif mode is None and now.mode & SET_IDS and (uid not in (None, now.uid) or gid not in (None, now.gid)):
        mode = _after_chown(now.mode & PERMISSIONS)
    return replace(new, mode=mode, uid=uid, gid=gid, seen=None)


def _after_chown(mode: int) -> int:
    """Clear the bits that would run a program as an owner whom the client that set them has not seen."""
    return mode & ~(SET_IDS if mode & stat.S_IXGRP else stat.S_ISUID)


def without_seen(command: CommandT) -> CommandT:
    """Return `command` in its feature level 4 form, in which queued attributes replace any value."""
    if (new := getattr(command, "attributes", None)) is not None and new.seen is not None:
        return replace(command, attributes=replace(new, seen=None))
    if files := getattr(command, "files", ()):
        return replace(command, files=tuple(map(without_seen, files)))
    if changes := getattr(command, "changes", ()):
        return replace(command, changes=tuple(map(without_seen, changes)))
    return command
