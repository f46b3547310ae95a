"""`O_TRUNC` is committed later, but removes exactly the bytes that the file had at the time of the call."""

import os
import threading
from contextlib import contextmanager
from itertools import count
from random import Random

import pytest

from dfs import errors
from dfs.client.rpc.masters import Masters
from dfs.master.files.recent_relocations import RecentRelocations
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.file_io import KEEP_SIZE, PUNCH_HOLE
from dfs.net import messages as m
from tests.support.mount.daemon import begin
from tests.support.mount.machine import node_on, refuse
from tests.support.mount.requests import setattr_

_names = (f"file-{number}" for number in count())


@pytest.fixture(autouse=True)
def no_background_commits(monkeypatch):
    monkeypatch.setattr("dfs.mount.data.commit.COMMIT_AFTER_S", 3600)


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


COMMITS = m.CommitFile | m.Truncate | m.WriteRange


@pytest.fixture(autouse=True)  # before the mounts, which keep a reference to the patched method
def before_requests(monkeypatch):
    """Return a context manager that calls a function with each request of this thread, before it is sent."""

    @contextmanager
    def calling(function):
        outer, local.function = getattr(local, "function", None), function
        try:
            yield
        finally:
            local.function = outer

    def send(masters, message, *arguments, **options):
        if function := getattr(local, "function", None):
            with calling(None):
                function(message)
        return call(masters, message, *arguments, **options)

    local, call = threading.local(), Masters.call_reporting_resends
    monkeypatch.setattr(Masters, "call_reporting_resends", send)
    return calling


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "6"))))
def test_a_truncation_finishes_although_another_mount_writes_before_each_request(
    here, there, other, before_requests, seed
):
    def interfere(message):
        kinds.add(type(message))
        start = rng.randrange(4, [8, 3900][seed % 2])
        for offset in range(start, start + (30 if rng.random() < 0.1 else 1), 5):
            there.write(far, b"y", offset)
            expected[offset] = ord("y")
        there.ask(k.Fsync(far))

    rng, kinds, expected = Random(seed), set(), bytearray(b"data" + b"\0\0\0x" * 999)
    path, handle, far = emptied_under_dense_writes(here, there, other, [4000, 4100, 9000][seed % 3], 4000)
    here.write(handle, b"data")
    with before_requests(interfere):
        here.close(handle)
    there.close(far)
    assert other.read_file(path)[1] == expected
    assert m.WriteRange in kinds


@pytest.mark.parametrize("data", [b"", b"new", b"longer than before"])
def test_a_truncation_finishes_although_another_client_appends_before_each_request(here, other, before_requests, data):
    def append(_):
        appended.append(b"%d," % len(appended))
        other.append(appended[-1], path)

    appended = []
    other.put(b"older", path := f"/{next(_names)}")
    handle = here.open(node := node_on(here, path), os.O_RDWR | os.O_TRUNC)
    here.write(handle, data)
    with before_requests(append):
        here.ask(setattr_(k.SET_UID, uid=11), node)
        here.close(handle)
    status, found = other.read_file(path)
    assert (status.uid, found) == (11, data + b"".join(appended))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda handle: k.Write(handle, 2, memoryview(b"w"), 0, 0), b"x1w34"),
        (lambda handle: k.Allocate(handle, 2, 2, PUNCH_HOLE | KEEP_SIZE), b"x1\0\x004"),
        (lambda handle: setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=7), b"x1234\0\0"),
        (lambda handle: setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=2), b"x1"),
        (lambda handle: setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=0), b""),
    ],
    ids=["write", "punch", "extend", "shorten", "empty"],
)
def test_other_changes_finish_although_another_client_always_commits_first(
    here, other, before_requests, monkeypatch, change, expected
):
    monkeypatch.setattr(here.client, "layout", lambda _: None)  # as for a file with many extents
    other.put(b"01234", path := f"/{next(_names)}")
    handle = here.open(node := node_on(here, path))
    with before_requests(lambda message: isinstance(message, COMMITS) and other.write_at(path, 0, b"x")):
        here.ask(change(handle), node)
        here.close(handle)
    assert other.read_file(path)[1] == expected


def test_an_unanswered_write_is_not_resent_over_the_next_lock_holders(cluster, other, before_requests):
    def interfere(message):
        if isinstance(message, m.WriteRange):
            if sent:
                raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
            sent.append(other.write_at(f"/{name}", 4, b"x"))

    server, sent = begin(cluster), []
    _, handle = server.create(name := next(_names))
    server.write(handle, b"01234")
    server.ask(k.Flush(handle))
    server.write(handle, b"old", 0)
    with before_requests(interfere):
        close_under_lock(server, handle)
    other.write_at(f"/{name}", 0, b"next")
    server.ask(k.GetXattr(STORED, 128))
    server.end()
    assert other.read_file(f"/{name}")[1] == b"nextx"


@pytest.fixture
def forget(cluster):
    """Make the masters start from a checkpoint, which lacks the sources of copies."""

    async def load():
        for master in cluster.masters:
            master.state.load(list(master.state.dump()))
            for observer in master.state.on_change.__self__._applied:
                if isinstance(observer.__self__, RecentRelocations):
                    observer.__self__.__init__(master.state)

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
        (lambda client, path: client.append(b"\0more", path), b"new\0more"),
        (lambda client, path: client.write_at(path, 3, b"x"), b"newx"),
        (lambda client, path: client.put(b"other", path, overwrite=True), b"newer"),
        (lambda client, path: client.truncate(path, 4), b"new\0"),
    ],
    ids=["nothing", "append", "write", "replace", "truncate"],
)
def test_a_checkpoint_does_not_matter_unless_bytes_of_the_file_were_copied(here, other, forget, change, expected):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new")
    change(other, path)
    forget()
    here.close(handle)
    assert other.read_file(path)[1] == expected


