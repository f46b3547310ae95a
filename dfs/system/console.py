"""The arguments and standard streams of a command line program, which carry the same bytes on every system."""

import errno
import io
import os
import sys
from typing import Any
lazy import glob

from dfs.system.host import IS_WINDOWS

if sys.platform == "win32":
    from dfs.system import windows


def open_standard_streams() -> None:
    """Open /dev/null on closed standard descriptors, so that no socket reuses their numbers.

    stdin and stdout are opened in the wrong direction, so using them still fails.
    """
    for number, flags, mode in ((0, os.O_WRONLY, "r"), (1, os.O_RDONLY, "w"), (2, os.O_WRONLY, "w")):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, flags)  # takes the lowest free descriptor, which is `number`
            stream = os.fdopen(number, mode, encoding="utf-8", closefd=False)
            setattr(sys, ("stdin", "stdout", "stderr")[number], stream)


def restart_in_utf8_mode() -> None:
    """Re-execute the interpreter with `-X utf8` if PYTHONUTF8=0 has made it decode names in another encoding.

    Cluster names are UTF-8. In this mode arguments, local names and output keep their bytes under any locale. Python
    fixes the encoding at startup, and an option, unlike PYTHONUTF8, does not leak into the command of `dfs lock`.
    """
    if IS_WINDOWS or sys.getfilesystemencoding() == "utf-8" or "utf8" in sys._xoptions:
        return  # `-X utf8=0` stays in force
    try:  # Python cannot always encode sys.orig_argv back to the original bytes under a multibyte locale.
        with open("/proc/self/cmdline", "rb") as file:
            arguments = file.read().split(b"\0")[:-1]
    except OSError:
        arguments = [os.fsencode(argument) for argument in sys.orig_argv]
    os.execv(sys.executable, [os.fsencode(sys.executable), b"-X", b"utf8", *arguments[1:]])  # noqa: S606


def prepare() -> None:
    """Set up the standard streams. On Windows, pipes and files get UTF-8 and LF, and a console gets colours."""
    if sys.platform == "win32":
        windows.prepare_console()
        if not sys.stdout.isatty():
            sys.stdout = io.TextIOWrapper(io.BufferedWriter(_Pipe(1, "w", closefd=False)))
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
                stream.reconfigure(encoding="utf-8", newline=None if stream is sys.stdin else "\n")
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")  # an unencodable name must not abort the command


class _Pipe(io.FileIO):
    """Output that raises `BrokenPipeError` if its reader has exited, which Windows reports as EINVAL."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None


def expand_wildcards(local_path: str) -> list[str]:
    """Return the paths that `*` and `?` in an argument match, or else the argument. Unix shells have done this."""
    if IS_WINDOWS and {"*", "?"} & set(local_path):  # no Windows name contains these
        return sorted(glob.glob(local_path.replace("[", "[[]"))) or [local_path]
    return [local_path]
