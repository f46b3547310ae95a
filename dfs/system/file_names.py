"""The restrictions that operating systems and file systems put on file names. `dfs.client.local_names` applies them."""

import contextlib
import ntpath
import os
import re
import sys
import unicodedata
from collections.abc import Collection, Generator
from pathlib import Path
from typing import Final, Self
lazy import ctypes

from dfs.system.host import IS_WINDOWS
from dfs.system.mounts import read_mounts

WINDOWS_PATH_MAX: Final = 223  # MAX_PATH of 260, less the NUL and the 36 characters that a temporary name adds
UNIX_PATH_MAX: Final = 4095 if sys.platform == "linux" else 987  # bytes; PATH_MAX of 1024, likewise
SHORT_PATH_MAX: Final = 0 if IS_WINDOWS else (UNIX_PATH_MAX - 256) // 4  # characters that leave room for any name

_PREFIX: Final = "\\\\?\\"  # of an extended-length path, to which MAX_PATH does not apply
_UNC_PREFIX: Final = "\\\\?\\UNC\\"
_FORBIDDEN: Final = re.compile(r'[\x00-\x1f"*/:<>?\\|]')
_NOT_UTF8: Final = re.compile("[\U0010fe80-\U0010feff]")  # see `dfs.paths`
_DEVICE: Final = re.compile(r"(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?", re.IGNORECASE | re.DOTALL)
_SHORT_NAME: Final = re.compile(r"(?=[^.]{2,8}(\.[^.]{1,3})?\Z)[^.]*~\w+(\..*)?", re.DOTALL)
# The types in Linux's mount table that can be a disk of Windows or macOS. ntfs-3g and exfat-fuse have the first two.
_FOREIGN_TYPES: Final = frozenset(
    {"fuse", "fuseblk", "vfat", "msdos", "exfat", "ntfs", "ntfs3", "hfsplus", "udf", "cifs", "smb3", "9p", "drvfs"}
    | {"vboxsf", "virtiofs"}
)


def windows_problem(name: str) -> str:
    """Return why Windows would refuse a name, or take it for another name, a drive, a stream or a device; or ""."""
    if found := _FORBIDDEN.search(name):
        return f"Windows does not allow {found[0]!r} in a name"
    if name.endswith((".", " ")):
        return "Windows drops a dot or a space at the end of a name"
    if _DEVICE.fullmatch(name):
        return "Windows reserves this name for a device"
    return "the name is not valid UTF-8" if _NOT_UTF8.search(name) else ""


def name_problem(name: str) -> str:
    """Return why this operating system cannot have the name in a directory of any disk, or ""."""
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        return "the name would escape the target directory"
    return windows_problem(name) if IS_WINDOWS else ""


def path_problem(path: Path) -> str:
    """Return why this operating system cannot download to a path although its names are valid, or ""."""
    if sys.platform == "win32":
        text = os.fspath(path.absolute())
        is_long = _windows_length(text) > WINDOWS_PATH_MAX and not text.startswith(_PREFIX)
        if is_long and not getattr(ctypes.windll.ntdll, "RtlAreLongPathsEnabled", int)() & 0xFF:
            return "the path is too long; enable long paths in Windows, or choose a shorter target"
    elif len(os.fsencode(path)) > UNIX_PATH_MAX:
        return "the local path would be too long; choose a shorter target"
    return ""


def _windows_length(path: str) -> int:
    return len(path.encode("utf-16-le", "surrogatepass")) // 2


def extended(path: str | Path, length_max: int = WINDOWS_PATH_MAX) -> str:
    r"""Return a path for a system call. On Windows, a long one becomes absolute and gets the prefix `\\?\`.

    Windows does not normalize a path with that prefix, so this function does.
    """
    if not IS_WINDOWS:
        return str(path)
    absolute = ntpath.abspath(str(path))
    if absolute.startswith((_PREFIX, "\\\\.\\")):  # the second is a device, such as NUL
        return absolute
    if _windows_length(absolute) <= length_max:
        return str(path)
    return _UNC_PREFIX + absolute[2:] if absolute.startswith("\\\\") else _PREFIX + absolute


def without_prefix(path: str) -> str:
    """Return a result of `extended` in its usual form, for a message."""
    return path.replace(_UNC_PREFIX, "\\\\", 1).removeprefix(_PREFIX) if IS_WINDOWS else path


if sys.platform == "win32":
    from pathlib import WindowsPath

    class LongPath(WindowsPath):
        """A path of any length, like those derived from it. System calls get it `extended`, and `str` is as typed."""

        def __fspath__(self) -> str:
            return extended(str(self))

        def iterdir(self) -> Generator[Self]:
            return (self / name for name in os.listdir(self))  # noqa: PTH208 - the inherited method lists `str(self)`

else:
    LongPath = Path


def folded(name: str) -> str:
    """Return a key that is equal for any two names that some file system treats as one, except for short names.

    The key only selects the names to ask the file system about, so it may fold more than any of them does.
    """
    if not name.isascii():
        text = unicodedata.normalize("NFKD", unicodedata.normalize("NFKD", name).casefold().upper().casefold())
        name = "".join(one for one in text if unicodedata.category(one) != "Cf")  # HFS+ ignores format characters
    return name.lower().rstrip(". ")


def is_short_name(name: str) -> bool:
    """Return whether NTFS or FAT could generate the name as the 8.3 alias of another one, as it does PROGRA~1."""
    return "~" in name and _SHORT_NAME.fullmatch(name) is not None


def may_collide(names: Collection[str]) -> bool:
    """Return whether some file system would store two of these distinct names as one entry."""
    return len(names) > 1 and (len(set(map(folded, names))) < len(names) or any(map(is_short_name, names)))


def is_foreign(device: int) -> bool:
    """Return whether a file system may lack names, types of entries or a precision of times that ext4 has."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            number = f"{os.major(device)}:{os.minor(device)}"
            return any(it.device == number and it.kind in _FOREIGN_TYPES for it in read_mounts())
    return sys.platform != "linux"
