"""Tests of object trees: key order, implicit directories, composed files and attributes that end with the content."""

from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs import errors
from dfs.client.objects import ObjectTree
from dfs.master.state import file_extents
from dfs.master.state.queries import object_listing
from dfs.master.state.queries.files import regular_file
from dfs.master.state.queries.listings import list_directory
from dfs.master.state.queries.object_listing import list_objects
from dfs.net import messages as m
from dfs.net.parts import CONTENT_XATTRS, NewAttributes
from tests.support.in_process.single_master import Master

TAG = CONTENT_XATTRS + "tag"
TAGGED = NewAttributes(xattrs=((TAG, b"1"), ("system.other", b"2")))
LETTERS = "a-.0é\U0010ffff\ud7ff"  # on both sides of the slash, and those without a plain successor
NAMES = st.text(LETTERS, min_size=1, max_size=3).filter(lambda name: name not in (".", ".."))
KEYS = st.tuples(st.lists(NAMES, min_size=1, max_size=3).map("/".join), st.sampled_from(["", "", "/"])).map("".join)


@pytest.fixture
def master():
    made = Master(reloads=True)
    made.do(m.MakeDirectory, "/b")
    return made


def put(master, key, size=10):
    if key.endswith("/"):
        return master.send(m.PutDirectory, f"/b/{key[:-1]}", 1, True, TAGGED)
    return master.send(m.CommitFile, f"/b/{key}", *master.content(size), 1, True, True, root_depth=1)


def delete(master, *keys):
    entries = tuple(m.DeletedEntry(f"/b/{key.removesuffix('/')}", 0, key.endswith("/")) for key in keys)
    return [failure.code for failure in master.do(m.DeleteMany, entries, 1).failures]


def tree_of(master):
    """Return the library's view of the bucket, with its requests answered by the state directly."""
    core = SimpleNamespace(has_feature_level=lambda _: True, stale_ms=0)

    def look(request, _):
        if isinstance(request, m.Stat):
            return m.StatReply(master.stat(request.path))
        return list_objects(master.state.parts, m.decode(request.type_code, m.encode(request)))

    core.look = look
    return ObjectTree(SimpleNamespace(_core=core), "/b")


def listed(master, prefix="", delimiter="", after="", limit=1000):
    found = []
    while True:
        page = tree_of(master).list_keys(prefix, after=after, delimiter=delimiter, limit=limit)
        entries = sorted([*((key, "key") for key, _ in page.objects), *((key, "prefix") for key in page.prefixes)])
        assert len(entries) == limit if page.has_more else len(entries) <= limit
        found, after = found + entries, page.last
        if not page.has_more:
            return found


def keys_of(master):
    return [key for key, _ in listed(master)]


def names_in(master):
    return [entry.path for entry in list_directory(master.state.parts, "/b", "", 100)[0]]


def expected(keys, prefix, delimiter, after):
    found = set()
    for key in keys:
        if key.startswith(prefix):
            head, separator, _ = key[len(prefix) :].partition(delimiter or "\0")
            found.add((prefix + head + separator, "prefix") if separator else (key, "key"))
    return sorted((entry for entry in found if entry[0] > after), key=lambda entry: entry[0].encode())


@pytest.mark.long
@pytest.mark.guarantee("Listings are in key order")
@settings(max_examples=150, deadline=None)
@given(st.lists(KEYS, max_size=25), st.data())
def test_listing_equals_the_sorted_keys(candidates, data):
    master = Master()
    master.state.check_invariants = lambda: None
    master.do(m.MakeDirectory, "/b")
    keys = sorted({key for key in candidates if not isinstance(put(master, key), m.ErrorReply)})
    removed = data.draw(st.lists(st.sampled_from(keys), unique=True, max_size=4)) if keys else []
    assert delete(master, *removed) == []
    keys = [key for key in keys if key not in removed]
    parts_of_keys = st.sampled_from([key[:end] for key in keys for end in range(len(key) + 1)] or [""])
    texts = parts_of_keys | st.text(LETTERS + "/\0", max_size=4)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(object_listing, "VISITED_MAX", data.draw(st.sampled_from([1, 3, 5000])))
        for _ in range(12):
            prefix, after = data.draw(st.just("") | texts), data.draw(st.just("") | texts)
            delimiter = data.draw(st.sampled_from(["", "/", "/", "-", "a", "a/", "\U0010ffff", "\ud7ff"]))
            limit = data.draw(st.sampled_from([1, 2, 3, 1000]))
            assert listed(master, prefix, delimiter, after, limit) == expected(keys, prefix, delimiter, after)


