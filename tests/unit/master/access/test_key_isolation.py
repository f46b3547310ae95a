"""An access key learns and changes nothing outside its grants."""

import random
import stat
from typing import Any

import msgspec
import pytest

from dfs import errors
from dfs.errors import ConnectionFailed
from dfs.master.access.replies import redacted
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.commands import BeginTail, as_caller
from dfs.master.state.queries import confinement
from dfs.master.state.queries.listings import list_tree, stat_path
from dfs.master.state.tree import restore
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, FileFailure, FileLock, NewAttributes, PackedFile
from dfs.net.security.caller import NODE
from dfs.paths import at_inode, overlap
from dfs.rules import acl
from dfs.rules.ids import SessionId
from tests.support.in_process.keys import EXTENTS, User, World, content

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A key is confined to its grants")]


HOLDER, OTHER_SESSION = b"h" * 16, SessionId(b"o" * 16)


@pytest.fixture
def world():
    with World() as made:
        yield made


def lock(inode: int, *, is_exclusive: bool = True, owner: int = 7) -> FileLock:
    return FileLock(inode, owner, True, is_exclusive, 0, LOCK_END, 4242)


class Feed:
    """A subscriber of the change feed."""

    def __init__(self, user: User) -> None:
        self._user, self._feed, self._last = user, 0, 0
        self.poll()

    def poll(self) -> m.FollowChangesReply:
        reply = self._user.do(m.FollowChanges, self._feed, self._last, OTHER_SESSION, 0)
        self._feed, self._last = reply.feed, reply.last
        return msgspec.structs.replace(reply, feed=0)


# --- two clusters that differ only outside the key's directory

ROOT = "/teams/data"
INSIDE = [f"{ROOT}/{name}" for name in ("a", "b", "d", "d/a", "d/e", "l", "l/a", "m", "m/b", ".snapshot/s/a")] + [ROOT]
OUTSIDE = ["/teams/database", "/teams/database/a", "/teams/x", "/x", "/x/a", "/x/b", "/away", "/away/1", "/away/2"]
OUTSIDE += ["/shared/x", "/shared/deep/two"]
TARGETS = [*OUTSIDE, "..", "../database", "../x/../data/d", "../data/d", "/", "/x/..", f"{ROOT}/d", "d", "m", "/x/a/b"]
IDS_PER_STEP = 20
GRANTED = ["/teams/lab", "/teams/lab/d", "/teams/data/d", "/shared/deep/one"]
NEAR = ["/", "/teams", "/shared", "/shared/deep", *GRANTED, *(f"{path}/a" for path in GRANTED)]


class Twin:
    """One of the two clusters. `seed` drives its changes outside the key's directory."""

    def __init__(self, world: World, seed: int, grants: dict[str, int]) -> None:
        self.world, self.rng, self.step = world, random.Random(seed), 0
        self.user = world.key("k", ROOT)
        self.stranger = world.key("stranger", "/x")
        world.admin.do(m.KeepOpen)  # deleted files stay reachable by inode
        world.admin.do(m.MakeDirectory, "/away")
        for path, rights in grants.items():
            world.admin.do(m.SetGrant, "k", path, rights)
        self.feed = Feed(self.user)

    def align(self) -> None:
        """Give both clusters the same counters and clock, which are known to reveal activity."""
        self.step += 1
        parts = self.world.state.parts
        parts.namespace.next_id = parts.trash.next_id = parts.unlinked.next_id = self.step * IDS_PER_STEP
        self.world.trio.clock.advance(1 / 64)

    def change_outside(self) -> None:
        rng, admin = self.rng, self.world.admin
        path, other = rng.choice(OUTSIDE), rng.choice(OUTSIDE)
        inode = getattr(getattr(admin.send(m.Stat, path, is_itself=True), "status", None), "inode", 1)
        actions = [
            (m.CommitFile, path, *content(), 1, True, True),
            (m.MakeDirectory, path, True),
            (m.CreateFile, path, None, True, True, rng.choice(OUTSIDE).encode()),
            (m.Delete, path, True, rng.random() < 0.5),
            (m.Undelete, path),
            (m.Rename, path, other),
            (m.Link, path, other, False, True),
            (m.SetQuota, path, 1000),
            (m.LockFile, HOLDER, lock(inode), True),
        ]
        action = rng.choice(actions)
        if not (path == "/away" and action[0] in (m.Delete, m.Rename)):
            rng.choice([admin, admin, self.stranger]).send(*action)


