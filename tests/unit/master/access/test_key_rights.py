"""Every request type against every set of rights. The expected rights are written out here, apart from the table."""

import asyncio
import random
import re
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from dfs.errors import NotEnoughServers
from dfs.master.access.replies import REDACTIONS, redacted
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net.messages import base
from dfs.net.parts import LOCK_END, CallId, FileLock, NewAttributes, PackedFile
from dfs.net.security.key_tokens import sign_receipt
from dfs.paths import at_inode
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.keys import EXTENTS, User, World, content
from tests.support.sample_messages import sample

pytestmark = pytest.mark.guarantee("Access keys are denied by default")


RULES = {kind: operation.rights.needs for kind, operation in OPERATIONS.items() if operation.rights}
FLAGS = {right.name[0].lower(): right for right in m.KeyRights}
RIGHTS = ["r", "l", "a", "aw", "rl", "ra", "raw", "la", "law", "rla", "rlaw", "g", "rlawg"]  # write implies append
HOLDER, HANDLE = b"h" * 16, ChunkHandle(b"c" * 16)
CHUNKS = content()[0]
PATH_FIELDS = {"path", "paths", "source", "sources", "target", "files", "entries", "ranges", "removed", "old", "new"}
# These follow no links.
LITERAL = (m.LocateFiles, m.ListObjects, m.PutDirectory, m.ComposeFile, m.DeleteMany, m.ExpireObjects, m.CheckPut)
LITERAL += (
    m.ListVersions,
    m.DeleteVersions,
    m.ChangeVersion,
    m.ListPast,
    m.ForgetPast,
    m.KeepDirectory,
    m.UndeleteMany,
)


