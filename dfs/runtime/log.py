"""Structured logging with one line per event: `time level node role event key=value …`.

A value that contains special characters is quoted and escaped, so that a file name or a peer cannot forge a line or a
field. IDs are printed in hex, and other byte strings only as their size. A traceback follows its event, with each line
prefixed by `    | `. No call blocks on the output (dfs.runtime.log_output).
"""

import io
import logging
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

from dfs.errors import ConfigError
from dfs.rules.ids import ID_SIZE
from dfs.runtime.log_output import LineQueue, RotatedFile
from dfs.system.descriptors import write_all
from dfs.system.host import after_fork

VALUE_SIZE_MAX = 1000  # longer values are truncated
FILE_SIZE_MAX = 16 * 1024 * 1024  # bytes of a log file before it is rotated
FILE_VARIABLE: Final = "DFS_LOG_FILE"  # the default log file; `dfs up` sets it for its daemons
FILES_KEPT = 3  # rotated files
TRACEBACK_LINES_MAX = 200

logging.getLogger("dfs").addHandler(logging.NullHandler())  # stay quiet unless the application configures logging

_unexpected: Counter[str] = Counter()  # by event name, of which there is a fixed set
_unexpected_lock = threading.Lock()
_PLAIN = re.compile(r"[A-Za-z0-9_./:+@,%*\[\]()<>-]+")
_FIELDS_ATTRIBUTE = "dfs_fields"
_FREQUENT: Final = "request"  # the event that is too frequent to wait for each line
_PRIORITIES: Final = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}
_ESCAPED_ALWAYS = frozenset('"\\')


class Logger:
    """A named logger with bound fields. It is cheap to create and thread-safe."""

    __slots__ = ("_bound", "_logger")

    def __init__(self, logger: logging.Logger, bound: Mapping[str, object]) -> None:
        self._logger = logger
        self._bound = bound

    def bind(self, **fields: object) -> Logger:
        """Return a logger that adds `fields` to every event."""
        return Logger(self._logger, {**self._bound, **fields})

    def debug(self, event: str, /, **fields: object) -> None:
        self._log(logging.DEBUG, event, fields)

    def info(self, event: str, /, **fields: object) -> None:
        """Log a normal event that is of interest to an operator."""
        self._log(logging.INFO, event, fields)

    def warning(self, event: str, /, **fields: object) -> None:
        """Log a problem that was repaired or rejected automatically."""
        self._log(logging.WARNING, event, fields)

    def error(self, event: str, /, **fields: object) -> None:
        """Log a problem that needs an operator's attention."""
        self._log(logging.ERROR, event, fields)

    def exception(self, event: str, /, **fields: object) -> None:
        """Log the unexpected exception being handled, with its traceback, and count it in `unexpected`."""
        with _unexpected_lock:
            _unexpected[event] += 1
        self._log(logging.ERROR, event, fields, with_traceback=True)

    def _log(self, level: int, event: str, fields: Mapping[str, object], *, with_traceback: bool = False) -> None:
        if self._logger.isEnabledFor(level):
            # Not `log`, which inspects the stack only to find this line.
            failure = sys.exc_info() if with_traceback else None
            record = self._logger.makeRecord(self._logger.name, level, "log.py", 0, event, (), failure)
            setattr(record, _FIELDS_ATTRIBUTE, {**self._bound, **fields})
            self._logger.handle(record)


def unexpected() -> dict[str, int]:
    """Return how many unexpected exceptions this process has logged, by event.

    Threads and tasks log such exceptions at their top level and then continue.
    """
    with _unexpected_lock:
        return dict(sorted(_unexpected.items()))


def get_logger(name: str) -> Logger:
    """Return the logger of a module (`get_logger(__name__)`)."""
    return Logger(logging.getLogger(name), {})


def configure(role: str, node: str, level: str, file: Path | None) -> None:
    """Send this process's log to `file`, else `DFS_LOG_FILE`, else stderr. Files are rotated. Call it once."""
    write: Callable[[bytes], None]
    if file is None and os.environ.get(FILE_VARIABLE):
        file = Path(os.environ[FILE_VARIABLE])
    formatter = LineFormatter(role, node)
    if file is None:
        write, formatter = _stderr_writer(), _JournalFormatter(role, node)
    else:
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            write = RotatedFile(file, FILE_SIZE_MAX, FILES_KEPT).write
        except OSError as error:
            raise ConfigError(f"cannot write the log file {file}: {error.strerror or error}") from None
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
        old.close()
    root.addHandler(_QueuedHandler(write, formatter))
    root.setLevel(level.upper())
    logging.captureWarnings(capture=True)
    logging.raiseExceptions = False  # the report of a failed line would block on stderr