def key_request(rng: random.Random, step: int, inside: list[str]) -> tuple[Any, ...]:
    def number() -> int:
        if rng.random() < 0.1:
            return rng.randint(1, IDS_PER_STEP)  # the directories that exist from the start
        return rng.randint(1, step) * IDS_PER_STEP + rng.choice([0, 0, 1])

    def path() -> str:
        if rng.random() < 0.25:
            return at_inode(number(), *rng.choice([(), (), ("a",), ("x",)]))
        return rng.choice(inside if rng.random() < 0.9 else OUTSIDE)

    return rng.choice(
        [
            (m.Stat, path(), 0, rng.random() < 0.5),
            (m.Locate, path(), 0, 0, 0, True),
            (m.LocateFiles, (rng.choice(inside),)),
            (m.LocateMany, path(), rng.choice(["", "../x"]), 100, 0, True),
            (m.ListDirectory, path(), "", 100),
            (m.ListTree, path(), rng.choice(["", "..", "../database"]), 100),
            (m.ListDirectories, path(), rng.choice(["", "../database"])),
            (m.ListQuotas, path(), "", rng.random() < 0.5),
            (m.ListSnapshots, path(), "", "", rng.choice(["", "/", "/a", "/../database", *OUTSIDE])),
            (m.ListTrash, 0, "", rng.choice(["", "", *inside, *OUTSIDE])),
            (m.ListObjects, rng.choice(inside), rng.randint(0, 2), "", rng.choice(["", "../database/"])),
            (m.DeleteMany, (m.DeletedEntry(rng.choice(inside), 0, rng.random() < 0.5),), rng.randint(0, 2)),
            (m.GetClusterStatus,),
            (m.GetLock, HOLDER, lock(number())),
            (m.LockFile, HOLDER, lock(number()), True),
            (m.ListLocks, HOLDER),
            (m.CommitFile, path(), *content(), 1, True, True),
            (m.CommitMany, content()[0], (PackedFile(path(), EXTENTS), PackedFile(path(), EXTENTS)), 1, True, True),
            (m.MakeDirectory, path(), True),
            (m.CreateFile, rng.choice([f"{ROOT}/l", f"{ROOT}/m"]), None, True, False, rng.choice(TARGETS).encode()),
            (m.Delete, path(), True, rng.random() < 0.5),
            (m.Delete, rng.choice([f"{ROOT}/l", f"{ROOT}/m"])),
            (m.Undelete, rng.choice(inside), rng.choice([0, number()])),
            (m.Rename, path(), path()),
            (m.Copy, path(), path(), True),
            (m.Link, path(), path()),
            (m.Truncate, path(), 2),
        ]
    )


def comparable(reply: m.Message) -> object:
    """Drop the random chunk handles."""
    if isinstance(reply, m.LocateReply):
        return reply.status, [extent.content for extent in reply.extents]
    if isinstance(reply, m.LocateManyReply):
        return reply.files, [chunk.content for chunk in reply.chunks]
    return reply


@pytest.mark.parametrize("seed", range(12))
def test_key_cannot_tell_clusters_apart_that_differ_only_outside(seed: int) -> None:
    rng, codes = random.Random(seed), set()
    grants = {path: rng.choice([15, 15, rng.randint(1, 15)]) for path in rng.sample(GRANTED, seed % 4)}
    inside = INSIDE + [it for it in NEAR if any(overlap(it, path) for path in grants)]
    with World() as first, World() as second:
        twins = [Twin(first, 2 * seed, grants), Twin(second, 2 * seed + 1, grants)]
        for step in range(300):
            request = key_request(rng, 2 * step + 1, inside)
            moved_out = (m.Rename, rng.choice(INSIDE[:3]), f"/away/moved{step}") if rng.random() < 0.05 else None
            seen = []
            for twin in twins:
                twin.align()
                twin.change_outside()
                twin.align()
                if step == 100:
                    twin.world.admin.do(m.CreateSnapshot, ROOT, "s")
                if moved_out:
                    status = getattr(twin.world.admin.send(*moved_out), "status", None)
                    if twin is twins[0] and status and status.link_count == 1:  # a linked file is shared with the key
                        twin.world.admin.send(m.Delete, moved_out[2], False, True)
                    twin.world.trio.clock.advance(1 / 64)
                reply = twin.user.send(*request)
                seen.append((comparable(reply), twin.feed.poll()))
            assert seen[0] == seen[1], request
            codes.add(getattr(reply, "code", "ok"))
        assert list_tree(first.state.parts, "/", "", 1000) != list_tree(second.state.parts, "/", "", 1000)
    assert codes >= {"ok", "access_denied", "not_found", "conflict"}
    assert "internal" not in codes


