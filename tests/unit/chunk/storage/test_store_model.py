"""Model-based test of FileStore against a dictionary, with system call failures and crashes injected.

After every step, the test checks the content of all replicas, their count, and that a leader applying the reported
changes ends up with exactly the stored replicas.
"""

import errno
import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dfs.chunk.storage.replicas import Space
from dfs.chunk.storage.store import FileStore
from dfs.errors import ChunkNotFound, DfsError
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle

SMALL_MAX = 1000  # largest chunk stored in a volume
INCARNATIONS = 12  # consecutive process incarnations
STEPS_MAX = 30  # per incarnation


class Killed(BaseException):
    """Simulates the death of the process."""


def roomy(_path: Path) -> Space:
    return Space(10**9, 10**9)


class Faults:
    """Makes the n-th next system call fail, or kill the process if `code` is 0."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.left: int | None = None
        self.code = 0
        self.count = 0
        for owner, name in (
            (os, "pwrite"),
            (os, "pwritev"),
            (os, "fsync"),
            (os, "fdatasync"),
            (os, "open"),
            (Path, "unlink"),
            (Path, "rename"),
        ):
            monkeypatch.setattr(owner, name, self._wrapped(getattr(owner, name)))

    def _wrapped(self, function: Callable[..., object]) -> Callable[..., object]:
        def called(*arguments: object, **options: object) -> object:
            if self.left is not None:
                self.left -= 1
                if self.left < 0:
                    self.count += 1
                    code, self.left = self.code, None
                    raise OSError(code, os.strerror(code)) if code else Killed
            return function(*arguments, **options)

        return called


@dataclass
class Model:
    """The reference model: replicas that must exist (`held`), may exist (`maybe`), and were reported (`reported`)."""

    held: dict[ChunkHandle, bytes] = field(default_factory=dict)
    maybe: dict[ChunkHandle, bytes] = field(default_factory=dict)
    corrupted: set[ChunkHandle] = field(default_factory=set)  # corrupted on disk: may reappear, but is never served
    gone: list[ChunkHandle] = field(default_factory=list)
    reported: set[ChunkHandle] = field(default_factory=set)


@contextmanager
def opened(path: Path) -> Iterator[FileStore]:
    store = FileStore([path], "test", disk_reserve=0, probe=roomy, volume_size=4000, volume_chunk_max=SMALL_MAX)
    try:
        yield store
    finally:
        store.close()


def put(store: FileStore, handle: ChunkHandle, data: bytes) -> None:
    writer = store.create(handle)
    try:
        writer.write(memoryview(data), block_checksums(data))
        writer.check(len(data), crc32c(data))
        writer.publish()
    finally:
        writer.discard()


def read(store: FileStore, handle: ChunkHandle) -> bytes:
    with store.open(handle) as replica:
        data = os.pread(replica.fd, replica.footer.length, replica.start)
        assert block_checksums(data) == replica.footer.checksums
        return data


def corrupt(store: FileStore, handle: ChunkHandle) -> None:
    """Corrupt one byte of a replica on disk."""
    with store.open(handle) as replica:
        path, offset = Path(f"/proc/self/fd/{replica.fd}").resolve(), replica.start
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data[offset : offset + 1])


def step(store: FileStore, model: Model, rng: random.Random, faults: Faults) -> None:
    kind = rng.choice(["put"] * 5 + ["delete"] * 4 + ["compact", "corrupt"])
    handle = rng.choice(list(model.held)) if model.held and kind != "put" else new_chunk_handle()
    if kind == "put" and model.gone and rng.random() < 0.3:
        handle = model.gone.pop(rng.randrange(len(model.gone)))
    data = rng.randbytes(rng.randrange(1, SMALL_MAX if rng.random() < 0.8 else 3 * SMALL_MAX))
    if kind == "corrupt" and model.held:
        corrupt(store, handle)
        model.corrupted.add(handle)
        del model.held[handle]
    if kind == "delete" and model.held:
        model.maybe[handle] = model.held.pop(handle)  # undetermined until the deletion returns
    elif kind == "put":
        model.maybe[handle] = data
    faults.left = rng.randrange(12) if rng.random() < 0.4 else None
    try:
        if kind == "put":
            put(store, handle, data)
            model.held[handle] = model.maybe.pop(handle)
        elif kind == "delete":
            store.delete(handle)
            model.maybe.pop(handle, None)
            model.gone.append(handle)
        elif kind == "corrupt":
            with suppress(ChunkNotFound):
                assert not store.verify(handle)
        else:
            store.compactor.run_once()
    except DfsError:
        if kind == "delete" and handle in model.maybe:
            model.held[handle] = model.maybe.pop(handle)  # a failed deletion must have no effect
        assert kind != "put" or store.replica(handle) is None
    finally:
        faults.left = None


def check_against_model(store: FileStore, model: Model, *, is_new: bool) -> None:
    for handle in list(model.corrupted):
        if store.replica(handle) is not None:
            with suppress(ChunkNotFound):
                assert not store.verify(handle)
        assert store.replica(handle) is None
    found = {handle: read(store, handle) for handle in store.handles()}
    if is_new:  # a restart resolves all undetermined replicas
        for handle, data in model.maybe.items():
            if handle in found:
                model.held[handle] = data
        model.maybe.clear()
        model.reported = set(found)
    assert found == model.held
    assert sum(disk.chunk_count for disk in store.disks()) == len(found)
    batch = store.changes.batch(10_000)
    model.reported |= {replica.handle for replica in batch.added}
    model.reported -= set(batch.removed)
    assert set(batch.corrupt) <= model.corrupted
    store.changes.acknowledge(batch)
    assert model.reported == set(found)


@pytest.mark.guarantee("A crash needs no manual repair")
@pytest.mark.parametrize("code", [0, errno.EMFILE, errno.ENOSPC], ids=["killed", "no descriptor", "no space"])
@pytest.mark.parametrize("seed", range(2))
def test_store_agrees_with_a_dictionary_through_faults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, code: int
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _fd: None)
    monkeypatch.setattr(os, "fdatasync", lambda _fd: None)
    faults = Faults(monkeypatch)
    faults.code = code
    rng, model = random.Random(seed), Model()
    for _ in range(INCARNATIONS):
        with opened(tmp_path / "a") as store:
            check_against_model(store, model, is_new=True)
            try:
                for _ in range(rng.randrange(STEPS_MAX)):
                    step(store, model, rng, faults)
                    check_against_model(store, model, is_new=False)
            except Killed:
                continue
    assert faults.count > 3


def test_verify_detects_corruption_injected_by_the_model(tmp_path: Path) -> None:
    """Checks the test harness itself: `verify` detects a byte changed by `corrupt`."""
    with opened(tmp_path / "a") as store:
        for size in (100, 3 * SMALL_MAX):
            handle = new_chunk_handle()
            put(store, handle, bytes(size))
            corrupt(store, handle)
            assert not store.verify(handle)
            assert store.replica(handle) is None
