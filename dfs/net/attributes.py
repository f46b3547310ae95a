"""Inode attributes: file type, permissions, owner, replication factor, link target and extended attributes.

Nearly all files have one of a few combinations. `Attributes` is therefore immutable, and values without a link target
or xattrs are interned, so a file costs only a reference. Snapshots, file copies and the trash share the same objects.

The masters apply these rules to every change. A write-back mount applies them too, to know the result in advance.
"""

import stat
from collections.abc import Iterable
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from dfs.errors import AlreadyExists, InvalidArgument, LimitExceeded, NoAttribute
from dfs.net.parts import BUCKET_XATTRS, CONTENT_XATTRS, FileStatus, NewAttributes
from dfs.net.stamps import PAST_XATTR, STAMP_XATTR, Stamp
from dfs.rules import acl
from dfs.rules.inheritance import Inheritance, replaced_mode

PLAIN_MAX: Final = 65_536  # interned combinations; exceeding this costs only memory
INHERITED_MAX: Final = 1_024  # shared results of inheritance, of up to 32 KiB each
PERMISSIONS: Final = 0o7777  # the mode bits that chmod can change
FILE_MODE: Final = stat.S_IFREG | 0o644  # the default
DIRECTORY_MODE: Final = stat.S_IFDIR | 0o755
UMASK: Final = 0o022  # turns the modes that programs request, 0666 and 0777, into these defaults
LINK_MODE: Final = stat.S_IFLNK | 0o777
WHITEOUT_MODE: Final = stat.S_IFCHR  # with the device number 0:0, which is the default
SET_IDS: Final = stat.S_ISUID | stat.S_ISGID
CAPABILITY: Final = "security.capability"
ID_MAX: Final = 0xFFFFFFFE  # highest UID or GID; to chown(2), the next value means "unchanged"
LINK_SIZE_MAX: Final = 4095  # bytes, as in Linux
XATTRS_SIZE_MAX: Final = 16 * 1024  # bytes of xattr names and values per file; the masters hold them in memory
XATTR_NAME_MAX: Final = 255  # bytes, as in Linux
XATTR_CREATE, XATTR_REPLACE = 1, 2  # flags of setxattr(2)


class Attributes(msgspec.Struct, frozen=True, gc=False):
    """Immutable attributes, shared between nodes. They cannot form a reference cycle, so GC tracking is off."""

    mode: int  # as st_mode: the type and the permissions
    uid: int
    gid: int
    replication: int  # 0 for a directory
    link: bytes = b""  # target of a symbolic link
    xattrs: tuple[tuple[str, bytes], ...] = ()  # sorted by name
    origin: int = 0  # of a mirrored file: the content ID of its original. A change of content clears it.

    @property
    def is_regular(self) -> bool:
        return stat.S_ISREG(self.mode)


plain = lru_cache(maxsize=PLAIN_MAX)(Attributes)  # returns the interned object for (mode, uid, gid, replication)
DIRECTORY: Final = plain(DIRECTORY_MODE, 0, 0, 0)  # default attributes of a directory, owned by root
NO_INHERITANCE: Final = Inheritance()


def make_attributes(
    mode: int,
    uid: int,
    gid: int,
    replication: int,
    link: bytes = b"",
    xattrs: tuple[tuple[str, bytes], ...] = (),
    origin: int = 0,
) -> Attributes:
    """Return an `Attributes` object, interned unless it has a link target, xattrs or an origin."""
    if link or xattrs or origin:
        return Attributes(mode, uid, gid, replication, link, xattrs, origin)
    return plain(mode, uid, gid, replication)


def default_mode(kind: int) -> int:
    """Return the mode of a new entry of the file type `kind`, if no other is requested."""
    return {stat.S_IFDIR: DIRECTORY_MODE, stat.S_IFLNK: LINK_MODE}.get(kind, kind | FILE_MODE & PERMISSIONS)


def is_privileged(mode: int, xattrs: Iterable[tuple[str, bytes]]) -> bool:
    """Whether executing a file with these attributes grants privileges."""
    return bool(mode & SET_IDS) or CAPABILITY in map(itemgetter(0), xattrs)


def inheritance_of(directory: Attributes | FileStatus) -> Inheritance:
    """Return what the new entries of a directory inherit."""
    gid = directory.gid if directory.mode & stat.S_ISGID else None
    default = dict(directory.xattrs).get(acl.DEFAULT) if directory.xattrs else None
    return NO_INHERITANCE if gid is None and default is None else Inheritance(gid, default)