def test_copies_that_were_forgotten_before_the_truncation_do_not_matter(here, there, other, forget, monkeypatch):
    """The other mount shares a chunk that has a filled gap."""
    other.put(b"older", path := f"/{next(_names)}")
    other.put(b"sha", source := f"/{next(_names)}")
    there.write(far := there.open(node_on(there, source)), b"ed", 4)
    there.close(far)
    forget()
    monkeypatch.setattr("dfs.master.files.recent_relocations.CLOCK_SKEW_MS", -3_600_000)  # as if an hour had passed
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"NEW")
    far, reader = there.open(node := node_on(there, path), os.O_RDWR | os.O_TRUNC), there.open(node_on(there, source))
    there.ask(k.CopyRange(reader, 0, node, far, 0, 100, 0))
    there.close(far)
    here.close(handle)
    assert other.read_file(path)[1] == b"NEW\0ed"


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_truncation_whose_reply_is_lost_takes_effect_once(cluster, other, monkeypatch, is_applied, is_restarted):
    def lose(masters, message, *arguments, **options):
        if getattr(message, "kept_offset", 0) and not lost:
            lost.append(is_applied and call(masters, message, *arguments, **options))
            raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
        return call(masters, message, *arguments, **options)

    call, lost = Masters.call_reporting_resends, []
    monkeypatch.setattr(Masters, "call_reporting_resends", lose)
    server = begin(cluster)
    node, handle = server.create(name := next(_names))
    server.write(handle, b"older")
    server.ask(k.Flush(handle))
    server.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=0), node)
    server.write(handle, b"new", 0)
    other.append(b" one", path := f"/{name}")
    with pytest.raises(errors.DeadlineExceeded):
        server.ask(k.Fsync(handle))
    other.append(b" two", path)
    if is_applied:
        other.write_at(path, 0, b"NEW")
    server = server.successor() if is_restarted else server
    server.ask(k.Flush(handle))
    server.end()
    assert other.read_file(path)[1] == (b"NEW one two" if is_applied else b"new one two")


def close_under_lock(server, handle):
    """Close a file as a lock holder does. If the commit fails, its retry must yield to the next holder."""
    commit = server.filesystem._files.by_handle(handle).content._commit
    commit.history = commit.history._replace(is_guarded=True)
    server.ask(k.Release(handle))


@pytest.mark.parametrize("offsets", [[0], [0, 2, 4, 6, 8], [0, 20]], ids=["plain", "dense", "extending"])
@pytest.mark.parametrize("flags", [0, os.O_TRUNC])
def test_a_retry_yields_to_a_lock_holder_that_writes_during_it(here, other, before_requests, offsets, flags):
    def write_once(message):
        if isinstance(message, COMMITS) and not written:
            written.append(other.write_at(path, 0, b"next"))

    other.put(b"0123456789", path := f"/{next(_names)}")
    handle, written = here.open(node_on(here, path), os.O_RDWR | flags), []
    content = here.filesystem._files.by_handle(handle).content
    for offset in offsets:
        here.write(handle, b"x", offset)
    with before_requests(refuse):
        close_under_lock(here, handle)
    with before_requests(write_once):
        content.commit()
    assert other.read_file(path)[1] == b"next456789"
    assert any(entry.path.startswith(f"{path}.superseded-") for entry in other.list_trash())


def test_a_retry_does_not_yield_to_its_own_first_call(cluster, other, monkeypatch):
    def lose(masters, message, *arguments, **options):
        reply = call(masters, message, *arguments, **options)
        if getattr(message, "kept_offset", 0) and is_cut_off:
            raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
        return reply

    call, is_cut_off = Masters.call_reporting_resends, True
    monkeypatch.setattr(Masters, "call_reporting_resends", lose)
    monkeypatch.setattr("dfs.mount.changes.commit_plan.HOLES_MAX", 1)  # so that the commit takes several calls
    server = begin(cluster)
    node, handle = server.create(name := next(_names))
    server.write(handle, b"older")
    server.ask(k.Flush(handle))
    server.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=0), node)
    for number in range(4):
        server.write(handle, b"x", number * 100_000)
    other.append(b"more", f"/{name}")
    close_under_lock(server, handle)
    is_cut_off = False
    server.ask(k.GetXattr(STORED, 128))
    server.end()
    assert other.read_file(f"/{name}")[1] == bytes(99_999).join([b"x"] * 4) + b"more"


def test_the_mtime_of_a_truncation_does_not_hide_a_later_append(here, other):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new")
    appended = other.append(b" more", path)
    here.close(handle)
    assert other.stat(path).mtime_ns >= appended.mtime_ns


def test_a_retry_yields_to_a_lock_holder_that_empties_the_file_first(here, other, before_requests, monkeypatch):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"old")
    content = here.filesystem._files.by_handle(handle).content
    with before_requests(refuse):
        close_under_lock(here, handle)
    other.truncate(path, 0)
    monkeypatch.setattr("dfs.mount.remote.committer.LateTruncation.erase", lambda _: other.append(b"next", path))
    content.commit()
    assert other.read_file(path)[1] == b"next"
