"""Tests that paged extent lists behave like plain lists, and that a change costs one page per level."""

from random import Random

import pytest

from dfs.master.state import file_extents
from dfs.master.state.commands import ExpireTrash, RaiseLevel
from dfs.master.state.content import extent_pages, extent_tree, extents
from dfs.master.state.queries.files import regular_file
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, NewChunk, NewExtent
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.single_master import SERVERS, Master


def scattered(master, count):
    """Return new content of `count` extents of 10 bytes, each in its own chunk."""
    first = (master.sequence + 1) << 32
    chunks = tuple(NewChunk(ChunkHandle((first + n).to_bytes(16, "big")), 10, 7, SERVERS) for n in range(count))
    return chunks, tuple(NewExtent(n, 0, 10) for n in range(count))


def bytes_of(pieces):
    """Return the (handle, chunk offset) of each byte of some extents."""
    return [(h, 0 if h == extents.HOLE else offset + n) for h, offset, length in pieces for n in range(length)]


def stored(master, path, start=0, stop=None):
    found = list(
        file_extents.extents_in(master.state.parts.chunks, regular_file(master.state.parts, path), start, stop)
    )
    assert [offset for offset, _ in found] == [start + sum(e.length for _, e in found[:n]) for n in range(len(found))]
    return bytes_of(extent for _, extent in found)


def unchecked(monkeypatch, level=3):
    master = Master(level)
    monkeypatch.setattr(master.state, "check_invariants", lambda: None)
    return master


@pytest.mark.long
@pytest.mark.guarantee("Small reads and writes do not slow down with fragmentation")
@pytest.mark.usefixtures("tiny_pages")
@pytest.mark.parametrize("seed", range(6))
def test_paged_lists_match_a_plain_model(seed):
    """One run also rebuilds the state from an export before each command, with pages pending."""
    rng, master = Random(seed), Master(2 + seed % 2, reloads=seed == 0)
    model, hole, heights = {}, (extents.HOLE, 0), set()

    def content():
        chunks, new = scattered(master, rng.choice([1, 1, 2, 9, 20]))
        new = [*new, *[NewExtent(HOLE_NUMBER, 0, 7)] * rng.randrange(2)]
        rng.shuffle(new)
        pieces = [(extents.HOLE if e.chunk < 0 else chunks[e.chunk].handle, 0, e.length) for e in new]
        return (chunks, tuple(new)), bytes_of(pieces)

    master.do(m.MakeDirectory, "/d")
    for step in range(120):
        if step == 30:
            master.apply(RaiseLevel(3))
        live = [path for path in model if ".snapshot" not in path]
        path, target = rng.choice(live or ["/d/a"]), f"/d/{rng.choice('abc')}"
        old, (sent, new) = model.get(path, []), content()
        offset, action = rng.randrange(len(old) + 20), rng.randrange(12) if live else 0
        if action == 0:
            master.do(m.CommitFile, target, *sent, 1, overwrite=True)
            model[target] = new
        elif action == 1:
            master.do(m.AppendExtents, path, *sent)
            model[path] = old + new
        elif action == 2:
            master.do(m.Truncate, path, offset)
            model[path] = (old + [hole] * 20)[:offset]
        elif action == 3 and target != path:
            master.do(m.Copy, path, target, overwrite=True)
            model[target] = old
        elif action == 4 and (source := rng.choice(list(model))) != path and len(old) < 1500 and source in live:
            master.do(m.Concat, path, (source,), keep_sources=True)
            model[path] = old + model[source]
        elif action == 5:
            master.do(m.SetReplication, path, rng.randint(1, 3))
        elif action == 6 and rng.random() < 0.3:
            master.do(m.CreateSnapshot, "/d", f"s{step}")
            model |= {f"/d/.snapshot/s{step}/{name[3:]}": model[name] for name in live}
        else:
            master.do(m.WriteRange, path, offset, *sent)
            model[path] = (old + [hole] * 20)[:offset] + new + old[offset + len(new) :]
        for name, expected in model.items() if step % 20 == 19 else [(path, model.get(path))]:
            if expected is not None:
                start = rng.randrange(len(expected) + 1)
                assert stored(master, name) == expected
                assert stored(master, name, start, start + 25) == expected[start : start + 25]
                assert master.stat(name).hole_size == expected.count(hole)
        heights |= {page.height for page in master.state.parts.chunks.pages.values()}
    assert max(heights) >= 2
    for name in {path.split("/")[3] for path in model if ".snapshot" in path}:
        master.do(m.RemoveSnapshot, "/d", name)
    master.do(m.Delete, "/d", recursive=True, skip_trash=True)
    master.serve(3600)
    assert (len(master.state.parts.chunks), len(master.state.parts.chunks.pages)) == (0, 0)


@pytest.mark.guarantee("Small reads and writes do not slow down with fragmentation")
@pytest.mark.parametrize(("count", "levels"), [(1_000, 2), (100_000, 3)])
def test_a_write_after_a_snapshot_costs_one_page_per_level(monkeypatch, count, levels):
    master = unchecked(monkeypatch)
    master.do(m.CommitFile, "/d/f", *scattered(master, 1000), 1, parents=True)
    while master.stat("/d/f").extent_count < count:
        chunks, _ = master.content(10)
        master.do(m.AppendExtents, "/d/f", chunks, (NewExtent(0, 0, 10),) * 33_000)
    chunks, touched = master.state.parts.chunks, []
    master.do(m.CreateSnapshot, "/d", "s")
    pages, size = len(chunks.pages), sum(map(len, master.state.dump()))
    monkeypatch.setattr(chunks, "_recount", lambda *args, real=chunks._recount: touched.append(real(*args)))
    master.do(m.WriteRange, "/d/f", 5000, *master.content(10))
    assert len(chunks.pages) - pages == levels
    assert len(touched) <= extent_tree.PAGE_MAX
    assert sum(map(len, master.state.dump())) - size < 3000


