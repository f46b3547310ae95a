"""`O_TRUNC` is committed later, but removes exactly the bytes that the file had at the time of the call."""

import os
import re
import threading
import time
from contextlib import contextmanager
from itertools import count
from random import Random
from unittest.mock import Mock

import pytest

from dfs import errors
from dfs.client.rpc.masters import Masters
from dfs.master.state.content.edits import Edits
from dfs.master.state.levels import LEVEL_EDITS
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.file_io import KEEP_SIZE, PUNCH_HOLE
from dfs.net import messages as m
from dfs.net.parts import NewExtent, PackedFile
from tests.differential.differences import sampled_seeds
from tests.support.mount.daemon import begin
from tests.support.mount.machine import Machine, mark_guarded, node_on, refuse
from tests.support.mount.requests import setattr_

pytestmark = pytest.mark.full

_names = (f"file-{number}" for number in count())


@pytest.fixture(autouse=True)
def no_background_commits(monkeypatch):
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 3600)


@pytest.mark.parametrize("seed", sampled_seeds(40))
def test_a_delayed_truncation_leaves_what_an_immediate_one_would(here, there, other, tmp_path, seed):
    """A write at the old end of the file is left out: it counts as an append."""
    rng, path = Random(seed), f"/{next(_names)}"
    size = rng.choice([2, 100, 3000, 200_000])
    other.put(b"o" * size, path)
    if seed % 3 == 0:  # it ends in a hole
        other.truncate(path, size := 2 * size)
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


def stored(client, path):
    return bytes(client.read_file(path)[1])


@pytest.mark.parametrize("seed", sampled_seeds(30))
@pytest.mark.parametrize("extends", [False, True])
def test_overlapping_truncations_keep_exactly_the_appends_that_follow_the_last_one(here, there, other, seed, extends):
    rng, path = Random(seed), f"/{next(_names)}"
    other.put(rng.choice([b"", b"o", b"o" * 30]), path)
    handles, appended = {}, b""
    for step, machine in enumerate(rng.sample([here, there] * 2 + [None] * 5, 9)):
        if machine is None:
            appended += (record := b"<%d>" % step)
            other.append_record(path, record) if rng.random() < 0.3 else other.append(record, path)
        elif machine in handles:
            machine.close(handles[machine])
        else:
            handles[machine], appended = machine.open(node_on(machine, path), os.O_RDWR | os.O_TRUNC), b""
            if extends and machine is here:
                machine.ask(k.Allocate(handles[machine], 0, 2, 0))
            else:
                machine.write(handles[machine], b"H" * rng.choice([1, 5, 50]))
    assert re.fullmatch((b"[H\0]*" if extends else b"H+") + appended, stored(other, path))


@pytest.mark.parametrize("old", ["missing", "empty", "data", "flushed", "log", "fragmented"])
@pytest.mark.parametrize("is_noticed", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_records_follow_the_data_whatever_the_file_held(cluster, other, monkeypatch, old, is_noticed, is_restarted):
    server, path, flags = begin(cluster), f"/{next(_names)}", os.O_RDWR | os.O_TRUNC
    if old != "missing":
        other.put(b"" if old == "empty" else b"older", path)
    if old == "log":
        other.append_record(path, b"record 0")
    if old == "fragmented":
        monkeypatch.setattr(server.client, "layout", lambda _: None)
    if old == "missing":
        reply = server.ask(k.Create(path[1:], flags | os.O_CREAT, 0o100644, 0))[-16:]
    else:
        reply = server.ask(k.Open(flags), k.node_of(server.ask(k.Lookup(path[1:]))))
    handle = int.from_bytes(reply[:8], "little")
    if old == "flushed":  # as after 5 seconds, or when a child process closes its copy of the descriptor
        server.ask(k.Fsync(handle))
    server = server.successor() if is_restarted else server
    server.write(handle, b"header,", 0)
    other.append_record(path, b"record 1")
    if is_noticed:
        server.filesystem._files.by_handle(handle).content.locate_current()
    server = server.successor() if is_restarted else server
    server.ask(k.Flush(handle))
    server.end()
    assert stored(other, path) == b"header,record 1"


@pytest.mark.parametrize("is_own", [False, True])
def test_a_write_replaces_appended_bytes_that_precede_it(here, other, monkeypatch, is_own):
    other.put(b"", path := f"/{next(_names)}")
    handle = here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC)
    if is_own:
        here.ask(k.Write(handle, 0, memoryview(b"....body"), 0, os.O_APPEND))
    else:
        other.append(b"....body", path)
        here.filesystem._files.by_handle(handle).node.remote_change_s = time.monotonic()  # as the change feed does
        monkeypatch.setattr(here.filesystem._files._nodes.freshness, "is_tracked", lambda *_: True)
        monkeypatch.setattr("dfs.mount.data.writing.FIRST_WRITE_WAIT_S", 60)
        monkeypatch.setattr(here.filesystem._files._background, "submit", refuse)  # busy with other commits
    here.write(handle, b"head")
    here.close(handle)
    assert stored(other, path) == b"headbody"