def cases(user: User, d: str, inode: int) -> list[tuple[str, m.Message]]:
    """Return (needed rights, request) for paths in the directory `d`, which has a file `f` with this inode."""
    f, g, new, ask = f"{d}/f", f"{d}/g", f"{d}/new", user.build
    receipt = sign_receipt(user.world.trio.key, user.caller.key_id, HANDLE)
    shared, exclusive = (FileLock(inode, 1, True, is_exclusive, 0, LOCK_END) for is_exclusive in (False, True))
    ranges = (m.FileRange(f, 0, 0, 1),)
    commits: list[tuple[str, m.Message]] = []
    for kind in (m.CommitMany, m.CommitTogether, m.CommitFiles):
        commits += [
            ("a", ask(kind, CHUNKS, (PackedFile(f"{new}{kind.__name__}", EXTENTS),), 1)),
            ("a", ask(kind, CHUNKS, (PackedFile(f"{new}{kind.__name__}2", EXTENTS),), 1, overwrite=True)),
            ("w", ask(kind, CHUNKS, (PackedFile(new, EXTENTS), PackedFile(f, EXTENTS, version=inode)), 1)),
        ]
    return [
        *commits,
        ("w", ask(m.CommitTogether, CHUNKS, (PackedFile(f, EXTENTS),), 1, overwrite=True)),
        ("a", m.CheckPut(new, 1, 1, overwrite=True)),
        ("w", m.CheckPut(f, 1, 1, overwrite=True)),
        ("", m.Ping()),
        ("", m.GetMasterStatus()),
        ("", m.GetClusterStatus()),
        ("", m.SurveySpace()),
        ("", m.GetKey()),
        ("", m.CheckShareLink(b"l" * 16, 1 << 50)),
        ("", ask(m.EndShareLink, b"e" * 16, 1 << 50)),
        ("", m.Stat(f)),
        ("", m.Stat(f, stale_ms=60_000)),
        ("r", m.Stat(f, with_xattrs=True)),
        ("r", m.Locate(f, takes_inline=True)),
        ("r", m.Locate(f, stale_ms=60_000, takes_inline=True)),
        ("r", m.LocateFiles((f,))),
        ("rl", m.LocateMany(d, takes_inline=True)),
        ("l", m.ListDirectory(d, "", 10)),
        ("rl", m.ListDirectory(d, "", 10, with_xattrs=True)),
        ("l", m.ListTree(d, "", 10)),
        ("l", m.ListDirectories(d)),
        ("l", m.ListSnapshots(d)),
        ("l", m.ListSnapshots(d, inner="/f")),
        ("l", m.ListSchedules(d)),
        ("l", m.ListOrigins(d)),
        ("l", m.ListMirrors(d)),
        ("l", m.DiffDirectories(d, d, ((None, ""),))),
        ("r", m.DiffFile(f, f, 0, 1)),
        ("l", m.ListVersions(d, 1)),
        ("rl", m.ListPast(d, 1)),
        ("lw", ask(m.ForgetPast, d)),
        ("lwg", ask(m.ForgetPast, d, bypass=True)),
        ("l", m.ListVersioning(d)),
        ("", m.ListVersioning(d, is_effective=True)),
        ("l", m.ListQuotas(d)),
        ("", m.ListQuotas(d, is_effective=True)),
        ("l", m.SurveyFiles(d, "", 0, 10, takes_inline=True)),
        ("l", m.ListTrash()),
        ("l", m.FollowChanges(0, 0, user.session, 0)),
        ("l", m.WatchInodes(0, 0, user.session, 0, (), 0, True)),
        ("r", m.TraceExtents((), ())),
        ("r", m.CheckVersion(1)),
        ("r", m.SummarizeEdits(f, 1)),
        ("l", m.KeepOpen((inode,))),
        ("a", m.Allocate(1)),
        ("a", m.KeepWrites(HANDLE, receipt)),
        ("a", m.AbandonWrites(HANDLE, receipt)),
        ("a", m.OpenTail(f)),
        ("", m.CloseTail(f, HANDLE)),
        ("a", ask(m.MakeDirectory, f"{d}/directory")),
        ("a", ask(m.CreateFile, f"{d}/empty")),
        ("a", ask(m.CreateTemporary, d)),
        ("a", ask(m.AppendExtents, f, *content())),
        ("a", ask(m.CommitFile, g, *content(), 1)),
        ("w", ask(m.CommitFile, f, *content(), 1, overwrite=True)),
        ("w", ask(m.CommitFile, f, *content(), 1, version=inode)),
        ("ra", ask(m.Copy, f, f"{d}/copy")),
        ("rla", ask(m.Copy, f"{d}/directory", f"{d}/tree", recursive=True)),
        ("rla", ask(m.CopyStep, f"{d}/directory", f"{d}/steps", 0)),
        ("rw", ask(m.Copy, f, g, overwrite=True)),
        ("ra", ask(m.Concat, f, (g,), keep_sources=True)),
        ("rw", ask(m.Concat, f, (f"{d}/copy",))),
        ("ra", ask(m.Link, f, f"{d}/link")),
        ("rw", ask(m.Link, f, g, overwrite=True)),
        ("r", ask(m.LockFile, HOLDER, shared, True)),
        ("a", ask(m.LockFile, HOLDER, exclusive, True)),
        ("", m.GetLock(HOLDER, exclusive)),
        ("", m.ListLocks(HOLDER)),
        ("", ask(m.UnlockFile, HOLDER, shared)),
        ("", ask(m.KeepLocks, HOLDER, True)),
        ("ra", ask(m.AcquireDelegation, HOLDER, m.Delegation(inode, False, 1), True)),
        ("", m.FollowRecalls(HOLDER)),
        ("rlw", ask(m.AcquireDirectory, f, HOLDER, True)),
        ("w", ask(m.WriteBack, HOLDER, 0, (), (), 1)),
        ("", ask(m.ReturnDirectories, HOLDER)),
        ("", m.FollowTurns(HOLDER)),
        ("r", m.GetLock(HOLDER, shared, waits=True)),
        ("", ask(m.ReturnDelegation, HOLDER, m.Delegation(inode, False, 1))),
        ("w", m.Compact(f"{d}/missing", b"r" * 16, False)),
        ("l", m.ListObjects(d, 1)),
        ("l", ask(m.KeepDirectory, d)),
        ("a", ask(m.PutDirectory, f"{d}/object", 1)),
        ("w", ask(m.PutDirectory, f"{d}/object", 1, overwrite=True)),
        ("ra", ask(m.ComposeFile, f"{d}/composed", 1, ranges)),
        ("rw", ask(m.ComposeFile, f"{d}/composed", 1, ranges, overwrite=True)),
        ("rw", ask(m.ComposeFile, f"{d}/composed", 1, ranges, version=inode)),
        ("rw", ask(m.ComposeFile, f"{d}/joined", 1, ranges, removed=f"{d}/object")),
        ("w", ask(m.DeleteMany, (m.DeletedEntry(f"{d}/composed"),), 1)),
        ("w", ask(m.ExpireObjects, (m.ExpiredEntry(f"{d}/composed"),), 1, b"rules")),
        ("w", ask(m.Touch, f)),
        ("w", ask(m.Truncate, f, 1)),
        ("w", ask(m.WriteRange, f, 0, *content())),
        ("w", ask(m.SetAttributes, f, NewAttributes(mode=0o600))),
        ("w", ask(m.SetReplication, f, 2)),
        ("w", ask(m.SetReplicationStep, d, 2, 0)),
        ("w", ask(m.Exchange, f, g)),
        ("w", ask(m.Rename, g, f"{d}/renamed")),
        ("w", ask(m.Delete, f)),
        ("w", ask(m.Undelete, f)),
        ("w", ask(m.UndeleteMany, (m.UndeletedEntry(f, 0),))),
        ("w", ask(m.RemoveDirectory, f"{d}/directory")),
        ("rlw", ask(m.SetVersioning, d, m.VersioningState.ENABLED)),
        ("rlwg", ask(m.SetVersioning, d, enables_locks=True)),  # it has files
        ("rlwg", ask(m.SetVersioning, d, bypass=True)),
        ("w", ask(m.ChangeVersion, f, 1, is_held=True)),
        ("wg", ask(m.ChangeVersion, f, 1, is_held=False, bypass=True)),
        ("w", ask(m.DeleteVersions, (m.DeletedVersion(f),), 1)),
        ("wg", ask(m.DeleteVersions, (m.DeletedVersion(f),), 1, bypass=True)),
    ]


