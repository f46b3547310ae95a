"""Operations are atomic and durable when the leader is killed in any phase of a request.

A run without a kill records the phases (tests.support.chaos.phases). The leader is then killed in each phase in turn,
and the test verifies both that the phase was reached and that the client's result is correct.
"""

import io
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Masters
from dfs.errors import DfsError
from dfs.net.messages import Delete, DeleteReply, Message, Mutation, Rename, Stat, StatReply
from dfs.net.parts import CallId
from dfs.net.security.auth import ClusterKey
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest
from tests.support.chaos.phases import ANSWERED, CHANGE, RECEIVED, Phases
from tests.support.credentials import CREDENTIALS, client_with, key_access

pytestmark = pytest.mark.timeout(300)
MASTERS = ("m1", "m2", "m3")
CHUNK_SIZE = 64 * 1024
SHORT_TIMEOUT_S = 0.3  # shorter than any election
LONG_TIMEOUT_S = 60.0
ATTEMPTS_MAX = 5  # to reach a phase
NOT_LOGGED = frozenset({"Allocate"})
ENDS = (RECEIVED, ANSWERED)


class Watched:
    """A cluster whose leader can be killed at a named phase."""

    def __init__(self, cluster: ClusterUnderTest, phases: Phases) -> None:
        self.cluster, self._phases = cluster, phases
        self._numbers = itertools.count()

    def kill_in_every_phase(self, operation: Callable[[int], None], *calls: str) -> None:
        """Run the operation once without faults, then once per phase of `calls` with the leader killed in that phase.

        `operation` receives a new number each time and makes its own assertions. Every call must pass through all
        phases of a write, except `Allocate`, which is not logged.
        """
        expected = {f"{call} {stage}" for call in calls for stage in (ENDS if call in NOT_LOGGED else CHANGE)}
        self._run_through(operation, expected)
        for phase in [phase for phase in dict.fromkeys(self._phases.seen()) if call_of(phase) in calls]:
            self._run_through(operation, {phase}, kill_at=phase)
            victim = self._phases.victim()
            assert victim in MASTERS, f"no leader died at {phase!r}"
            self.cluster.start(victim)

    def _run_through(self, operation, phases, kill_at=""):
        """Repeat the operation until it passes through `phases`.

        On a busy machine, an election or a late heartbeat can end a request early, and its retry has another label.
        """
        for _ in range(ATTEMPTS_MAX):
            with self._phases.watched(kill_at):
                operation(next(self._numbers))
            if not (missed := phases - set(self._phases.seen())):
                return
            self.cluster.wait_healthy()
        pytest.fail(f"no leader reached {sorted(missed)}; reached: {self._phases.seen()}")


@pytest.fixture
def watched(tmp_path: Path) -> Iterator[Watched]:
    phases = Phases(tmp_path / "phases")
    settings = {"election_timeout_min": "300 ms", "election_timeout_max": "600 ms"}
    launchers = phases.launchers(MASTERS)
    with ClusterUnderTest(tmp_path, chunk_size=CHUNK_SIZE, settings=settings, launchers=launchers) as cluster:
        key_access(cluster)
        yield Watched(cluster, phases)


@pytest.fixture
def client(watched: Watched) -> Iterator[DfsClient]:
    with watched.cluster.client(timeout_s=LONG_TIMEOUT_S) as made:
        yield made


def call_of(phase: str) -> str:
    """Return the request type of a phase such as `Rename/2 synced`."""
    return phase.partition(" ")[0].partition("/")[0]


def content(client: DfsClient, path: str) -> bytes:
    return b"".join(client.read(path))


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_leader_killed_in_every_phase_of_put_and_commit(watched: Watched, client: DfsClient) -> None:
    """After a multi-chunk file is replaced, it has the complete new content and exactly one directory entry."""
    before = os.urandom(2 * CHUNK_SIZE)
    client.put(io.BytesIO(before), "/file")
    stored = [before]

    def replace(number: int) -> None:
        stored.append(os.urandom(2 * CHUNK_SIZE + 1))
        with client_with(CREDENTIALS[number % 2], watched.cluster, LONG_TIMEOUT_S) as fresh:
            status = fresh.put(io.BytesIO(stored[-1]), "/file", overwrite=True)
        assert status.size == len(stored[-1])
        assert content(client, "/file") == stored[-1]

    watched.kill_in_every_phase(replace, "Allocate", "CommitFile")
    assert [status.path for status in client.list("/")] == ["file"]