def test_a_page_costs_its_size_wherever_it_starts(monkeypatch):
    master = Master()
    master.state.check_invariants = lambda: None
    master.do(m.MakeDirectory, "/b")
    for number in range(2000):
        put(master, f"{number // 1000}/{number:04}")
    visited, is_key = [], object_listing.is_key
    monkeypatch.setattr(object_listing, "is_key", lambda node: visited.append(node) or is_key(node))
    assert [key for key, _ in tree_of(master).list_keys(after="1/1900", limit=2).objects] == ["1/1901", "1/1902"]
    assert len(visited) == 3


def test_only_implicit_directories_are_pruned(master):
    master.do(m.MakeDirectory, "/b/made")
    for key in ("made/x/y/f", "marked/", "marked/f", "limited/f", "saved/f", "plain/a/f"):
        put(master, key)
    master.do(m.SetQuota, "/b/limited", 10)
    master.do(m.CreateSnapshot, "/b/saved", "s")
    assert delete(master, "made/x/y/f", "marked/f", "limited/f", "saved/f", "plain/a/f") == []
    assert keys_of(master) == ["marked/"]
    assert names_in(master) == ["limited", "made", "marked", "saved"]
    assert delete(master, "made/", "marked/") == []
    assert (keys_of(master), names_in(master)) == ([], ["limited", "saved"])
    assert master.do(m.Undelete, "/b/plain/a/f").size == 10
    assert delete(master, "plain/a/f") == []
    assert names_in(master) == ["limited", "saved"]


def test_deleting_all_keys_leaves_none_and_keeps_the_directories_of_other_interfaces(master):
    for path in ("tree/a/b/f", "tree/a/g", "limited/f", "team/f", "links/f"):
        master.put(f"/b/{path}")
    master.do(m.MakeDirectory, "/b/tree/c/empty", True)
    master.do(m.CreateFile, "/b/links/link", link=b"f")
    master.do(m.SetQuota, "/b/limited", 10)
    master.do(m.CreateKey, b"k" * 16, "k", "/b/team", 1)
    master.do(m.CreateKey, b"l" * 16, "l", "/b/unused", 1)
    for key in ("team/", "changed/f", "scheduled/f"):
        put(master, key)
    master.do(m.SetAttributes, "/b/changed", NewAttributes(mode=0o2770))
    master.do(m.SetSchedule, "/b/scheduled", 1, 0, 0)
    names = names_in(master)
    assert delete(master, *keys_of(master)) == []
    assert listed(master) == listed(master, delimiter="/") == listed(master, "tree/", "/") == []
    assert names_in(master) == names
    assert master.stat("/b/tree/a/b").file_count == 0


@pytest.mark.guarantee("Listings are in key order")
@pytest.mark.parametrize("visited_max", [1, 2, 5000])
def test_listings_and_lookups_agree_on_which_directories_are_keys(master, monkeypatch, visited_max):
    monkeypatch.setattr(object_listing, "VISITED_MAX", visited_max)
    for key in ("implicit/f", "left/f", "marked/", "marked/f", "mixed/z"):
        put(master, key)
    master.do(m.Delete, "/b/left/f")
    master.do(m.MakeDirectory, "/b/outer/empty", True)
    for path in ("links/a", "links/b", "mixed/a", "mixed/b"):
        master.do(m.CreateFile, f"/b/{path}", parents=True, link=b"x")
    assert keys_of(master) == ["implicit/f", "marked/", "marked/f", "mixed/z", "outer/empty/"]
    prefixes = [(f"{name}/", "prefix") for name in ("implicit", "marked", "mixed", "outer")]
    assert listed(master, delimiter="/") == listed(master, delimiter="/", limit=1) == prefixes
    for key in ("marked/", "outer/empty/"):
        assert tree_of(master).head(key).path == f"/b/{key[:-1]}"
    for key in ("implicit/", "left/", "links/", "mixed/", "outer/"):
        with pytest.raises(errors.NotFound):
            tree_of(master).head(key)
        assert tree_of(master).stat(key).path == f"/b/{key[:-1]}"


