"""Clients with an access key under failures: narrow tokens, revocation, rotation and connection limits."""

import contextlib
import errno
import io
import itertools
import os
import select
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.chunk.serving import admission
from dfs.cli.exit_codes import EXIT_REFUSED, exit_code_of
from dfs.client import ClusterAccess, DfsClient
from dfs.client.parallel import Cancellation
from dfs.client.rpc import connections
from dfs.client.write import upload
from dfs.errors import AuthenticationFailed, NotFound, Overloaded, TokenInvalid
from dfs.master.access import control as access_control
from dfs.master.access import tokens as key_tokens
from dfs.master.files import retained_extents
from dfs.mount.fuse.error_numbers import error_number
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.net.parts import NewExtent, PackedFile
from dfs.net.security import port
from dfs.net.security.caller import NODE
from dfs.rules.checksum import BLOCK_SIZE
from dfs.runtime.clock import Deadline
from tests.support.in_process.cluster import MemoryCluster
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.long

CHUNK_SIZE = 48 * BLOCK_SIZE
DATA = os.urandom(CHUNK_SIZE)
FILES = {"/team/a": slice(1000, 900_000), "/team/b": slice(1_100_000, 1_500_001), "/team/c": slice(1_500_100, -7)}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path, chunk_size=CHUNK_SIZE) as made:
        yield made


