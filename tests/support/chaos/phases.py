"""Kill the leader at a named phase of a client request, for example before the log write or after the commit.

Hooks in the master's process observe the phases, and a file names the phase at which the leader must die. A run without
a kill records the requests that make up an operation, and their phases.

Usage: `python -m tests.support.chaos.phases DIRECTORY NAME ... dfs master --name m1`. A phase is written as
`CommitFile synced`. A second request of the same type is `CommitFile#2 synced`, and a request's second log entry is
`OpenTail/2 synced`.
"""

import contextlib
import os
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from dfs.errors import DfsError
from dfs.master.raft_state import MasterState
from dfs.master.service import MasterService
from dfs.net.aio.server import _ServerConnection
from dfs.net.messages import (
    ChunkReport,
    GetClusterStatus,
    GetMasterStatus,
    Heartbeat,
    Message,
    Ping,
    RegisterServer,
    TailReport,
)
from dfs.raft.log import RaftLog
from dfs.raft.message_filter import MessageFilter
from dfs.raft.storage import journal as raft_journal
from dfs.raft.storage.journal import Journal
from dfs.raft.wire import AppendReply
from tests.support.chaos.wrapping import run_dfs, words_before, wrapped

# The phases of a write request in order, except that a follower may be faster than the leader's disk. Only memory
# changes between two phases, so a kill there is equivalent to a kill at the previous phase.
RECEIVED = "received"  # the leader has received the request and not processed it
WRITING = "writing"  # the log entry has been sent to the followers but not written to the leader's disk
TORN = "torn"  # half of the entry is written
SYNCED = "synced"  # the entry is on the leader's disk, but the leader has not processed the completion
FOLLOWED = "followed"  # a follower has acknowledged the entry, but the leader has not processed the acknowledgement
APPLIED = "applied"  # the entry is committed and applied, but no reply has been sent
ANSWERED = "answered"  # the reply has been sent and may have arrived
CHANGE = (RECEIVED, WRITING, TORN, SYNCED, FOLLOWED, APPLIED, ANSWERED)
NOT_FROM_CLIENTS = (ChunkReport, GetClusterStatus, GetMasterStatus, Heartbeat, Ping, RegisterServer, TailReport)
_ARMED, _TRACE, _HIT = "armed", "trace", "hit"


class Phases:
    """The test's interface to the hooks: arms the masters of one cluster for one operation at a time."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._run = 0
        directory.mkdir()

    def launchers(self, masters: Sequence[str]) -> dict[str, tuple[str, ...]]:
        """Return the command prefix for each master that installs the hooks."""
        return {name: wrapped("tests.support.chaos.phases", str(self._directory), name) for name in masters}

    @contextlib.contextmanager
    def watched(self, kill_at: str = "") -> Iterator[None]:
        """Record the phases of the requests made in the block, and kill the first leader to reach `kill_at`."""
        self._run += 1
        self._write(f"{self._run} {kill_at}")
        try:
            yield
        finally:
            self._write("")

    def seen(self) -> list[str]:
        """Return the phases recorded in the latest block, in order, including those at a new leader."""
        path = self._directory / f"{_TRACE}-{self._run}"
        return path.read_text(encoding="utf-8").splitlines() if path.exists() else []

    def victim(self) -> str:
        """Return the master that was killed in the latest block, or an empty string."""
        path = self._directory / f"{_HIT}-{self._run}"
        return path.read_text(encoding="utf-8") if path.exists() else ""

    def _write(self, text: str) -> None:
        draft = self._directory / "draft"
        draft.write_text(text, encoding="utf-8")
        draft.replace(self._directory / _ARMED)


@dataclass(eq=False)
class _Call:
    """A client request at this master, or one of its log entries."""

    label: str
    run: str
    kill_at: str
    passed: set[str] = field(default_factory=set)
    entries: int = 0  # log entries proposed so far

    def next_entry(self) -> _Call:
        """Return this object for the request's first log entry, and a new one for each later entry."""
        self.entries += 1
        return self if self.entries == 1 else _Call(f"{self.label}/{self.entries}", self.run, self.kill_at)


_CALL: ContextVar[_Call | None] = ContextVar("_CALL", default=None)


