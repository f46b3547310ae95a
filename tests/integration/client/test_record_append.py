"""Under faults, every reader sees each acknowledged record exactly once, in order and intact.

For longer runs, see tests.support.chaos.appenders. For rare interleavings, see tests/sim/test_tail_seeds.py.
"""

import asyncio
import contextlib
import io
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record
from dfs.chunk.tails.service import TAIL_DIRECTORY, TailReports
from dfs.client import DfsClient
from dfs.client.appender import Appender
from dfs.errors import (
    AppenderUnknown,
    Conflict,
    ConnectionFailed,
    DeadlineExceeded,
    InvalidArgument,
    LimitExceeded,
    QuotaExceeded,
)
from dfs.master.files.sealing.calls import TailCalls
from dfs.master.files.tails import TailTask
from dfs.master.servers.chunk_report import Verdict
from dfs.master.state.commands import PutServer, SetServerMode
from dfs.master.state.tree.tails import TailRecord
from dfs.net.messages import Message, OpenTail, OpenTailReply
from dfs.net.parts import NewAttributes, ReplicaReport
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle
from dfs.testing.cluster import ClusterUnderTest, wait_until
from dfs.testing.replicas import put
from tests.support.chaos.appenders import AppendChaos, ChaosPlan
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryChunkServer, MemoryCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
CHUNK_SIZE = 128 * 1024
APPENDERS = 4
RECORDS = 400


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path, chunk_servers=5, chunk_size=CHUNK_SIZE) as running:
        yield running