# --- paths


def test_symbolic_links_work_inside_the_directory(world: World) -> None:
    user = world.key("k", ROOT)
    inode = user.put(f"{ROOT}/d/f").inode
    for number, target in enumerate(["d/f", f"{ROOT}/d/f", "../data/d/f", "../../../teams/data/./d/f"]):
        user.symlink(target, f"{ROOT}/{number}")
        assert user.do(m.Stat, f"{ROOT}/{number}").inode == inode


@pytest.mark.parametrize("path", ["/data/../secret", "/data//f", "data", "/data/f\0", "/\0t1", "/\0u1/x", "/\0"])
def test_path_that_is_not_normalized_is_refused(world: World, path: str) -> None:
    world.admin.put("/secret")
    world.admin.do(m.Delete, "/secret")
    for user in (world.key("k"), world.key("all", "/")):
        for request in ((m.Stat, path), (m.LocateFiles, (path,)), (m.Undelete, path), (m.Touch, path)):
            assert user.code(*request) == "invalid_name", request


def test_key_cannot_remove_or_replace_its_directory(world: World) -> None:
    user = world.key("k", ROOT)
    user.do(m.MakeDirectory, f"{ROOT}/d")
    user.symlink("/teams", f"{ROOT}/up")
    for root in (ROOT, at_inode(user.do(m.Stat, ROOT).inode), f"{ROOT}/up/data"):
        for request in (
            (m.Delete, root, True),
            (m.RemoveDirectory, root),
            (m.Rename, root, f"{ROOT}/d/x"),
            (m.Rename, f"{ROOT}/d", root, True),
            (m.Exchange, f"{ROOT}/d", root),
        ):
            assert "its own directory" in user.send(*request).text, request
    user.do(m.MakeDirectory, ROOT, parents=True)
    assert user.code(m.MakeDirectory, "/teams", parents=True) == "access_denied"


def test_key_neither_recreates_its_directory_nor_follows_a_link_in_its_place(world: World) -> None:
    user = world.key("k", ROOT)
    user.put(f"{ROOT}/f")
    user.do(m.Delete, f"{ROOT}/f")
    world.admin.do(m.Rename, "/teams", "/moved")
    requests = [(m.MakeDirectory, ROOT, True), (m.Undelete, f"{ROOT}/f"), (m.Stat, ROOT)]
    requests.append((m.CommitFile, f"{ROOT}/f", *content(), 1, False, True))
    assert all("does not exist; ask the administrator" in user.send(*request).text for request in requests)
    world.admin.symlink("/moved", "/teams")
    assert all(user.code(*request) == "access_denied" for request in requests)
    assert user.do(m.GetKey).key.root == ROOT


def test_pruning_of_implicit_directories_stops_at_the_key_s_directory(world: World) -> None:
    world.admin.do(m.PutDirectory, f"{ROOT}/d", 0)
    user = world.key("k", ROOT)
    assert user.do(m.DeleteMany, (m.DeletedEntry(f"{ROOT}/d", 0, True),), 0).failures == ()
    assert user.do(m.ListDirectory, ROOT, "", 10).entries == ()


def test_one_denied_file_fails_the_whole_batch(world: World) -> None:
    user = world.key("k")
    user.symlink("/elsewhere", "/data/out")
    before = world.files()
    for kind in (m.CommitMany, m.CommitTogether, m.CommitFiles):
        files = PackedFile("/data/fine", EXTENTS), PackedFile("/data/out", EXTENTS)
        assert user.send(kind, content()[0], files, 1).details == {"right": "append", "path": "/data/out"}
    assert world.files() == before


