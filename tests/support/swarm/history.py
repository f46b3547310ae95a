"""The operations that the actors of a swarm run record, and the files that hold them.

An operation states its own effect: the names that it binds to files, and the contents that it gives them. The checks
need nothing else, so they do not change when an operation is added.
"""

import enum
import math
import struct
from collections.abc import Iterator
from pathlib import Path

import msgspec

from tests.differential.mount_worker import data, digest

ABSENT = 0  # the file ID of a name that does not exist
EVENT = "event"  # in place of the interface, for an administrative event
ANONYMOUS = "anonymous"  # the interface of unsigned S3 requests
_SIZE = struct.Struct("<I")


class Error(enum.StrEnum):
    """The errors of all interfaces, by what they mean."""

    NONE = ""
    PENDING = "pending"  # the operation never returned
    MISSING = "missing"
    DENIED = "denied"
    REFUSED = "refused"  # EPERM: no right would permit it
    QUOTA = "quota"
    CONFLICT = "conflict"  # the file changed during a read
    UNAVAILABLE = "unavailable"
    WRONG = "wrong"  # the operation succeeded with a result that the actor knows to be wrong
    LOST = "lost"  # a restore has undone the operation, or the version that it depends on
    OTHER = "other"


class Grant(msgspec.Struct, frozen=True):
    """What a bucket allows anonymous requests: to read the keys with `prefixes`, to list all keys, and to write."""

    prefixes: tuple[str, ...] = ()
    may_list: bool = False
    writable: tuple[str, ...] = ()  # prefixes


class Operation(msgspec.Struct, kw_only=True):
    """One operation of an actor. Times are from the monotonic clock, which processes share."""

    name: str
    via: str  # the interface
    path: str = ""  # relative to the root of the run
    style: str = ""  # which of the interface's ways to do it
    detail: str = ""  # further arguments, for the report
    actor: int = -1  # -1 for the setup and the final inspection
    begun_s: float = 0.0
    ended_s: float = math.inf
    is_permitted: bool = True  # the credential has the rights for it

    error: Error = Error.NONE
    message: str = ""
    had_no_effect: bool = False  # it failed, and the interface guarantees that it changed nothing

    names: dict[str, int] = {}  # the file ID that each path has afterwards
    contents: list[tuple[int, bytes]] = []  # the contents that files get, in order
    truncates: bool = False  # the first of `contents` is the result of O_TRUNC, which the next one should replace
    commits: tuple[int, ...] = ()  # the files whose contents are visible to all clients afterwards
    record: bytes = b""  # what it appends to a log, or writes into the counter
    is_committed: bool = False  # `record` is visible to all clients afterwards
    expires_s: float = math.inf  # from then on, a lifecycle rule may delete the files in `names`
    grant: Grant | None = None  # what the bucket `path` allows afterwards

    content: bytes | None = None  # the result of a read
    file: int = ABSENT  # the file of the descriptor that it uses
    fresh_s: float | None = None  # a read must reflect what was committed before this; by default `begun_s`
    entries: tuple[str, ...] | None = None  # the result of a listing
    held_s: tuple[float, float] | None = None  # an interval in which it held the counter's lock

    @property
    def is_on_mount(self) -> bool:
        return self.via.startswith("mount")

    @property
    def is_change(self) -> bool:
        return bool(self.names or self.contents or self.commits or self.record)

    @property
    def kind(self) -> str:
        """The interface, name and style, such as "s3 put multipart"."""
        return f"{self.via} {self.name} {self.style}".strip()

    def __str__(self) -> str:
        words = [f"actor {self.actor}" if self.actor >= 0 else "harness", self.kind, shorten(self.path), self.detail]
        words += [f"file {file} = {digest(content)};" for file, content in self.contents[-1:]]
        words += [f"{shorten(path)} -> file {file};" for path, file in list(self.names.items())[:4]]
        words += [f"record {self.record[:20]!r}"] if self.record else []
        words += [str(self.grant)] if self.grant else []
        words += [f"read {digest(self.content)}"] if self.content is not None else []
        words += [f"listed {len(self.entries)}"] if self.entries is not None else []
        words += [f"FAILED ({self.error}) {self.message}"] if self.error else []
        return " ".join(filter(None, words))


def shorten(path: str) -> str:
    return path.rstrip("x")


def log_record(number: int, size: int) -> bytes:
    """Return a line whose bytes all follow from its beginning."""
    return b"%d %d %s\n" % (number, size, data(size, number).hex()[:size].encode())


def is_log_record(line: bytes) -> bool:
    number, size, *_ = (*line.split(b" "), b"")
    return number.isdigit() and size.isdigit() and int(size) < len(line) and line == log_record(int(number), int(size))


def encode(operation: Operation) -> bytes:
    body = msgspec.msgpack.encode(operation)
    return _SIZE.pack(len(body)) + body


def load(directory: Path) -> list[Operation]:
    """Read all histories in a directory. Each has one entry for the start of an operation and one for its result."""
    found = {(one.actor, one.begun_s): one for path in directory.glob("*.history") for one in _entries(path)}
    return sorted(found.values(), key=lambda one: one.begun_s)


def _entries(path: Path) -> Iterator[Operation]:
    rest = memoryview(path.read_bytes())
    while len(rest) >= _SIZE.size and (end := _SIZE.size + _SIZE.unpack_from(rest)[0]) <= len(rest):  # else torn
        yield msgspec.msgpack.decode(rest[_SIZE.size : end], type=Operation)
        rest = rest[end:]
