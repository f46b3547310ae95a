"""The entry point of the `dfs` command. Whatever else is needed is imported after the signals are settled."""

from __future__ import annotations

import os
import signal
import sys
from types import FrameType
from typing import NoReturn


def _terminate(_signal: int, _frame: FrameType | None) -> NoReturn:
    from dfs.cli.exit_codes import EXIT_TERMINATED

    raise SystemExit(EXIT_TERMINATED)  # so that temporary files of a transfer are removed on the way out


def _open_standard_streams() -> None:
    """Put something under closed standard streams, so that no socket gets their number and their use is an error."""
    for number, flags, mode in ((0, os.O_WRONLY, "r"), (1, os.O_RDONLY, "w"), (2, os.O_WRONLY, "w")):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, flags)  # the lowest free number: this one
            stream = os.fdopen(number, mode, encoding="utf-8", closefd=False)
            setattr(sys, ("stdin", "stdout", "stderr")[number], stream)


def _restart_in_utf8_mode() -> None:
    """Re-execute the interpreter with `-X utf8` unless it already decodes names as UTF-8.

    Cluster names are UTF-8. In this mode arguments, local names and output keep their bytes under any locale. Python
    fixes the encoding at startup, and an option, unlike PYTHONUTF8, does not leak into the command of `dfs lock`.
    """
    if sys.getfilesystemencoding() == "utf-8" or "utf8" in sys._xoptions:  # `-X utf8=0` stays in force
        return
    try:  # Python cannot always encode sys.orig_argv back to the original bytes under a multibyte locale.
        with open("/proc/self/cmdline", "rb") as file:  # noqa: PTH123 - pathlib is not loaded yet
            arguments = file.read().split(b"\0")[:-1]
    except OSError:
        arguments = [os.fsencode(argument) for argument in sys.orig_argv]
    os.execv(sys.executable, [os.fsencode(sys.executable), b"-X", b"utf8", *arguments[1:]])  # noqa: S606


def main() -> NoReturn:
    """Run `dfs` with the arguments of this process."""
    _restart_in_utf8_mode()
    _open_standard_streams()
    is_interruptible = signal.getsignal(signal.SIGINT) is not signal.SIG_IGN  # a shell's background job is not
    if is_interruptible:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C while modules load: the end, without their tracebacks
    from dfs.cli.group import cli

    if is_interruptible:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, _terminate)
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")  # a name that the terminal cannot show must not end a verb
    cli.main()