@pytest.mark.parametrize("seed", sampled_seeds(40))
def test_changes_of_an_empty_file_match_a_local_one_if_the_mount_sees_each_append(here, other, tmp_path, seed):
    rng = Random(seed)
    other.put(b"", path := f"/{next(_names)}")
    handle = here.open(node := node_on(here, path), os.O_RDWR | os.O_TRUNC)
    content, appended_at = here.filesystem._files.by_handle(handle).content, rng.randrange(3)
    with (local_path := tmp_path / "local").open("wb", buffering=0) as local:
        for step in range(4):
            action, offset = rng.choice(["write", "write", "truncate", "allocate", "open"]), rng.randrange(15)
            if step == appended_at:
                if not any(local_path.read_bytes()):  # an extension alone takes effect at its commit
                    here.ask(k.Fsync(handle))
                other.append(b"0123456789", path)
                os.pwrite(local.fileno(), b"0123456789", local_path.stat().st_size)
                content.locate_current()
                assert content.size == local_path.stat().st_size
            elif action == "write":
                here.write(handle, b"abc", offset)
                os.pwrite(local.fileno(), b"abc", offset)
            elif action == "truncate":
                here.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=offset), node)
                local.truncate(offset)
            elif action == "allocate":
                here.ask(k.Allocate(handle, offset, 5, 0))
                os.posix_fallocate(local.fileno(), offset, 5)
            else:
                here.close(here.open(node, os.O_RDONLY))
                assert bytes(content.read(0, 99)) == local_path.read_bytes()
    here.close(handle)
    assert stored(other, path) == local_path.read_bytes()


def test_the_first_write_does_not_wait_for_masters_that_hang(here, other, monkeypatch):
    other.put(b"", path := f"/{next(_names)}")
    handle, answer = here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), threading.Event()
    here.filesystem._files.by_handle(handle).node.remote_change_s = time.monotonic()
    monkeypatch.setattr("dfs.mount.data.writing.FIRST_WRITE_WAIT_S", 0.01)
    monkeypatch.setattr(here.filesystem._files._nodes.freshness, "is_tracked", lambda *_: True)
    monkeypatch.setattr(here.client, "lookup", lambda _: answer.wait(30) or pytest.fail("the write has waited"))
    here.write(handle, b"head")
    answer.set()
    here.close(handle)
    assert stored(other, path) == b"head"


@pytest.mark.parametrize("old", [b"", b"older"])
@pytest.mark.parametrize("is_put", [False, True])
@pytest.mark.parametrize(
    ("offsets", "expected"),
    [([], b"\0\0<1>\0\0\0"), ([1], b"\0x<1>\0\0\0"), ([2], b"\0\0x\0\0\0\0\0<1>"), ([1, 3, 5], b"\0x\0x\0x\0\0<1>")],
)
def test_only_data_moves_the_appends_of_a_client_that_has_set_the_size(
    here, other, monkeypatch, old, is_put, offsets, expected
):
    monkeypatch.setattr("dfs.mount.commit.commit_plan.HOLES_MAX", 2)  # three ranges take several calls
    other.put(old, path := f"/{next(_names)}")
    here.ask(k.Allocate(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), 0, 8, 0))
    for offset in offsets:
        here.write(handle, b"x", offset)
    other.put(bytes(2), path, overwrite=True) if is_put else other.truncate(path, 2)
    other.append(b"<1>", path)
    here.close(handle)
    assert stored(other, path) == expected