class Hooks:
    """The hooks in the master's process. Requests from chunk servers and status queries are ignored."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory, self._name = directory, name
        self._counts: Counter[tuple[str, str]] = Counter()  # requests by (run, message type)
        self._commands: dict[bytes, _Call] = {}  # by proposed command
        self._indexes: dict[int, _Call] = {}  # by log index
        self._unanswered: dict[tuple[str, int], _Call] = {}  # by peer and request ID

    def begin(self, message: Message) -> _Call | None:
        """Start tracking a request; return None if the hooks are not armed or it is not a client request."""
        if isinstance(message, NOT_FROM_CLIENTS):
            return None
        try:
            run, _, kill_at = (self._directory / _ARMED).read_text(encoding="utf-8").partition(" ")
        except FileNotFoundError:
            return None
        if not run:
            return None
        kind = type(message).__name__
        self._counts[run, kind] += 1
        count = self._counts[run, kind]
        return _Call(kind if count == 1 else f"{kind}#{count}", run, kill_at)

    def passes(self, call: _Call | None, stage: str) -> None:
        """Record that a request has reached a phase, and die if that phase is the armed one."""
        if call is None or stage in call.passed:
            return
        call.passed.add(stage)
        phase = f"{call.label} {stage}"
        self._append(f"{_TRACE}-{call.run}", phase + "\n")
        if phase == call.kill_at:
            self.die(call)

    def die(self, call: _Call) -> None:
        """SIGKILL this process, unless another leader has already been killed in this run."""
        with contextlib.suppress(FileExistsError):
            fd = os.open(self._directory / f"{_HIT}-{call.run}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
            os.write(fd, self._name.encode())
            os.kill(os.getpid(), signal.SIGKILL)

    def _append(self, name: str, text: str) -> None:
        fd = os.open(self._directory / name, os.O_CREAT | os.O_APPEND | os.O_WRONLY, 0o600)
        os.write(fd, text.encode())
        os.close(fd)

    def call_in(self, data: bytes) -> _Call | None:
        """Return the tracked request whose command occurs in `data`."""
        return next((call for command, call in tuple(self._commands.items()) if command in data), None)

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Install the hooks for the duration of the block."""
        with contextlib.ExitStack() as stack:
            for owner, name, hook in (
                (MasterService, "handle", self._handle(MasterService.handle)),
                (_ServerConnection, "_reply", self._reply(_ServerConnection._reply)),
                (RaftLog, "submit", self._submit(RaftLog.submit)),
                (Journal, "append", self._journal_append(Journal.append)),
                (Journal, "_append", self._journal_write(Journal._append)),
                (MessageFilter, "_append_reply", self._append_reply(MessageFilter._append_reply)),
                (MasterState, "apply_encoded", self._apply(MasterState.apply_encoded)),
            ):
                stack.enter_context(mock.patch.object(owner, name, hook))
            yield

    # --- hooks; each wraps the method that it is named after

    def _handle(self, handle: Any) -> Any:
        async def hook(service: MasterService, message: Message, context: Any) -> Message:
            call = self.begin(message) if service._access_control._leadership.is_leader else None
            _CALL.set(call)  # always set: a request that is handled inline shares the previous request's context
            if call is not None:
                self._unanswered[context.peer, context.request_id] = call
            self.passes(call, RECEIVED)
            try:
                reply: Message = await handle(service, message, context)
            except DfsError:
                self._unanswered.pop((context.peer, context.request_id), None)  # the request is redirected or fails
                raise
            return reply

        return hook

    def _reply(self, reply: Any) -> Any:
        def hook(connection: Any, request_id: int, message: Message) -> None:
            reply(connection, request_id, message)
            self.passes(self._unanswered.pop((connection.peer, request_id), None), ANSWERED)

        return hook

    def _submit(self, submit: Any) -> Any:
        def hook(log: RaftLog, command: bytes, waiter: Any) -> None:
            call = _CALL.get()
            if call is not None:
                self._commands[command] = call.next_entry()
            submit(log, command, waiter)

        return hook

    def _journal_append(self, append: Any) -> Any:
        def hook(journal: Journal, command: bytes, index: int, term: int) -> None:
            append(journal, command, index, term)
            call = self.call_in(command)
            if call is not None:
                self._indexes[index] = call

        return hook

    def _journal_write(self, write: Any) -> Any:
        def hook(journal: Journal, data: bytes) -> None:
            call = self.call_in(data)
            self.passes(call, WRITING)
            if call is not None and TORN not in call.passed:
                if call.kill_at == f"{call.label} {TORN}":
                    raft_journal.write_all(journal._fd, data[: len(data) // 2], journal._offset)
                self.passes(call, TORN)
            write(journal, data)
            self.passes(call, SYNCED)

        return hook

    def _append_reply(self, take: Any) -> Any:
        def hook(gate: MessageFilter, peer: str, message: AppendReply) -> None:
            if message.is_success:
                for index in [index for index in self._indexes if index < message.next_index]:
                    self.passes(self._indexes.pop(index), FOLLOWED)
            take(gate, peer, message)

        return hook

    def _apply(self, apply: Any) -> Any:
        def hook(state: MasterState, command: bytes) -> Any:
            result = apply(state, command)
            self.passes(self._commands.pop(command, None), APPLIED)
            return result

        return hook


def main() -> None:
    """Run `dfs` with the hooks installed."""
    directory, name, *_ = words_before()
    with Hooks(Path(directory), name).installed():
        run_dfs()


if __name__ == "__main__":
    main()
