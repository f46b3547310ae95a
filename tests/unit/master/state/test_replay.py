"""Recorded logs must produce byte-identical checkpoints in every release.

tests/data/log_level_N.msgpack holds logs that cover every command of feature level N. Each entry comes with the CRC of
the checkpoint after it, as recorded by the release that introduced that level. Never regenerate an existing file.

A mismatch means that masters would diverge during a rolling upgrade: gate new behaviour with `if parts.level >= n`.
At level 1 the CRC also covers error text (see dfs.master.state.old_formats.level1_errors).

To record the file for a new level N, add N to `FILES` and run this with the release that introduces the level:

    PYTHONPATH=. python tests/unit/master/state/test_replay.py N
"""

import itertools
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import msgspec
import pytest

from dfs.master.raft_state import MasterState
from dfs.master.state import commands
from dfs.master.state.cluster.backups import Pin
from dfs.master.state.handlers.relocation import ChunkRange, RelocateExtents, SurveyedHolder
from dfs.master.state.handlers.schedule_commands import RunSchedule
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net import parts
from dfs.net.parts import AppenderState, CallId
from dfs.net.security.caller import NODE, Caller
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle, SessionId
from tests.support.models.naive_snapshots import NaiveWholeState
from tests.support.models.state_chooser import StateChooser
from tests.support.models.state_commands import KEEP_MS, SERVERS, SESSIONS, Chooser, with_present, without_sessions

FILES = {level: Path(__file__).parents[3] / "data" / f"log_level_{level}.msgpack" for level in (1, 2, 3)}
LOGS, STEPS = 8, 100
ENTRY_MAX = 2_000  # bytes; larger entries are skipped to keep the files small
KEPT_RESULTS = 6  # tag of the session table, which contains error text


def _digest(state: MasterState, level: int) -> int:
    crc = 0
    for piece in state.dump():
        if level == 1 or msgspec.msgpack.decode(piece)[0] != KEPT_RESULTS:
            crc = crc32c(piece, crc)
    return crc


@pytest.mark.parametrize("level", FILES)
def test_recorded_log_replays_to_identical_state(level: int) -> None:
    done: set[type[m.Message]] = {commands.RaiseLevel}  # a level 1 log cannot contain it
    for log in msgspec.msgpack.decode(FILES[level].read_bytes(), type=list[list[tuple[bytes, int]]]):
        state = MasterState()
        for entry, digest in log:
            reply = state.apply_encoded(entry)
            command = commands.decode_command(entry)[1]
            assert _digest(state, level) == digest, (
                f"the state differs from the recording after {command}, which returned {reply}"
            )
            if not isinstance(reply, m.ErrorReply):
                done.add(type(command))
        assert state.fault is None
        state.check_invariants()
    assert done - {commands.AsKey} == {kind for kind, declared in COMMANDS.items() if declared.since.level <= level}, (
        "a command never succeeds in the recorded logs"
    )


# --- recording


