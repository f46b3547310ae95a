"""Paths that name an open file descriptor, such as /dev/stdout."""

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final
lazy import tempfile

from dfs.system import presence

_SYMLINKS_MAX: Final = 40  # as in the kernel's path resolution
_DESCRIPTOR_DIRECTORY: Final = re.compile(r"/dev/fd|/proc/(\d+)(?:/task/\d+)?/fd")  # macOS, Linux


def descriptor_entry(target: Path) -> tuple[int, bool] | None:
    """Return (descriptor, whether it is this process's) if `target` leads to one, as /dev/stdout and /dev/fd/3 do.

    `realpath` cannot be used, because it also follows the descriptor's link in /proc to the open file.
    """
    for _ in range(_SYMLINKS_MAX):
        is_number = target.name.isascii() and target.name.isdigit() and len(target.name) < 10
        if is_number and (match := _DESCRIPTOR_DIRECTORY.fullmatch(os.path.realpath(target.parent))):
            is_own = match[1] is None or match[1] == Path(os.path.realpath("/proc/self")).name
            return int(target.name), is_own
        try:
            target = target.parent / target.readlink()
        except OSError, ValueError:  # ValueError: another kind of reparse point on Windows
            break
    return None


@contextlib.contextmanager
def scratch_file(directory: Path | None) -> Iterator[IO[bytes]]:
    """Yield a temporary file for `rewound_path`. It has a name only on Windows, which has no /dev/fd."""
    with contextlib.ExitStack() as stack:
        if sys.platform == "win32":
            file = tempfile.NamedTemporaryFile(dir=directory, delete=False)  # noqa: SIM115
            stack.callback(_discard, file)
        else:
            file = stack.enter_context(tempfile.TemporaryFile(dir=directory))
        yield file


def _discard(file: IO[bytes]) -> None:
    with contextlib.suppress(OSError):
        file.close()
    with contextlib.suppress(OSError):  # a reader that failed may still have it open
        Path(file.name).unlink()


def rewound_path(file: IO[bytes]) -> Path:
    """Flush a `scratch_file`, and return a path that opens it at its start."""
    file.flush()
    os.lseek(file.fileno(), 0, os.SEEK_SET)  # on macOS, opening /dev/fd/N shares the offset of the descriptor
    if sys.platform == "win32":
        return Path(file.name)
    path = Path(f"/proc/self/fd/{file.fileno()}")
    return path if presence.exists(path) else Path(f"/dev/fd/{file.fileno()}")