@pytest.mark.parametrize("old", [b"", b"older"])
def test_an_extension_does_not_precede_the_appends_of_a_mount_that_has_emptied_the_file(here, there, other, old):
    other.put(old, path := f"/{next(_names)}")
    here.ask(k.Allocate(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), 0, 4, 0))
    there.close(there.open(node_on(there, path), os.O_WRONLY | os.O_TRUNC))
    other.append(b"record", path)
    here.close(handle)
    assert stored(other, path) == b"record"


def lose_commits(message):
    if isinstance(message, COMMITS):
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")


def test_an_unanswered_first_commit_does_not_hide_later_writes(here, other, before_requests):
    other.put(b"", path := f"/{next(_names)}")
    here.write(handle := here.open(node := node_on(here, path), os.O_WRONLY | os.O_TRUNC), b"first")
    with before_requests(lose_commits), pytest.raises(errors.DeadlineExceeded):
        here.ask(k.Fsync(handle))
    other.write_at(path, 5, b" other")
    assert here.filesystem._files.by_handle(here.open(node, os.O_WRONLY)).content.size == 11
    assert stored(other, path) == b"first other"


@pytest.mark.parametrize("size", [0, 2])
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("is_retried", [False, True])
def test_a_truncation_behind_an_unanswered_commit_fails_without_effect(
    cluster, other, monkeypatch, size, is_applied, is_retried
):
    def lose(masters, message, *arguments, **options):
        if is_cut_off and isinstance(message, COMMITS):
            if is_applied:
                call(masters, message, *arguments, **options)
            lose_commits(message)
        return call(masters, message, *arguments, **options)

    other.put(b"older", path := f"/{next(_names)}")
    call, is_cut_off = Masters.call_reporting_resends, True
    monkeypatch.setattr(Masters, "call_reporting_resends", lose)
    machine = Machine(cluster)
    machine.write(handle := machine.open(node := node_on(machine, path)), b"newer")
    truncation = setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=size)
    for request in k.Fsync(handle), truncation:
        with pytest.raises(errors.DeadlineExceeded):
            machine.ask(request, node)
    is_cut_off = False
    if is_retried:
        machine.ask(truncation, node)
    other.append(b" later", path)
    machine.close(handle)
    machine.end()
    assert stored(other, path) == b"newer"[: size if is_retried else None] + b" later"


@pytest.mark.parametrize("is_still_failing", [False, True])
def test_a_failed_first_commit_does_not_hide_later_writes(here, other, before_requests, is_still_failing):
    other.put(b"", path := f"/{next(_names)}")
    here.write(handle := here.open(node := node_on(here, path), os.O_WRONLY | os.O_TRUNC), b"first")
    with before_requests(refuse), pytest.raises(errors.DfsError):
        here.ask(k.Fsync(handle))
    other.write_at(path, 5, b" other")
    with before_requests(lambda message: is_still_failing and isinstance(message, COMMITS) and refuse()):
        second = here.open(node, os.O_WRONLY)
    here.write(second, b" end", here.filesystem._files.by_handle(second).content.size)
    here.close(second)
    assert stored(other, path) == b"first other end"


def test_a_copied_range_keeps_its_offset_and_a_hole_extends_nothing(here, there, other):
    other.put(b"o" * 100, punched := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, punched), os.O_RDWR | os.O_TRUNC), b"BBBB")
    there.ask(k.Allocate(source := there.open(node_on(there, punched)), 10, 20, PUNCH_HOLE | KEEP_SIZE))
    here.close(handle)
    assert stored(other, punched) == b"BBBB"
    other.put(b"", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"CCCC", 8)
    there.write(far := there.open(node := node_on(there, path)), b"AAAA")
    there.ask(k.CopyRange(source, 0, node, far, 4, 4, 0))
    here.close(handle)
    assert stored(other, path) == b"AAAABBBBCCCC"


