"""No call on a `hard` mount fails because of an outage, whichever of its requests the outage begins at."""

import itertools
import os
import threading
import time
from types import SimpleNamespace

import pytest

from dfs import errors
from dfs.client.rpc.masters import RESEND_WITHIN_S
from dfs.client.write import upload
from dfs.mount.fuse import protocol as k
from dfs.mount.remote import outages
from dfs.net import messages as m
from dfs.testing.cluster import wait_until
from tests.support.mount.machine import CHUNK, HEADER, MANUAL_FEED, Machine

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A hard mount waits")]
ATTEMPTS = 3  # that fail in one outage
LARGE = os.urandom(CHUNK + 1000)
NAMES = (f"job{number}" for number in itertools.count())


class HardMachine(Machine):
    """Registers each request as the server does. `fail` decides on the calls that a request makes to the masters."""

    def __init__(self, cluster, **options):
        super().__init__(cluster, features=MANUAL_FEED, **options)
        self.waits, self._uniques = self.client.waits, itertools.count(2, 2)
        self.waits.is_hard, self.client.core.masters.fails_early = True, False
        self.fail = lambda _message, call: call()
        tap, thread = self.client.tap, threading.current_thread()

        def failing(stage):
            def call(message, *arguments, **more):
                is_awaited = threading.current_thread() is thread or isinstance(message, m.WriteBack)
                fail = self.fail if is_awaited else lambda _message, call: call()
                return fail(message, lambda: stage(message, *arguments, **more))

            return call

        tap.ask, tap.send = failing(tap.ask), failing(tap.send)

    def ask(self, body, node=k.ROOT):
        header = HEADER._replace(node=node, unique=next(self._uniques))
        self.waits.callers[header.unique], self.waits.current.request = 0, header.unique
        try:
            with self.filesystem.recording(header, body):
                if (answer := self.filesystem.handlers[type(body)](header, body)) is None:
                    reply = b"".join(k.reply(header.unique))
                    wait_until(lambda: reply in self.notifications, 60, "the lock is granted", interval_s=0.001)
                return b"".join(answer or ())
        finally:
            self.waits.callers.clear()


class Outage:
    """Fails `ATTEMPTS` calls, from number `first` on. With `is_applied`, the masters get the first of them."""

    def __init__(self, first, *, is_applied):
        self.count, self._failing, self._is_applied = 0, range(first, first + ATTEMPTS), is_applied

    def __call__(self, message, call):
        number, self.count = self.count, self.count + 1
        if number not in self._failing:
            return call()
        if self._is_applied and number == self._failing[0] and isinstance(message, m.Mutation):
            call()
            raise errors.DeadlineExceeded("the reply was lost", may_have_happened="yes")
        raise (errors.ConnectionFailed, errors.NoQuorum, errors.DeadlineExceeded)[number % 3]("an outage")


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(outages, "PAUSE_S", 0)


@pytest.fixture
def hard(cluster, request):
    machine = HardMachine(cluster, is_async=getattr(request, "param", False))
    yield machine
    machine.fail = lambda _message, call: call()
    machine.end()


def run_job(machine, name):
    """Make one call of each kind, and check the replies."""
    directory = k.node_of(machine.ask(k.MakeDirectory(name, 0o755, 0)))
    node, handle = machine.create(f"{name}.tmp")
    machine.write(handle, LARGE)
    machine.ask(k.Rename(f"{name}.tmp", directory, "file", 0))
    machine.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 5000, 0, 0, 0, 0, 0), node)
    machine.ask(k.SetLock(handle, 1, 0, 100, k.EXCLUSIVE, 0, is_flock=False, is_waiting=False), node)
    machine.write(handle, b"locked")
    machine.ask(k.SetLock(handle, 1, 0, 100, k.UNLOCKED, 0, is_flock=False, is_waiting=False), node)
    machine.close(handle)
    handle = machine.open(node, os.O_WRONLY | os.O_APPEND)
    machine.write(handle, b"appended")
    machine.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), node)
    machine.close(handle)
    handle = machine.open(node, os.O_RDONLY)
    assert machine.ask(k.Read(handle, 0, CHUNK)) == b"locked" + LARGE[6:5000] + b"appended"
    machine.close(handle)
    machine.ask(k.Link(node, "link"), directory)
    machine.ask(k.Unlink("file"), directory)
    listing = int.from_bytes(machine.ask(k.OpenDirectory(0), directory)[:8], "little")
    assert b"link" in machine.ask(k.ReadDirectory(listing, 0, 4096, is_plus=False), directory)
    machine.ask(k.ReleaseDirectory(listing))
    machine.ask(k.FsyncDirectory(0), directory)