def new_entry(
    parent: Inheritance, mode: int, replication: int, new: NewAttributes | None, link: bytes = b""
) -> Attributes:
    """Return the attributes of a new entry whose default mode is `mode`.

    The entry first inherits from `parent`, and `new` then changes it as chmod, chown and setxattr would. As with
    mkdir(2), a mode cannot clear the inherited setgid bit of a directory.
    """
    uid, gid = creator_of(new)
    if new is not None and new.umask is not None:  # not from a mount, which names its caller
        uid, gid = parent.owner_for(uid, gid)
    requested = mode | UMASK if mode & PERMISSIONS else mode
    if new is not None and new.source_mode is not None and not link:
        requested = stat.S_IFMT(mode) | new.source_mode & 0o777
    if parent is NO_INHERITANCE:
        masked, _, _ = parent.apply(requested, gid, umask_of(new))
        return changed(make_attributes(masked, uid, gid, replication, link), new)
    made = changed(_inherited(parent, make_attributes(requested, uid, gid, replication, link), umask_of(new)), new)
    if parent.gid is not None and stat.S_ISDIR(mode):
        return made if made.mode & stat.S_ISGID else replace(made, mode=made.mode | stat.S_ISGID)
    if made.mode & stat.S_ISGID and made.gid != gid and (new is None or new.gid is None):
        return replace(made, mode=made.mode & ~stat.S_ISGID)  # the program would run with a group that nobody chose
    return made


def new_file(parent: Inheritance, replication: int, new: NewAttributes | None) -> Attributes:
    return new_entry(parent, FILE_MODE, replication, new)


def new_directory(parent: Inheritance, uid: int, gid: int, umask: int = UMASK) -> Attributes:
    """Return the attributes of a directory that is created because an entry of this owner needs it as a parent."""
    return _inherited(parent, plain(DIRECTORY_MODE | UMASK, uid, gid, 0), umask & ~stat.S_IRWXU)


def copied(parent: Inheritance, source: Attributes) -> Attributes:
    """Return the attributes of a copy: those of its source, except for what it inherits, as with cp(1)."""
    if parent is NO_INHERITANCE:
        return source
    uid, gid = parent.owner_for(source.uid, source.gid)
    made = _inherited(parent, replace(source, uid=uid, gid=gid), 0)
    if made.gid != source.gid and made.mode & stat.S_ISGID and not stat.S_ISDIR(made.mode):
        return replace(made, mode=made.mode & ~stat.S_ISGID)
    return made


def copied_onto(target: Attributes, source: Attributes) -> Attributes:
    """Return the attributes of a file that a copy replaces. As with cp(1), it keeps its owner, mode and ACL."""
    xattrs = [xattr for xattr in source.xattrs if xattr[0] not in (acl.ACCESS, CAPABILITY)]
    xattrs += [xattr for xattr in target.xattrs if xattr[0] == acl.ACCESS]
    kept = make_attributes(target.mode, target.uid, target.gid, source.replication, b"", tuple(sorted(xattrs)))
    return changed(kept, NewAttributes(source_mode=source.mode))


@lru_cache(maxsize=INHERITED_MAX)
def _inherited(parent: Inheritance, requested: Attributes, umask: int) -> Attributes:
    """Return `requested` with what it inherits. The cache lets the files of a directory share one ACL."""
    mode, gid, acls = parent.apply(requested.mode, requested.gid, umask)
    replaced = () if parent.default_acl is None else (acl.ACCESS, acl.DEFAULT)
    xattrs = tuple(sorted([*(xattr for xattr in requested.xattrs if xattr[0] not in replaced), *acls]))
    return make_attributes(mode, requested.uid, gid, requested.replication, requested.link, xattrs)


def creator_of(new: NewAttributes | None) -> tuple[int, int]:
    """Return the UID and GID that own a newly created node."""
    uid, gid = (new.creator if new is not None else None) or (0, 0)
    return _checked(uid, "user ID"), _checked(gid, "group ID")


def umask_of(new: NewAttributes | None) -> int:
    return UMASK if new is None or new.umask is None else new.umask & 0o777


def with_replication(old: Attributes, replication: int) -> Attributes:
    if old.replication == replication:
        return old
    return make_attributes(old.mode, old.uid, old.gid, replication, old.link, old.xattrs, old.origin)


