"""A key without the write right may do whatever only adds, and can destroy, replace or hide nothing."""

import random
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from dfs.master.state.handlers.table import MUTATIONS
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.master.state.queries.files import extent_window
from dfs.master.state.queries.listings import list_trash, list_tree, stat_path
from dfs.net import messages as m
from dfs.net.parts import CONTENT_XATTRS, TIME_NOW, Kind, NewAttributes, PackedFile
from dfs.paths import at_inode, is_below
from dfs.rules.upload_names import upload_name
from tests.support.in_process.keys import EXTENTS, User, World, content

pytestmark = pytest.mark.guarantee("A key without the write right can add data and cannot destroy any")


APPEND, READ_LIST_APPEND = m.KeyRights.APPEND, m.KeyRights.READ | m.KeyRights.LIST | m.KeyRights.APPEND
UPLOADS = "/data/.s3-uploads"
LOCKS = {m.LockFile, m.UnlockFile, m.KeepLocks, m.AcquireDelegation, m.ReturnDelegation}  # these change no entry
WRITE_BACK = {m.AcquireDirectory, m.WriteBack, m.ReturnDirectories}  # of no use without the write right


@pytest.fixture
def world() -> Iterator[World]:
    with World() as made:
        yield made


def upload_path(user: User) -> str:
    return f"{UPLOADS}/{upload_name('key', '0' * 40 + user.caller.key_id.hex())}"


def begin_upload(user: User) -> str:
    user.do(m.PutDirectory, upload_path(user), 1)
    user.put(f"{upload_path(user)}/00001", root_depth=3)
    return upload_path(user)


def entries(world: World) -> dict[str, tuple[Any, list[tuple[bytes, int]]]]:
    """Return the status of each entry, and where each of its bytes is stored."""
    found = {}
    for entry in list_tree(world.state.parts, "/", "", 1000)[0]:
        path = f"/{entry.path}"
        has_content = entry.kind is Kind.FILE and entry.extent_count
        extents = extent_window(world.state.parts, path, 0, 100, 0).extents if has_content else ()
        places = [(handle, offset + at if any(handle) else 0) for handle, offset, size in extents for at in range(size)]
        found[path] = stat_path(world.state.parts, path, with_xattrs=True), places
    return found