@pytest.fixture
def world(monkeypatch):
    async def unreachable(*_: object) -> None:
        raise NotEnoughServers("there are no chunk servers in this test")

    with World() as made:
        monkeypatch.setattr(made.master.tails.calls, "ask", unreachable)
        yield made


def key_with(world: World, rights: str) -> User:
    return world.key(rights, "/data", sum(FLAGS[right] for right in rights))


def is_denied(reply: m.Message) -> bool:
    assert getattr(reply, "code", "") not in ("internal", "session_expired", "token_invalid"), reply
    return getattr(reply, "code", "") == "access_denied"


def has_path(request: m.Message) -> bool:
    return not PATH_FIELDS.isdisjoint(request.__struct_fields__)


def test_every_request_that_a_key_may_make_has_a_case(world: World) -> None:
    assert {type(request) for _, request in cases(world.key("k"), "/data", 1)} == RULES.keys()


def reply_type(kind: type[m.Message]) -> type[m.Message]:
    """Return the reply that the docstring of a request names, or else the one that is named after the request."""
    named = re.search(r"Reply:\s+(\w+)", kind.__doc__ or "")
    return getattr(m, named[1] if named else f"{kind.__name__}Reply")


def test_exactly_the_replies_that_a_key_can_get_have_a_redaction() -> None:
    assert REDACTIONS.keys() == {m.ErrorReply, m.CopyStepReply, *map(reply_type, RULES)}


