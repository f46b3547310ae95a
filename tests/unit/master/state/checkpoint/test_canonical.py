"""The state checksum must be equal on all masters that applied the same log, because a difference stops a master.

`SEEDS=500` runs longer. tests/compat/test_state_checksums.py covers other processes and the previous release.
"""

from random import Random

import pytest

from dfs.master.raft_state import MasterState
from dfs.master.state.clients import sessions
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.tree import nodes
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import SessionId
from tests.differential.differences import seeds
from tests.support.sim.raft.restored import make_directory, state_with
from tests.support.sim.raft.state_logs import checksum_of, random_log

DIRECTORIES = ("/", "/a", "/a/b", "/c")


def reloaded(state: MasterState) -> MasterState:
    other = MasterState()
    other.load(state.dump())
    return other


@pytest.mark.long
@pytest.mark.guarantee("Masters hold the same state")
@pytest.mark.parametrize("seed", seeds(4))
def test_checksum_does_not_depend_on_loaded_checkpoints(seed: int, request: pytest.FixtureRequest) -> None:
    if seed % 4:
        request.getfixturevalue("tiny_steps")
    if seed % 3:
        request.getfixturevalue("tiny_pages")
    log, rng = random_log(seed, 200), Random(seed)
    states = {share: MasterState() for share in (0.0, 0.02, 0.2, 1.0)}  # by the share of entries followed by a load
    for position, (entry, checksum) in enumerate(zip(log.entries, log.checksums, strict=True)):
        for share, state in states.items():
            state.apply_encoded(entry)
            states[share] = reloaded(state) if rng.random() < share else state
            assert checksum_of(states[share]) == checksum, f"after entry {position}, reloaded with probability {share}"


def snapshot_command(rng: Random, call: CallId) -> m.Message:
    """Return a change to a few wide directories, or to their snapshots."""

    def path() -> str:
        return rng.choice(DIRECTORIES).rstrip("/") + f"/{rng.randrange(14)}"

    directory, name = rng.choice(DIRECTORIES), rng.choice("stuvw")
    return rng.choice(
        [
            *[m.Touch(call, path())] * 8,
            *[m.Delete(call, path(), True, rng.random() < 0.8)] * 4,
            *[m.CreateSnapshot(call, directory, name)] * 2,
            m.MakeDirectory(call, rng.choice([directory, path()]), True),
            m.Rename(call, path(), path(), True),
            m.Link(call, path(), path()),
            m.RemoveSnapshot(call, directory, name),
            m.RestoreSnapshot(call, directory, name, rng.choice(["", "3", "b"])),
            m.Copy(call, f"{directory.rstrip('/')}/.snapshot/{name}/3", path()),
            m.EmptyTrash(call),
        ]
    )


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(4))
def test_checksum_does_not_depend_on_loaded_block_boundaries(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A load repacks the blocks of entries that directories share with their snapshots."""
    monkeypatch.setattr(nodes, "BLOCK_MAX", 2 + seed % 4)
    rng, states = Random(seed), {share: MasterState() for share in (0.0, 0.03, 0.3)}
    for number in range(1, 400):
        call = CallId(SessionId(b"s" * 16), number, number)
        setup = [m.MakeDirectory(call, "/a/b", True), m.MakeDirectory(call, "/c")]
        command = setup[number - 1] if number <= len(setup) else snapshot_command(rng, call)
        for share, state in states.items():
            if number == 1 + seed % 2 * 100:
                state.apply(number, RaiseLevel(LEVEL))
            state.apply(number, command)
            states[share] = reloaded(state) if rng.random() < share else state
        assert len(set(map(checksum_of, states.values()))) == 1, f"after command {number}: {command}"
    assert states[0.0].parts.snapshots.count


@pytest.mark.usefixtures("tiny_steps")
def test_random_logs_cover_the_fragile_tables() -> None:
    seen = random_log(1, 200).seen | random_log(2, 200).seen
    assert seen == {"snapshots", "pending work", "locks", "tails", "trash"}


def test_checksum_ignores_the_text_of_stored_errors_but_not_their_outcome() -> None:
    state = state_with("/a")
    state.apply(0, make_directory("/missing/b"))
    before, session = checksum_of(state), next(reversed(state.parts.sessions.values()))
    session.results[1] = sessions.encode_result(m.ErrorReply("not_found", "reworded " * 100_000, {}))
    assert checksum_of(state) == before
    session.results[1] = sessions.encode_result(m.Done())
    assert checksum_of(state) != before


def test_checksum_changes_with_one_field_of_one_directory() -> None:
    state = state_with("/a", "/b")
    before = checksum_of(state)
    state.parts.find("/b").mtime_us ^= 1 << 20
    assert checksum_of(state) != before