@pytest.fixture
def admin(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as client:
        yield client


@pytest.fixture
def team(admin: DfsClient, tmp_path: Path) -> Iterator[DfsClient]:
    """A client with a key file. Its `FILES` share one chunk, and none starts or ends at a block boundary."""
    admin.keys.key_file(admin.keys.create("team", "/team", "read,list,write")).write(tmp_path / "team.key")
    packed = [PackedFile(path, (NewExtent(0, part.start, len(DATA[part])),)) for path, part in FILES.items()]
    assert not admin._upload.store_files(memoryview(DATA), packed, 0, Cancellation(), overwrite=True)
    with DfsClient(ClusterAccess.from_key_file(tmp_path / "team.key"), timeout_s=20) as client:
        yield client


def send_revocations(cluster: MemoryCluster) -> None:
    """Give the chunk servers the heartbeat reply that lists the revoked and rotated keys."""
    reply = m.HeartbeatReply(False, False, revoked=cluster.masters[0].state.parts.keys.revocations())
    for server in cluster.chunk_servers:
        facts = server.service._admission._cluster
        facts.update(reply, facts.request_time_s())


# --- failover with tokens for a part of a chunk


def check_all_reads(client: DfsClient, folder: Path) -> None:
    wanted = {path: DATA[part] for path, part in FILES.items()}
    assert dict(client.read_many(wanted)) == wanted
    for path, content in wanted.items():
        assert client.read_file(path)[1] == content
        client.get(path, folder / "copy")
        assert (folder / "copy").read_bytes() == content
        with client.open(path) as file:
            assert file.read_ranges([(0, 9), (len(content) - 9, 9)]) == [content[:9], content[-9:]]
            assert file.read_at(0, len(content)) == content
            assert file.read(1) + file.read(BLOCK_SIZE) + file.read() == content


@pytest.mark.guarantee("A key fails over like the cluster secret")
@pytest.mark.parametrize("survivor", [0, 1, 2])
def test_key_reads_packed_files_while_servers_stop(
    cluster: MemoryCluster, team: DfsClient, survivor: int, tmp_path: Path
) -> None:
    files = {path: team.open(path) for path in FILES}
    heads = {path: file.read(10) for path, file in files.items()}
    for server in cluster.chunk_servers:
        if server is not cluster.chunk_servers[survivor]:
            server.stop()
    for path, file in files.items():
        with file:
            assert heads[path] + file.read() == DATA[FILES[path]]
    check_all_reads(team, tmp_path)


@pytest.mark.guarantee("A key fails over like the cluster secret")
def test_key_reads_packed_files_whose_replicas_are_each_corrupt_elsewhere(
    cluster: MemoryCluster, team: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number, server in enumerate(cluster.chunk_servers):
        monkeypatch.setattr(server.store, "verify", lambda *_: False)  # keep the corrupt replicas
        (handle,) = server.store.handles()
        for block in (0, 13, 22, 47):  # the blocks that files share with other bytes
            server.damage(handle, (block + number) % 48 * BLOCK_SIZE + 5)
    check_all_reads(team, tmp_path)


def issue_expired_tokens(patch: pytest.MonkeyPatch) -> None:
    sign = key_tokens.sign_key_token
    patch.setattr(key_tokens, "sign_key_token", lambda *args: sign(*args[:4], 1, *args[5:]))


@pytest.mark.guarantee("A key fails over like the cluster secret")
def test_sequential_read_of_a_packed_file_renews_its_token(team: DfsClient) -> None:
    with pytest.MonkeyPatch.context() as patch:
        issue_expired_tokens(patch)
        file = team.open("/team/c")
    with file:
        assert file.read(0) + file.read() == DATA[FILES["/team/c"]]


CHANGES: dict[str, Callable[[DfsClient], object]] = {
    "replaced": lambda client: client.put(b"new", "/team/d/c", overwrite=True),
    "renamed": lambda client: client.rename("/team/d/c", "/team/other"),
    "directory renamed": lambda client: client.rename("/team/d", "/team/e"),
    "deleted": lambda client: client.delete("/team/d/c", skip_trash=True),
}


@pytest.mark.guarantee("A key fails over like the cluster secret")
@pytest.mark.parametrize("change", CHANGES)
def test_token_is_renewed_for_a_file_that_changed_while_it_was_open(team: DfsClient, change: str) -> None:
    """The tokens of a key expire within minutes, long before the masters stop retaining the version."""
    team.make_directory("/team/d")
    team.rename("/team/c", "/team/d/c")
    with pytest.MonkeyPatch.context() as patch:
        issue_expired_tokens(patch)
        file = team.open("/team/d/c")
    with file:
        CHANGES[change](team)
        assert file.read() == DATA[FILES["/team/c"]]


def test_versions_retained_for_keys_have_their_own_limit(team: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retained_extents, "RENEWABLE_MAX", 2)
    monkeypatch.setattr(retained_extents, "REVISIONS_MAX", 1)
    with pytest.MonkeyPatch.context() as patch:
        issue_expired_tokens(patch)
        oldest, newer, newest = map(team.open, FILES)
    for path in FILES:
        team.delete(path)
    with oldest, newer, newest:
        with pytest.raises(NotFound):
            oldest.read()
        assert (newer.read(), newest.read()) == (DATA[FILES["/team/b"]], DATA[FILES["/team/c"]])


def test_upload_discards_all_its_allocations_when_one_token_has_expired(
    team: DfsClient, caplog: pytest.LogCaptureFixture
) -> None:
    """A slow upload allocates up to 16 chunks ahead, and the tokens of a key last only minutes."""
    with team._upload._allocator(0) as allocator:
        with pytest.MonkeyPatch.context() as patch:
            issue_expired_tokens(patch)
            for _ in range(9):
                allocator.take()
        assert len(allocator._ready) == 7
        part = upload._Part(0, 5000, lambda: iter([memoryview(DATA[:5000])]))
        team._upload.store_part(part, "/team/slow", allocator, lambda _: None, Cancellation())
    assert sum("chunk_not_written" in record.getMessage() for record in caplog.records) == 1


# --- revocation and rotation


@pytest.mark.guarantee("Revocation takes a second")
@pytest.mark.parametrize("how", ["revoke", "rotate"])
def test_every_call_of_an_invalid_key_raises_authentication_failed(
    cluster: MemoryCluster, admin: DfsClient, team: DfsClient, how: str
) -> None:
    appender, writer, lock = team.appender("/team/log"), team.open("/team/new", "wb"), team.lock("/team/a")
    appender.append(b"one").result()
    team.put(DATA[:5000], "/team/first")
    team.put(DATA[:5000], "/team/second")  # leaves an allocation in the client's reserve
    lock.__enter__()
    file, tail = team.open("/team/c"), team.open("/team/log")
    getattr(admin.keys, how)("team")
    send_revocations(cluster)
    team._core.pool._close_idle()  # after a lost connection, the client would ask the masters

    def write() -> None:
        with writer:
            writer.write(DATA)

    at_chunk_servers: dict[str, Callable[[], object]] = {
        "read": file.read,
        "read_at": lambda: file.read_at(5, 5),
        "read a tail": tail.read,
        "put": lambda: team.put(io.BytesIO(DATA[:5000]), "/team/third"),
    }
    others: dict[str, Callable[[], object]] = {
        "append": lambda: appender.append(b"two").result(),
        "write": write,
        "unlock": lambda: lock.__exit__(None, None, None),
        "stat": lambda: team.stat("/team"),
    }
    for name, call in (at_chunk_servers | others).items():
        with pytest.raises(AuthenticationFailed, match=f"{how}d.*new key file") as caught:
            call()
        error = caught.value
        assert (error.code, exit_code_of(error)) == (AuthenticationFailed.code, EXIT_REFUSED), name
        assert error.errno == error_number(error) == errno.EACCES, name
        assert "fsck" not in error.message, name
        assert name in others or isinstance(error, TokenInvalid), f"{name}: earlier releases raised this class"


@pytest.mark.guarantee("A key fails over like the cluster secret")
@pytest.mark.parametrize("closes", [True, False], ids=["connections closed", "connections still open"])
def test_client_continues_as_soon_as_its_key_file_is_replaced(
    cluster: MemoryCluster, admin: DfsClient, team: DfsClient, tmp_path: Path, closes: bool
) -> None:
    with team.open("/team/c") as file, team.appender("/team/log") as appender:
        appender.append(b"one").result()
        head = file.read(10)
        admin.keys.key_file(admin.keys.rotate("team")).write(tmp_path / "new.key")
        (tmp_path / "new.key").replace(tmp_path / "team.key")
        with pytest.MonkeyPatch.context() as patch:
            for server in () if closes else cluster.chunk_servers:
                patch.setattr(server.service.gate, "close", lambda _: 0)
            send_revocations(cluster)
        team.make_directory("/team/made")
        appender.append(b"two").result()
        assert head + file.read() == DATA[FILES["/team/c"]]
    assert team.read_file("/team/log")[1] == b"onetwo"


# --- connection limits


def limit_connections(patch: pytest.MonkeyPatch, server: str, own: int, total: int, *, idle_min_s: float) -> None:
    module, name = (access_control, "KEYS") if server == "master" else (admission, "ALL_KEYS")
    patch.setattr(module, "KEY_CONNECTIONS_MAX", own)
    patch.setattr(module, f"{name}_CONNECTIONS_MAX", total)
    patch.setattr(port, "IDLE_MIN_S", idle_min_s)


@pytest.mark.guarantee("One key at its limits blocks no other")
@pytest.mark.parametrize("server", ["master", "chunk server"])
def test_idle_clients_lock_out_neither_their_own_key_nor_another(
    admin: DfsClient, team: DfsClient, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_connections(monkeypatch, server, 2, 3, idle_min_s=0.0)
    keys = [team.keys.own(), *(admin.keys.create(name, "/team", "read") for name in ("second", "third"))]
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(admin.as_key(key)) for key in keys for _ in range(3)]
        for client in clients * 2:
            assert client.read_file("/team/b")[1] == DATA[FILES["/team/b"]]


@pytest.mark.parametrize("server", ["master", "chunk server"])
def test_busy_connections_limit_only_their_own_key_and_the_error_says_so(
    cluster: MemoryCluster, admin: DfsClient, team: DfsClient, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_connections(monkeypatch, server, 2, 2, idle_min_s=3600.0)
    messages: list[str] = []
    addresses = team.access.masters if server == "master" else [one.address for one in cluster.chunk_servers]
    with contextlib.ExitStack() as stack:
        for address in [*addresses] * 2:
            stack.enter_context(Channel.connect(address, team.access.load_key(), Deadline.after(20)))
        impatient = stack.enter_context(DfsClient(team.access, timeout_s=0.3))

        def read() -> None:
            try:
                impatient.read_file("/team/b")
            except Overloaded as error:
                messages.append(error.message)
                raise

        wait_for_error(read, Overloaded, f"2 connections in use at the {server}")
        assert "fsck" not in messages[-1]
        other = stack.enter_context(admin.as_key(admin.keys.create("other", "/team", "read")))
        assert other.read_file("/team/b")[1] == DATA[FILES["/team/b"]]


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_request_that_crosses_an_eviction_is_resent_without_side_effects(
    cluster: MemoryCluster, team: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "FRESH_S", 3600.0)  # the client does not notice the eviction before it sends
    monkeypatch.setattr(port, "IDLE_MIN_S", 0.0)
    accepted: list[Channel] = []
    for server in cluster.chunk_servers:
        server.intercept = lambda channel: not accepted.append(channel)

    async def evict_at_master() -> None:
        while cluster.ports["m1"].port._evict_idle("keys", lambda caller: not caller.is_node):
            pass

    def evict() -> None:
        cluster.run(evict_at_master())
        for channel in accepted:
            if channel.caller != NODE:
                channel.eviction().close()
        idle = [channel for channels in team._core.pool._idle.values() for _, channel in channels]
        assert all(select.select([channel], [], [], 20)[0] for channel in idle)

    numbers, content = itertools.count(), DATA[FILES["/team/b"]]
    with team.appender("/team/log") as appender, team.open("/team/b") as file:
        checks: list[Callable[[], object]] = [
            lambda: appender.append(b"record").result() >= 0,
            lambda: team.read_file("/team/log")[1] == b"record" * 2,
            lambda: team.make_directory(f"/team/{next(numbers)}") or True,
            lambda: team._masters.ask(team.access.masters[0], m.Ping(), m.Pong, Deadline.after(20)),
            lambda: file.read_at(5, 5) == content[5:10],
            lambda: file.seek(0) + len(file.read(1) + file.read()) == len(content),
            *(
                lambda size=size: team.put(DATA[:size], f"/team/{next(numbers)}")
                for size in (60_000, 200_000, 2_000_000)
            ),
        ]
        serials = set()
        for check in checks:
            assert check()
            serials.add(appender.tail_serial)
            evict()
            assert check()
            assert not team._upload._reserve.health.bad(time.monotonic()), "no server counts as failed"
        appender.append(b"record").result()
        assert serials == {appender.tail_serial}, "the tail was not sealed"
