"""The entry point of `dfs`. Other modules are imported only after signal handling is set up."""

from __future__ import annotations

import atexit
import gc
import os
import signal
import sys
from types import FrameType
from typing import NoReturn

STARTUP_OBJECTS = 100_000  # more than the imports of a short command create


def _terminate(_signal: int, _frame: FrameType | None) -> NoReturn:
    from dfs.cli.exit_codes import EXIT_TERMINATED

    raise SystemExit(EXIT_TERMINATED)  # unwind the stack, so that transfers remove their temporary files


def _open_standard_streams() -> None:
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


def _postpone_garbage_collection() -> None:
    """Skip the collections during the imports and at the exit, which find little and take a fifth of `dfs ls`."""
    thresholds = gc.get_threshold()

    def restore(_phase: str, _info: object) -> None:
        if gc.get_threshold()[0] == STARTUP_OBJECTS:  # a daemon may have chosen its own
            gc.set_threshold(*thresholds)
        gc.callbacks.remove(restore)

    gc.callbacks.append(restore)
    gc.set_threshold(STARTUP_OBJECTS)
    atexit.register(gc.freeze)


def main() -> NoReturn:
    """Run `dfs` with the arguments of this process."""
    _restart_in_utf8_mode()
    _open_standard_streams()
    _postpone_garbage_collection()
    is_interruptible = signal.getsignal(signal.SIGINT) is not signal.SIG_IGN  # shells ignore SIGINT in background jobs
    if is_interruptible:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C during imports exits without a traceback
    from dfs.cli.group import cli

    if is_interruptible:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, _terminate)
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")  # an unencodable name must not abort the command
    cli.main()
