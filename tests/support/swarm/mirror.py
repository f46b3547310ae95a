"""Pull snapshots of the swarm's tree into another directory of the cluster, and compare each with its source."""

import contextlib
import dataclasses
import itertools
import random
import stat
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.mirror import PullEvents, Retention, pull
from dfs.net.parts import TRUSTED_XATTRS, FileStatus, Kind
from dfs.net.stamps import version_path
from dfs.testing.cluster import ClusterUnderTest
from tests.differential.mount_worker import digest
from tests.support.swarm import configuration as c
from tests.support.swarm import history
from tests.support.swarm.history import Error, Operation
from tests.support.swarm.interfaces import meaning
from tests.support.swarm.versions import all_versions
from tests.support.swarm.worker import key_file

FEATURE = "mirror"  # also the interface of its operations, and the holder of its key
CREDENTIAL = c.Credential(True, ("read", "list"))
TARGET = "/mirror"
RETENTION = Retention(last=2, hourly=0, daily=0, weekly=0)
STYLES = {"incremental": 4, "interrupted": 2, "verified": 1, "without base": 1}  # weights
PAUSE_S = (0.1, 1.0)  # between two pulls; each snapshot recalls the delegations and seals the tails


class _Interrupted(Exception):
    """Leaves an incomplete pull for the next one to resume."""


class _Interrupter(PullEvents):
    def __init__(self, read_count: int) -> None:
        self._remaining = itertools.count(read_count, -1)

    def received(self, size: int) -> None:
        if next(self._remaining) <= 0:
            raise _Interrupted


class Mirror:
    """Does nothing unless the seed has the feature."""

    def __init__(
        self, cluster: ClusterUnderTest, admin: DfsClient, configuration: c.Configuration, directory: Path
    ) -> None:
        self._cluster, self._admin, self._configuration, self._directory = cluster, admin, configuration, directory
        self._rng, self._numbers = random.Random(f"swarm {configuration.seed} pulls"), itertools.count()

    @contextlib.contextmanager
    def pulling(self) -> Iterator[None]:
        """Pull repeatedly during the block."""
        if FEATURE not in self._configuration.features:
            yield
            return
        stop = threading.Event()

        def repeat() -> None:
            while not stop.wait(self._rng.uniform(*PAUSE_S)):
                self._record(source, *self._rng.choices(list(STYLES), list(STYLES.values())))

        with self._connect() as source, ThreadPoolExecutor(1) as pool:
            job = pool.submit(repeat)
            try:
                yield
            finally:
                stop.set()
            job.result()

    def conclude(self) -> None:
        """Pull the final state of the tree."""
        if FEATURE in self._configuration.features:
            with self._connect() as source:
                self._record(source, "verified")

    def _connect(self) -> DfsClient:
        """The masters in the key file may have been replaced."""
        with DfsClient.connect(key_file=key_file(self._directory, FEATURE)) as client:
            access = dataclasses.replace(client.access, masters=self._cluster.access.masters)
        return DfsClient(access, timeout_s=c.TIMEOUT_S)

    def _record(self, source: DfsClient, style: str) -> None:
        name = f"m{next(self._numbers)}"
        operation = Operation(name="pull", via=FEATURE, style=style, path=TARGET, detail=name, begun_s=time.monotonic())
        try:
            self._pull(source, style, name)
        except _Interrupted:
            operation.name = "begin pull"
        except AssertionError as error:
            operation.error, operation.message = Error.WRONG, str(error)
        except DfsError as error:
            operation.error, operation.message = meaning(error.code), repr(error)
        operation.ended_s = time.monotonic()
        with (self._directory / "mirror.history").open("ab") as file:
            file.write(history.encode(operation))

    def _pull(self, source: DfsClient, style: str, name: str) -> None:
        admin, snapshots = self._admin, self._admin.snapshots
        snapshots.create(c.ROOT, name)
        if style == "without base":
            self._keep_only(name)
        events = _Interrupter(self._rng.randrange(3)) if style == "interrupted" else None
        result = pull(source, c.ROOT, admin, TARGET, verify=style == "verified", retention=RETENTION, events=events)
        if "reset-time" not in self._configuration.events:  # after which the newest snapshot can count as old
            assert (result.source_snapshot, result.is_new) == (name, True), f"did not pull the new snapshot: {result}"
        assert not result.saved, f"found local changes: {result}"
        assert not result.differences, f"failed verification: {result}"
        original = _tree(admin, snapshots.path(c.ROOT, result.source_snapshot))
        copy = _tree(admin, snapshots.path(TARGET, result.snapshot))
        if self._configuration.versioning:
            original |= _versions(admin, snapshots.path(c.ROOT, result.source_snapshot))
            copy |= _versions(admin, snapshots.path(TARGET, result.snapshot))
        for path in sorted({*original, *copy}):
            assert copy.get(path) == original.get(path), f"{path} is {copy.get(path)}, not {original.get(path)}"
        self._keep_only(result.source_snapshot)

    def _keep_only(self, name: str) -> None:
        for snapshot in list(self._admin.snapshots.list(c.ROOT)):
            if snapshot.directory == c.ROOT and snapshot.name != name:
                self._admin.snapshots.remove(c.ROOT, snapshot.name)


def _tree(client: DfsClient, root: str) -> dict[str, tuple[object, ...]]:
    """Return everything that a mirror preserves, by relative path. This shares no code with the snapshot diff."""
    entries = dict(_entries(client, root, client.stat(root, with_xattrs=True)))
    contents = dict(client.read_many(path for path, one in entries.items() if stat.S_ISREG(one.mode) and one.size))
    tree, first_names = {}, {}
    for path, one in entries.items():
        if isinstance(content := contents.get(path, one.link), DfsError):
            raise content
        inner, xattrs = f".{path.removeprefix(root)}", [it for it in one.xattrs if not it[0].startswith(TRUSTED_XATTRS)]
        first_name = first_names.setdefault(one.inode, inner)
        tree[inner] = stat.filemode(one.mode), one.uid, one.gid, one.mtime_ns, xattrs, first_name, digest(content)
    return tree


def _versions(client: DfsClient, root: str) -> dict[str, tuple[object, ...]]:
    """Return the lock and the content of each version and delete marker, by its relative version path."""
    found = {version_path(one.key, one.stamp.version_id): one for one in all_versions(client, root)}
    contents = dict(client.read_many(f"{root}/{path}" for path, one in found.items() if one.status.size))
    for error in (one for one in contents.values() if isinstance(one, DfsError)):
        raise error
    return {
        path: (one.stamp.lock, one.stamp.is_marker, one.is_latest, digest(contents.get(f"{root}/{path}", b"")))
        for path, one in found.items()
    }


def _entries(client: DfsClient, path: str, status: FileStatus) -> Iterator[tuple[str, FileStatus]]:
    yield path, status
    for entry in client.list(path, with_xattrs=True) if status.kind is Kind.DIRECTORY else ():
        yield from _entries(client, f"{path}/{entry.path}", entry)
