"""The leader's child processes: what they see, how they fail, and when they are killed."""

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dfs.config import ClusterConfig, MasterConfig
from dfs.errors import NotLeader
from dfs.master.children import ChildFailed, fork_state, start_worker
from dfs.net.security.secret_file import make_secret


def leadership(secret: Path = Path("/nonexistent/cluster.secret")) -> Any:
    master = MasterConfig(name="m1", address="127.0.0.1:1", raft_address="127.0.0.1:2", data_dir=secret.parent)
    config = ClusterConfig(
        source=secret, name="test", secret_file=secret, run_dir=secret.parent, masters=(master,), chunk_servers=()
    )
    return SimpleNamespace(is_leader=True, status=lambda: SimpleNamespace(term=1), config=config, masters=(master,))


def test_a_fork_sees_the_state_as_of_the_fork() -> None:
    state = [b"a", b"", b"b" * 1_000_000]

    async def run() -> list[bytes | None]:
        async with fork_state(leadership(), lambda: state) as fork:
            state.clear()
            return [await fork.receive() for _ in range(4)]

    assert asyncio.run(run()) == [b"a", b"", b"b" * 1_000_000, None]


@pytest.mark.parametrize(("is_killed", "text"), [(False, "ValueError: broken"), (True, "before it had finished")])
def test_incomplete_output_is_an_error(is_killed: bool, text: str) -> None:
    def produce() -> Iterator[bytes]:
        yield b"first"
        if is_killed:
            os.kill(os.getpid(), signal.SIGKILL)
        raise ValueError("broken")

    async def run() -> None:
        async with fork_state(leadership(), produce) as fork:
            assert await fork.receive() == b"first"
            await fork.receive()

    with pytest.raises(ChildFailed, match=text):
        asyncio.run(run())


def test_a_child_dies_with_the_leadership() -> None:
    def produce() -> Iterator[bytes]:
        yield b"%d" % os.getpid()
        signal.pause()

    async def run() -> int:
        leader = leadership()
        async with fork_state(leader, produce) as fork:
            pid = int(await fork.receive() or b"")
            leader.is_leader = False
            with pytest.raises(NotLeader):
                await fork.receive()
        return pid

    with pytest.raises(ProcessLookupError):
        os.kill(asyncio.run(run()), 0)


def test_a_worker_reports_why_it_cannot_start() -> None:
    async def run() -> None:
        async with start_worker(leadership(), "tests.support.echo_worker") as worker:
            await worker.receive()

    with pytest.raises(ChildFailed, match=r"cluster\.secret"):
        asyncio.run(run())


def test_a_worker_reads_the_output_of_a_fork(tmp_path: Path) -> None:
    make_secret(tmp_path / "secret")

    async def run() -> list[bytes | None]:
        leader = leadership(tmp_path / "secret")
        async with (
            fork_state(leader, lambda: [b"a", b"b"]) as fork,
            start_worker(leader, "tests.support.echo_worker", source=fork) as worker,
        ):
            await worker.send(b">")
            return [await worker.receive() for _ in range(3)]

    assert asyncio.run(run()) == [b">a", b">b", None]