def _history(seed: int, level: int) -> Iterator[tuple[int, m.Message]]:
    """Yield (time, command): random commands first, then fixed ones for record append, snapshots and expiry."""
    rng, model, now_ms = Random(seed), NaiveWholeState(trash_keep_ms=KEEP_MS, replication=2), 1_000
    sequences = dict.fromkeys(SESSIONS, 0)
    setup = [
        commands.SetOptions(KEEP_MS, 2),
        *(commands.PutServer(server_id, "c", "h:1", "rack") for server_id in SERVERS[:3]),
    ]
    if level > 1:
        setup.insert(0, commands.RaiseLevel(level))
    chooser = Chooser(rng, model)
    for _ in range(STEPS):
        if setup:
            command: m.Message = setup.pop(0)
        else:
            make, session, passed_ms, _ = chooser.step()
            now_ms += passed_ms
            if isinstance(make, m.Message):
                command = make
            else:
                sequences[session] += 1
                command = make(CallId(session, sequences[session], max(1, sequences[session] - 3)))
                if len(m.encode(command)) > ENTRY_MAX:
                    continue
        yield now_ms, command
        model.apply(now_ms, command)
    handles = [ChunkHandle((1 << 120 | number).to_bytes(16, "big")) for number in range(3)]
    yield now_ms, commands.SetOptions(KEEP_MS, 2, 253_402_300_799_999)
    yield now_ms, commands.PutServer(SERVERS[0], "c", "h:1", "")
    for number, handle in enumerate(handles):
        path = f"/appended {number}"
        yield now_ms, commands.BeginTail(path, 0, 0, handle, tuple(SERVERS[:1]), 1 << 20, bool(number))
        yield now_ms + 1, m.Delete(CallId(SessionId(bytes([number]) * 16), 1, 1), path)
        appender = AppenderState(b"a" * 16, 7, (0, 5))
        yield (
            now_ms + 2,
            commands.CommitTail(path, handle, number * 5, 9, tuple(SERVERS[: min(number, 1)]), (appender,), ()),
        )
    calls = (CallId(SessionId(b"t" * 16), number, number) for number in itertools.count(1))
    yield now_ms, m.MakeDirectory(next(calls), "/kept/inside", parents=True)
    yield now_ms, m.CreateSnapshot(next(calls), "/kept", "s")
    yield now_ms, m.RemoveDirectory(next(calls), "/kept/inside")
    yield now_ms, m.RestoreSnapshot(next(calls), "/kept", "s", "", "before")
    yield now_ms, m.RemoveSnapshot(next(calls), "/kept", "s")
    yield now_ms, commands.PutServer(SERVERS[3], "c", "h:2", "")
    yield now_ms, commands.ForgetServer(SERVERS[3])
    yield from ((now_ms, command) for command in (_about_clients(calls) if level > 1 else ()))
    yield from ((now_ms, command) for command in (_about_inodes(calls) if level > 2 else ()))
    yield from ((now_ms, command) for command in (_about_keys(calls) if level > 2 else ()))
    for passed_ms in (10, 10**6, 10**9):
        yield now_ms + passed_ms, commands.ForgetAppenders(10**5, 2)
        yield now_ms + passed_ms, commands.ExpireTrash(3)
        yield now_ms + passed_ms, commands.ExpireSessions(10**5, 2)


