"""`accepts_later` and `emptied_version`, with which a mount commits while other clients change the file."""

from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.client.write.upload import NO_CALL
from dfs.master.state.content.extent_tree import PAGE_MAX
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, NewExtent

pytestmark = pytest.mark.long

_paths = (f"/file-{number}" for number in count())
HOLE = (NewExtent(HOLE_NUMBER, 0, 2),)
COMMIT = m.CommitFile(NO_CALL, "", (), HOLE, 0, overwrite=True)
REQUESTS = {"commit": COMMIT, "write": m.WriteRange(NO_CALL, "", 3, (), HOLE), "truncate": m.Truncate(NO_CALL, "", 6)}


def send(client, request, **fields):
    return client._change(lambda call: replace(request, call=call, **fields), m.StatReply).status


@pytest.mark.parametrize("name", REQUESTS)
def test_a_later_version_is_accepted_only_on_request(other, name):
    version = other.put(b"0123456789", path := next(_paths)).version
    later = other.write_at(path, 0, b"x").version
    with pytest.raises(errors.Conflict):
        send(other, REQUESTS[name], path=path, version=version)
    assert send(other, REQUESTS[name], path=path, version=version, accepts_later=True).version > later


@pytest.mark.parametrize("name", REQUESTS)
def test_a_version_that_a_restore_has_lost_has_no_successor(cluster, other, monkeypatch, name):
    lost = other.put(b"0123456789", path := next(_paths)).version
    now = other.write_at(path, 0, b"x").version
    for master in cluster.masters:
        monkeypatch.setattr(master.state.parts.lineage, "skipped", ((lost, lost + 1),))
    for version in (lost, now + 1):
        with pytest.raises(errors.Conflict):
            send(other, REQUESTS[name], path=path, version=version, accepts_later=True)
        with pytest.raises(errors.Conflict):
            send(other, COMMIT, path=path, version=now, emptied_version=version)


@pytest.mark.parametrize("fields", [{"emptied_version": -1}, {"version": 0}, {"root_depth": 0}, {"mtime_ms": 1}])
def test_an_invalid_commit_changes_nothing(other, fields):
    status = other.put(b"0123456789", path := next(_paths))
    with pytest.raises(errors.InvalidArgument):
        send(other, COMMIT, **{"path": path, "version": status.version, "emptied_version": status.version, **fields})
    assert other.stat(path) == status


@pytest.mark.parametrize("filled", [((2, 1),), ((3, 0),), ((4, 2),), ((4, 1), (3, 1))])
def test_invalid_filled_ranges_change_nothing(other, filled):
    status = other.put(b"0123456789", path := next(_paths))
    with pytest.raises(errors.InvalidArgument):
        send(other, REQUESTS["write"], path=path, filled=filled)
    assert other.stat(path) == status


@pytest.mark.parametrize("extent_count", [1, 5, 2 * PAGE_MAX])
def test_appended_bytes_move_under_all_names_and_not_in_copies(cluster, here, other, extent_count):
    async def check():
        cluster.masters[0].state.check_invariants()

    def content(count):
        chunk = here.client.core.upload.store_small_file(memoryview(data := rng.randbytes(4 * count)), path, 0)
        extents = [NewExtent(0, 4 * index, rng.randint(1, 4)) for index in range(count)]
        return {"path": path, "chunks": (chunk,), "extents": (*extents, *HOLE)}, b"".join(
            data[one.offset : one.offset + one.length] for one in extents
        ) + bytes(2)

    rng, path = Random(extent_count), next(_paths)
    fields, original = content(extent_count)
    version = send(other, COMMIT, **fields).version
    other.link(path, linked := next(_paths))
    other.copy(path, copied := next(_paths))
    for _ in range(6):
        (more, appended), (fields, data) = (content(rng.choice([1, extent_count])) for _ in range(2))
        send(other, m.AppendExtents(NO_CALL, "", (), ()), **more)
        version = send(other, COMMIT, version=version, accepts_later=True, emptied_version=version, **fields).version
        assert [other.read_file(name)[1] for name in (path, linked, copied)] == [data + appended] * 2 + [original]
        cluster.run(check())
