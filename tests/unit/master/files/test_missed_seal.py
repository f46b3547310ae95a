"""Tails on servers that were unreachable when the tail was sealed on the others."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from dfs.errors import ChunkCorrupt
from dfs.master.files.tails import TailTask
from dfs.master.state.commands import ChangeReplicas, ReplicaChange
from dfs.net.messages import Delete, TailReport
from dfs.net.parts import CallId
from dfs.rules.ids import SessionId
from tests.support.sim.record_append import DEADLINE, PATH, TIME_MS, SimServer, TailWorld


class Scene:
    """A file with records in an open tail, which is to be sealed while only the head is reachable."""

    def __init__(self, world: TailWorld) -> None:
        self.world = world
        world.faults.rate = world.crash_rate = world.interleave_rate = 0.0
        self.leader = world.coordinators[0]
        self.task = TailTask(self.leader, world.state, self.leader._leadership)
        for _ in range(3):
            world.appenders[0].step()
        tail = world.state.parts.tails.at(PATH)
        assert tail is not None
        self.handle = tail.handle
        by_id = {server.server_id: server for server in world.servers.values()}
        self.head, *self.others = (by_id[server_id] for server_id in tail.servers)

    def seal_on_the_head_alone(self) -> bytes:
        """Seal while the other servers are down, and return the file's content."""
        for server in self.others:
            server.is_up = False
        self.world.seal(self.handle)
        for server in self.others:
            server.start()
        assert self.holders() == {self.head.name}
        return self.world.content()

    def tick(self) -> None:
        """Send a tail report from every server, and run the leader's tail task once."""

        async def test() -> None:
            for server in self.world.servers.values():
                report = TailReport(server.server_id, server.service.held())
                for handle in (await self.leader.reports.report(report, DEADLINE)).drops:
                    server.service.drop(handle)
            await self.task.run_once()

        asyncio.run(test())

    def holders(self) -> set[str]:
        chunk = self.world.state.parts.chunks.view(self.handle)
        assert chunk is not None
        return {name for name, server in self.world.servers.items() if server.server_id in chunk.servers}

    def change(self, server: SimServer, *, is_added: bool) -> None:
        """Add or remove the server's replica of the chunk in the chunk map."""
        chunk = self.world.state.parts.chunks.view(self.handle)
        assert chunk is not None
        change = ReplicaChange(self.handle, is_added, chunk.length, chunk.crc)
        self.world.state.apply(TIME_MS, ChangeReplicas(server.server_id, (change,)))

    def has_tail(self, server: SimServer) -> bool:
        return any(tail.handle == self.handle for tail in server.service.held())


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    for number in range(5):
        (tmp_path / f"c{number}").mkdir()
    world = TailWorld(1, tmp_path)
    yield Scene(world)
    world.close()


def test_tails_that_missed_the_seal_become_replicas(scene: Scene) -> None:
    content = scene.seal_on_the_head_alone()
    scene.tick()
    assert len(scene.holders()) >= 2, "nothing had to be copied"
    scene.tick()
    scene.tick()
    assert not any(map(scene.has_tail, scene.others)), "they have become replicas, or are not needed"
    assert scene.world.content() == content


@pytest.mark.guarantee("Needed replicas are never removed")
def test_lost_chunk_is_recovered_from_a_tail_that_missed_the_seal(scene: Scene) -> None:
    content = scene.seal_on_the_head_alone()
    scene.head.store.delete(scene.handle)
    scene.change(scene.head, is_added=False)
    scene.tick()
    assert scene.holders() == {server.name for server in scene.others}
    assert scene.world.content() == content


def test_new_leader_without_other_heartbeats_drops_no_tail(scene: Scene) -> None:
    scene.seal_on_the_head_alone()
    second, left_out = scene.others
    scene.change(second, is_added=True)
    scene.leader._view.reset(scene.leader._clock.monotonic())
    scene.leader._view.register(left_out.server_id, b"", left_out.name, 1, scene.leader._clock.monotonic())
    scene.head.is_up = second.is_up = False  # permanently
    scene.tick()
    assert left_out.name in scene.holders()


def test_a_tail_that_cannot_become_a_replica_is_kept_until_there_are_enough(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> NoReturn:
        raise ChunkCorrupt("this tail has no round that ends there")

    scene.seal_on_the_head_alone()
    for server in scene.others:
        monkeypatch.setattr(server.service, "_publish", refuse)
    for _ in range(3):
        scene.tick()
        assert all(map(scene.has_tail, scene.others)), "it has nearly all that was acknowledged"
    chain = (scene.head, *scene.others)
    for server in scene.world.servers.values():
        if server not in chain:
            assert all(map(scene.has_tail, scene.others))
            scene.change(server, is_added=True)
            scene.leader._view.touch(scene.leader._view.get(scene.head.server_id), scene.leader._clock.monotonic() + 1)
            scene.tick()
    assert not any(map(scene.has_tail, scene.others))


def test_tail_is_dropped_with_its_file(scene: Scene) -> None:
    scene.seal_on_the_head_alone()
    scene.world.state.apply(TIME_MS, Delete(CallId(SessionId(b"s" * 16), 1, 1), PATH, skip_trash=True))
    scene.tick()
    assert not any(map(scene.has_tail, scene.others))


@pytest.mark.guarantee("Needed replicas are never removed")
def test_tail_stays_unless_a_sealed_replica_is_found_intact(scene: Scene) -> None:
    """The servers of the sealed chunk have failed, but the leader still counts them as alive."""
    scene.seal_on_the_head_alone()
    chain = (scene.head, *scene.others)
    for server in scene.world.servers.values():
        if server not in chain:
            scene.change(server, is_added=True)
    scene.head.store.delete(scene.handle)
    scene.tick()
    assert all(map(scene.has_tail, scene.others))