@pytest.mark.usefixtures("tiny_pages")
@pytest.mark.parametrize("seed", range(3))
def test_small_overwrites_change_no_other_version(seed):
    """Copies, hard links and snapshots share pages with the file, and readers hold the roots of its old versions."""
    rng, master = Random(seed), Master(3)
    chunks, new = scattered(master, 60)
    master.do(m.CommitFile, "/d/f", chunks, new, 1, parents=True)
    model, frozen, roots = stored(master, "/d/f"), {}, []
    for step in range(100):
        if step % 25 == 5:
            master.do(m.Copy, "/d/f", f"/copy{step}")
            frozen[f"/copy{step}"] = model
        elif step == 40:
            master.do(m.CreateSnapshot, "/d", "s")
            frozen["/d/.snapshot/s/f"] = model
        elif step == 60:
            master.do(m.SetReplication, "/d/f", 2)
        elif step == 90:
            master.do(m.Link, "/d/f", "/link")
        file = regular_file(master.state.parts, "/d/f")
        roots.append((master.state.parts.chunks.pages.root(file.extents, file.size), model))
        chunks, length = scattered(master, 1)[0], rng.choice([3, 10])
        offset = rng.choice([rng.randrange(len(model) - 10), 10 * rng.randrange(8)])
        handle = extents.HOLE if step % 7 == 0 else chunks[0].handle
        sent = ((), (NewExtent(HOLE_NUMBER, 0, length),)) if step % 7 == 0 else (chunks, (NewExtent(0, 0, length),))
        master.do(m.WriteRange, "/d/f", offset, *sent)
        model = model[:offset] + bytes_of([(handle, 0, length)]) + model[offset + length :]
        assert stored(master, "/d/f") == model
        assert master.stat("/d/f").hole_size == model.count((extents.HOLE, 0))
    for path, expected in (*frozen.items(), ("/link", model)):
        assert stored(master, path) == expected
    for root, expected in roots:
        assert bytes_of(extent for _, extent in extent_tree.extents_from(root, 0)) == expected


def test_a_small_overwrite_of_unshared_pages_visits_no_other_extent(monkeypatch):
    master = unchecked(monkeypatch)
    master.do(m.CommitFile, "/f", *scattered(master, 1000), 1)
    chunks, touched = master.state.parts.chunks, []
    monkeypatch.setattr(chunks, "_recount", lambda *args, real=chunks._recount: touched.append(real(*args)))
    master.do(m.WriteRange, "/f", 5010, *master.content(10))
    assert len(touched) == 2


@pytest.mark.guarantee("Small reads and writes do not slow down with fragmentation")
def test_no_command_visits_all_extents_of_a_huge_file(monkeypatch):
    master = unchecked(monkeypatch)
    chunks, _ = master.content(10)
    master.do(m.CommitFile, "/f", chunks, (NewExtent(0, 0, 10),) * 20_000, 1)
    table, touched = master.state.parts.chunks, []
    monkeypatch.setattr(table, "_recount", lambda *args, real=table._recount: touched.append(real(*args)))

    def do(*arguments, **keywords):
        touched.clear()
        reply = master.do(*arguments, **keywords)
        assert len(touched) < 2.5 * extent_pages.STEP_MAX
        return reply

    for _ in range(6):
        do(m.Copy, "/f", "/half")
        do(m.Concat, "/f", ("/half",))
    assert do(m.WriteRange, "/f", 15, *master.content(1)).extent_count == 1_280_002 > extents.EXTENTS_MAX
    do(m.Link, "/f", "/link")
    do(m.SetReplication, "/f", 2)
    assert table.pages.has_pending
    master.settle()
    assert {chunk.replicas.goal for _, chunk in table.chunks()} == {2}
    assert do(m.Truncate, "/f", 5).extent_count == 1
    master.settle()
    assert len(table.pages) == 0
    type(master.state).check_invariants(master.state)


def test_earlier_levels_keep_flat_lists_and_their_limit(monkeypatch):
    monkeypatch.setattr(extents, "EXTENTS_MAX", 100)
    master = Master(2)
    master.do(m.CommitFile, "/f", *scattered(master, 100), 1)
    assert master.error(m.WriteRange, "/f", 1, *master.content(1)) == "limit_exceeded"
    assert not master.state.parts.chunks.pages
    master.apply(RaiseLevel(3))
    assert master.do(m.WriteRange, "/f", 1, *master.content(1)).extent_count == 102
    assert extents.is_paged(regular_file(master.state.parts, "/f").extents)


def test_cluster_wide_limit_refuses_growth_but_not_shrinking(monkeypatch):
    master = Master()
    for path in ("/a", "/b"):
        master.do(m.CommitFile, path, *scattered(master, 100), 1)
    monkeypatch.setattr(file_extents, "EXTENTS_TOTAL_MAX", 190)
    assert "limit of 190 extents" in str(master.send(m.WriteRange, "/a", 1, *master.content(1)))
    master.put("/small")
    master.do(m.WriteRange, "/a", 0, *master.content(200))
    master.apply(ExpireTrash(0))
    master.do(m.WriteRange, "/b", 1, *master.content(1))
