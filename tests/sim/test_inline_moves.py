"""Moving inline chunks from the masters to chunk servers loses nothing if the power fails at any step.

The leader dies and the chunk servers lose all unsynced data. Every file must be readable immediately afterwards, the
next leader must finish the move, and the servers must end up with exactly the replicas in the chunk map. A step is a
message from the master to a chunk server, or a command.
"""

import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.storage.volumes.volumes import VolumeSet
from dfs.client import DfsClient
from dfs.errors import ChunkNotFound
from dfs.master.files import inline
from dfs.master.files.inline import InlineChunks, InlineTask
from dfs.master.healing.server_tasks import ReportsTask
from dfs.net.aio.channel import AioChannel
from dfs.net.parts import ReplicaReport
from tests.support.sim.crash_points.world import CrashWorld
from tests.support.waiting import wait_for_error

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
FILES = {"a": b"one" * 100, "b": b"two", "c": b"three" * 700}
MOVES_MAX = 3  # to move everything; replicas from an interrupted move count once they are reported


class LeaderDiedError(Exception):
    """Simulates the leader's death: none of its later actions has any effect."""


class MoveSteps:
    """Kills the leader before or after one step of a move. Step -1 never kills it."""

    def __init__(self, patch: pytest.MonkeyPatch, step: int = -1, *, is_after: bool = False) -> None:
        self.count = 0
        self._step, self._is_after, self._is_dead = step, is_after, False
        call, propose = AioChannel.call, inline.Leadership.propose_or_raise
        patch.setattr(AioChannel, "call", lambda *args, **kwargs: self._take(call, *args, **kwargs))
        patch.setattr(inline.Leadership, "propose_or_raise", lambda *args: self._take(propose, *args))

    async def _take(self, act: Any, *args: Any, **kwargs: Any) -> Any:
        is_now = self.count == self._step
        self.count += 1
        if self._is_dead or (is_now and not self._is_after):
            self._is_dead = True
            raise LeaderDiedError
        result = await act(*args, **kwargs)
        if is_now or self._is_dead:
            self._is_dead = True
            raise LeaderDiedError
        return result


class Power:
    """Simulates power failures by truncating the chunk servers' volumes to their last synced size."""

    def __init__(self, patch: pytest.MonkeyPatch, *, is_synced: bool = True) -> None:
        self._sizes: dict[Path, int] = {}
        patch.setattr(VolumeSet, "_sync", lambda _volumes, fd: self._synced(fd) if is_synced else None)

    def _synced(self, fd: int) -> None:
        self._sizes[Path(f"/proc/self/fd/{fd}").readlink()] = os.fstat(fd).st_size

    def cut(self, world: CrashWorld) -> None:
        """Cut the power to all chunk servers and restart them."""
        for server in world.cluster.chunk_servers:
            server.stop()
            server.store.close()
            assert server.disk is not None
            for volume in (server.disk / "volumes").glob("*.vol"):
                os.truncate(volume, min(volume.stat().st_size, self._sizes.get(volume, 0)))
            server.open_store()
            server.start()


@pytest.fixture
def world(tmp_path: Path) -> Iterator[CrashWorld]:
    made = CrashWorld(tmp_path, is_on_disk=True)
    yield made
    made.close()


def fill(client: DfsClient, directory: str) -> None:
    client.make_directory(directory)
    for name, data in FILES.items():
        client.put(io.BytesIO(data), f"{directory}/{name}")


def check(client: DfsClient, directory: str) -> None:
    found = {name: b"".join(client.read(f"{directory}/{name}")) for name in FILES}
    assert found == FILES, f"{directory} lost data"


def move(world: CrashWorld) -> None:
    """Run the leader's tasks that compare reports and move inline chunks."""
    master = world.leader
    world.cluster.run(ReportsTask(master.reports).run_once())
    world.cluster.run(InlineTask(master.inline, master.state).run_once())


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_power_failure_at_any_step_of_a_move_loses_nothing(world: CrashWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inline, "KEPT_MAX", 0)
    power = Power(monkeypatch)
    with world.cluster.client() as client:
        fill(client, "/counted")
        with monkeypatch.context() as patch:
            steps = MoveSteps(patch)
            move(world)
        assert steps.count == 3 + 3 + 1, "one message and one command per server, and the final command"
        assert not len(world.leader.state.parts.chunks.inline)
        for step in range(steps.count):
            for is_after in (False, True):
                directory = f"/{step}-{is_after}"
                fill(client, directory)
                with monkeypatch.context() as patch:
                    MoveSteps(patch, step, is_after=is_after)
                    with pytest.raises(LeaderDiedError):
                        move(world)
                if step % 2:
                    # Its replicas on chunk servers must be deleted too.
                    client.delete(f"{directory}/a", skip_trash=True)
                    client.put(io.BytesIO(FILES["a"]), f"{directory}/a")
                power.cut(world)
                world.lead_other()
                check(client, directory)
                for _ in range(MOVES_MAX):
                    move(world)
                    if not len(world.leader.state.parts.chunks.inline):
                        break
                    world.lead_other()  # triggers full reports
                assert not len(world.leader.state.parts.chunks.inline), "later leaders finish the move"
                check(client, directory)
        world.collect()
        for step in range(steps.count):
            check(client, f"/{step}-True")


def test_simulation_detects_unsynced_replicas(world: CrashWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inline, "KEPT_MAX", 0)
    power = Power(monkeypatch, is_synced=False)
    with world.cluster.client() as client, world.cluster.client(timeout_s=1.0) as impatient:
        fill(client, "/d")
        move(world)
        check(client, "/d")
        power.cut(world)
        wait_for_error(lambda: check(impatient, "/d"), ChunkNotFound)


def test_simulation_detects_bytes_dropped_before_they_are_stored(
    world: CrashWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inline, "KEPT_MAX", 0)

    async def say_so(chunks: InlineChunks, _server: Any, handles: list[Any], _failed: Any) -> list[ReplicaReport]:
        return [chunk for some, _ in chunks._messages(handles) for chunk in some]

    monkeypatch.setattr(InlineChunks, "_store", say_so)
    with world.cluster.client() as client, world.cluster.client(timeout_s=1.0) as impatient:
        fill(client, "/d")
        move(world)
        wait_for_error(lambda: check(impatient, "/d"), ChunkNotFound)
