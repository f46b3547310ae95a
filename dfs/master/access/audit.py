"""The audit log: one JSON line for each change and each denial that this master has answered.

A background thread writes the file, so a slow or full disk delays no request until the backlog has reached its limit.
docs/reference/access.md describes the format.

Besides the fields there, a line can have:

    key_id, request_id  the ID of the key, and of the request in a gateway's log
    reason              the error message of a denial
    name, target        the key, snapshot or server that the request names; the ID and rights of that key
    failed              the indexes of a batch's failed files
    count               the number of omitted lines

`paths` are resolved for a change, and otherwise as requested; `inode:7/a` is the entry `a` of inode 7. `request` is
`Connect` for a refused connection, and record appends appear as `OpenTail`, once per chunk. A `WriteBack` follows the
lines of its changes, which share its `call`. A master's denial of an HTTP request appears twice, because the gateway
reports it too. A wrong cluster secret fails in the handshake, and appears only in the daemon's log.
"""

import contextlib
import json
import os
import threading
from collections import Counter, deque
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from dfs.errors import AccessDenied, AuthenticationFailed, NoQuorum, NotLeader, Overloaded, SessionExpired, TokenInvalid
from dfs.master.state.tree.tails import named_paths
from dfs.net import messages as m
from dfs.net.security.access_key import KEY_ID_SIZE
from dfs.net.security.caller import NODE, Caller
from dfs.net.security.forwarding import HttpOrigin
from dfs.paths import INODE_MARK
from dfs.runtime.clock import Clock
from dfs.runtime.log import get_logger
from dfs.runtime.log_output import rotate
from dfs.system.waits import Event

FILE_NAME: Final = "audit.jsonl"
FILE_SIZE_MAX: Final = 64 * 1024 * 1024  # bytes before the file is rotated
FILES_KEPT: Final = 8  # rotated files
QUEUED_SIZE_MAX: Final = 32 * 1024 * 1024  # bytes that wait for the disk, at which audited changes are refused
FLUSH_EVERY_S: Final = 0.2
DENIALS_PER_SECOND_MAX: Final = 100  # lines per key; further denials are counted
UNAUTHENTICATED_PER_MINUTE_MAX: Final = 100  # lines for all such HTTP clients, who must not push out the history
UNAUTHENTICATED_TEXT_MAX: Final = 256  # characters of a text in such a line
DENIED_PATHS_MAX: Final = 10  # paths in the line of a denial
TEXT_MAX: Final = 4096  # characters of a path or reason

DENIALS: Final = frozenset(error.code for error in (AccessDenied, AuthenticationFailed, TokenInvalid))
_RETRIED: Final = frozenset(error.code for error in (NotLeader, NoQuorum, Overloaded, SessionExpired))  # no effect
# These get twice the backlog.
_REMEDIES: Final = (
    m.Delete,
    m.DeleteMany,
    m.DeleteVersions,
    m.ForgetPast,
    m.EmptyTrash,
    m.RemoveSnapshot,
    m.RevokeKey,
    m.RemoveGrant,
)
_ENCODER: Final = msgspec.json.Encoder()

log = get_logger(__name__)