def with_bucket_settings(old: Attributes, source: Attributes) -> Attributes:
    """Return `old` with the S3 bucket settings of `source` in place of its own."""
    kept = [xattr for xattr in old.xattrs if not xattr[0].startswith(BUCKET_XATTRS)]
    xattrs = tuple(sorted(kept + [xattr for xattr in source.xattrs if xattr[0].startswith(BUCKET_XATTRS)]))
    if xattrs == old.xattrs:
        return old
    return make_attributes(old.mode, old.uid, old.gid, old.replication, old.link, xattrs)


def without_content_xattrs(old: Attributes) -> Attributes:
    """Return `old` without the attributes that describe one version of the content, such as an ETag."""
    if not old.xattrs and not old.origin:
        return old
    kept = tuple(xattr for xattr in old.xattrs if not xattr[0].startswith(CONTENT_XATTRS))
    if kept == old.xattrs and not old.origin:
        return old
    return make_attributes(old.mode, old.uid, old.gid, old.replication, old.link, kept)


def with_stamp(old: Attributes, stamp: Stamp | None) -> Attributes:
    """Return `old` with another version stamp, or without one."""
    return with_xattr(old, STAMP_XATTR, None if stamp is None else stamp.encode())


def with_stamps_of(old: Attributes, source: Attributes) -> Attributes:
    """Return `old` with the stamp and the `PAST_XATTR` of `source`. Both belong to a name, and not to its inode."""
    if old.xattrs == source.xattrs:
        return old
    own = dict(source.xattrs)
    return with_xattr(with_xattr(old, STAMP_XATTR, own.get(STAMP_XATTR)), PAST_XATTR, own.get(PAST_XATTR))


def with_xattr(old: Attributes, name: str, value: bytes | None) -> Attributes:
    """Set or remove an extended attribute that the masters maintain. No limit applies."""
    xattrs = [xattr for xattr in old.xattrs if xattr[0] != name]
    if value is not None:
        xattrs.append((name, value))
    elif len(xattrs) == len(old.xattrs):
        return old
    return make_attributes(old.mode, old.uid, old.gid, old.replication, old.link, tuple(sorted(xattrs)), old.origin)


def changed(old: Attributes, new: NewAttributes | None) -> Attributes:
    """Return `old` updated with the fields that `new` sets. The file type never changes.

    Raise `InvalidArgument` or `LimitExceeded`, or `AlreadyExists` or `NoAttribute` as setxattr(2) specifies.
    """
    if new is None:
        return old
    if new.mode is not None and new.source_mode is None:
        mode = stat.S_IFMT(old.mode) | (_checked(new.mode, "mode") & PERMISSIONS)
    elif old.is_regular and (new.umask is not None or new.source_mode is not None):  # new content, not from a mount
        mode = replaced_mode(old.mode, new.source_mode)
    else:
        mode = old.mode
    uid = old.uid if new.uid is None else _checked(new.uid, "user ID")
    gid = old.gid if new.gid is None else _checked(new.gid, "group ID")
    xattrs = old.xattrs
    if new.xattrs or (new.drops_xattrs and xattrs):
        xattrs = _changed_xattrs(() if new.drops_xattrs else xattrs, new)
    if xattrs and (access := dict(xattrs).get(acl.ACCESS)) is not None:
        mode, xattrs = _reconcile_acl(mode, xattrs, access, new)
    if xattrs and (mode, uid, gid, xattrs) == (old.mode, old.uid, old.gid, old.xattrs):
        return old  # it may be shared
    return make_attributes(mode, uid, gid, old.replication, old.link, xattrs, old.origin)


def _reconcile_acl(
    mode: int, xattrs: tuple[tuple[str, bytes], ...], access: bytes, new: NewAttributes
) -> tuple[int, tuple[tuple[str, bytes], ...]]:
    """Make the mode and the access ACL agree, following whichever `new` sets. Drop an ACL that equals the mode."""
    if any(name == acl.ACCESS for name, _ in new.xattrs):
        mode = acl.mode_of(access, mode)
    elif new.mode is not None or new.source_mode is not None:
        access = acl.with_mode(access, mode)
    others = tuple(xattr for xattr in xattrs if xattr[0] != acl.ACCESS)
    return mode, others if acl.is_plain(access) else tuple(sorted((*others, (acl.ACCESS, access))))


