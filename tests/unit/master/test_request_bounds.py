"""Every operation does bounded work and has a bounded reply, also with its largest input in a state at the limits.

Work is counted as the calls and loop iterations of Python code. bench/scale/worst_requests.py measures time.
"""

import dataclasses
import os
import signal
import socket
import sys
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import msgspec
import pytest
from msgspec.structs import replace

from dfs.client.rpc.paging import paged
from dfs.errors import DfsError, LimitExceeded
from dfs.master.state.operations.declarations import COMMANDS, OPERATIONS
from dfs.master.state.reply_budget import REPLY_SIZE_MAX
from dfs.net import messages as m
from dfs.net.attributes import LINK_SIZE_MAX
from dfs.net.security.key_tokens import sign_receipt
from tests.support.in_process.extreme_states import BATCH, DIMENSIONS, ROOT, Site, build_site
from tests.support.in_process.keys import User, World
from tests.support.in_process.largest_requests import CASES, Case
from tests.support.in_process.masters import FakeChunkServer

pytestmark = pytest.mark.long

WORK_MAX = 750_000  # about 0.1 s of CPU time
SIZE_MAX = REPLY_SIZE_MAX + 100_000  # a page ends with the entry that exhausts its budget

# The operations that exceed WORK_MAX, with their ceilings in multiples of it. Those of "plain" apply everywhere.
CEILINGS: dict[str, dict[str, int]] = {
    # Each of the 10,000 ranges is authorized and looked up.
    "plain": {"ComposeFile": 3},
    # An atomic change of a tree may have 25,000 entries.
    "entries": {"Copy": 4, "SetReplication": 2},
    # Each path is resolved several times.
    "depth": {"ApplyPull": 4, "CopyStep": 3, "WriteBack": 2},
    # Each entry creates, records or removes 500 directories of its own.
    "chains": {
        "ApplyPull": 4,
        "CommitFiles": 2,
        "CommitMany": 3,
        "CommitTogether": 2,
        "Copy": 5,
        "CopyStep": 3,
        "SetReplication": 2,
        "WriteBack": 2,
    },
    # The path of each changed inode is rebuilt.
    "names": {"CopyStep": 2},
    # A full step of 2,000 entries is just above the limit.
    "symbolic_links": {"CopyStep": 2},
    # The leader decodes and filters all attributes of a frame before any limit applies.
    "many_attributes": {"CommitFiles": 4, "CommitMany": 3, "CommitTogether": 3},
    # Each change visits all names of the file.
    "hard_links": {"CommitMany": 2, "CommitTogether": 2, "Delete": 2, "EmptyTrash": 2, "ExpireObjects": 2},
    # One commit may have 65,536 chunks and extents.
    "extents": {
        "AppendExtents": 3,
        "ApplyPull": 2,
        "CommitFile": 5,
        "CommitMany": 2,
        "CommitTogether": 3,
        "Concat": 3,
        "SetReplication": 2,
        "WriteRange": 3,
    },
    # Keeping a version takes longer than the budget assumes.
    "versions": {
        "CommitMany": 2,
        "CommitTogether": 2,
        "Concat": 2,
        "DeleteMany": 2,
        "DeleteVersions": 3,
        "ExpireObjects": 2,
    },
    # As for depth, in both the live tree and the history.
    "deep_versions": {
        "ApplyPull": 4,
        "CommitFiles": 4,
        "CommitTogether": 3,
        "Concat": 3,
        "CopyStep": 3,
        "DeleteVersions": 2,
    },
    # As for depth.
    "long_tables": {
        "ApplyPull": 4,
        "CommitFiles": 3,
        "CommitMany": 2,
        "CommitTogether": 2,
        "CopyStep": 3,
        "RelocateExtents": 2,
    },
}
# These replies are not paged, but fit in a frame. The ceilings are multiples of SIZE_MAX.
SIZE_CEILINGS = {"ListErasure": 4, "ListQuotas above": 2}