def test_a_directory_that_is_no_key_can_be_put_without_overwrite(master):
    marker = NewAttributes(xattrs=((TAG, b"1"),))
    put(master, "d/f")
    for attributes in (TAGGED, NewAttributes(mode=0o777, xattrs=marker.xattrs)):
        assert master.error(m.PutDirectory, "/b/d", 1, False, attributes) == "already_exists"
    master.do(m.PutDirectory, "/b/d", 1, False, marker)
    assert master.error(m.PutDirectory, "/b/d", 1, False, marker) == "already_exists"
    assert keys_of(master) == ["d/", "d/f"]


def test_deleting_a_directory_key_keeps_its_contents(master):
    put(master, "d/")
    put(master, "d/f")
    assert delete(master, "d", "d/f/", "d/f/x", "d/") == ["not_found"] * 3
    assert keys_of(master) == ["d/f"]
    assert delete(master, "d/f") == []
    assert master.stat("/b").directory_count == 0


def test_no_request_leaves_the_root_or_creates_it(master):
    master.put("/outside/f")
    master.do(m.CreateFile, "/b/link", None, True, False, b"/outside")
    master.do(m.CreateFile, "/b/file-link", None, True, False, b"/outside/f")
    before = master.stat("/outside/f")
    for key in ("link/f", "link/new", "link/d/", "file-link"):
        assert isinstance(put(master, key), m.ErrorReply), key
    assert delete(master, "link/f", "file-link") == ["not_found"] * 2
    assert master.error(m.ComposeFile, "/b/copy", 1, (m.FileRange("/b/link/f", 0, 0, 1),)) == "not_a_directory"
    assert listed(master) == listed(master, "link/") == []
    assert (master.stat("/outside/f"), master.stat("/outside").file_count) == (before, 1)
    assert master.error(m.CommitFile, f"/\0{before.inode}", (), (), 1, True, root_depth=0) == "invalid_name"
    refusal = master.send(m.CommitFile, "/gone/a/f", (), (), 1, True, True, root_depth=1)
    assert errors.MISSING_ROOT in refusal.details


@pytest.mark.parametrize(
    "change",
    [
        lambda master: master.put("/b/f"),
        lambda master: master.append("/b/f", 1),
        lambda master: master.do(m.Truncate, "/b/f", 3),
        lambda master: master.do(m.Truncate, "/b/f", 30),
        lambda master: master.do(m.WriteRange, "/b/hard", 2, *master.content(2)),
        lambda master: master.do(m.Concat, "/b/f", ("/b/g",)),
        lambda master: master.do(m.ComposeFile, "/b/f", 1, (m.FileRange("/b/g", 0, 0, 5),), overwrite=True),
        lambda master: master.do(m.CommitMany, (), (m.p.PackedFile("/b/f", ()),), 1, True),
    ],
)
def test_a_content_attribute_ends_with_the_content(master, change):
    master.put("/b/f", attributes=TAGGED)
    master.put("/b/g")
    master.do(m.Link, "/b/f", "/b/hard")
    change(master)
    assert master.stat("/b/f").xattrs == (("system.other", b"2"),)


def test_a_content_attribute_survives_everything_else(master):
    master.put("/b/f", attributes=TAGGED)
    master.put("/b/f", attributes=TAGGED)
    master.do(m.SetAttributes, "/b/f", NewAttributes(mode=0o600, mtime_us=5))
    master.do(m.SetReplication, "/b/f", 2)
    master.do(m.Rename, "/b/f", "/b/g")
    master.put("/b/h")
    master.do(m.Copy, "/b/g", "/b/h", overwrite=True)
    assert dict(master.stat("/b/h").xattrs)[TAG] == b"1"


def test_level_2_keeps_its_behaviour():
    master = Master(2)
    master.put("/f", attributes=TAGGED)
    master.put("/f")
    assert TAG in dict(master.append("/f", 1).xattrs)


