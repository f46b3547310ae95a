"""What clients do in a generated history."""

import contextlib

from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.rules.partial_names import partial_file_name, upload_name
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.events.run import (
    DIRECTORIES,
    LOGS,
    PATHS,
    SNAPSHOTS,
    Events,
    Run,
)

EVENTS = Events()
event = EVENTS.event


@event(10)
async def put(run: Run) -> None:
    duration_s = run.rng.choice((0, 0, 0, 0, 1, 3, 10))
    await run.cluster.clients.put(run.path(), run.lengths(), run.rng.choice((2, 3)), duration_s)


@event(1)
async def leave_upload(run: Run) -> None:
    """Save the beginning of a resumable upload, which the leader must remove."""
    await run.cluster.put(f"/hot/{upload_name('video')}/{partial_file_name('video')}", run.lengths())


@event(10)
async def append(run: Run) -> None:
    path = run.rng.choice(LOGS)
    for _ in range(run.rng.randint(1, 4)):
        with contextlib.suppress(DfsError):
            await run.cluster.clients.append(path, run.rng.choice((1, 1000, 1000, MIB // 3)))
        await run.wait(0.1, 1)


@event(3)
async def seal(run: Run) -> None:
    await run.cluster.ask(m.EndTail(run.rng.choice(LOGS)))


@event(6)
async def delete(run: Run) -> None:
    await run.cluster.change(m.Delete, run.rng.choice((*PATHS, *LOGS)), skip_trash=run.rng.random() < 0.9)


@event(2)
async def delete_all(run: Run) -> None:
    directory = run.rng.choice(DIRECTORIES)
    await run.cluster.change(m.Delete, directory, recursive=True, skip_trash=True)
    await run.cluster.change(m.MakeDirectory, directory)


@event(2)
async def truncate(run: Run) -> None:
    """Leave most of a chunk unused, so that the compactor rewrites it."""
    await run.cluster.change(m.Truncate, run.path(), run.rng.choice((MIB // 3, MIB // 6)))


@event(2)
async def rename(run: Run) -> None:
    await run.cluster.change(m.Rename, run.path(), run.path(), overwrite=True)


@event(1)
async def copy(run: Run) -> None:
    await run.cluster.change(m.Copy, run.rng.choice((*PATHS, *LOGS)), run.path())


@event(3)
async def setrep(run: Run) -> None:
    await run.cluster.change(m.SetReplication, run.rng.choice((*PATHS, *LOGS)), run.rng.choice((1, 2, 3, 4)))


@event(1)
async def raise_retained(run: Run) -> None:
    await run.cluster.change(m.RaiseRetainedStep, "/", run.rng.choice((2, 3)))


@event(2)
async def snapshot(run: Run) -> None:
    kind = run.rng.choice((m.CreateSnapshot, m.CreateSnapshot, m.RestoreSnapshot, m.RemoveSnapshot))
    await run.cluster.change(kind, "/cold", run.rng.choice(SNAPSHOTS))


@event(2)
async def shrink_single(run: Run) -> None:
    """Have the compactor rewrite data that only its erasure group protects."""
    path = run.path()
    await run.cluster.change(m.SetReplication, path, 1)
    await run.cluster.change(m.Truncate, path, MIB // 3)