def check_new(command: msgspec.Struct) -> None:
    """Raise `InvalidArgument` for a malformed access control list, before the command enters the log.

    The state machine (`changed`) cannot reject one, because existing logs may hold such ACLs and must replay unchanged.
    It adds up multiple mask entries, which can overflow into the file type bits, and accepts invalid default ACLs,
    under which a mount cannot create files.
    """
    for part in (command, *getattr(command, "files", ()), *getattr(command, "changes", ())):
        new: NewAttributes | None = getattr(part, "attributes", None)
        for name, value in new.xattrs if new is not None else ():
            # Each ACL entry is 8 bytes long and starts with its tag.
            if name in (acl.ACCESS, acl.DEFAULT) and value and value[len(acl.VERSION) :: 8].count(acl.MASK) > 1:
                raise InvalidArgument("an access control list must not have more than one mask entry")
            if name == acl.DEFAULT and value:
                acl.mode_of(value, 0)


def _checked(number: int, what: str) -> int:
    if not 0 <= number <= ID_MAX:
        raise InvalidArgument(f"{what} must be between 0 and {ID_MAX}, got {number}")
    return number


def without_umask[CommandT: msgspec.Struct](command: CommandT) -> CommandT:
    """Return `command` in its feature level 7 form, which has neither the umask nor the mode of a source."""
    changes: dict[str, Any] = {}
    if (new := getattr(command, "attributes", None)) is not None:
        changes["attributes"] = replace(new, umask=None, source_mode=None)
    for field in "files", "changes":
        if items := getattr(command, field, ()):
            changes[field] = tuple(map(without_umask, items))
    return replace(command, **changes) if changes else command


def without_stamps[CommandT: msgspec.Struct](command: CommandT) -> CommandT:
    """Return `command` without its changes of version stamps, so that a program can copy all attributes of a file."""
    new: NewAttributes | None = getattr(command, "attributes", None)
    if new is not None and new.xattrs and STAMP_XATTR in map(itemgetter(0), new.xattrs):
        return replace(command, attributes=replace(new, xattrs=tuple(it for it in new.xattrs if it[0] != STAMP_XATTR)))
    for field in "files", "changes":
        items = getattr(command, field, ())
        if items and any(item.attributes and item.attributes.xattrs for item in items):
            return replace(command, **{field: tuple(map(without_stamps, items))})
    return command


def removal(names: Iterable[str]) -> tuple[tuple[str, bytes | None], ...]:
    """Return the changes that remove extended attributes. Each is set first, so it is no error if it is absent."""
    return tuple((name, value) for name in names for value in (b"", None))


def xattrs_size(xattrs: Iterable[tuple[str, bytes]]) -> int:
    """Return the total size of the names and values, in bytes."""
    size = 0
    for name, value in xattrs:  # a listing calls this for every object, and a generator is slower
        size += len(value) + len(name if name.isascii() else name.encode("utf-8", "surrogatepass"))
    return size


def _changed_xattrs(old: Iterable[tuple[str, bytes]], new: NewAttributes) -> tuple[tuple[str, bytes], ...]:
    xattrs = dict(old)
    for name, value in new.xattrs:
        if not name or "\0" in name or len(name.encode("utf-8", "surrogatepass")) > XATTR_NAME_MAX:
            raise InvalidArgument(
                f"invalid extended attribute name {name[:60]!r}: must be 1 to {XATTR_NAME_MAX} bytes without NUL"
            )
        if new.xattr_flags & XATTR_CREATE and name in xattrs:
            raise AlreadyExists(f"extended attribute {name!r} already exists")
        if name not in xattrs and (value is None or new.xattr_flags & XATTR_REPLACE):
            raise NoAttribute(f"extended attribute {name!r} does not exist")
        if value is None:
            del xattrs[name]
        else:
            xattrs[name] = value
    size = xattrs_size(it for it in xattrs.items() if it[0] != PAST_XATTR)
    # A snapshot restore keeps the settings of a bucket even beyond the limit, and they must remain removable.
    removes_settings = all(value is None and name.startswith(BUCKET_XATTRS) for name, value in new.xattrs)
    if size > XATTRS_SIZE_MAX and not removes_settings:
        raise LimitExceeded(
            f"extended attributes would total {size} bytes, the limit is {XATTRS_SIZE_MAX}; store the data in a file"
        )
    return tuple(sorted(xattrs.items()))