class AuditFile:
    """Appends lines to a rotated file in `directory`, from a thread that starts with the first line."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE_NAME
        self._lines: deque[bytes] = deque()
        self._lock = threading.Lock()
        self._queued_size = 0
        self._stop = Event()
        self._thread: threading.Thread | None = None
        self._is_failing = False

    @property
    def queued_size(self) -> int:
        return self._queued_size

    def write(self, line: bytes) -> None:
        with self._lock:
            self._lines.append(line)
            self._queued_size += len(line)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Write the queued lines and stop the thread."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join()
        if self._lines:
            log.error("audit_lines_lost", path=self.path, count=len(self._lines))

    def _run(self) -> None:
        while not self._stop.wait(FLUSH_EVERY_S):
            self.flush()
        self.flush()

    def flush(self) -> None:
        """Append the queued lines. If that fails, they stay queued."""
        with self._lock:
            lines = list(self._lines)
        if not lines:
            return
        data = b"".join(lines)
        try:
            self._append(data)
        except OSError as error:
            if not self._is_failing:
                log.error("audit_log_not_written", path=self.path, reason=error.strerror)
            self._is_failing = True
            return
        self._is_failing = False
        with self._lock:
            for _ in lines:
                self._lines.popleft()
            self._queued_size -= len(data)

    def _append(self, data: bytes) -> None:
        with contextlib.suppress(FileNotFoundError):
            if self.path.stat().st_size >= FILE_SIZE_MAX:
                rotate(self.path, FILES_KEPT)
        fd = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            size, rest = os.fstat(fd).st_size, memoryview(data)
            try:
                while rest:
                    rest = rest[os.write(fd, rest) :]
            except OSError:
                os.ftruncate(fd, size)  # leave no partial line
                raise
        finally:
            os.close(fd)


class AuditLog:
    """Formats audit records and limits the rate of denials. Not thread-safe."""

    def __init__(self, file: AuditFile | None, clock: Clock) -> None:
        """Without a `file`, nothing is recorded."""
        self._file, self._clock = file, clock
        self._second = 0
        self._denials: Counter[tuple[Caller, str | None]] = Counter()  # in the current second, by key and key name
        self._minute = self._unauthenticated = self._unauthenticated_omitted = 0  # lines of the current minute

    @property
    def is_backlogged(self) -> bool:
        return self._file is not None and self._file.queued_size >= QUEUED_SIZE_MAX

    def backlog_error(self, request: m.Message) -> Overloaded | None:
        """Return the refusal of a change if too many lines wait for the disk. No change may happen without its line."""
        limit = 2 * QUEUED_SIZE_MAX if isinstance(request, _REMEDIES) else QUEUED_SIZE_MAX
        if self._file is None or self._file.queued_size < limit:
            return None
        return Overloaded(f"the leader cannot write its audit log {FILE_NAME}; check its data_dir and its log")

    def record(
        self,
        caller: Caller,
        name: str | None,
        peer: str,
        request: m.Message | None,
        reply: m.Message | None,
        origin: HttpOrigin | None = None,
    ) -> None:
        """Record the outcome of a request of the key `name`. Without a request, the key's connection was refused."""
        code = reply.code if isinstance(reply, m.ErrorReply) else "ok"
        if self._file is None or code in _RETRIED:
            return
        paths = [] if request is None else list(named_paths(request))
        record = {"peer": peer, **(origin._asdict() if origin else {})}
        record["request"] = "Connect" if request is None else type(request).__name__
        more: dict[str, Any] = {}
        if isinstance(request, m.Mutation):
            more["call"] = f"{request.call.session.hex()[:32]}:{request.call.sequence}"
            if request.call.uid is not None:
                more["uid"] = request.call.uid
        if hasattr(request, "name"):  # of a key, snapshot or server
            more["name"] = str(getattr(request, "name", ""))[:TEXT_MAX]
        if (skips_trash := getattr(request, "skip_trash", None)) is not None:
            more["permanent"] = skips_trash or (isinstance(reply, m.DeleteReply) and not reply.trash_id)
        if isinstance(request, m.DeleteVersions) and any(entry.version_id for entry in request.entries):
            more["versions"] = [entry.version_id[:TEXT_MAX] for entry in request.entries]
        elif isinstance(request, m.DeleteVersions):
            record["request"] = m.DeleteMany.__name__  # the name by which filters know the deletion of S3 keys
        if getattr(request, "bypass", False):
            more["bypass"] = True
        if isinstance(reply, m.ErrorReply) and code in DENIALS:
            if not self._admit_denial(caller, name):
                return
            code, more["reason"], paths = "denied", reply.text[:TEXT_MAX], paths[:DENIED_PATHS_MAX]
        elif isinstance(reply, m.CommitManyReply) and reply.failures:
            more["failed"] = [failure.index for failure in reply.failures]
        elif isinstance(reply, m.KeyReply):
            grant = reply.key.grants.get(getattr(request, "path", reply.key.root))  # None after its removal
            rights = m.KeyRights(0 if grant is None else grant.rights)
            more["target"] = {"key_id": reply.key.key_id.hex(), "rights": rights.names}
        shown = [path[:TEXT_MAX].replace(INODE_MARK, "inode:", 1) for path in paths]
        self._write(caller, name, {**record, "paths": shown, "outcome": code, **more})

    def record_reported(self, denial: m.DeniedRequest, name: str | None, peer: str) -> None:
        """Record an HTTP request of the key `name` that the gateway at `peer` has denied."""
        if self._file is None:
            return
        caller, text_max = Caller(denial.key_id[:KEY_ID_SIZE]), TEXT_MAX
        if denial.is_authenticated:
            if denial.omitted:
                self._write(caller, name, {"outcome": "denied", "count": denial.omitted})
            if denial.omitted or not self._admit_denial(caller, name):
                return
        else:
            self.flush_denials()
            if denial.omitted or self._unauthenticated >= UNAUTHENTICATED_PER_MINUTE_MAX:
                self._unauthenticated_omitted += denial.omitted or 1
                return
            self._unauthenticated, text_max = self._unauthenticated + 1, UNAUTHENTICATED_TEXT_MAX
        fields = {
            "peer": peer,
            "client": denial.client[:text_max],
            "request_id": denial.request_id[:text_max],
            "request": denial.operation[:text_max],
            "paths": [denial.path[:text_max]] if denial.path else [],
            "outcome": "denied",
            "reason": denial.reason[:text_max],
            "authenticated": denial.is_authenticated,
        }
        self._write(caller, name, fields)

    def _admit_denial(self, caller: Caller, name: str | None) -> bool:
        """Count a denial, and return whether it gets a line."""
        self.flush_denials()
        if self.is_backlogged:  # a denial cannot be refused, so it is only counted
            self._denials[caller, name] = max(self._denials[caller, name], DENIALS_PER_SECOND_MAX)
        self._denials[caller, name] += 1
        return self._denials[caller, name] <= DENIALS_PER_SECOND_MAX

    def flush_denials(self) -> None:
        """Once a second or a minute has ended, record how many of its denials were omitted."""
        if (second := int(self._clock.monotonic())) == self._second:
            return
        for (caller, name), count in self._denials.items():
            if count > DENIALS_PER_SECOND_MAX:
                self._write(caller, name, {"outcome": "denied", "count": count - DENIALS_PER_SECOND_MAX})
        self._second = second
        self._denials.clear()
        if second // 60 != self._minute:
            if count := self._unauthenticated_omitted:
                self._write(NODE, None, {"outcome": "denied", "authenticated": False, "count": count})
            self._minute, self._unauthenticated, self._unauthenticated_omitted = second // 60, 0, 0

    def _write(self, caller: Caller, name: str | None, fields: dict[str, Any]) -> None:
        assert self._file is not None, "there is no audit file"
        time = datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        record = {"time": time.replace("+00:00", "Z"), "key": name, "key_id": caller.key_id.hex() or None, **fields}
        self._file.write(_escaped(_ENCODER.encode(record)) + b"\n")


def _escaped(encoded: bytes) -> bytes:
    """Escape the characters that JSON allows but a terminal or `splitlines` acts on, such as C1 controls and U+2028."""
    if (text := encoded.decode()).isprintable():
        return encoded
    return "".join(one if one.isprintable() else json.dumps(one)[1:-1] for one in text).encode()
