"""`O_TRUNC` is committed later, but removes exactly the bytes that the file had at the time of the call."""

import os
from itertools import count
from random import Random

import pytest

from dfs import errors
from dfs.client.rpc.masters import Masters
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from dfs.testing.clock import FakeClock
from tests.support.mount.machine import node_on, refuse
from tests.support.mount.requests import setattr_

_names = (f"file-{number}" for number in count())


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "40"))))
def test_a_delayed_truncation_leaves_what_an_immediate_one_would(here, there, other, tmp_path, monkeypatch, seed):
    """A write at the old end of the file is left out: it counts as an append."""
    if seed % 3 == 0:
        monkeypatch.setattr("dfs.master.files.recent_relocations.STEPS_MAX", 20)
    rng, path = Random(seed), f"/{next(_names)}"
    size = rng.choice([2, 100, 3000, 200_000])
    other.put(b"o" * size, path)
    handle = here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC)
    far = there.open(node := node_on(there, path))
    with (tmp_path / "local").open("wb", buffering=0) as local:
        for _ in range(rng.randint(1, 3)):
            reach = rng.choice([range(size), range(size + 1, size + 500), range(2 * size + 50)])
            if rng.random() < 0.2 and (cut := rng.choice(reach)) != size:
                there.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=far, size=cut), node)
                local.truncate(cut)
            for offset in sorted(set(rng.choices(reach, k=rng.choice([1, 3, 10, 100]))) - {size}):
                there.write(far, data := rng.choice([b"o", b"x", b"xyz"]), offset)
                os.pwrite(local.fileno(), data, offset)
            there.ask(k.Fsync(far))
        if seed % 2:
            here.write(handle, b"data")
            local.write(b"data")
    there.close(far)
    here.close(handle)
    assert other.read_file(path)[1] == (tmp_path / "local").read_bytes()


@pytest.mark.parametrize("is_full", [False, True])
def test_a_delayed_truncation_fragments_dense_writes_only_without_space(here, there, other, monkeypatch, is_full):
    other.put(b"o" * 4000, path := f"/{next(_names)}")
    handle, far = here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), there.open(node_on(there, path))
    for offset in range(3, 4000, 4):
        there.write(far, b"x", offset)
    there.close(far)
    if is_full:
        monkeypatch.setattr(type(here.client.core.upload), "store_pack", refuse)
    here.close(handle)
    status, data = other.read_file(path)
    assert data == b"\0\0\0x" * 1000
    assert (status.extent_count > 10) == is_full


def emptied_under_dense_writes(here, there, other, size, end):
    """Return the path and both handles of a file in which `there` has written every fourth byte up to `end`."""
    other.put(b"o" * size, path := f"/{next(_names)}")
    handle, far = here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), there.open(node_on(there, path))
    for offset in range(3, end, 4):
        there.write(far, b"x", offset)
    there.ask(k.Fsync(far))
    return path, handle, far


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "6"))))
def test_a_truncation_finishes_while_another_mount_keeps_writing(here, there, other, monkeypatch, seed):
    """The other mount commits during each request that takes long, and during some of the others."""

    def interfere(masters, message, *arguments, **options):
        if masters is here.client.core.masters and isinstance(message, m.TraceExtents | m.WriteRange | m.Locate):
            is_long = isinstance(message, m.TraceExtents) and sum(extent[2] for extent in message.extents) > 500
            if is_long or rng.random() < 0.2:
                start = rng.randrange(4, [8, 3900][seed % 2])
                for offset in range(start, start + rng.choice([1, 30]), 5):
                    there.write(far, b"y", offset)
                    expected[offset] = ord("y")
                there.ask(k.Fsync(far))
        return call(masters, message, *arguments, **options)

    rng, call, expected = Random(seed), Masters.call_reporting_resends, bytearray(b"data" + b"\0\0\0x" * 999)
    path, handle, far = emptied_under_dense_writes(here, there, other, [4000, 4100, 9000][seed % 3], 4000)
    here.write(handle, b"data")
    with monkeypatch.context() as patch:
        patch.setattr(Masters, "call_reporting_resends", interfere)
        here.close(handle)
    there.close(far)
    assert other.read_file(path)[1] == expected


@pytest.fixture
def forget(cluster):
    """Make the masters load a checkpoint, which says nothing about copies."""

    async def load():
        for master in cluster.masters:
            master.state.load(list(master.state.dump()))

    return lambda: cluster.run(load())


@pytest.mark.parametrize("cause", ["checkpoint", "RANGES_MAX", "DEPTH_MAX"])
@pytest.mark.parametrize("size", [2, 400])
def test_a_forgotten_copy_fails_the_truncation_and_loses_no_data(here, there, other, monkeypatch, forget, cause, size):
    if cause != "checkpoint":
        monkeypatch.setattr(f"dfs.master.files.recent_relocations.{cause}", 0)
    path, handle, far = emptied_under_dense_writes(here, there, other, size, 400)
    there.close(far)
    before = other.read_file(path)[1]
    here.write(handle, b"data")
    if cause == "checkpoint":
        forget()
    with pytest.raises(errors.Conflict):
        here.ask(k.Flush(handle))
    here.ask(k.Release(handle))
    assert other.read_file(path)[1] == before
    (saved,) = (entry.path for entry in other.list_trash() if entry.path.startswith(f"{path}.lost-"))
    other.undelete(saved)
    assert other.read_file(saved)[1] == b"data"
    here.close(here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC))
    assert other.read_file(path)[1] == b""


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda *_: None, b"new"),
        (lambda client, path: client.append(b" more", path), b"new more"),
        (lambda client, path: client.truncate(path, 4), b"new\0"),
    ],
    ids=["nothing", "append", "truncate"],
)
def test_forgotten_copies_do_not_matter_unless_old_bytes_were_replaced(here, other, forget, change, expected):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new")
    change(other, path)
    forget()
    here.close(handle)
    assert other.read_file(path)[1] == expected


def test_copies_that_were_forgotten_before_the_truncation_do_not_matter(here, there, other, forget, monkeypatch):
    """The other mount shares a chunk that is older than the checkpoint."""
    other.put(b"older", path := f"/{next(_names)}")
    other.put(b"shared", source := f"/{next(_names)}")
    forget()
    for module in ("client", "late_truncation"):  # however slow the machine, the truncation is the more recent event
        monkeypatch.setattr(f"dfs.mount.remote.{module}.SYSTEM_CLOCK", FakeClock())
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"NEW")
    far, reader = there.open(node := node_on(there, path), os.O_RDWR | os.O_TRUNC), there.open(node_on(there, source))
    there.ask(k.CopyRange(reader, 0, node, far, 0, 100, 0))
    there.close(far)
    here.close(handle)
    assert other.read_file(path)[1] == b"NEWred"
