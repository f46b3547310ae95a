"""The entry point of `dfs`. The commands are imported only after signal handling is set up."""

import atexit
import gc
import signal
from types import FrameType
from typing import NoReturn

from dfs.system import console
lazy from dfs.cli.exit_codes import EXIT_TERMINATED
lazy from dfs.cli.group import cli

STARTUP_OBJECTS = 100_000  # more than the imports of a short command create


def _terminate(_signal: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(EXIT_TERMINATED)  # unwind the stack, so that transfers remove their temporary files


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
    console.restart_in_utf8_mode()
    console.open_standard_streams()
    _postpone_garbage_collection()
    is_interruptible = signal.getsignal(signal.SIGINT) is not signal.SIG_IGN  # shells ignore SIGINT in background jobs
    if is_interruptible:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C during imports exits without a traceback
    run = cli.main  # the first use of `cli` imports the commands
    if is_interruptible:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, _terminate)
    console.prepare()
    run()