def test_reply_without_a_redaction_is_refused(world: World) -> None:
    key = world.state.parts.keys.get(world.key("k").caller.key_id)
    reply = redacted(key, m.Ping(), m.ListKeysReply((key,), False))
    assert isinstance(reply, m.ErrorReply)
    assert (reply.code, "ListKeysReply" in reply.text) == ("internal", True)


def test_every_path_field_is_checked_and_resolved() -> None:
    for kind, rule in RULES.items():
        request = sample(kind)
        fields = set(kind.__struct_fields__) & PATH_FIELDS
        values = [getattr(request, field) for field in fields]
        items = [item for value in values for item in (value if isinstance(value, tuple) else (value,))]
        assert {getattr(item, "path", item) for item in items} == {need.path for need in rule(request)} - {None}, kind
        if items and kind not in (*LITERAL, m.Undelete):
            assert {name for name, lookup in OPERATIONS[kind].paths.items() if lookup.is_resolved} == fields, kind


@pytest.mark.parametrize("is_pipelined", [False, True], ids=["alone", "pipelined"])
@pytest.mark.parametrize("route", ["plain", "symlink", "inode"])
def test_every_request_against_every_right(world: World, route: str, is_pipelined: bool) -> None:
    for rights in RIGHTS:
        user, directory = key_with(world, rights), f"/data/{rights}"
        inode = world.admin.put(f"{directory}/f").inode
        if route == "symlink":
            world.admin.symlink(f"../data/{rights}", f"{directory}.link")
            directory += ".link"
        elif route == "inode":
            directory = at_inode(stat_path(world.state.parts, directory).inode)
        rows = [
            (needed + "l" * (route == "inode" and has_path(request)), request)
            for needed, request in cases(user, directory, inode)
            if route != "inode" or not isinstance(request, (*LITERAL, m.Undelete))
            if route != "symlink" or not (isinstance(request, LITERAL) and getattr(request, "overwrite", False))
        ]
        replies = _pipelined(user, rows) if is_pipelined else _one_by_one(user, rows)
        for (needed, request), reply in zip(rows, replies, strict=True):
            assert is_denied(reply) == (not set(needed) <= set(rights)), (rights, request, reply)
            assert type(reply) in (m.ErrorReply, reply_type(type(request))), (request, reply)
            if is_denied(reply):
                assert {name[0] for name in reply.details["right"].split(",")} <= set(needed + "aw") - set(rights)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_every_request_against_random_grants(world: World, seed: int) -> None:
    rng, directories = random.Random(seed), ["/data", "/data/x", "/data/x/y", "/data/xy", "/p", "/p/q", "/p/q/r"]
    grants = {path: rng.choice(RIGHTS[:-2]) for path in rng.sample(directories, 4)}
    flags = {path: int(sum(FLAGS[right] for right in rights)) for path, rights in grants.items()}
    user = world.key("k", *next(iter(flags.items())))
    for path, rights in flags.items():
        world.admin.do(m.SetGrant, "k", path, rights)
    anywhere = set("".join(grants.values()))
    for above in directories:
        here = {right for path, rights in grants.items() if f"{above}/".startswith(f"{path}/") for right in rights}
        inode = world.admin.put(f"{above}/d/f").inode
        for needed, request in cases(user, f"{above}/d", inode):
            is_local = has_path(request) or isinstance(request, m.LockFile | m.GetLock | m.AcquireDelegation)
            held = here if is_local else anywhere
            reply = world.run(user.request(request))
            assert is_denied(reply) == (not held or not set(needed) <= held), (grants, request, reply)


def _pipelined(user: User, rows: list[tuple[str, m.Message]]) -> list[Any]:
    async def send() -> list[Any]:
        return await asyncio.gather(*(user.request(request) for _, request in rows))

    return user.world.run(send())