def test_hard_link_shows_only_the_name_inside(world: World) -> None:
    user, admin = world.key("k"), world.admin
    inode = admin.put("/secret/name").inode
    admin.do(m.Link, "/secret/name", "/data/shared")
    admin.do(m.SetQuota, "/secret", stored_size=5)
    assert user.do(m.Stat, at_inode(inode)).path == "/data/shared"
    refused = user.send(m.AppendExtents, "/data/shared", *content())
    assert refused.code == "quota_exceeded"
    assert "secret" not in repr(refused)
    feed = Feed(user)
    admin.do(m.Truncate, "/secret/name", 1)
    assert feed.poll() == m.FollowChangesReply(0, 1, (), False, ((0, "", inode),))
    user.do(m.Delete, "/data/shared")
    assert user.send(m.Stat, at_inode(inode)).details == {"stale": "yes"}


def test_restore_of_another_name_is_not_named(world: World, monkeypatch) -> None:
    monkeypatch.setattr(restore, "STEP_MAX", 1)
    monkeypatch.setattr(restore, "_PAGE", 1)
    user, admin = world.key("k"), world.admin
    admin.do(m.MakeDirectory, "/secret")
    admin.do(m.CreateSnapshot, "/secret", "s")
    for name in "abcdefgz":
        admin.put(f"/secret/{name}")
    admin.do(m.Link, "/secret/z", "/data/shared")
    admin.send(m.RestoreSnapshot, "/secret", "s")
    refused = user.send(m.Truncate, "/data/shared", 1)
    assert refused.code == "overloaded"
    assert "secret" not in refused.text


def test_failed_seal_does_not_name_another_link(world: World, monkeypatch) -> None:
    async def unreachable(*_: object) -> None:
        raise ConnectionFailed("the server is down")

    monkeypatch.setattr(world.master.tails.calls, "ask", unreachable)
    user, appender = world.key("k"), world.key("appender", rights=m.KeyRights.APPEND)
    status = world.admin.put("/secret")
    world.admin.do(m.Link, "/secret", "/data/shared")
    handle = world.admin.do(m.Allocate, 1).chunks[0].handle
    world.state.apply(1, BeginTail("/secret", status.inode, status.version, handle, (world.server.server_id,), 100))
    refused = user.send(m.Truncate, "/data/shared", 1)
    assert refused.code == "not_enough_servers"
    assert "secret" not in refused.text
    assert [sender.send(m.Stat, "/data/shared").is_open for sender in (user, appender)] == [True, False]


def test_deleted_open_file_stays_with_its_key(world: World) -> None:
    user, other = world.key("k"), world.key("other", "/other")
    user.do(m.KeepOpen)
    inodes = user.put("/data/f").inode, user.do(m.CreateTemporary, "/data").inode
    user.do(m.Delete, "/data/f", skip_trash=True)
    for inode in inodes:
        user.do(m.AppendExtents, at_inode(inode), *content())
        assert other.send(m.Link, at_inode(inode), "/other/stolen").details == {"stale": "yes"}
    assert authorize_caller(world.state.parts, m.KeepOpen(inodes), other.caller).inodes == ()
    assert authorize_caller(world.state.parts, m.KeepOpen(inodes), user.caller).inodes == inodes


def test_trash_is_filtered_across_pages(world: World, monkeypatch) -> None:
    monkeypatch.setattr(confinement, "TRASH_SCAN_MAX", 2)
    user, ids = world.key("k"), {}
    for path in ("/a", "/b", "/data/x", "/c", "/database/y", "/d", "/data/z"):
        world.admin.put(path)
        ids[path] = world.admin.do(m.Delete, path).trash_id
    pages = [user.do(m.ListTrash)]
    while pages[-1].has_more:
        pages.append(user.do(m.ListTrash, pages[-1].after))
    assert [[entry.path for entry in page.entries] for page in pages] == [[], ["/data/x"], [], ["/data/z"]]
    assert user.send(m.Undelete, "/data/x", ids["/a"]).text == "'/data/x': entry 1 is not in the trash"
    user.do(m.Undelete, "/data/x", ids["/data/x"])


