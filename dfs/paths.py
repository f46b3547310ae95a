"""Path syntax, limits and normalization.

A stored path is absolute, `/`-separated Unicode without empty, `.` or `..` components. A component is 1 to
`NAME_SIZE_MAX` bytes of UTF-8 and may contain anything except `/` and NUL, including spaces and newlines.

A POSIX name is a byte string. Each byte `b` that is not part of valid UTF-8 is stored as the private-use character
U+10FE00 + `b`, and counts as one byte towards `NAME_SIZE_MAX`. `decode_name` and `encode_name` convert.

In a request, a path can start at an inode instead of at the root, as with openat(2); see `at_inode`.

Do not reword the errors of `split` and `check_name`. Masters store them in the replicated session table, and at feature
level 1 their length affects later commands, so masters of different releases could diverge.
"""

import locale
import os
import re
from collections.abc import Container
from os import PathLike
from pathlib import Path

from dfs.errors import InvalidName

type AnyPath = str | bytes | PathLike[str]  # the types that callers may pass; stored paths are `str`

NAME_SIZE_MAX = 255  # bytes of UTF-8 in one component, as in POSIX
PATH_SIZE_MAX = 4096  # bytes of UTF-8 in a whole path
PATH_DEPTH_MAX = 512  # components in a path
ROOT = "/"
SNAPSHOTS = ".snapshot"  # the reserved name of a directory's snapshot directory
SNAPSHOTS_MARK = "/.snapshot"  # a quick filter: every path into a snapshot contains this
TRASH_NAMES = (SNAPSHOTS, SNAPSHOTS, "trash")  # lead to a directory's trash; no snapshot can be named `.snapshot`
INODE_MARK = "/\0"  # starts a path that is relative to an inode; no stored path contains NUL
_SHOWN_MAX = 200  # characters of a path in an error message
_SAVED_SUFFIX = re.compile(r"\.(lost|overwritten|rejected|superseded|uncertain-\d+)--?\d+--?\d+\Z")
_SAVED_NAME_MAX = 48  # characters of a name in its `saved_path`, which must fit in `NAME_SIZE_MAX`
_NO_NAMES = frozenset({"", ".", ".."})
_AT_INODE = re.compile(r"/\0([1-9][0-9]{0,18})(/.+)?", re.DOTALL)
_ESCAPE = re.compile("[\U0010fe80-\U0010feff]")
_SURROGATE = re.compile("[\udc80-\udcff]")
_TO_ESCAPES = {0xDC00 + byte: chr(0x10FE00 + byte) for byte in range(0x80, 0x100)} | {
    0x10FE00 + byte: "".join(chr(0x10FE00 + part) for part in chr(0x10FE00 + byte).encode())
    for byte in range(0x80, 0x100)
}
_TO_SURROGATES = {0x10FE00 + byte: 0xDC00 + byte for byte in range(0x80, 0x100)}


def at_inode(inode: int, *names: str) -> str:
    """Return the request path of an inode, or of the entry `names` below it."""
    return "/".join((f"{INODE_MARK}{inode}", *names))


def split_inode(path: str) -> tuple[int, str]:
    """Return the inode of a path from `at_inode`, and the rest with its leading slash; raise `InvalidName`."""
    found = _AT_INODE.fullmatch(path)
    if found is None:
        raise InvalidName(f"path {path!r} contains a NUL byte")
    split(found[2] or ROOT)
    return int(found[1]), found[2] or ""