class Requests:
    """Draws the fields of any request from values that are likely to reach existing entries."""

    def __init__(self, world: World, user: User, paths: list[str], seed: int) -> None:
        self._world, self._user, self._paths, self._rng = world, user, paths, random.Random(seed)

    def draw(self, kind: type[m.Message]) -> m.Message:
        self._last = ""
        required = len(kind.__struct_fields__) - len(kind.__struct_defaults__)
        fields = [name for at, name in enumerate(kind.__struct_fields__) if at < required or self._rng.random() < 0.6]
        values = {name: self._value(name) for name in fields if name != "call"}
        if "replication" in kind.__struct_fields__:  # the leader's default differs from that of the state
            values["replication"] = self._value("replication")
        if kind is m.Concat and self._rng.random() < 0.2:  # the other draws are rarely valid
            values.update(target="/data/f", sources=("/data/d/f",))
        return self._user.build(kind, **{name: value for name, value in values.items() if value is not ...})

    def _fresh(self) -> str:
        return f"/data/fresh{self._rng.randrange(1000)}"

    def _path(self, likely: str | None = None) -> str:
        if likely is not None and self._rng.random() < 0.3:
            return likely
        path = self._last = self._rng.choice(self._paths)
        if self._rng.random() < 0.1 and (node := self._node()) is not None:
            return at_inode(node.inode)
        return path + self._rng.choice(["", "", "", "", "", "/new", "2"])

    def _node(self) -> Any:
        try:
            return stat_path(self._world.state.parts, self._last)
        except OSError, ValueError:
            return None

    def _value(self, name: str) -> Any:
        rng, value = self._rng, self._value
        some = range(rng.choice([1, 1, 2, 3]))
        changes = [{}, {}, {"mode": 0}, {"uid": 7}, {"mtime_us": 5}, {"mtime_us": TIME_NOW}, {"drops_xattrs": True}]
        makers = {
            **dict.fromkeys(("path", "target"), lambda: self._path(self._fresh())),
            "source": lambda: self._path("/data/d"),
            "removed": lambda: self._path(""),
            "sources": lambda: tuple(self._path() for _ in some),
            "ranges": lambda: tuple(m.FileRange(self._path("/data/f"), 0, 0, 1) for _ in some),
            "entries": lambda: tuple(m.DeletedEntry(self._path(), 0, rng.random() < 0.5) for _ in some),
            "files": lambda: tuple(
                PackedFile(self._path(), EXTENTS, 0, value("version"), value("attributes")) for _ in some
            ),
            "chunks": lambda: content()[0],
            "extents": lambda: EXTENTS,
            "version": lambda: rng.choice([0, m.ABSENT, *[getattr(self._node(), "version", 0)] * 4]),
            "attributes": lambda: NewAttributes(**rng.choice([*changes, {"xattrs": (("user.a", b"other"),)}])),
            "replication": lambda: rng.choice([2, *[self._world.state.parts.replication] * 3]),
            "root_depth": lambda: rng.choice([0, 1, 1, 3]),
            **dict.fromkeys(("offset", "size"), lambda: getattr(self._node(), "size", 1) + rng.choice([-1, -1, 0, 1])),
            "mtime_ms": lambda: 1000,
            "link": lambda: rng.choice([b"", rng.choice(self._paths).encode()]),
            "after": lambda: rng.choice(["", "a"]),
            "links": lambda: rng.choice([(), (), (("f", "linked"), ("d/f",))]),
            "hidden": lambda: "d",
            "inode": lambda: 0,
            "accepts_later": lambda: rng.choice([False, False, False, True]),
            "emptied_version": lambda: rng.choice([0, 0, 0, getattr(self._node(), "version", 0)]),
            "whiteout": lambda: (0, 0),
            "yields_to": lambda: "",
            **dict.fromkeys(("target_version", "trash_id", "mtime_ns", "seen", "filled", "lock"), lambda: ...),
        }
        return makers.get(name, lambda: rng.random() < 0.6)()  # all other fields are flags


def populate(world: World, user: User) -> tuple[list[str], str]:
    admin, other = world.admin, world.key("other", rights=APPEND)
    marked = NewAttributes(xattrs=(("user.a", b"kept"),))
    for path in ("/data/f", "/data/d/f", "/data/deleted"):
        admin.put(path, attributes=marked)
    admin.do(m.CreateFile, "/data/empty", marked)
    admin.do(m.MakeDirectory, "/data/hollow", attributes=marked)
    admin.do(m.Link, "/data/f", "/data/linked")
    admin.do(m.Delete, "/data/deleted")
    own, foreign = begin_upload(user), begin_upload(other)
    links = {"/data/to-f": "f", "/data/to-new": "new", "/data/to-own": own, "/data/to-part": f"{foreign}/00001"}
    for path, target in links.items():
        admin.symlink(target, path)
    paths = ["/data", "/data/new", "/data/deleted", "/data/to-own/00001", f"{own}/00002", f"{foreign}/00002"]
    paths += ["/data/f", "/data/d/f", "/data/empty"] * 4
    return paths + [path for path in entries(world) if path != "/data"], foreign