@pytest.mark.long
@pytest.mark.guarantee("Record append is exactly-once")
def test_leader_killed_in_every_phase_of_append(watched: Watched, client: DfsClient) -> None:
    """A tail is opened, appended to and sealed by a rename. Each record is stored once, intact and in order."""

    def append_and_seal(number: int) -> None:
        records = [b"%d-%d." % (number, sequence) * 50 for sequence in range(6)]
        with client_with(CREDENTIALS[number % 2], watched.cluster, LONG_TIMEOUT_S) as fresh:
            with fresh.appender(f"/log-{number}") as appender:
                offsets = [appender.append(record).result(LONG_TIMEOUT_S) for record in records[:3]]
                fresh.rename(f"/log-{number}", f"/sealed-{number}")
            with fresh.appender(f"/sealed-{number}") as appender:
                offsets += [appender.append(record).result(LONG_TIMEOUT_S) for record in records[3:]]
        assert offsets == [len(b"".join(records[:index])) for index in range(6)]
        assert content(client, f"/sealed-{number}") == b"".join(records)
        assert not client.exists(f"/log-{number}")

    watched.kill_in_every_phase(append_and_seal, "OpenTail", "Rename")


class Retrier:
    """Send a write with a short timeout, then retry it with the same call ID."""

    def __init__(self, cluster: ClusterUnderTest) -> None:
        access = cluster.access
        self._pool = ChannelPool(ClusterKey.load(access.secret_file, access.cluster))
        self._masters = Masters(access.cluster, access.masters, self._pool)

    def call(self, make: Callable[[CallId], Mutation], reply: type[Message], look: Callable[[], None]) -> Message:
        """Return the final reply. `look` is called while the outcome may still be unknown."""
        message = make(CallId(new_session_id(), 1, 1))
        self._masters.call(Stat("/"), StatReply, Deadline.after(LONG_TIMEOUT_S))  # connect first, so the write is sent
        first: Message | None = None
        doubt: DfsError | None = None
        try:
            first = self._masters.call(message, reply, Deadline.after(SHORT_TIMEOUT_S))
        except DfsError as error:
            doubt = error
        assert doubt is None or doubt.may_have_happened, f"the error claims that the call had no effect: {doubt}"
        look()
        outcome = self._masters.call(message, reply, Deadline.after(LONG_TIMEOUT_S))
        assert first in (None, outcome), "a retry returns the original reply"
        assert self._masters.call(message, reply, Deadline.after(LONG_TIMEOUT_S)) == outcome
        return outcome

    def close(self) -> None:
        self._pool.close()


@pytest.fixture
def retrier(watched: Watched) -> Iterator[Retrier]:
    made = Retrier(watched.cluster)
    yield made
    made.close()


@pytest.mark.long
@pytest.mark.guarantee("Requests are applied exactly once")
def test_leader_killed_in_every_phase_of_rename(watched: Watched, client: DfsClient, retrier: Retrier) -> None:
    """An interrupted rename is atomic, and a retry applies it exactly once."""

    def rename(number: int) -> None:
        source, target = f"/from-{number}", f"/to-{number}"
        client.put(io.BytesIO(b"%d" % number), source)

        def look() -> None:
            assert client.exists(source) != client.exists(target)

        retrier.call(lambda call: Rename(call, source, target), StatReply, look)
        assert content(client, target) == b"%d" % number
        assert not client.exists(source)

    watched.kill_in_every_phase(rename, "Rename")


@pytest.mark.long
@pytest.mark.guarantee("Requests are applied exactly once")
def test_leader_killed_in_every_phase_of_delete(watched: Watched, client: DfsClient, retrier: Retrier) -> None:
    """After an interrupted delete the file is in place or in the trash. A retry leaves one restorable trash entry."""

    def delete(number: int) -> None:
        path = f"/file-{number}"
        client.put(io.BytesIO(b"%d" % number), path)

        def deleted() -> list[int]:
            return [entry.trash_id for entry in client.list_trash() if entry.path == path]

        def look() -> None:
            assert len(deleted()) == (0 if client.exists(path) else 1)

        retrier.call(lambda call: Delete(call, path), DeleteReply, look)
        assert not client.exists(path)
        assert len(deleted()) == 1
        client.undelete(path)
        assert content(client, path) == b"%d" % number

    watched.kill_in_every_phase(delete, "Delete")