def normalise(path: AnyPath, cwd: str = ROOT) -> str:
    """Resolve `path` against `cwd` lexically and return its stored form; raise `InvalidName`.

    `..` of the root is the root. A trailing slash is dropped. An inode path is validated and returned unchanged.
    """
    if not isinstance(path, str):
        path = _text(path)
    if not path:
        raise InvalidName("a path is empty; give a name, or / for the root directory")
    if not path.isascii() and _SURROGATE.search(path):  # undecodable bytes, as `os.fsdecode` represents them
        path = _SURROGATE.sub(lambda found: _TO_ESCAPES[ord(found[0])], path)
    if path.startswith(INODE_MARK):
        split_inode(path)
        return path
    if path.startswith("/") and _NO_NAMES.isdisjoint(path[1:].split("/")):  # fast path: already normalized
        split(path)
        return path
    parts: list[str] = []
    for part in (path if path.startswith("/") else f"{cwd}/{path}").split("/"):
        if part == "..":
            if parts:
                parts.pop()
        elif part not in ("", "."):
            parts.append(part)
    joined = "/" + "/".join(parts)
    split(joined)
    return joined


def _text(path: object) -> str:
    """Convert a bytes or PathLike path to `str`."""
    found = path.__fspath__() if isinstance(path, PathLike) else path
    text = decode_name(found) if isinstance(found, bytes) else found
    if not isinstance(text, str):
        raise InvalidName(f"{path!r} is no path; give a str, a Path or bytes")
    return text


def encode_name(name: str) -> bytes:
    """Return the bytes of a dfs file name or link target. dfs uses UTF-8 under every locale."""
    return (name if name.isascii() else name.translate(_TO_SURROGATES)).encode("utf-8", "surrogateescape")


def decode_name(name: bytes) -> str:
    """Return the text of a dfs file name or link target; the inverse of `encode_name`."""
    return name.decode() if name.isascii() else name.decode("utf-8", "surrogateescape").translate(_TO_ESCAPES)


def from_local(name: str | PathLike[str]) -> str:
    """Return the dfs file name that has the same bytes as a local file name."""
    return decode_name(os.fsencode(name))


def to_local(name: str) -> str:
    """Return the local file name that has the same bytes as a dfs file name."""
    return os.fsdecode(encode_name(name))


def configured_path(text: str, base: Path = Path()) -> Path:
    """Return the local path that `text` in a configuration file names, relative to `base`.

    The path has the UTF-8 bytes of `text`. If only its spelling in the locale's encoding exists, that one is used:
    earlier releases created it, and it may hold a node's data.
    """
    path = _expanded(base, to_local(text))
    if text.isascii() or os.path.lexists(path):
        return path
    try:
        transcoded = _expanded(base, os.fsdecode(text.encode(locale.getencoding(), "surrogateescape")))
    except UnicodeEncodeError, LookupError:
        return path
    return transcoded if os.path.lexists(transcoded) else path


def _expanded(base: Path, name: str) -> Path:
    return base / Path(name).expanduser()


def split(path: str, has_escapes: bool = True) -> tuple[str, ...]:
    """Return the components of a normalized path (`()` for the root); raise `InvalidName` like `check_name`."""
    if not path.startswith("/"):
        raise InvalidName(f"path {path!r} is not absolute")
    if path == ROOT:
        return ()
    try:
        size = len(path.encode())
    except UnicodeEncodeError:
        raise InvalidName(f"path {path!r} is not valid Unicode; rename the file to valid UTF-8") from None
    if size > PATH_SIZE_MAX:
        raise InvalidName(f"path of {size} bytes is over the limit of {PATH_SIZE_MAX}: {path[:80]!r}…")
    parts = tuple(path[1:].split("/"))
    if len(parts) > PATH_DEPTH_MAX:
        raise InvalidName(f"path of {len(parts)} components is over the limit of {PATH_DEPTH_MAX}: {path[:80]!r}…")
    may_be_long = size > NAME_SIZE_MAX and max(map(len, parts)) * (1 if path.isascii() else 4) > NAME_SIZE_MAX
    if may_be_long or "\0" in path or not _NO_NAMES.isdisjoint(parts):  # otherwise every component is valid
        for part in parts:
            check_name(part, has_escapes)
    return parts