def test_no_sequence_of_requests_destroys_replaces_or_hides_anything() -> None:
    omitted = LOCKS | WRITE_BACK | {m.KeepDirectory}  # the last only adds a mark, which prevents a removal
    omitted |= {m.UndeleteMany}  # it has the rights of `Undelete`
    omitted |= {m.EndShareLink}  # it names no entry
    kinds = sorted({kind for kind in MUTATIONS if OPERATIONS[kind].rights} - omitted, key=lambda kind: kind.__name__)
    accepted: Counter[type[m.Message]] = Counter()
    for seed in range(6):
        with World() as world:
            user = world.key("k", rights=READ_LIST_APPEND)
            paths, foreign = populate(world, user)
            requests, before, trash = (
                Requests(world, user, paths, seed),
                entries(world),
                list_trash(world.state.parts, 0, 9),
            )
            for kind in random.Random(seed).sample(kinds * 10, len(kinds) * 10):
                request = requests.draw(kind)
                if isinstance(world.run(user.request(request)), m.ErrorReply):
                    continue
                accepted[kind] += 1
                after = entries(world)
                for path in before:
                    if not is_below(path, upload_path(user)):
                        check_kept(before[path], after.get(path), (seed, path, request))
                for path in after:
                    assert not is_below(path, foreign) or after[path] == before.get(path), (seed, request)
                assert list_trash(world.state.parts, 0, 9) == trash, (seed, request)
                before = after
    never = {m.Rename, m.Exchange, m.Undelete, m.RemoveDirectory, m.SetReplication, m.SetReplicationStep}
    never |= {m.ExpireObjects, m.SetVersioning, m.DeleteVersions, m.ChangeVersion, m.ForgetPast}
    assert set(kinds) - never - {m.Delete, m.DeleteMany} <= set(accepted) <= set(kinds) - never


def check_kept(before: Any, after: Any, story: object) -> None:
    assert after is not None, story
    (old, old_places), (new, new_places) = before, after
    kept = "inode", "mode", "uid", "gid", "link", "xattrs", "replication"
    assert [getattr(old, name) for name in kept] == [getattr(new, name) for name in kept], story
    assert new_places[: len(old_places)] == old_places, story
    if old.kind is Kind.FILE and old.size == new.size > 0:
        assert old.mtime_us == new.mtime_us, story


ADDITIONS = [
    (m.CommitFile, "/data/new", *content(), 1, True),
    (m.CommitFile, "/data/to-new", *content(), 1, True),
    (m.CommitTogether, content()[0], (PackedFile("/data/new", EXTENTS),), 1, True),
    (m.Copy, "/data/f", "/data/new", False, True),
    (m.Link, "/data/f", "/data/new", True),
    (m.PutDirectory, "/data/new", 1, True),
    (m.ComposeFile, "/data/new", 1, (m.FileRange("/data/f", 0, 0, 4),), 1, True),
    (m.Touch, "/data/new"),
    (m.WriteRange, "/data/f", 4, *content()),
    (m.Truncate, "/data/f", 5),
    (m.SetAttributes, "/data", NewAttributes(mtime_us=5)),
]


def test_requests_that_only_add_need_only_append() -> None:
    for addition in ADDITIONS:
        with World() as world:
            user = world.key("k", rights=READ_LIST_APPEND)
            world.admin.put("/data/f")
            world.admin.symlink("new", "/data/to-new")
            assert user.code(*addition) == "ok", addition


@pytest.mark.parametrize("kind", [m.CommitMany, m.CommitFiles])
def test_only_the_existing_files_of_a_batch_are_denied(world: World, kind: type[m.Message]) -> None:
    user, old = world.key("k", rights=APPEND), world.admin.put("/data/f")
    world.admin.symlink("new", "/data/alias")
    files = tuple(PackedFile(f"/data/{name}", EXTENTS) for name in ("f", "new", "new", "alias", "last"))
    failures = user.do(kind, content()[0], files, 1, overwrite=True).failures
    assert [(failure.index, failure.code) for failure in failures] == [(n, "access_denied") for n in (0, 2, 3)]
    assert stat_path(world.state.parts, "/data/f") == old
    assert stat_path(world.state.parts, "/data/last").size == 4


def test_an_empty_file_can_be_filled_once_and_keeps_its_attributes(world: World) -> None:
    user = world.key("k", rights=APPEND)
    version = user.do(m.CreateFile, "/data/f").version
    fill = m.CommitFile, "/data/f", *content(), world.state.parts.replication, True
    assert user.code(*fill, version=version, attributes=NewAttributes(mode=0o777)) == "access_denied"
    version = user.do(*fill, version=version).version
    assert user.code(*fill, version=version) == "access_denied"