def test_quota_above_the_directory_shows_only_the_room_left(world: World) -> None:
    user = world.key("k", ROOT)
    world.admin.put("/teams/other", b"x" * 95)
    world.admin.do(m.SetQuota, "/teams", stored_size=100)
    (quota,) = user.do(m.ListQuotas, ROOT, is_effective=True).entries
    assert (quota.path, quota.stored_size, quota.stored_size_used, quota.names_used) == (ROOT, 5, 0, 0)
    files = PackedFile(f"{ROOT}/a", EXTENTS), PackedFile(f"{ROOT}/b", EXTENTS)
    (failure,) = user.do(m.CommitMany, content()[0], files, 1).failures
    refused = user.send(m.CommitFile, f"{ROOT}/b", *content(), 1)
    assert failure.code == refused.code == "quota_exceeded"
    assert not any(character.isdigit() for character in failure.text + refused.text)
    world.admin.do(m.SetQuota, "/teams", stored_size=0)
    world.admin.do(m.SetQuota, ROOT, stored_size=5)
    assert "is 5 B " in user.send(m.CommitFile, f"{ROOT}/b", *content(), 1).text
    files = PackedFile(f"{ROOT}/c", EXTENTS), PackedFile(f"{ROOT}/d", EXTENTS)
    assert "is 5 B " in user.do(m.CommitMany, content()[0], files, 1).failures[-1].text


@pytest.mark.parametrize(
    "reply",
    [
        m.ErrorReply.of(errors.QuotaExceeded("/hidden is full", directory="/hidden")),
        m.ErrorReply.of(errors.NotEnoughServers("/hidden is open", **{errors.UNSEALED_FILE: "/hidden"})),
        m.ErrorReply.of(errors.Overloaded("/hidden is busy", **{errors.RESTORING: "yes"})),
        m.CommitManyReply((FileFailure(0, errors.QuotaExceeded.code, "/hidden is full"),)),
        m.CommitManyReply((FileFailure(0, errors.QuotaExceeded.code, "/hidden is full", "/hidden"),)),
        m.CommitManyReply((FileFailure(0, errors.Overloaded.code, "/hidden is busy"),)),
        m.CommitFilesReply((FileFailure(0, errors.Overloaded.code, "/hidden is busy"),), ()),
    ],
)
def test_an_error_names_no_path_outside_the_directory_whatever_its_wording(world: World, reply: m.Message) -> None:
    key = world.state.parts.keys.get(world.key("k", ROOT).caller.key_id)
    assert b"hidden" not in m.encode(redacted(key, m.Ping(), reply))


def test_totals_need_the_list_right_and_surveys_have_no_checksums(world: World) -> None:
    blind, lister = world.key("blind", rights=m.KeyRights.READ), world.key("lister", rights=m.KeyRights.LIST)
    world.admin.put("/data/f")
    assert [user.do(m.Stat, "/data").file_count for user in (blind, lister)] == [0, 1]
    assert [user.do(m.GetClusterStatus).space.live_size for user in (blind, lister)] == [0, 4]
    assert [chunk.crc for chunk in lister.do(m.SurveyFiles, "/data", "", 0, 10, takes_inline=True).chunks] == [0]


def test_a_key_sees_the_feature_level_of_the_chunk_servers(world: World) -> None:
    """Otherwise `dfs status` says that they run an older version."""
    world.master.view.get(world.server.server_id).level = world.state.level
    status = world.key("k", ROOT).do(m.GetClusterStatus)
    assert [server.level for server in status.servers] == [status.level]


def test_feed_reports_a_gap_only_for_changes_that_concern_the_key(world: World) -> None:
    user, other, admin = world.key("k", ROOT), world.key("other", "/other"), world.admin
    feed = Feed(user)
    other.put("/other/f")
    other.do(m.Delete, "/other/f")
    other.do(m.Undelete, "/other/f")
    admin.put("/teams/x")
    admin.do(m.DeleteMany, (m.DeletedEntry("/teams/x"),), 0)
    admin.do(m.Touch, "/teams")
    assert feed.poll() == m.FollowChangesReply(0, 0, (), False)
    inode = admin.do(m.Rename, "/other/f", f"{ROOT}/in").inode
    changes = feed.poll()
    assert changes.paths == (f"{ROOT}/in",)
    assert set(changes.inodes) == {(user.do(m.Stat, ROOT).inode, "in", inode), (0, "", inode)}
    admin.do(m.Rename, "/teams", "/moved")
    admin.do(m.Rename, "/moved", "/teams")
    assert feed.poll().is_gap


