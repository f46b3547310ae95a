"""`if_extents` and `kept_offset`, with which a mount commits while other clients change the file."""

from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.client.write.upload import NO_CALL
from dfs.master.state.content.extent_tree import PAGE_MAX
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, NewExtent

_paths = (f"/file-{number}" for number in count())
HOLE = (NewExtent(HOLE_NUMBER, 0, 2),)
REQUESTS = {  # for a file of 10 bytes, each with the range that it depends on
    "commit": (m.CommitFile(NO_CALL, "", (), HOLE, 0, overwrite=True, kept_offset=4), range(5)),
    "write": (m.WriteRange(NO_CALL, "", 3, (), HOLE), range(3, 5)),
    "truncate": (m.Truncate(NO_CALL, "", 6), range(6, 100)),
}


def send(client, request, **fields):
    return client._change(lambda call: replace(request, call=call, **fields), m.StatReply).status


@pytest.mark.parametrize("name", REQUESTS)
def test_a_later_version_is_accepted_unless_the_range_has_changed(other, name):
    request, span = REQUESTS[name]
    refused = []
    for offset in range(12):
        other.put(b"0123456789", path := next(_paths))
        status, extents = other._download.extents(path, span)
        expected = tuple((one.handle, one.chunk_offset, one.length) for one in extents)
        other.write_at(path, offset, b"x")
        try:
            send(other, request, path=path, version=status.version, if_extents=expected)
        except errors.Conflict:
            refused.append(offset)
    assert refused == [offset for offset in range(12) if offset in span]


@pytest.mark.parametrize("name", REQUESTS)
def test_a_version_that_a_restore_has_lost_has_no_successor(cluster, other, monkeypatch, name):
    lost = other.put(b"0123456789", path := next(_paths)).version
    now = other.write_at(path, 0, b"x").version
    for master in cluster.masters:
        monkeypatch.setattr(master.state.parts.lineage, "skipped", ((lost, lost + 1),))
    for version in (lost, now + 1):
        with pytest.raises(errors.Conflict):
            send(other, REQUESTS[name][0], path=path, version=version, if_extents=())


@pytest.mark.parametrize(
    "fields", [{"kept_offset": -1}, {"kept_offset": 11}, {"version": 0}, {"root_depth": 0}, {"mtime_ms": 1}]
)
def test_an_invalid_commit_changes_nothing(other, fields):
    status = other.put(b"0123456789", path := next(_paths))
    with pytest.raises(errors.InvalidArgument):
        send(other, REQUESTS["commit"][0], **{"path": path, "version": status.version, **fields})
    assert other.stat(path) == status


@pytest.mark.parametrize("extent_count", [1, 5, 2 * PAGE_MAX])
def test_kept_bytes_move_under_all_names_and_not_in_copies(cluster, here, other, extent_count):
    async def check():
        cluster.masters[0].state.check_invariants()

    def content(count):
        chunk = here.client.core.upload.store_small_file(memoryview(data := rng.randbytes(4 * count)), path, 0)
        extents = [NewExtent(0, 4 * index, rng.randint(1, 4)) for index in range(count)]
        return {"chunks": (chunk,), "extents": (*extents, *HOLE)}, b"".join(
            data[one.offset : one.offset + one.length] for one in extents
        ) + bytes(2)

    rng, request, path = Random(extent_count), REQUESTS["commit"][0], next(_paths)
    fields, expected = content(extent_count)
    send(other, request, path=path, kept_offset=0, **fields)
    other.link(path, linked := next(_paths))
    other.copy(path, copied := next(_paths))
    original = expected
    for _ in range(6):
        (fields, data), kept_offset = content(rng.choice([1, extent_count])), rng.randint(1, len(expected))
        send(other, request, path=path, version=other.stat(path).version, kept_offset=kept_offset, **fields)
        expected = data + expected[kept_offset:]
        assert [other.read_file(name)[1] for name in (path, linked, copied)] == [expected, expected, original]
        cluster.run(check())