# Only the checks of these are measured. They go on with disks or other servers, which this master does not have.
NOT_COMPLETED = {
    *(m.OpenTail, m.RemoveServer, m.DrainDisk, m.DeleteStrays, m.TakeBackup, m.RemoveBackup, m.MeasureSnapshots),
    *(m.TransferLeadership, m.ChangeMembers, m.VerifyMasters, m.WriteCheckpoint, m.ReadCheckpoint, m.ForwardedMutation),
}
# A versioned directory cannot be deleted, delegated, or moved into another.
NOT_IF_VERSIONED = {
    *("Delete of a tree", "Delete of a tree for good", "Undelete", "EmptyTrash", "ExpireTrash", "ContinueSweep"),
    *("AcquireDirectory", "WriteBack", "ReturnDirectories", "RevokeDirectories", "NarrowDirectories"),
    *("SweepAhead", "UndeleteMany"),
}
# A directory with snapshots cannot be deleted or delegated either.
RULED_OUT = dict.fromkeys(("versions", "deep_versions", "long_tables"), NOT_IF_VERSIONED)


class Outcome(NamedTuple):
    work: int = 0
    reply_size: int = 0
    error: str = ""
    hot_spot: str = ""


class Work:
    """Counts calls and loop iterations, and samples the stacks in which they occur."""

    def __init__(self) -> None:
        self.count, self.stacks = 0, Counter[str]()

    def _heard(self, *_: object) -> None:
        self.count += 1
        if not self.count % 20_011:
            frames = islice(traceback.walk_stack(sys._getframe(1)), 7)
            self.stacks[" < ".join(frame.f_code.co_name for frame, _ in frames)] += 1

    def __enter__(self) -> Work:
        monitoring, tool = sys.monitoring, sys.monitoring.PROFILER_ID
        monitoring.use_tool_id(tool, "work")
        for event in (monitoring.events.CALL, monitoring.events.JUMP):
            monitoring.register_callback(tool, event, self._heard)
        monitoring.set_events(tool, monitoring.events.CALL | monitoring.events.JUMP)
        return self

    def __exit__(self, *_: object) -> None:
        sys.monitoring.free_tool_id(sys.monitoring.PROFILER_ID)


class Sender(User):
    """Also sends the leader's commands, and adds the receipts and delegate IDs that requests need."""

    def build(self, kind: type[m.Message], *arguments: Any, **keywords: Any) -> m.Message:
        request: Any = super().build(kind, *arguments, **keywords)
        if kind in (m.AcquireDirectory, m.WriteBack, m.ReturnDirectories):
            return replace(request, call=replace(request.call, under=request.delegate))
        if kind is m.CommitFile and (key_id := self.caller.key_id):
            sign = partial(sign_receipt, self.world.trio.key, key_id)
            return replace(request, chunks=tuple(replace(it, receipt=sign(it.handle)) for it in request.chunks))
        return request

    async def request(self, message: m.Message, to: str = "m1") -> Any:
        try:
            if type(message) in COMMANDS and not isinstance(message, m.Mutation):
                return await self.world.master.leadership.propose_or_raise(message)
            return await super().request(message, to)
        except DfsError as error:
            return m.ErrorReply.of(error)
        except NotImplementedError as error:  # by the in-memory log
            return m.ErrorReply("unsupported", str(error))


def measure(case: Case, site: Site, sender: Sender) -> Outcome:
    def prepare(kind: type[m.Message], *arguments: Any, **keywords: Any) -> Any:
        is_own = kind in (m.LockFile, m.AcquireDelegation, m.AcquireDirectory, m.Allocate) or not sender.caller.key_id
        return (sender.do if is_own else site.do)(kind, *arguments, **keywords)

    request = sender.build(case.kind, **case.arguments(dataclasses.replace(site, do=prepare)))
    with Work() as work:
        reply = sender.world.run(sender.request(request))
    # A batch may leave its end for later, but must not refuse its first entry.
    first = next((it for it in getattr(reply, "failures", ()) if not it.index), getattr(reply, "failure", None))
    refusal = reply if isinstance(reply, m.ErrorReply) else first
    error = f"{refusal.code}: {refusal.text[:200]}" if refusal else ""
    return Outcome(work.count, len(m.encode(reply)), error, max(work.stacks, key=work.stacks.__getitem__, default=""))