def test_filling_an_empty_object_cannot_break_its_hard_link(world: World) -> None:
    user = world.key("k", rights=APPEND)
    version = user.do(m.CreateFile, "/data/f").version
    world.admin.do(m.Link, "/data/f", "/data/g")
    fill = m.CommitFile, "/data/f", *content(), world.state.parts.replication, True
    assert user.code(*fill, version=version, root_depth=1) == "access_denied"


def test_a_hard_link_cannot_hand_a_file_to_a_key_that_may_change_it(world: World) -> None:
    user, _ = world.key("k", rights=READ_LIST_APPEND), world.key("scratch", "/data/scratch")
    user.put("/data/f")
    assert user.code(m.Link, "/data/f", "/data/scratch/f") == "access_denied"
    assert user.code(m.Link, "/data/f", "/data/g") == "ok"


@pytest.mark.parametrize("rights", [APPEND, m.KeyRights.WRITE])
def test_a_key_can_repeat_parts_and_complete_or_abort_its_upload(world: World, rights: int) -> None:
    user = world.key("k", rights=rights)
    upload = begin_upload(user)
    user.put(f"{upload}/00001", b"again", overwrite=True, root_depth=3)
    user.do(m.ComposeFile, "/data/object", 1, (m.FileRange(f"{upload}/00001", 0, 0, 5),), removed=upload)
    user.do(m.Delete, begin_upload(user), True, True)
    user.do(m.DeleteMany, (m.DeletedEntry(UPLOADS, is_directory=True),), 1)
    assert {path: status.size for path, (status, _) in entries(world).items()} == {"/data": 5, "/data/object": 5}


def test_an_upload_gives_no_access_to_anything_else(world: World) -> None:
    user, reader = world.key("k", rights=APPEND), world.key("reader", rights=READ_LIST_APPEND)
    own, foreign = begin_upload(user), begin_upload(reader)
    world.admin.put("/data/f")
    world.admin.put(f"/data/tree/{foreign.rpartition('/')[2]}/00002")
    third = world.key("third", rights=READ_LIST_APPEND)
    world.admin.symlink(f"{own}/00002", "/data/diverted")
    world.admin.put(f"{UPLOADS}/{'0' * 40}/f")  # as an upload, it would expire
    described = NewAttributes(xattrs=((CONTENT_XATTRS + "s3-upload", b"x"),))
    before = world.files()
    for sender, *request in [
        (user, m.CommitFile, "/data/diverted", *content(), 1),
        (user, m.CreateFile, f"{own}/00002", None, True, False, b"/data/f"),
        (user, m.CreateFile, "/data/trap", None, True, False, f"{own}/00002".encode()),
        (user, m.Locate, f"{own}/00001"),
        (user, m.ComposeFile, f"{own}/00002", 3, (m.FileRange("/data/f", 0, 0, 4),)),
        (user, m.ComposeFile, "/data/new", 1, (m.FileRange(f"{foreign}/00001", 0, 0, 4),)),
        (user, m.ComposeFile, "/data/new", 1, (), 1, False, None, 0, foreign),
        (user, m.PutDirectory, f"{UPLOADS}/{'0' * 40}", 1, False, described),
        (user, m.Delete, own, True),
        (user, m.Delete, foreign, True, True),
        (user, m.Delete, UPLOADS, True, True),
        (user, m.OpenTail, f"{foreign}/00001"),
        (reader, m.Link, "/data/f", f"{foreign}/00002"),
        (third, m.Link, f"{foreign}/00001", "/data/new"),
        (third, m.CopyStep, "/data/tree", UPLOADS, 0, foreign.rpartition("/")[2]),
    ]:
        options = {"takes_inline": True} if request[0] is m.Locate else {}
        assert sender.code(*request, **options) == "access_denied", request
    assert world.files() == before
    world.admin.do(m.Rename, "/data/f", f"{own}/misplaced")
    assert user.code(m.Delete, own, True, True) == "access_denied"