def _one_by_one(user: User, rows: list[tuple[str, m.Message]]) -> list[Any]:
    replies = []
    for needed, request in rows:
        is_permitted = all(
            FLAGS[right] & user.world.state.parts.keys.get(user.caller.key_id).rights for right in needed
        )
        before = None if is_permitted or not isinstance(request, m.Mutation) else stat_path(user.world.state.parts, "/")
        replies.append(user.world.run(user.request(request)))
        assert before is None or stat_path(user.world.state.parts, "/") == before
    return replies


@pytest.mark.guarantee("A key is confined to its grants")
@pytest.mark.parametrize("directory", ["/database", "/data/out", "/data/up", "/data/dangling", "/.snapshot/s/data"])
def test_no_request_reaches_outside_the_directory(world: World, directory: str) -> None:
    user, admin = world.key("k"), world.admin
    inode = admin.put("/database/f").inode
    admin.put("/data/f")
    admin.do(m.CreateSnapshot, "/", "s")
    if directory.startswith("/data/"):
        targets = {"out": "/database", "up": "../database", "dangling": "/nowhere/../data"}
        user.symlink(targets[directory[6:]], directory)
    before = world.files()
    for _, request in cases(user, directory, inode):
        if isinstance(request, LITERAL) and directory.startswith("/data/"):
            reply = world.run(user.request(request))
            assert not getattr(reply, "files", ())
            assert not getattr(reply, "entries", ())
        elif has_path(request) or isinstance(request, m.LockFile | m.GetLock):
            reply = world.run(user.request(request))
            assert is_denied(reply), (request, reply)
            assert "/database" not in reply.text or directory == "/database"
    assert world.files() == before


def test_state_machine_denies_without_the_leader_s_early_check(world: World, monkeypatch) -> None:
    monkeypatch.setattr("dfs.master.access.control.check_request", lambda *_: None)
    user = key_with(world, "rl")
    inode = world.admin.put("/data/f").inode
    before = world.files()
    for needed, request in cases(user, "/data", inode):
        if set(needed) & set("aw") and has_path(request):
            assert is_denied(world.run(user.request(request))), request
    assert world.files() == before


def test_all_other_messages_need_the_cluster_secret(world: World) -> None:
    user = world.key("k", "/")
    before = world.files()
    requests = [sample(kind) for kind in base._TYPES.values() if kind in world.master.service.allowed - RULES.keys()]
    requests += [m.SurveyFiles("/", "", 0, 1, with_tokens=True), m.Compact("/", b"r" * 16, True), m.GetKey(b"x" * 16)]
    for number, request in enumerate(requests):
        for sequence in (1, 2):  # the first call of a session is refused by the state machine
            call = CallId(bytes([number]) * 16, sequence, 1)
            sent = msgspec.structs.replace(request, call=call) if isinstance(request, m.Mutation) else request
            reply = world.run(user.request(sent))
            assert is_denied(reply), (request, reply)
            assert "requires the cluster secret" in reply.text
    assert world.files() == before


@pytest.mark.parametrize("kind", [m.Stat, m.Locate])
def test_fast_path_declines_keys(world: World, kind: Callable[..., m.Message]) -> None:
    user, replies = world.key("k"), []
    request = kind("/") if kind is m.Stat else kind("/", takes_inline=True, offset=0)
    take = world.master.service.fast_paths[request.type_code]

    async def offer(sender: User) -> bool:
        return take(m.encode(request), 30.0, replies.append, sender.caller)

    assert not world.run(offer(user))
    assert replies == []
    assert world.run(offer(world.admin))


def test_denial_names_the_right_and_the_path(world: World) -> None:
    user = world.key("logs", "/logs", m.KeyRights.LIST | m.KeyRights.APPEND)
    error = user.send(m.Delete, "/logs/app.log").error()
    assert str(error) == "access key 'logs' lacks the write right on '/logs/app.log': its rights are list, append"
    assert (error.errno, error.details) == (13, {"right": "write", "path": "/logs/app.log"})
    text = user.send(m.ListDirectory, "/", "", 1).text
    assert text == "access key 'logs' lacks the list right on '/': the path leads outside its directory '/logs'"