def flush() -> None:
    """Write the lines that are still queued. Only a process that ends with `os._exit` needs to call this."""
    for handler in logging.getLogger().handlers:
        handler.flush()


def _stderr_writer() -> Callable[[bytes], None]:
    """Bypass the buffer of `sys.stderr`, because the interpreter cannot exit while a blocked thread has its lock."""
    stream = sys.stderr
    try:
        return partial(write_all, stream.fileno())
    except AttributeError, OSError, ValueError:  # closed, or replaced by the program
        return lambda data: print(data.decode(), end="", file=stream or io.StringIO())


class _QueuedHandler(logging.Handler):
    def __init__(self, write: Callable[[bytes], None], formatter: logging.Formatter) -> None:
        super().__init__()
        self.setFormatter(formatter)
        self._queue = LineQueue(write, lambda count: self._own_line("log_lines_dropped", count=count))
        after_fork(self._queue.reset)

    def handle(self, record: logging.LogRecord) -> bool:
        """Unlike the base class, take no lock, so that one thread's wait delays no other."""
        try:
            line = self._line(record)
        except Exception as error:  # noqa: BLE001 - a value that cannot be formatted must not fail its caller
            line = self._own_line("log_line_failed", logger=record.name, reason=repr(error))
        self._queue.add(line, waits=record.msg != _FREQUENT)
        return True

    def flush(self) -> None:
        self._queue.flush()

    def _line(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(errors="backslashreplace")

    def _own_line(self, event: str, **fields: object) -> bytes:
        record = logging.LogRecord(__name__, logging.WARNING, "log.py", 0, event, (), None)
        setattr(record, _FIELDS_ATTRIBUTE, fields)
        return self._line(record)


class LineFormatter(logging.Formatter):
    """Formats both dfs events and the log records of other libraries."""

    def __init__(self, role: str, node: str) -> None:
        super().__init__()
        self._place = f"{node} {role}"

    def format(self, record: logging.LogRecord) -> str:
        fields: Mapping[str, object] | None = getattr(record, _FIELDS_ATTRIBUTE, None)
        event = record.getMessage()
        if fields is None:  # from another library
            event, fields = "library_message", {"logger": record.name, "text": event}
        millis = int(record.created * 1000)
        parts = [f"{_moment(millis // 1000)}.{millis % 1000:03d}Z {record.levelname} {self._place} {_name(event)}"]
        parts += [f"{_name(key)}={format_value(value)}" for key, value in fields.items()]
        line = " ".join(parts)
        if record.exc_info and record.exc_info[0] is not None:
            trace = self.formatException(record.exc_info).splitlines()[-TRACEBACK_LINES_MAX:]
            line += "".join(f"\n    | {_escape(text)}" for text in trace)
        return line


@lru_cache(maxsize=1)
def _moment(time_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time_s))


@lru_cache(maxsize=1024)
def _name(name: str) -> str:
    """Format the name of an event or a field, of which there is a fixed set."""
    return format_value(name)


class _JournalFormatter(LineFormatter):
    """Formats lines for stderr, with priority prefixes for the systemd journal."""

    def format(self, record: logging.LogRecord) -> str:
        return for_stderr(super().format(record), record.levelno)


def for_stderr(text: str, level: int = logging.ERROR) -> str:
    """If stderr is the systemd journal, prefix each line with its priority (sd-daemon(3)).

    This makes `journalctl -p warning` work.
    """
    if not _is_journal(os.environ.get("JOURNAL_STREAM")):
        return text
    mark = f"<{_PRIORITIES.get(level, _PRIORITIES[logging.INFO])}>"
    return "\n".join(f"{mark}{line}" for line in text.split("\n"))


def _is_journal(stream: str | None) -> bool:
    """Return whether stderr is still the stream named by JOURNAL_STREAM, and has not been redirected."""
    if not stream:
        return False
    try:
        stderr = os.fstat(2)
    except OSError:
        return False
    return stream == f"{stderr.st_dev}:{stderr.st_ino}"


def format_value(value: object) -> str:
    """Format `value` as a single token of a log line, quoting it if necessary."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return value.hex() if len(value) == ID_SIZE else f"<{len(value)} bytes>"
    text = f"{value:.6g}" if isinstance(value, float) else str(value)
    if len(text) > VALUE_SIZE_MAX:
        text = text[:VALUE_SIZE_MAX] + "…"
    return text if _PLAIN.fullmatch(text) else f'"{_escape(text, quotes=True)}"'


def _escape(text: str, *, quotes: bool = False) -> str:
    return "".join(
        character
        if character.isprintable() and not (quotes and character in _ESCAPED_ALWAYS)
        else f"\\{character}"
        if character in _ESCAPED_ALWAYS
        else character.encode("unicode_escape").decode("ascii")
        for character in text
    )