@pytest.fixture
def client(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client(timeout_s=30) as made:
        yield made


@pytest.mark.parametrize("what", ["renamed", "deleted"])
def test_closing_an_appender_does_not_recreate_its_file(client: DfsClient, what: str) -> None:
    with client.appender("/log") as appender:
        appender.append(b"record").result(30)
        if what == "renamed":
            client.rename("/log", "/kept")
        else:
            client.delete("/log")
    assert not client.exists("/log")
    if what == "renamed":
        assert b"".join(client.read("/kept")) == b"record"


def tail_of(cluster: MemoryCluster, path: str = "/log") -> TailRecord:
    tail = cluster.masters[0].state.parts.tails.at(path)
    assert tail is not None, f"{path} has no open tail"
    return tail


def server_of(cluster: MemoryCluster, position: int, path: str = "/log") -> MemoryChunkServer:
    wanted = tail_of(cluster, path).servers[position]
    return next(server for server in cluster.chunk_servers if server.store.server_id == wanted)


def content(client: DfsClient, path: str = "/log") -> bytes:
    return b"".join(client.read(path))


def append_all(client: DfsClient, number: int, acknowledged: list[Acknowledged]) -> None:
    with client.appender("/log") as appender:
        outcomes = [
            appender.append(make_record(number, sequence, 40 + sequence % 700)) for sequence in range(1, RECORDS + 1)
        ]
        acknowledged += [Acknowledged(number, index, outcome.result(60)) for index, outcome in enumerate(outcomes, 1)]


def in_threads(*targets: tuple[DfsClient, int, list[Acknowledged]]) -> list[threading.Thread]:
    threads = [threading.Thread(target=append_all, args=target) for target in targets]
    for thread in threads:
        thread.start()
    return threads


def test_records_of_concurrent_appenders_roll_over_without_padding(cluster: MemoryCluster, client: DfsClient) -> None:
    acknowledged: list[Acknowledged] = []
    for thread in in_threads(*((client, number, acknowledged) for number in range(1, APPENDERS + 1))):
        thread.join()
    assert len(check_exactly_once(content(client), acknowledged)) == len(acknowledged) == APPENDERS * RECORDS
    assert client.stat("/log").extent_count >= 2, "tails were sealed and followed by others"
    cluster.masters[0].state.check_invariants()


@both_credentials
def test_acknowledged_records_survive_servers_that_stop_and_restart(cluster: MemoryCluster, client: DfsClient) -> None:
    acknowledged: list[Acknowledged] = []
    threads = in_threads(*((client, number, acknowledged) for number in range(1, APPENDERS + 1)))
    wait_until(lambda: cluster.masters[0].state.parts.tails.at("/log") is not None, 30, "a tail is open")
    for position in (0, 1, 2, 0):
        tail = cluster.masters[0].state.parts.tails.at("/log")
        server_id = cluster.chunk_servers[position].store.server_id if tail is None else tail.servers[position]
        victim = next(server for server in cluster.chunk_servers if server.store.server_id == server_id)
        victim.stop()
        victim.start()
        with cluster.client() as other:
            seen = content(other)
            assert client.stat("/log").size >= len(seen)
            assert content(other)[: len(seen)] == seen, "data that was read never changes"
    for thread in threads:
        thread.join()
    assert len(check_exactly_once(content(client), acknowledged)) == len(acknowledged) == APPENDERS * RECORDS


@pytest.mark.guarantee("Record append is exactly-once")
@both_credentials
def test_a_restarted_server_refuses_its_old_tails(cluster: MemoryCluster, client: DfsClient) -> None:
    with client.appender("/log") as appender:
        appender.append(b"one").result(30)
        before, head = tail_of(cluster), server_of(cluster, 0)
        head.stop()
        head.start()
        assert appender.append(b"two").result(30) == 3
        assert tail_of(cluster).handle != before.handle
    assert content(client) == b"onetwo"


@pytest.mark.guarantee("Appended records stay visible")
@both_credentials
def test_acknowledged_records_are_readable_after_the_head_server_stops(
    cluster: MemoryCluster, client: DfsClient
) -> None:
    client.append_record("/log", b"acknowledged")
    head = server_of(cluster, 0)
    with client.appender("/log") as appender:  # keeps the tail open while the head server stops
        appender.append(b"!").result(30)
        head.stop()
        try:
            assert client.stat("/log").size == 13
            assert content(client) == b"acknowledged!"
            assert cluster.masters[0].state.parts.tails.at("/log") is None, "the read triggered a seal"
        finally:
            head.start()


@pytest.mark.guarantee("Record append is exactly-once")
@both_credentials
def test_head_server_partitioned_from_the_masters_is_fenced(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.append_record("/log", b"before ")
    head, first = server_of(cluster, 0), tail_of(cluster)
    reached = TailCalls.ask

    async def ask(calls: TailCalls, address: str, *args: object) -> Message:
        if address == head.address:
            raise ConnectionFailed(f"{address} is cut off from the masters", address=address)
        return await reached(calls, address, *args)  # type: ignore[arg-type]

    with cluster.client(timeout_s=30) as other, client.appender("/log") as appender:
        appender.append(b"cut ").result(30)
        monkeypatch.setattr(TailCalls, "ask", ask)
        message = OpenTail("/log", broken=first.handle, failed=(head.address,))
        opened = other._ask(message, OpenTailReply)
        assert opened.tail.handle != first.handle
        assert other.append_record("/log", b"after ") == 11
        assert appender.append(b"late ").result(30) == 17, "the old head is reachable but cannot acknowledge"
        assert content(other) == content(client) == b"before cut after late "


@pytest.mark.guarantee("Appended records stay visible")
def test_mutations_of_a_growing_file_include_acknowledged_records(cluster: MemoryCluster, client: DfsClient) -> None:
    client.make_directory("/d")
    with client.appender("/d/log") as first:
        first.append(b"1").result(30)
        client.copy("/d/log", "/d/copy")
        first.append(b"2").result(30)
        client.append(io.BytesIO(b"<file>"), "/d/log")
        first.append(b"3").result(30)
        client.rename("/d", "/e")
        client.make_directory("/d")
    with client.appender("/d/log") as second:
        second.append(b"4").result(30)
        client.rename("/e/log", "/d/moved")
        client.delete("/d", recursive=True)
        client.undelete("/d")
        assert content(client, "/e/copy") == b"1"
        assert content(client, "/d/moved") == b"12<file>3"
        assert content(client, "/d/log") == b"4"
        client.put(io.BytesIO(b"new"), "/d/log", overwrite=True)
        assert second.append(b"5").result(30) == 3
    assert content(client, "/d/log") == b"new5"
    cluster.masters[0].state.check_invariants()


def test_growing_file_keeps_an_explicit_mtime(client: DfsClient) -> None:
    client.symlink("/log", "/link")
    with client.appender("/log") as appender:
        appender.append(b"1").result(30)
        assert client.touch("/link", mtime_ms=77_000).mtime_ms == 77_000
    client.copy("/log", "/copy")  # forces a seal
    assert (content(client), client.stat("/log").mtime_ms) == (b"1", 77_000)


def test_attributes_of_a_growing_file_change_while_its_servers_are_down(
    cluster: MemoryCluster, client: DfsClient
) -> None:
    with client.appender("/log") as appender:
        appender.append(b"acknowledged").result(30)
        status = client.set_attributes("/log", NewAttributes(mode=0o640))
        assert (status.size, status.mode & 0o777) == (12, 0o640)
        for server in cluster.chunk_servers:
            server.stop()
        with cluster.client(timeout_s=5) as impatient:
            impatient.chmod("/log", 0o600)
            assert impatient.create_file("/log", exclusive=False).mode & 0o777 == 0o600
        for server in cluster.chunk_servers:
            server.start()
    assert content(client) == b"acknowledged"
    assert client.lstat("/log").mode & 0o777 == 0o600


def test_listing_includes_the_size_reported_by_the_head_server(cluster: MemoryCluster, client: DfsClient) -> None:
    client.make_directory("/d/e", parents=True)
    client.put(io.BytesIO(b"begun "), "/d/e/log")
    with client.appender("/d/e/log") as appender:
        appender.append(b"and grown").result(30)
        assert [status.size for status in client.list("/d/e")] == [6]
        head = server_of(cluster, 0, "/d/e/log")
        master = cluster.config.masters[0].address
        with contextlib.closing(
            TailReports(head.service.tails, head.store.server_id, [master], cluster.key)
        ) as reports:
            reports.report()
        assert [status.size for status in client.list("/d/e")] == [15]
        assert [status.size for _, status in client.walk("/d")] == [6, 15]
    assert [status.size for status in client.list("/d/e")] == [15]


def test_mutation_through_a_retargeted_symlink_seals_the_new_target(cluster: MemoryCluster, client: DfsClient) -> None:
    coordinator = cluster.masters[0].tails
    seal = coordinator.seal

    async def turn_first(path: str, handle: ChunkHandle) -> None:
        coordinator.seal = seal  # type: ignore[method-assign]
        await asyncio.to_thread(turn)
        await seal(path, handle)

    def turn() -> None:
        client.delete("/link")
        client.symlink("/second", "/link")

    client.symlink("/first", "/link")
    with client.appender("/first") as first, client.appender("/second") as second, cluster.client() as other:
        first.append(b"one").result(30)
        second.append(b"two").result(30)
        coordinator.seal = turn_first  # type: ignore[method-assign]
        other.truncate("/link", 1)
        assert (content(client, "/first"), content(client, "/second")) == (b"one", b"t")


@pytest.mark.guarantee("Appended records stay visible")
def test_growing_file_reads_the_same_with_every_method(
    cluster: MemoryCluster, client: DfsClient, tmp_path: Path
) -> None:
    written, position = b"", 0
    with client.appender("/log") as appender:
        for size in (1, 1000, CHUNK_SIZE // 4, 70_000, 5, CHUNK_SIZE // 4, CHUNK_SIZE // 4, 3):
            for data in (os.urandom(size)[:size], b"x"):
                for start in range(0, len(data), CHUNK_SIZE // 4):
                    record = data[start : start + CHUNK_SIZE // 4]
                    assert appender.append(record).result(30) == len(written)
                    written += record
            assert client.stat("/log").size == len(written)
            assert content(client) == written
            client.get("/log", tmp_path / "got")
            assert (tmp_path / "got").read_bytes() == written
            middle = len(written) // 2
            assert b"".join(client.read("/log", offset=middle, length=9000)) == written[middle : middle + 9000]
            assert client.checksum("/log").value == f"{crc32c(written):08x}"
            assert client.stat("/log").size >= position
            position = client.stat("/log").size


@pytest.mark.guarantee("Appended records stay visible")
def test_read_across_a_rollover_ends_at_its_initial_size(client: DfsClient) -> None:
    with client.appender("/log") as appender:
        first = os.urandom(CHUNK_SIZE // 4)
        for _ in range(3):
            appender.append(first).result(30)
        pieces = client.read("/log")
        began = bytes(next(pieces))
        for _ in range(9):
            appender.append(os.urandom(CHUNK_SIZE // 4)).result(30)
        assert began + b"".join(pieces) == first * 3


@pytest.mark.guarantee("Appended records stay visible")
def test_follow_delivers_each_record_across_roll_overs_and_seals(cluster: MemoryCluster, client: DfsClient) -> None:
    client.put(io.BytesIO(b"start "), "/log")
    expected = b"start " + b"".join(make_record(1, number, 5000) for number in range(1, 101))
    got = bytearray()
    done = threading.Event()

    def follow() -> None:
        with cluster.client(timeout_s=30) as other:
            for piece in other.follow("/log", offset=3):
                got.extend(piece)
                if len(got) >= len(expected) - 3:
                    done.set()
                    return

    follower = threading.Thread(target=follow, daemon=True)
    follower.start()
    with client.appender("/log") as appender:
        for number in range(1, 101):
            outcome = appender.append(make_record(1, number, 5000))
            if number == 50:
                outcome.result(30)
                server_of(cluster, 0).stop()
    assert done.wait(60), f"{len(got)} of {len(expected) - 3} bytes came"
    follower.join()
    assert bytes(got) == expected[3:]
    assert client.stat("/log").extent_count > 3


@pytest.mark.guarantee("Record append is exactly-once")
@both_credentials
def test_appender_resumes_under_its_identity(cluster: MemoryCluster, client: DfsClient) -> None:
    first = client.appender("/log")
    for number in range(1, 6):
        first.append(b"%d" % number).result(30)
    tail = tail_of(cluster)
    with cluster.client(timeout_s=30) as other, other.appender("/log", identity=first.identity) as second:
        assert second.last_sequence == 5
        assert tail_of(cluster).handle != tail.handle, "in-flight records of the first appender are fenced"
        assert second.append(b"6").result(30) == 5
        assert second.last_sequence == 6
    first.abandon()
    with pytest.raises(Exception, match="abandoned"):
        first.append(b"7")
    assert content(client) == b"123456"


def test_closed_or_unknown_identity_starts_at_sequence_zero(client: DfsClient) -> None:
    with client.appender("/log") as first:
        first.append(b"one").result(30)
    client.rename("/log", "/sealed")  # seals the tail, which discards its appender table
    client.rename("/sealed", "/log")
    with client.appender("/log", identity=first.identity) as second:
        assert second.last_sequence == 0
    with pytest.raises(InvalidArgument):
        client.appender("/log", identity=b"short")


def test_expired_appender_gets_an_error_and_appends_nothing(cluster: MemoryCluster, client: DfsClient) -> None:
    appender = client.appender("/log")
    appender.append(b"one").result(30)
    appender._acknowledged = 7  # as if the appender had expired after a day of inactivity
    outcome = appender.append(b"eight")
    with pytest.raises(Conflict, match="its last record was 1"):
        outcome.result(30)
    assert content(client) == b"one"
    client.rename("/log", "/moved")
    unknown = client.appender("/log")  # a new file without any known appenders
    unknown._acknowledged = 7
    with pytest.raises(AppenderUnknown):
        unknown.append(b"eight").result(30)
    assert content(client) == b""


@pytest.mark.parametrize("gone", ["masters", "chunk servers"])
def test_unsent_record_is_not_reported_as_indeterminate(cluster: MemoryCluster, gone: str) -> None:
    if gone == "masters":
        cluster.stop_master("m1")
    else:
        for server in cluster.chunk_servers:
            server.stop()
    with cluster.client(timeout_s=1) as impatient, pytest.raises(DeadlineExceeded) as refusal:
        impatient.append_record("/log", b"kept here")
    assert not refusal.value.may_have_happened
    for server in cluster.chunk_servers if gone == "chunk servers" else ():
        server.start()


@both_credentials
def test_indeterminate_record_is_never_resent_to_another_file(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reply is lost and the file is renamed. Resending by path would put the record in two files."""
    attempt = Appender._attempt

    def losing(appender: Appender, *args: Any) -> Any:
        attempt(appender, *args)
        monkeypatch.setattr(Appender, "_attempt", attempt)
        client.rename("/log", "/log.1")
        client.append_record("/log", b"of the new file")
        raise ConnectionFailed("the answer was lost")

    monkeypatch.setattr(Appender, "_attempt", losing)
    with pytest.raises(Conflict, match=r"was replaced.*may or may not be in the file") as refusal:
        client.append_record("/log", b"once")
    assert refusal.value.may_have_happened
    assert (content(client, "/log.1"), content(client)) == (b"once", b"of the new file")


def test_a_timeout_names_the_server_that_used_up_the_time(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    def unanswered(*_: Any) -> Any:
        raise ConnectionFailed("cannot reach any master")

    def stalled(appender: Appender, *_: Any) -> Any:
        monkeypatch.setattr(appender._masters, "call", unanswered)
        raise ConnectionFailed("c2 did not answer")

    monkeypatch.setattr(Appender, "_attempt", stalled)
    with pytest.raises(DeadlineExceeded, match=r"c2 did not answer.*cannot reach any master"):
        client.append_record("/log", b"once")
    monkeypatch.undo()


@pytest.mark.guarantee("Quotas are exact")
def test_open_tails_use_a_quota_fully_and_never_exceed_it(cluster: MemoryCluster, client: DfsClient) -> None:
    """16 files grow under a quota with room for 40 records in total, and exactly 40 are accepted."""
    size, room = 1000, 40 * 1000
    client.make_directory("/q")
    client.quotas.set("/q", stored_size=3 * room + 2)
    appenders = [client.appender(f"/q/{number}") for number in range(16)]
    refusals: list[str] = []
    for turn in range(4):
        for appender in list(appenders):
            try:
                appender.append(bytes([turn]) * size).result(60)
            except QuotaExceeded as error:
                refusals.append(error.message)
                appenders.remove(appender)
    for appender in appenders:
        appender.close()
    held = sum(len(content(client, f"/q/{number}")) for number in range(16) if client.exists(f"/q/{number}"))
    assert held == room
    assert len(refusals) == 16 - len(appenders) > 0
    assert all("dfs quota set --bytes" in message for message in refusals)
    with pytest.raises(QuotaExceeded):
        client.append_record("/q/0", b"???")
    client.append_record("/elsewhere", b"???")


def test_invalid_records_are_refused_before_they_are_sent(client: DfsClient) -> None:
    with client.appender("/log") as appender:
        with pytest.raises(InvalidArgument):
            appender.append(b"")
        appender.append(b"x" * (CHUNK_SIZE // 4)).result(30)
        with pytest.raises(LimitExceeded):
            appender.append(b"x" * (CHUNK_SIZE // 4 + 1))
    assert client.stat("/log").size == CHUNK_SIZE // 4


def test_tail_is_dropped_only_after_its_chunk_is_committed(cluster: MemoryCluster, client: DfsClient) -> None:
    client.append_record("/log", b"one")
    tail, head = tail_of(cluster), server_of(cluster, 0)
    reports = TailReports(head.service.tails, head.store.server_id, [cluster.config.masters[0].address], cluster.key)
    reports.report()
    assert [held.handle for held in head.service.tails.held()] == [tail.handle]
    client.rename("/log", "/sealed")
    reports.report()
    reports.close()
    assert head.service.tails.held() == ()
    assert not list((head.tail_disks[0].path / TAIL_DIRECTORY).iterdir())
    assert content(client, "/sealed") == b"one"


def test_lost_tail_is_discarded_only_on_request(cluster: MemoryCluster, client: DfsClient) -> None:
    client.append_record("/log", b"one")
    assert client.servers.end_tail("/log").outcome == "sealed"
    assert client.servers.end_tail("/log").outcome == "none"
    client.append_record("/log", b"lost")
    tail = tail_of(cluster)
    for position in range(3):
        server_of(cluster, position).service.tails.drop(tail.handle)
    with pytest.raises(Conflict, match=r"/log.*there is no tail.*--discard"):
        client.servers.end_tail("/log")
    assert cluster.masters[0].state.parts.tails.at("/log") == tail
    ended = client.servers.end_tail("/log", gives_up=True)
    assert (ended.outcome, ended.length, len(ended.servers)) == ("given_up", 0, 3)
    client.append_record("/log", b"two")
    assert content(client) == b"onetwo"


def test_discarding_a_tail_with_an_unresponsive_server_requires_force(
    cluster: MemoryCluster, client: DfsClient
) -> None:
    client.append_record("/log", b"one")
    tail, silent = tail_of(cluster), server_of(cluster, 1)
    silent.stop()
    for position in (0, 2):
        server_of(cluster, position).service.tails.drop(tail.handle)
    with pytest.raises(Conflict, match=rf"{silent.name} \({silent.address}\)"):
        client.servers.end_tail("/log", gives_up=True)
    assert cluster.masters[0].state.parts.tails.at("/log") == tail
    silent.start()
    assert client.servers.end_tail("/log", gives_up=True).outcome == "sealed", (
        "a recoverable tail is sealed, not discarded"
    )
    assert content(client) == b"one"
    client.append_record("/log", b"lost")
    holder, tail = silent, tail_of(cluster)  # the holder has the only replica of the first record
    away = next(position for position in range(3) if server_of(cluster, position) is not holder)
    for position in {0, 1, 2} - {away}:
        server_of(cluster, position).service.tails.drop(tail.handle)
    server_of(cluster, away).stop()
    assert client.servers.end_tail("/log", gives_up=True, is_forced=True).outcome == "given_up"
    assert content(client) == b"one"


def test_tail_on_an_unavailable_disk_is_not_discarded(cluster: MemoryCluster, client: DfsClient) -> None:
    client.append_record("/log", b"one")
    tail, blind = tail_of(cluster), server_of(cluster, 1)
    for position in (0, 2):
        server_of(cluster, position).service.tails.drop(tail.handle)
    directory = blind.tail_disks[0].path / TAIL_DIRECTORY
    kept = directory.rename(directory.with_name("unmounted"))
    directory.touch()  # a regular file, so the tail directory cannot be read
    blind.stop()
    blind.start()
    with pytest.raises(Conflict, match=rf"may still.*{blind.name} \({blind.address}\).*disks"):
        client.servers.end_tail("/log", gives_up=True)
    directory.unlink()
    kept.rename(directory)
    blind.stop()
    blind.start()
    assert client.servers.end_tail("/log", gives_up=True).outcome == "sealed"
    assert content(client) == b"one"


def test_different_server_at_the_same_address_cannot_vouch_for_a_tail(
    cluster: MemoryCluster, client: DfsClient
) -> None:
    client.append_record("/log", b"one")
    tail, away = tail_of(cluster), server_of(cluster, 1)
    for position in (0, 2):
        server_of(cluster, position).service.tails.drop(tail.handle)
    other = next(server for server in cluster.chunk_servers if server.store.server_id not in tail.servers)
    put_at = cluster.masters[0].leadership
    cluster.run(put_at.propose_or_raise(PutServer(away.store.server_id, away.name, other.address, "")))
    with pytest.raises(Conflict, match=rf"may still.*{away.name} \({other.address}\).*a different server"):
        client.servers.end_tail("/log", gives_up=True)
    cluster.run(put_at.propose_or_raise(PutServer(away.store.server_id, away.name, away.address, "")))
    assert client.servers.end_tail("/log", gives_up=True).outcome == "sealed"
    assert content(client) == b"one"


def test_seal_records_only_the_server_that_has_the_replica(cluster: MemoryCluster, client: DfsClient) -> None:
    client.append_record("/log", b"one")
    tail, state, master = tail_of(cluster), cluster.masters[0].state, cluster.masters[0]
    for position in range(3):
        server_of(cluster, position).service.tails.drop(tail.handle)
    others = [server for server in cluster.chunk_servers if server.store.server_id not in tail.servers]
    has_it, gone = others[0], others[1]
    put(has_it.store, b"one", tail.handle)
    gone.stop()
    cluster.run(master.leadership.propose_or_raise(PutServer(gone.store.server_id, gone.name, has_it.address, "")))
    cluster.run(_simulate_import(cluster))
    assert client.servers.end_tail("/log").outcome == "sealed"
    chunk = state.parts.chunks.view(tail.handle)
    assert chunk is not None
    assert chunk.servers == (has_it.store.server_id,)
    gone.start()


def test_an_imported_tail_is_sealed_where_its_replica_was_moved_after_the_export(
    cluster: MemoryCluster, client: DfsClient
) -> None:
    client.append_record("/log", b"one")
    tail, state, master = tail_of(cluster), cluster.masters[0].state, cluster.masters[0]
    for position in range(3):
        server_of(cluster, position).service.tails.drop(tail.handle)
    elsewhere = next(server for server in cluster.chunk_servers if server.store.server_id not in tail.servers)
    put(elsewhere.store, b"one", tail.handle)
    with pytest.raises(Conflict, match="cannot seal the records"):
        client.servers.end_tail("/log")  # without an import, that replica cannot belong to this tail
    cluster.run(_simulate_import(cluster))
    cluster.run(TailTask(master.tails, state, master.leadership).run_once())
    assert state.parts.tails.at("/log") is None
    chunk = state.parts.chunks.view(tail.handle)
    assert chunk is not None
    assert chunk.servers == (elsewhere.store.server_id,)
    assert content(client) == b"one"


def test_imported_tail_is_not_discarded_while_any_server_is_unresponsive(
    cluster: MemoryCluster, client: DfsClient
) -> None:
    client.append_record("/log", b"one")
    tail = tail_of(cluster)
    for position in range(3):
        server_of(cluster, position).service.tails.drop(tail.handle)
    elsewhere = next(server for server in cluster.chunk_servers if server.store.server_id not in tail.servers)
    put(elsewhere.store, b"one", tail.handle)
    cluster.run(_simulate_import(cluster))
    elsewhere.stop()
    with pytest.raises(Conflict, match=rf"may still.*{elsewhere.name} \({elsewhere.address}\).*--force"):
        client.servers.end_tail("/log", gives_up=True)
    elsewhere.start()
    assert client.servers.end_tail("/log", gives_up=True).outcome == "sealed"
    assert content(client) == b"one"


async def _simulate_import(cluster: MemoryCluster) -> None:
    """Make all existing chunks appear to predate an import."""
    state = cluster.masters[0].state
    state._parts.began_ms = state.clock_ms + 1


@both_credentials
def test_tail_moves_off_a_draining_server(cluster: MemoryCluster, client: DfsClient) -> None:
    client.append_record("/log", b"one")
    before, master, state = tail_of(cluster), cluster.masters[0], cluster.masters[0].state
    assert master.tails.due() == []
    cluster.run(master.leadership.propose_or_raise(SetServerMode(before.servers[2], True, 0)))
    assert [tail for tail, _ in master.tails.due()] == [before]
    cluster.run(TailTask(master.tails, state, master.leadership).run_once())
    assert state.parts.tails.at("/log") is None
    client.append_record("/log", b"two")
    assert before.servers[2] not in tail_of(cluster).servers
    assert content(client) == b"onetwo"


def test_sealed_tail_replica_is_not_an_orphan_before_its_commit(cluster: MemoryCluster, client: DfsClient) -> None:
    client.append_record("/log", b"one")
    state, reports = cluster.masters[0].state, cluster.masters[0].reports
    tail = tail_of(cluster)
    late_ms = state.clock_ms + 10 * state.parts.orphan_grace_ms
    cluster.run(_applied(cluster, late_ms))
    assert reports._facts.classify(tail.servers[0], ReplicaReport(tail.handle, 3, 7)) is Verdict.YOUNG
    other = ChunkHandle(b"?" * 10 + tail.handle[10:])
    assert reports._facts.classify(tail.servers[0], ReplicaReport(other, 3, 7)) is Verdict.ORPHAN


async def _applied(cluster: MemoryCluster, now_ms: int) -> None:
    server = cluster.masters[0].state.parts.servers.all()[0]
    cluster.masters[0].state.apply(now_ms, PutServer(server.server_id, server.name, server.address, server.rack))


@pytest.mark.guarantee("Record append is exactly-once")
def test_records_appear_exactly_once_under_repeated_kills(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, chunk_servers=5, chunk_size=1 << 20) as cluster:
        plan = ChaosPlan(appenders=4, records=2500, seed=5, kill_every_s=0.5, size_max=20_000)
        chaos = AppendChaos(cluster, plan, tmp_path)
        assert chaos.run(150) == []
        assert chaos.judge() == plan.appenders * plan.records
        assert chaos.kills, "at least one process was killed"
        check_everything_killed_at_once(cluster)


def check_everything_killed_at_once(cluster: ClusterUnderTest) -> None:
    """Kill all nodes while a tail is open. Acknowledged records must survive and appends must continue."""
    records = [make_record(1, number, 3000) for number in range(1, 21)]
    with cluster.client() as client, client.appender("/all") as appender:
        outcomes = [appender.append(record) for record in records]
        acknowledged = [Acknowledged(1, number, outcome.result(60)) for number, outcome in enumerate(outcomes, 1)]
        for name in cluster.names():
            cluster.kill(name)
        cluster.up()
        check_exactly_once(b"".join(client.read("/all")), acknowledged)
        last = appender.append(make_record(1, 21, 3000)).result(60)
        check_exactly_once(b"".join(client.read("/all")), [*acknowledged, Acknowledged(1, 21, last)])