def test_feed_reports_a_gap_after_the_deletion_of_a_tree_above_the_key(world: World) -> None:
    feed = Feed(world.key("k", "/bucket/team"))
    assert world.admin.do(m.DeleteMany, (m.DeletedEntry("/bucket", 0, True),), 1).failures == ()
    world.admin.do(m.MakeDirectory, "/bucket/team", True)
    assert feed.poll().is_gap


# --- sessions and locks


def test_session_of_another_caller_cannot_be_used(world: World) -> None:
    first, second = world.key("first"), world.key("second")
    first.put("/data/a")
    request = first.build(m.Delete, "/data/a")
    reply = world.run(first.request(request))
    for thief in (second, User(world, NODE)):
        assert world.run(thief.request(request)).code == "session_expired"
    assert second.send(m.Touch, "/data/b").status.path == "/data/b", "not the stored reply to the first key's call 1"
    assert world.run(first.request(request)) == reply


def test_lock_holder_of_another_key_cannot_be_used(world: World) -> None:
    first, second = world.key("first"), world.key("second")
    held = lock(first.put("/data/f").inode)
    assert first.do(m.LockFile, HOLDER, held, True) == m.LockReply()
    assert second.do(m.ListLocks, HOLDER).locks == ()
    assert second.code(m.UnlockFile, HOLDER, held) == "conflict"
    second.do(m.KeepLocks, HOLDER, True)
    assert second.code(m.KeepLocks, first.caller.key_id + HOLDER, True) == "invalid_argument"
    assert second.do(m.LockFile, HOLDER, held, True) == m.LockReply(FileLock(held.inode, 0, True, True, 0, LOCK_END))
    assert first.do(m.GetLock, b"x" * 16, held) == m.LockReply(held, HOLDER)
    assert first.do(m.ListLocks, HOLDER).locks == (held,)


# --- attributes

CAPABILITY = ("security.capability", b"cap")
SETUID = NewAttributes(mode=0o6755, xattrs=(CAPABILITY, ("trusted.x", b"1"), ("user.y", b"2")))


@pytest.mark.parametrize(
    "request_",
    [
        (m.CommitFile, "/data/f", *content(), 1, True),
        (m.CommitMany, content()[0], (PackedFile("/data/f", EXTENTS),), 1, True),
        (m.CommitTogether, content()[0], (PackedFile("/data/f", EXTENTS),), 1, True),
        (m.CommitFiles, content()[0], (PackedFile("/data/f", EXTENTS),), 1, True),
        (m.AppendExtents, "/data/f", *content()),
        (m.WriteRange, "/data/f", 0, *content()),
        (m.Truncate, "/data/f", 1),
        (m.ComposeFile, "/data/f", 1, (m.FileRange("/data/g", 0, 0, 4),), 1, True),
        (m.Concat, "/data/f", ("/data/g",)),
        (m.SetAttributes, "/data/f", NewAttributes(mode=0o6777)),
        (m.SetAttributes, "/data/f", NewAttributes(uid=0)),
        (m.Copy, "/data/.snapshot/s/f", "/data/f", False, True),
    ],
    ids=lambda request: request[0].__name__,
)
def test_change_by_a_key_clears_setuid_and_capabilities(world: World, request_: tuple[Any, ...]) -> None:
    user = world.key("k")
    world.admin.put("/data/f", attributes=SETUID)
    world.admin.put("/data/g")
    world.admin.do(m.CreateSnapshot, "/data", "s")
    reply = user.do(*request_)
    status = stat_path(world.state.parts, "/data/f", with_xattrs=True)
    assert not status.mode & 0o6000
    assert getattr(reply, "mode", status.mode) == status.mode
    assert all(one.mode == status.mode for one in getattr(reply, "statuses", ()))
    assert CAPABILITY not in status.xattrs
    assert stat_path(world.state.parts, "/data/.snapshot/s/f").mode & 0o6000 == 0o6000