def in_child(function: Callable[[], Outcome]) -> Outcome:
    """Call a function in a forked process, which leaves the state unchanged for the next case."""
    reading, writing = os.pipe()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # pytest-xdist has threads
        pid = os.fork()
    if not pid:
        try:
            os.setpgid(0, 0)
            os.write(writing, msgspec.json.encode(function()))
        except BaseException as error:  # noqa: BLE001 - reported by the parent
            os.write(writing, msgspec.json.encode(Outcome(error=f"not sent: {error!r:.300}")))
        finally:
            if os.getpgrp() == os.getpid():
                os.killpg(os.getpid(), signal.SIGKILL)  # with the processes that the master has forked
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        data = pipe.read()
    os.waitpid(pid, 0)
    return msgspec.json.decode(data, type=Outcome)


def violations(world: World, dimension: str, cases: Iterable[Case]) -> Iterator[str]:
    """Send each case as an access key if that is allowed, because its checks only add work."""
    site = build_site(world.admin.do, dimension)
    admin, key = Sender(world, world.admin.caller, b"b" * 16), Sender(world, world.key("test", ROOT).caller)
    ceilings = CEILINGS["plain"] | CEILINGS.get(dimension, {})
    for case in cases:
        outcome = in_child(partial(measure, case, site, key if OPERATIONS[case.kind].rights else admin))
        is_limited = outcome.error.startswith(LimitExceeded.code) and dimension != "plain"
        may_fail = is_limited or case.kind in NOT_COMPLETED
        if outcome.error and not (may_fail and outcome.work):
            yield f"{case}: {outcome.error}"
        if outcome.work > WORK_MAX * ceilings.get(case.kind.__name__, 1):
            yield f"{case}: {outcome.work / WORK_MAX:.1f} times the work, in {outcome.hot_spot}"
        if outcome.reply_size > SIZE_MAX * SIZE_CEILINGS.get(str(case), 1):
            yield f"{case}: a reply of {outcome.reply_size} bytes"


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    def refuse(*_: object) -> None:
        raise ConnectionRefusedError("the servers of this test do not exist")

    with World() as made:
        monkeypatch.setattr(socket.socket, "connect", refuse)
        for number in (2, 3, 4):
            made.run(FakeChunkServer(made.trio, number).join())
        yield made


def test_every_operation_has_a_case() -> None:
    assert {case.kind for case in CASES} == OPERATIONS.keys()


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("dimension", DIMENSIONS)
def test_largest_requests_are_bounded(world: World, dimension: str) -> None:
    cases = [case for case in CASES if not case.is_global or dimension in ("plain", "tables", "long_tables")]
    cases = [case for case in cases if str(case) not in RULED_OUT.get(dimension, ())]
    assert not (found := list(violations(world, dimension, cases))), "\n".join(found)


def test_pages_of_large_entries_are_short_and_continue(world: World) -> None:
    site = build_site(world.admin.do, "large_attribute")
    listings = {
        m.ListDirectory(site.top, "", BATCH): m.ListDirectoryReply,
        m.ListTree(site.top, "", BATCH): m.ListDirectoryReply,
        m.ListObjects(site.top, 1): m.ListObjectsReply,
        m.ListVersions(site.top, 1): m.ListVersionsReply,
    }
    for first, kind in listings.items():
        pages = list(paged(lambda request, _: world.run(world.admin.request(request)), first, kind))
        assert [f"{site.top}/{it.path}" for page in pages for it in page.entries] == site.files
        assert max(len(m.encode(page)) for page in pages) <= SIZE_MAX


def test_directory_of_long_links_is_listed_separately(world: World) -> None:
    site = build_site(world.admin.do, "plain")
    for number in range(REPLY_SIZE_MAX // LINK_SIZE_MAX + 1):
        world.admin.symlink("t" * LINK_SIZE_MAX, f"{site.top}/{number}")
    above = world.admin.do(m.ListDirectories, ROOT)
    assert ([it.path for it in above.directories], f"{ROOT}/{above.next}") == ([""], site.top)
    [listed] = world.admin.do(m.ListDirectories, ROOT, above.next).directories
    assert listed.is_long