def _about_clients(calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield commands for locks and writers, and a valid `Concat`, which the random generator rarely produces."""
    one, other = b"1" * 16, b"2" * 16
    for is_flock in (False, True):
        yield m.LockFile(next(calls), one, parts.FileLock(9, 1, is_flock, False, 0, 100), True)
        yield m.LockFile(next(calls), other, parts.FileLock(9, 1, is_flock, False, 50, 200, 5), True)
        yield m.LockFile(next(calls), one, parts.FileLock(9, 1, is_flock, True, 10, 60))
        yield m.UnlockFile(next(calls), other, parts.FileLock(9, 1, is_flock, False, 70, 80))
    yield m.KeepLocks(next(calls), other)
    yield commands.ExpireLocks(1_000, 700, 1)
    yield m.KeepLocks(next(calls), one)
    yield commands.ExpireLocks(1_000, 700, 1)
    yield m.KeepLocks(next(calls), one, True)
    yield m.Concat(next(calls), "/appended 1", ("/appended 2",))
    yield commands.BeginIncarnation(7)
    yield commands.FenceWriters((3, 4))
    yield commands.FenceStrays()
    yield commands.FenceWriters((), 1_500, (3, 5))


def _about_inodes(calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield commands for hard links across a restore, and for the lease of the unlinked list."""
    yield commands.PinInodes(())
    yield m.MakeDirectory(next(calls), "/linked/inside", parents=True)
    for name in ("a", "inside/b", "inside/c"):
        yield m.Link(next(calls), "/appended 1", f"/linked/{name}")
    yield m.CreateSnapshot(next(calls), "/linked", "s")
    yield m.Truncate(next(calls), "/linked/a", 100, mtime_ns=7001)
    yield m.Exchange(next(calls), "/linked/a", "/linked/inside")
    yield m.RestoreSnapshot(next(calls), "/linked", "s")
    yield m.Delete(next(calls), "/linked/inside", recursive=True)
    yield m.Undelete(next(calls), "/linked/inside")
    yield commands.ExpireLocks(m.HOLDER_LEASE_MS, 40_000, 1)
    yield commands.PinInodes(tuple(range(2, 200)))
    for _ in range(2):
        yield commands.ExpireLocks(m.HOLDER_LEASE_MS, 40_000, 1)


def _about_keys(calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield commands that manage an access key, and commands of that key, some of which are denied."""
    caller, setuid = Caller(b"k" * 16, 1), parts.NewAttributes(mode=0o4755)
    own = (CallId(SessionId(b"t" * 16), number, number) for number in itertools.count(1))
    yield m.CreateKey(next(calls), caller.key_id, "k", "/keyed", sum(~m.KeyRights.GOVERN), owner=(5, 6))
    yield m.CreateFile(next(calls), "/keyed/program", setuid)
    for command in (
        m.Copy(next(own), "/keyed/program", "/keyed/copy"),
        m.Truncate(next(own), "/keyed/program", 9),
        m.CreateFile(next(own), "/keyed/out", link=b"../kept"),
        m.Touch(next(own), "/keyed/out/denied"),
        m.Delete(next(own), "/keyed", recursive=True),
        m.Delete(next(own), "/keyed/copy"),
    ):
        yield commands.as_caller(caller, command)
    yield m.RotateKey(next(calls), "k")
    yield commands.as_caller(caller, m.Touch(next(own), "/keyed/denied"))
    yield m.RevokeKey(next(calls), "k")


def _feature_history() -> Iterator[tuple[int, m.Message]]:
    """Yield (time, command) for the other commands of level 3. Each must succeed and change the state."""
    state, now_ms = MasterState(), 1_000
    calls = (CallId(SESSIONS[0], number, number) for number in itertools.count(1))
    setup = [commands.PutServer(server_id, "c", "h:1", "") for server_id in SERVERS[:3]]
    upgrade = [m.Touch(next(calls), "/old"), commands.RaiseLevel(2), commands.RaiseLevel(3, 5_000, 5_000)]
    setup += upgrade
    groups = _about_objects(calls), _about_compaction(state, calls), _about_trees(state, calls), _about_recovery(state)
    for command in itertools.chain(setup, *groups, _about_delegations(calls), _about_batches(calls)):
        now_ms += 3_600_000 * isinstance(command, RunSchedule)
        before = without_sessions(state)
        reply = state.apply(now_ms, command)
        assert not isinstance(reply, m.ErrorReply), f"{command} returned {reply}"
        assert not getattr(reply, "failures", ()), f"{command} returned {reply}"
        assert command in setup or without_sessions(state) != before, f"{command} had no effect"
        yield now_ms, command


def _chunk(number: int, length: int) -> parts.NewChunk:
    return parts.NewChunk(ChunkHandle(number.to_bytes(16, "big")), length, 7, tuple(SERVERS[:2]))


def _about_objects(calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield the commands of a multipart upload whose extent list needs pages, and deletions that prune directories."""
    yield m.PutDirectory(next(calls), "/bucket", 0)
    yield m.PutDirectory(next(calls), "/bucket/implicit/explicit", 1)
    scattered = tuple(parts.NewExtent(0, 2 * number, 1) for number in range(100))
    for number, path in enumerate(("/bucket/parts/1", "/bucket/deep/er/file"), 1):
        yield m.CommitFile(next(calls), path, (_chunk(number, 200),), scattered, 2, parents=True, root_depth=1)
    ranges = m.FileRange("/bucket/parts/1", 0, 0, 100), m.FileRange("/bucket/deep/er/file", 0, 10, 80)
    yield m.ComposeFile(next(calls), "/bucket/new/whole", 1, ranges, removed="/bucket/parts")
    entries = m.DeletedEntry("/bucket/deep/er/file"), m.DeletedEntry("/bucket/implicit/explicit", is_directory=True)
    yield m.DeleteMany(next(calls), entries, 1)


def _about_compaction(state: MasterState, calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield a relocation in two commands, for a file that changed after a snapshot and has a hard link."""
    path, old = "/bucket/new/whole", "/bucket/.snapshot/s/new/whole"
    yield m.CreateSnapshot(next(calls), "/bucket", "s")
    yield m.Link(next(calls), path, "/bucket/link")
    yield m.Truncate(next(calls), path, 170)
    written = parts.NewExtent(0, 0, 1), parts.NewExtent(parts.KEPT_NUMBER, 0, 150), parts.NewExtent(0, 1, 1)
    yield m.WriteRange(next(calls), path, 5, (_chunk(4, 2),), written)
    sources = tuple(ChunkRange(_chunk(1, 200).handle, 2 * number, 1) for number in range(100))
    for is_new, found in ((True, path), (False, old)):
        status = stat_path(state.parts, found)
        holder = SurveyedHolder(status.inode, "" if is_new else old, status.ctime_us, ((0, status.size),))
        yield RelocateExtents(_chunk(3, 100), is_new, sources, (holder,))


def _about_trees(state: MasterState, calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield tree steps, and a schedule whose third snapshot expires the first."""
    yield m.CopyStep(next(calls), "/bucket", "/copied", 0)
    yield m.SetReplicationStep(next(calls), "/copied", 1, 0)
    yield m.SetSchedule(next(calls), "/copied", 2, 1, 1)
    for period in ("hourly", "daily", "weekly", "hourly", "hourly"):
        yield RunSchedule(stat_path(state.parts, "/copied").inode, period, "/copied")


def _about_recovery(state: MasterState) -> Iterator[m.Message]:
    """Yield commands for backups, the pins of exports, and the detection of a rollback."""
    now_ms = state.parts.clock_ms
    for taken_ms in (now_ms - 1, now_ms):
        backup = m.BackupFile(taken_ms, state.parts.writers.incarnation, 100, 7)
        yield commands.StageBackup(backup, now_ms)
        yield commands.FinishBackup(backup, now_ms)
    for until_ms in (now_ms + 1, now_ms + 2):
        yield commands.PinExport(Pin(now_ms, now_ms, until_ms))
    yield commands.UnpinExports(now_ms + 1)
    yield commands.DropBackup()
    yield from (commands.AddMark(epoch) for epoch in (5, 5, 6))
    yield commands.RecordRollback("c1", now_ms + 5, 9)
    yield commands.ClearRollback()
    yield commands.HoldFile(2, 3, now_ms + 5)


def _about_delegations(calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield commands for a delegation that is returned with a lock, a fenced mutation, and a revocation."""
    delegate, returned, revoked = b"d" * 16, m.Delegation(9, False, 1), m.Delegation(9, True, 2)
    yield m.AcquireDelegation(next(calls), delegate, returned, True)
    yield m.AcquireDelegation(next(calls), delegate, revoked)
    yield m.Touch(msgspec.structs.replace(next(calls), fence=delegate), "/fenced")
    held = parts.FileLock(9, 1, False, True, 0, 100)
    yield m.ReturnDelegation(next(calls), delegate, returned, (held,), b"h" * 16, True)
    yield commands.RevokeDelegations(delegate, revoked)


def _about_batches(calls: Iterator[CallId]) -> Iterator[m.Message]:
    """Yield a commit of two files that share a chunk."""
    files = (parts.PackedFile(f"/packed{n}", (parts.NewExtent(0, 5 * n, 5),)) for n in range(2))
    yield m.CommitFiles(next(calls), (_chunk(900, 10),), tuple(files), 2)


def _mixed_history(seed: int, level: int) -> Iterator[tuple[int, m.Message]]:
    """Yield (time, command) for random commands of all kinds, starting at the previous level and upgrading midway."""
    state, now_ms = MasterState(), 1_000
    chooser = StateChooser(Random(seed), state)
    fixed: dict[int, m.Message] = {
        **{number: commands.PutServer(SERVERS[number], "c", "h:1", "rack") for number in range(3)},
        3: commands.SetOptions(KEEP_MS, 2),
        4: commands.RaiseLevel(level - 1),
        STEPS // 2: commands.RaiseLevel(level),
    }
    sequences: Counter[bytes] = Counter()  # each access key has its own sessions
    for number in range(2 * STEPS):
        make, _, passed_ms, _ = chooser.mixed()
        command, caller = fixed.get(number, make), NODE
        if not isinstance(command, m.Message):
            caller = chooser.features.caller()
            sequences[caller.key_id] += 1
            sequence = sequences[caller.key_id]
            command = with_present(state, command(CallId(SESSIONS[0], sequence, sequence)))
        if len(m.encode(command)) <= ENTRY_MAX:
            now_ms += passed_ms
            entry = commands.as_caller(caller, command)
            chooser.features.observe(command, state.apply(now_ms, entry))
            yield now_ms, entry


def _write(level: int) -> None:
    logs = []
    histories = [_history(seed, level) for seed in range(LOGS)]
    histories += [_mixed_history(seed, level) for seed in range(LOGS // 2 if level > 2 else 0)]
    histories += [_feature_history()] if level > 2 else []
    for history in histories:
        state, log = MasterState(), []
        for now_ms, command in history:
            entry = commands.encode_command(now_ms, command)
            state.apply_encoded(entry)
            log.append((entry, _digest(state, level)))
        logs.append(log)
    FILES[level].write_bytes(msgspec.msgpack.encode(logs))


if __name__ == "__main__":
    _write(int(sys.argv[1]))