def test_a_repack_by_an_old_client_is_not_new_data(here, other):
    version = other.put(b"older", path := f"/{next(_names)}").version
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new")
    chunk = here.client.core.upload.store_small_file(memoryview(b"older"), path, 0)
    file = PackedFile(path, (NewExtent(0, 0, 5),), 0, version)
    reply = other._change(
        lambda call: m.CommitMany(call, chunks=(chunk,), files=(file,), replication=0), m.CommitManyReply
    )
    here.close(handle)
    assert (reply.failures, stored(other, path)) == ((), b"new")


@pytest.mark.parametrize("data", [b"n", b"longer than before"])
def test_an_append_follows_both_the_data_and_other_writes(here, other, data):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), data)
    other.append(b"<1>", path)
    other.write_at(path, 2, b"x")
    other.append(b"<2>", path)
    here.close(handle)
    assert stored(other, path) == data + b"\0\0x"[len(data) :] + b"<1><2>"


def test_a_copy_that_shares_the_old_chunks_is_new_data(here, other):
    other.put(b"older", path := f"/{next(_names)}")
    other.copy(path, backup := f"/{next(_names)}")
    other.write_at(backup, 0, b"O")
    handle = here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC)
    other.copy(backup, path, overwrite=True)
    here.close(handle)
    assert stored(other, path) == b"Older"


def test_a_truncation_without_data_needs_no_space(here, there, other, monkeypatch):
    path, handle, far = emptied_under_dense_writes(here, there, other, 4000, 4000)
    there.close(far)
    monkeypatch.setattr(type(here.client.core.upload), "store_pack", refuse)
    here.close(handle)
    assert stored(other, path) == b"\0\0\0x" * 1000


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


@pytest.mark.parametrize("seed", sampled_seeds(6))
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
    assert m.CommitFile in kinds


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


def load_checkpoints(cluster):
    async def load():
        for master in cluster.masters:
            master.state.load(list(master.state.dump()))

    cluster.run(load())


@pytest.fixture(params=["edits.EDITS_SIZE_MAX", "delayed_truncation.STEPS_MAX", "delayed_truncation.PIECES_MAX"])
def too_many_edits(monkeypatch, request):
    monkeypatch.setattr(f"dfs.master.state.content.{request.param}", 0)


@pytest.mark.usefixtures("too_many_edits")
def test_too_many_edits_do_not_matter_if_the_file_was_empty(here, there, other):
    path, handle, far = emptied_under_dense_writes(here, there, other, 0, 8)
    there.close(far)
    here.write(handle, b"new")
    here.close(handle)
    assert stored(other, path) == b"newx\0\0\0x"
    assert not [entry for entry in other.list_trash() if entry.path.startswith(f"{path}.")]


def test_a_forgotten_append_to_an_empty_file_is_saved_before_it_is_overwritten(here, other, monkeypatch):
    monkeypatch.setattr("dfs.master.state.content.edits.EDITS_SIZE_MAX", 0)
    other.put(b"", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new", 1)
    other.append(b"<record>", path)
    here.close(handle)
    (saved,) = (entry.path for entry in other.list_trash() if entry.path.startswith(f"{path}.overwritten-"))
    other.undelete(saved)
    assert (stored(other, path), stored(other, saved)) == (b"<neword>", b"\0rec")


@pytest.mark.usefixtures("too_many_edits")
def test_too_many_edits_do_not_matter_if_the_file_was_only_appended_to(here, other):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new")
    other.append(b"\0more", path)
    here.close(handle)
    assert stored(other, path) == b"new\0more"


def test_dropped_edits_of_other_files_do_not_matter_after_a_put(cluster, here, other, monkeypatch):
    monkeypatch.setattr("dfs.master.state.content.edits.EDITS_SIZE_MAX", 0)
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new")
    other.put(b"another", path, overwrite=True)
    other.put(b"busy", busy := f"/{next(_names)}")
    other.append(b"more", busy)
    load_checkpoints(cluster)
    here.close(handle)
    assert stored(other, path) == b"newther"


@pytest.mark.usefixtures("too_many_edits")
def test_too_many_edits_at_the_release_of_a_bare_truncation_are_reported(here, other):
    other.put(b"older", path := f"/{next(_names)}")
    handle = here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC)
    other.write_at(path, 1, b"x")
    here.close(handle)  # this FLUSH is deferred, because /proc does not tell whether another will follow
    assert stored(other, path) == b"\0x"
    with pytest.raises(errors.DfsError, match="were not applied"):
        here.ask(k.Fsync(reader := here.open(node_on(here, path), os.O_RDONLY)))
    here.close(reader)


