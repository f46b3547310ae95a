"""What clients do in a history with versioned directories, in addition to the other events."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from dfs.errors import DfsError, Overloaded
from dfs.net import messages as m
from dfs.net.stamps import LockMode, VersionLock
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.events.run import DIRECTORIES, SNAPSHOTS, Events, Run

ROOTS = DIRECTORIES[:2]
TREES = ("/cold/a", "/cold/a", "/cold/b", "/archive/a", "/hot/a")
NAMES = ("0", "log", "sub/0")  # in each tree
SIZE = MIB // 5

EVENTS = Events()
event = EVENTS.event


async def prepare(run: Run) -> None:
    """Version directories that already have files."""
    for root in ROOTS[: run.rng.randint(1, 2)]:
        await run.cluster.change(m.SetVersioning, root, m.VersioningState.ENABLED, **_expiry(run))
        if run.rng.random() < 0.6:
            await run.cluster.change(m.SetVersioning, root, enables_locks=True, retention=_default_retention(run))
    for name in NAMES:
        await run.cluster.put(f"{TREES[0]}/{name}", [SIZE], 2)
    if run.rng.random() < 0.8:
        await run.cluster.change(m.CreateSnapshot, "/cold", SNAPSHOTS[0])


def happen(run: Run) -> None:
    """Start a random event of this module."""
    (name,) = run.rng.choices(list(EVENTS), [weight for _, weight in EVENTS.values()])
    run.cluster.count(name.replace("_", " "))
    run.spawn(EVENTS[name][0](run))


def _expiry(run: Run) -> dict[str, int]:
    return {"keep_s": run.rng.choice((0, 0, 3, 20)), "keep_count": run.rng.choice((0, 0, 1, 2))}


def _default_retention(run: Run) -> m.DefaultRetention:
    mode = run.rng.choice(list(LockMode))
    return m.DefaultRetention(mode, run.rng.randint(1, 2) if mode else 0)


def _retention(run: Run) -> tuple[LockMode, int]:
    mode = run.rng.choice(list(LockMode))
    return mode, run.cluster.clock.wall_ms() + run.rng.choice((2_000, 10_000, 25_000)) if mode else 0


def _path(run: Run) -> str:
    return run.rng.choice((f"{run.rng.choice(TREES)}/{run.rng.choice(NAMES)}", "/cold/0", _version(run)[0]))


def _version(run: Run) -> tuple[str, str]:
    """Choose the path and the ID of a version, often of a locked one."""
    names, now_ms = run.cluster.replication.lineage.files.versions.names, run.cluster.clock.wall_ms()
    known = [(path, it.id) for path in names for it in names[path] for _ in range(1 + 3 * it.is_locked(now_ms))]
    return run.rng.choice(known or [("/cold/0", "")])


@event(3)
async def set_versioning(run: Run) -> None:
    state = run.rng.choice((m.VersioningState.ENABLED, m.VersioningState.SUSPENDED))
    await run.cluster.change(m.SetVersioning, run.rng.choice(ROOTS), state, **_expiry(run))


@event(1)
async def set_default_retention(run: Run) -> None:
    root, retention = run.rng.choice(ROOTS), _default_retention(run)
    await run.cluster.change(m.SetVersioning, root, retention=retention, bypass=run.rng.random() < 0.7)


@event(8)
async def put_version(run: Run) -> None:
    lock = VersionLock(*_retention(run), run.rng.random() < 0.3) if run.rng.random() < 0.3 else None
    await run.cluster.clients.put(_path(run), [SIZE], run.rng.choice((2, 3)), 0, lock)


@event(4)
async def write_in_place(run: Run) -> None:
    path = _path(run)
    for _ in range(run.rng.randint(1, 3)):
        await run.cluster.clients.write_range(path, run.rng.choice((0, SIZE // 2, SIZE, 2 * SIZE)), SIZE)
        await run.wait(0.1, 0.1, 6)
    if run.rng.random() < 0.3:
        await run.cluster.change(m.Truncate, path, run.rng.choice((0, SIZE // 3)))


@event(3)
async def append_to_version(run: Run) -> None:
    await run.cluster.clients.append(f"{run.rng.choice(TREES)}/log", 1000)


@event(2)
async def rename_version(run: Run) -> None:
    await run.cluster.change(m.Rename, _path(run), _path(run), overwrite=True)


@event(7)
async def change_tree(run: Run) -> None:
    """Start a sweep or a snapshot restore, and let other events arrive between its steps."""
    cluster, (source, target) = run.cluster, run.rng.sample(TREES, 2)
    requests = [
        *[(m.Rename, source, target)] * 3,
        (m.Copy, source, target),
        *((m.RestoreSnapshot, "/cold", SNAPSHOTS[0], inner) for inner in ("", "a")),
        *((m.Undelete, entry.path, trash_id) for trash_id, entry in list(cluster.parts.trash.items())[-1:]),
    ]
    with contextlib.suppress(DfsError):
        if run.rng.random() < 0.25:
            await cluster.change(m.Delete, source, recursive=True, skip_trash=run.rng.random() < 0.5)
        else:
            await cluster.change(*run.rng.choice(requests))
    if cluster.parts.is_blocked and not run.has_ended:
        cluster.count("sweep in steps" if cluster.parts.sweeps else "snapshot restore in steps")
        happen(run)
        for tree in (source, target) if cluster.parts.sweeps else ():
            run.spawn(_pass_sweep(run, f"{tree}/{run.rng.choice(NAMES)}"))
        run.happen(run.rng.choice(("", "", "", "backup", "export", "kill_leader", "restart_masters")))


async def _pass_sweep(run: Run, path: str) -> None:
    """Change a name that a sweep may have yet to visit."""
    cluster = run.cluster
    requests = partial(cluster.clients.put, path, [100], 2, 0, None), partial(cluster.change, m.Delete, path)
    await repeated(run.rng.choice(requests))


async def repeated(request: Callable[[], Awaitable[object]]) -> object:
    """Repeat a request while the masters are overloaded, as a client does."""
    for _ in range(10):
        with contextlib.suppress(Overloaded):
            return await request()
        await asyncio.sleep(0.05)
    return await request()


@event(2)
async def undelete_in_parts(run: Run) -> None:
    """Undelete a file before its directory, which must then replace the one that was created for the file."""
    tree = run.rng.choice(TREES)
    paths = f"{tree}/sub/0", tree
    await run.cluster.put(paths[0], [100], 2)
    for path in paths:
        await run.cluster.change(m.Delete, path, recursive=True)
    for path in paths:
        if trash_id := run.cluster.parts.trash.newest(path):
            await run.cluster.change(m.Undelete, path, trash_id)


@event(3)
async def change_two_trees(run: Run) -> None:
    """Start sweeps in different directories at once, so that they take turns."""
    for root in ROOTS:
        for name in NAMES:
            await run.cluster.put(f"{root}/a/{name}", [100], 2)
    for root in ROOTS:
        run.spawn(run.cluster.change(m.Delete, f"{root}/a", recursive=True))


@event(2)
async def leave_timeline(run: Run) -> None:
    """Remove an empty directory, whose record the expiry or a request then deletes."""
    path = f"{run.rng.choice(ROOTS)}/empty"
    await run.cluster.change(m.MakeDirectory, path)
    await run.cluster.change(m.RemoveDirectory, path)
    if run.rng.random() < 0.3:
        await run.cluster.change(m.ForgetPast, run.rng.choice(ROOTS), bypass=True)


@event(6)
async def delete_versions(run: Run) -> None:
    chosen = dict(_version(run) for _ in range(run.rng.randint(1, 2)))
    entries = tuple(m.DeletedVersion(path, version_id=run.rng.choice((it, it, ""))) for path, it in chosen.items())
    # The oracle identifies a new trash entry by its stamp, which a key lacks if a recovery has ended the versioning.
    skip_trash = run.rng.random() < 0.7 or not all(it.version_id for it in entries)
    await run.cluster.change(m.DeleteVersions, entries, 1, skip_trash, bypass=run.rng.random() < 0.5)


@event(6)
async def lock_version(run: Run) -> None:
    path, version_id = _version(run)
    change = {"retention": _retention(run)} if run.rng.random() < 0.6 else {"is_held": run.rng.random() < 0.5}
    await run.cluster.change(m.ChangeVersion, path, 1, version_id, **change, bypass=run.rng.random() < 0.5)