@pytest.mark.parametrize("is_applied", [False, True], ids=["lost request", "lost reply"])
@pytest.mark.parametrize("hard", [False, True], ids=["sync", "async"], indirect=True)
def test_a_job_has_its_result_wherever_an_outage_begins(hard, other, is_applied):
    for first in itertools.count():
        hard.fail, name = Outage(first, is_applied=is_applied), next(NAMES)
        run_job(hard, name)
        assert [(entry.path, entry.mode) for entry in other.list(f"/{name}")] == [("link", 0o100600)]
        assert other.read_file(f"/{name}/link")[1] == b"locked" + LARGE[6:5000] + b"appended"
        if hard.fail.count <= first:
            break
    assert first > 15


def test_reads_and_commits_wait_for_the_chunk_servers(hard, cluster, other, monkeypatch):
    other.put(LARGE, "/read")
    reader, (_, writer) = hard.open(hard.look("read"), os.O_RDONLY), hard.create("written")
    hard.write(writer, LARGE[:100_000])
    hard.client.core.reader._timeout_s = hard.client.core.upload._timeout_s = 0.5
    results = []
    for request in k.Read(reader, 0, 1000), k.Fsync(writer):
        for server in cluster.chunk_servers:
            server.stop()
        starts = [server.start for server in cluster.chunk_servers]

        def start_servers(_pause_s, starts=starts):
            while starts:
                starts.pop()()

        monkeypatch.setattr(outages, "time", SimpleNamespace(sleep=start_servers, monotonic=time.monotonic))
        results.append(hard.ask(request))
        assert not starts
    assert (results[0], other.read_file("/written")[1]) == (LARGE[:1000], LARGE[:100_000])


def test_a_commit_that_the_chunk_servers_refuse_ends_at_its_timeout(hard, cluster, monkeypatch):
    _, writer = hard.create("refused")
    hard.write(writer, LARGE[:100_000])
    pauses = []
    clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses))
    hard.waits.is_hard = False
    with monkeypatch.context() as patch:
        patch.setattr(upload, "time", clock)
        patch.setattr(upload, "running_s", lambda since_s: sum(pauses) - since_s)
        for server in cluster.chunk_servers:
            server.stop()
        try:
            with pytest.raises(errors.ChainBroken):
                hard.ask(k.Fsync(writer))
        finally:
            for server in cluster.chunk_servers:
                server.start()
    assert sum(pauses[:-1]) < hard.client.core.timeout_s <= sum(pauses)


def test_a_read_waits_for_the_masters_if_its_replicas_have_moved(hard, cluster, other, monkeypatch):
    other.put(LARGE, "/moved")
    reader, stores = hard.open(hard.look("moved"), os.O_RDONLY), [server.store for server in cluster.chunk_servers]

    def unreachable(_message, _call):
        hard.fail = lambda _message, call: call()
        patch.undo()
        raise errors.ConnectionFailed("an outage")

    def missing(*_arguments, **_options):
        raise errors.ChunkNotFound("it has moved")

    with monkeypatch.context() as patch:
        for store in stores:
            patch.setattr(store, "open", missing)
        hard.fail = unreachable
        assert hard.ask(k.Read(reader, 0, 1000)) == LARGE[:1000]
    assert hard.fail is not unreachable


def test_a_refusal_is_not_an_outage(hard, other):
    other.make_directory("/exists")
    hard.fail = Outage(0, is_applied=False)
    with pytest.raises(errors.AlreadyExists):
        hard.ask(k.MakeDirectory("exists", 0o755, 0))


@pytest.mark.parametrize("end", ["soft", "killed"])
def test_a_call_fails_if_the_mount_is_soft_or_its_process_was_killed(hard, other, end):
    def fail(_message, _call):
        hard.waits.callers.clear() if end == "killed" else setattr(hard.waits, "is_hard", False)
        hard.fail = lambda _message, call: call()
        raise errors.ConnectionFailed("an outage")

    hard.fail = fail
    with pytest.raises(errors.ConnectionFailed):
        hard.ask(k.MakeDirectory("never", 0o755, 0))
    assert "never" not in [entry.path for entry in other.list("/")]


def test_the_first_call_of_a_session_is_not_resent_once_the_masters_may_have_forgotten_it(hard, monkeypatch):
    sent = []
    monkeypatch.setattr(outages, "boot_s", lambda: len(sent) * RESEND_WITHIN_S / 2)

    def fail(message, call):
        if not isinstance(message, m.Mutation):
            return call()
        sent.append(message.call)
        raise errors.DeadlineExceeded("the reply was lost", may_have_happened="yes")

    hard.fail = fail
    with pytest.raises(errors.DeadlineExceeded):
        hard.ask(k.MakeDirectory("in doubt", 0o755, 0))
    assert (len(sent), sent[0].sequence, sent[0]) == (2, 1, sent[1])