@pytest.mark.usefixtures("too_many_edits")
def test_too_many_edits_fail_the_truncation_and_lose_no_data(cluster, here, there, other, monkeypatch):
    monkeypatch.setattr("dfs.mount.commit.commit_plan.HOLES_MAX", 2)
    monkeypatch.setattr(m, "COMMIT_CHUNKS_MAX", 100)  # the data does not fit in one call
    path, handle, far = emptied_under_dense_writes(here, there, other, 400, 400)
    there.close(far)
    before = other.read_file(path)[1]
    for number in range(60):
        here.write(handle, b"x", number * 70_000)
    load_checkpoints(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(
            "dfs.mount.commit.calls.committer.Committer.store_in_trash", Mock(side_effect=errors.NoQuorum("down"))
        )
        with pytest.raises(errors.NoQuorum):
            here.ask(k.Fsync(handle))
    with pytest.raises(errors.Conflict):
        here.ask(k.Flush(handle))
    here.ask(k.Release(handle))
    assert other.read_file(path)[1] == before
    (saved,) = (entry.path for entry in other.list_trash() if entry.path.startswith(f"{path}.lost-"))
    other.undelete(saved)
    assert other.read_file(saved)[1] == bytes(69_999).join([b"x"] * 60)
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
@pytest.mark.parametrize("event", ["checkpoint", "upgrade"])
def test_a_checkpoint_or_an_upgrade_before_the_commit_does_not_matter(cluster, here, other, change, expected, event):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"new")
    change(other, path)
    if event == "upgrade":
        for master in cluster.masters:
            master.state.parts.edits = Edits()
            master.state.parts.raise_level(LEVEL_EDITS)
    load_checkpoints(cluster)
    here.close(handle)
    assert other.read_file(path)[1] == expected


def test_a_copy_by_another_mount_is_not_an_append(here, there, other):
    other.put(b"older", path := f"/{next(_names)}")
    other.put(b"sha\0ed", source := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"NEW")
    far, reader = there.open(node := node_on(there, path), os.O_RDWR | os.O_TRUNC), there.open(node_on(there, source))
    there.ask(k.CopyRange(reader, 0, node, far, 0, 100, 0))
    there.close(far)
    here.close(handle)
    assert other.read_file(path)[1] == b"NEW\0ed"


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_truncation_whose_reply_is_lost_takes_effect_once(
    cluster, other, monkeypatch, before_requests, is_applied, is_restarted
):
    def lose(masters, message, *arguments, **options):
        if getattr(message, "emptied_version", 0) and not lost:
            lost.append(is_applied and call(masters, message, *arguments, **options))
            raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
        return call(masters, message, *arguments, **options)

    def time_out(_):
        raise errors.DeadlineExceeded("no reply")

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
    with before_requests(time_out), pytest.raises(errors.DeadlineExceeded):  # the outage outlasts a retry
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
    mark_guarded(server.filesystem._files.by_handle(handle).content)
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
        if getattr(message, "emptied_version", 0) and is_cut_off:
            raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
        return reply

    call, is_cut_off = Masters.call_reporting_resends, True
    monkeypatch.setattr(Masters, "call_reporting_resends", lose)
    monkeypatch.setattr("dfs.mount.commit.commit_plan.HOLES_MAX", 1)  # so that the commit takes several calls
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


def test_a_retry_yields_to_a_lock_holder_that_empties_the_file_first(here, other, before_requests):
    other.put(b"older", path := f"/{next(_names)}")
    here.write(handle := here.open(node_on(here, path), os.O_RDWR | os.O_TRUNC), b"old")
    content = here.filesystem._files.by_handle(handle).content
    with before_requests(refuse):
        close_under_lock(here, handle)
    other.truncate(path, 0)
    with before_requests(lambda message: getattr(message, "emptied_version", 0) and other.append(b"next", path)):
        content.commit()
    assert other.read_file(path)[1] == b"next"