def check_name(name: str, has_escapes: bool = True) -> None:
    """Raise `InvalidName` unless `name` may be stored as one component.

    Before feature level 3 the masters pass `has_escapes=False`, which counts each escaped non-UTF-8 byte as four bytes.
    """
    if name in _NO_NAMES:
        raise InvalidName(f"{name!r} cannot be the name of a file or directory")
    if "/" in name or "\0" in name:
        raise InvalidName(f"name {name!r} holds a slash or a NUL byte")
    if len(name) * 4 > NAME_SIZE_MAX:
        size = len(encode_name(name) if has_escapes else name.encode())
        if size > NAME_SIZE_MAX:
            raise InvalidName(f"name of {size} bytes is over the limit of {NAME_SIZE_MAX}: {name[:60]!r}…")


def check_canonical(name: str) -> None:
    """Raise `InvalidName` if `name` uses the escapes for non-UTF-8 bytes to spell valid UTF-8.

    Such a name would have the same bytes as the unescaped one.
    """
    if not name.isascii() and _ESCAPE.search(name) and decode_name(encode_name(name)) != name:
        raise InvalidName(f"name {name!r} escapes bytes that are valid UTF-8; use {decode_name(encode_name(name))!r}")


def shown(path: str) -> str:
    """Quote a path for an error message, truncating a long one."""
    return repr(path) if len(path) <= _SHOWN_MAX else f"{path[:_SHOWN_MAX]!r}…"


def join(directory: str, name: str) -> str:
    return f"/{name}" if directory == ROOT else f"{directory}/{name}"


def parent(path: str) -> str:
    return path.rpartition("/")[0] or ROOT


def ancestry(path: str) -> list[str]:
    """Return the root, the other ancestors of a stored path, and the path itself, in this order."""
    names = split(path)
    return ["/" + "/".join(names[:depth]) for depth in range(len(names) + 1)]


def basename(path: str) -> str:
    """Return the last component of a stored path, `""` for the root."""
    return path.rpartition("/")[2]


def split_snapshot(path: str) -> tuple[str, tuple[str, ...]] | None:
    """Split a path that leads into `.snapshot` into (directory, components after `.snapshot`); else return None."""
    if SNAPSHOTS_MARK not in path:
        return None
    parts = split(path)
    if SNAPSHOTS not in parts:
        return None
    index = parts.index(SNAPSHOTS)
    return "/" + "/".join(parts[:index]), parts[index + 1 :]


def is_in_trash(path: str) -> bool:
    """Return whether a stored path or a request path is at or below the trash of a directory."""
    _, mark, inner = f"{path}/".partition(f"{SNAPSHOTS_MARK}/")
    return bool(mark) and tuple(inner.split("/", 2)[:2]) == TRASH_NAMES[1:]


def saved_path(path: str, label: str, inode: int, version: int) -> str:
    """Return the path under which the trash keeps data that could not be written to the file at `path`."""
    directory, _, name = path.rpartition("/")
    saved = f"{directory}/{name[:_SAVED_NAME_MAX]}.{label}-{inode}-{version}"
    assert is_saved_path(saved), "the label is missing from _SAVED_SUFFIX"
    return saved


def is_saved_path(path: str) -> bool:
    """Return whether a path has the form of a `saved_path`. No user has deleted such a trash entry."""
    return _SAVED_SUFFIX.search(path) is not None


def is_below(path: str, directory: str) -> bool:
    """Return whether a stored path is `directory` or one of its descendants."""
    return directory in (ROOT, path) or path.startswith(directory + "/")


def known_ancestry(path: str, known: Container[str], length_max: int) -> list[str]:
    """Return the paths of `ancestry` that are in `known`, which has none longer than `length_max`."""
    found = [ROOT] if ROOT in known else []
    end = 0
    while end < len(path) and end < length_max:
        end = len(path) if (slash := path.find("/", end + 1)) < 0 else slash
        if end > len(ROOT) and path[:end] in known:
            found.append(path[:end])
    return found


def overlap(one: str, other: str) -> bool:
    """Return whether two stored paths are equal, or one is below the other."""
    return is_below(one, other) or is_below(other, one)