def test_compose_counts_the_removed_parts_against_the_quota(master):
    first, second = put(master, "u/id/1", 10).status, put(master, "u/id/2", 20).status
    master.do(m.SetQuota, "/b", -1, 30)
    ranges = m.FileRange("/b/u/id/2", second.version, 5, 15), m.FileRange("/b/u/id/1", first.version, 0, 10)
    assert master.error(m.ComposeFile, "/b/d/f", 1, ranges) == "quota_exceeded"
    assert master.do(m.ComposeFile, "/b/d/f", 1, ranges, removed="/b/u/id").size == 25
    master.settle()
    found = file_extents.extents_in(master.state.parts.chunks, regular_file(master.state.parts, "/b/d/f"))
    assert [(offset, extent.chunk_offset, extent.length) for offset, extent in found] == [(0, 5, 15), (15, 0, 10)]
    assert keys_of(master) == ["d/f"]


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"ranges": (m.FileRange("/b/u/1", 1, 0, 1),)}, "conflict"),
        ({"ranges": (m.FileRange("/b/u/1", 0, 5, 6),)}, "invalid_argument"),
        ({"ranges": (m.FileRange("/b/u", 0, 0, 0),)}, "is_a_directory"),
        ({"ranges": (m.FileRange("/b/u/1", 0, 0, 1),) * (m.COMPOSE_RANGES_MAX + 1)}, "limit_exceeded"),
        ({"ranges": (), "version": 1}, "conflict"),
        ({"ranges": (), "removed": "/b"}, "invalid_argument"),
        ({"ranges": (), "removed": "/b/u/1"}, "not_a_directory"),
    ],
)
def test_a_refused_compose_changes_nothing(master, arguments, code):
    put(master, "u/1")
    assert master.error(m.ComposeFile, "/b/d/f", 1, **{"removed": "/b/u", **arguments}) == code
    assert keys_of(master) == ["u/1"]


@pytest.mark.guarantee("A multipart upload completes atomically")
def test_compose_takes_ten_thousand_parts_and_may_replace_its_source():
    master = Master()
    master.put("/b/f", 10_000)
    ranges = tuple(m.FileRange("/b/f", 0, offset, 1) for offset in reversed(range(10_000)))
    assert master.do(m.ComposeFile, "/b/f", 1, ranges, overwrite=True).extent_count == 10_000
    master.settle()
    assert (
        next(file_extents.extents_in(master.state.parts.chunks, regular_file(master.state.parts, "/b/f")))[
            1
        ].chunk_offset
        == 9999
    )


@pytest.mark.guarantee("A refused S3 deletion deletes nothing")
def test_the_root_is_deleted_only_without_objects(master, monkeypatch):
    def delete_root(*more):
        entries = m.DeletedEntry("/b", 0, True), *more
        return [failure.code for failure in master.do(m.DeleteMany, entries, 1, True, "hidden").failures]

    put(master, "hidden/part")
    put(master, "d/hidden/part")
    before = keys_of(master)
    for key in ("f", "d/e/f", "d/e/", "e/hidden"):
        put(master, key)
        assert delete_root() == ["directory_not_empty"]
        assert delete(master, key) == []
    assert delete_root(m.DeletedEntry("/b/missing")) == ["invalid_argument", "not_found"]
    with monkeypatch.context() as patch:
        patch.setattr("dfs.master.state.handlers.object_commands.SUBTREE_MAX", 2)
        assert delete_root() == ["limit_exceeded"]
    assert keys_of(master) == before
    assert delete_root() == []
    assert master.error(m.DeleteMany, (m.DeletedEntry("/b", 0, True),), 1) == "not_found"


@pytest.mark.parametrize(("level", "other_size"), [(3, 20), (4, 10)])
def test_conditional_put_replaces_only_its_own_name_from_feature_level_4(level, other_size):
    master = Master(level=level, reloads=True)
    master.do(m.MakeDirectory, "/b")
    put(master, "k")
    master.do(m.Link, "/b/k", "/b/other")
    master.do(m.CommitFile, "/b/k", *master.content(20), 1, version=master.stat("/b/k").version, root_depth=1)
    assert (master.stat("/b/k").size, master.stat("/b/other").size) == (20, other_size)
