"""Random logs of all kinds of commands, with the checksum that the leader's state had after each entry."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from dfs.master.raft_state import MasterState
from dfs.master.state import commands
from dfs.master.state.levels import LEVEL_LOCK_RETENTION, LEVEL_LOCKS
from dfs.net import messages as m
from dfs.net import parts
from dfs.net.security.caller import NODE
from dfs.raft.storage.origin import digest_of
from dfs.rules.feature_level import LEVEL
from tests.support.models.state_chooser import StateChooser
from tests.support.models.state_commands import KEEP_MS, SERVERS, with_present

HOLDERS = [bytes([number]) * 16 for number in range(1, 5)]


def checksum_of(state: MasterState) -> str:
    return digest_of(state.canonical_dump())


@dataclass
class StateLog:
    """`upgrade_at` is the position of the entry that raises the feature level to the last one."""

    upgrade_at: int
    entries: list[bytes] = field(default_factory=list)
    checksums: list[str] = field(default_factory=list)
    seen: set[str] = field(default_factory=set)  # what the state has held


def random_log(seed: int, count: int, level: int = LEVEL) -> StateLog:
    """Return a log that ends at feature level `level`. The leader also serves reads, unlike a follower."""
    rng, state, now_ms = Random(seed), MasterState(), 1_000
    chooser, log = StateChooser(rng, state), StateLog(count // 2)
    fixed: dict[int, m.Message] = {
        **{number: commands.PutServer(SERVERS[number], "c", "h:1", "rack") for number in range(3)},
        3: commands.SetOptions(KEEP_MS, 2),
        count // 16: commands.RaiseLevel(2),
        count // 5: commands.RaiseLevel(3),
        log.upgrade_at: commands.RaiseLevel(level),
    }
    sequences: Counter[tuple[bytes, bytes]] = Counter()
    for number in range(count):
        make, session, passed_ms, _ = chooser.mixed()
        if isinstance(make, commands.RaiseLevel):
            make = commands.ExpireTrash(1)
        elif state.level >= LEVEL_LOCKS and rng.random() < 0.15:
            make = _lock_command(rng, state, chooser.inodes)
        command, caller = fixed.get(number, make), NODE
        if not isinstance(command, m.Message):
            caller = chooser.features.caller()
            sequences[caller.key_id, session] += 1
            sequence = sequences[caller.key_id, session]
            command = with_present(state, command(parts.CallId(session, sequence, max(1, sequence - 3))))
        now_ms += passed_ms
        log.entries.append(commands.encode_command(now_ms, commands.as_caller(caller, command)))
        chooser.features.observe(command, state.apply_encoded(log.entries[-1]))
        assert state.fault is None, state.fault
        log.checksums.append(checksum_of(state))
        tables = state.parts
        held = {
            "snapshots": tables.snapshots.count,
            "pending work": tables.has_steps,
            "locks": any(tables.locks.locks()),
            "tails": tables.tails.all(),
            "trash": len(tables.trash),
        }
        log.seen.update(name for name, is_held in held.items() if is_held)
    return log


def _lock_command(rng: Random, state: MasterState, inodes: list[int]) -> Callable[..., m.Message] | m.Message:
    holder, inode, start = rng.choice(HOLDERS), rng.choice(inodes[-3:]), rng.randrange(50)
    lock = parts.FileLock(inode, rng.randrange(2), rng.random() < 0.3, rng.random() < 0.4, start, start + 20)
    makers: list[Callable[..., m.Message] | m.Message] = [
        *[lambda call: m.LockFile(call, holder, lock, True)] * 4,
        lambda call: m.UnlockFile(call, holder, lock),
        lambda call: m.KeepLocks(call, holder),
        commands.ExpireLocks(1_000, 700, rng.choice([1, 9])),
    ]
    if state.level >= 3:
        delegation = m.Delegation(inode, False, 1)
        makers += [
            lambda call: m.AcquireDelegation(call, holder, delegation, True),
            commands.RevokeDelegations(holder, delegation),
        ]
    if state.level >= LEVEL_LOCK_RETENTION:
        makers.append(commands.PinInodes(tuple(inodes[-6:]), holder))
    return rng.choice(makers)