def test_record_append_by_a_key_is_authorized_and_clears_setuid(world: World) -> None:
    user = world.key("k")
    for path, expected in (("/secret", "access_denied"), ("/data/f", "ok")):
        status = world.admin.put(path, attributes=SETUID)
        handle = world.admin.do(m.Allocate, 1).chunks[0].handle
        begin = BeginTail(path, status.inode, status.version, handle, (world.server.server_id,), 100, True)
        reply = world.state.apply(world.state.clock_ms, as_caller(user.caller, begin))
        assert getattr(reply, "code", "ok") == expected
    assert stat.S_IMODE(stat_path(world.state.parts, "/data/f").mode) == 0o755
    world.admin.do(m.SetAttributes, "/data/f", NewAttributes(mode=0o4755))
    assert not world.master.tails._is_usable(world.state.parts.tails.at("/data/f"), user.caller)


def test_key_creates_no_setuid_files_devices_or_privileged_attributes(world: World) -> None:
    user, mode = world.key("k"), NewAttributes(mode=0o6755)
    made = [user.do(m.CreateFile, "/data/a", mode), user.do(m.Touch, "/data/b", attributes=mode)]
    made += [user.do(m.CreateTemporary, "/data", mode), user.put("/data/c", attributes=mode)]
    assert {stat.S_IMODE(status.mode) for status in made} == {0o755}
    assert user.do(m.MakeDirectory, "/data/d", attributes=NewAttributes(mode=0o2775)).mode & stat.S_ISGID
    for kind in (stat.S_IFCHR, stat.S_IFBLK):
        assert user.code(m.CreateFile, "/data/d/disk", NewAttributes(mode=kind | 0o666)) == "access_denied"
    world.admin.do(m.CreateFile, "/data/d/disk", NewAttributes(mode=stat.S_IFBLK | 0o600))
    assert user.code(m.Copy, "/data/d", "/data/e", True) == user.code(m.CopyStep, "/data/d", "/data/e", 0)
    assert user.code(m.Copy, "/data/d/disk", "/data/e") == "access_denied"
    for name, value in (CAPABILITY, ("trusted.x", b"1"), ("trusted.x", None), ("system.other", b"")):
        new = NewAttributes(xattrs=((name, value),))
        assert user.code(m.SetAttributes, "/data/a", new) == "access_denied"
        assert user.code(m.CommitMany, (), (PackedFile("/data/x", (), attributes=new),), 1) == "access_denied"
    assert user.code(m.SetAttributes, "/data/a", NewAttributes(xattrs=((acl.ACCESS, None),))) == "no_attribute"


def test_key_neither_sees_nor_drops_trusted_attributes(world: World) -> None:
    user = world.key("k")
    world.admin.put("/data/f", attributes=SETUID)
    (listed,) = user.do(m.ListDirectory, "/data", "", 10, with_xattrs=True).entries
    assert user.do(m.Stat, "/data/f", with_xattrs=True).xattrs == listed.xattrs == (CAPABILITY, ("user.y", b"2"))
    user.do(m.SetAttributes, "/data/f", NewAttributes(drops_xattrs=True))
    assert stat_path(world.state.parts, "/data/f", with_xattrs=True).xattrs == (CAPABILITY, ("trusted.x", b"1"))


def test_key_with_an_owner_creates_everything_as_that_user(world: World) -> None:
    user, as_root = world.key("k", owner=(1000, 100)), NewAttributes(uid=0, gid=0, creator=(0, 0))
    world.admin.put("/data/tree/sub/f", attributes=SETUID)
    user.put("/data/new/parent/f", attributes=as_root)
    user.do(m.MakeDirectory, "/data/new/d")
    user.do(m.CommitMany, (), (PackedFile("/data/new/packed", ()),), 1)
    user.do(m.Copy, "/data/tree", "/data/new/copy", True)
    user.do(m.CopyStep, "/data/tree", "/data/new/steps", 0)
    entries, _ = list_tree(world.state.parts, "/data/new", "", 100)
    assert len(entries) == 10
    assert {(entry.uid, entry.gid, entry.mode & 0o6000) for entry in entries} == {(1000, 100, 0)}
    assert authorize_caller(world.state.parts, m.OpenTail("/data/log", creator=(0, 0)), user.caller).creator == (
        1000,
        100,
    )
    assert user.code(m.SetAttributes, "/data/new/d", NewAttributes(uid=0)) == "access_denied"
    assert user.do(m.SetAttributes, "/data/tree", NewAttributes(uid=1000)).uid == 1000
