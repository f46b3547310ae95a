"""The reference model of membership, which derives each master's configuration from log entries alone."""

from collections.abc import Iterator, Mapping

from dfs.raft.configuration import CONFIGURATION, Configuration, Member, decode_configuration
from tests.support.sim.raft.world import Incarnation, RaftWorld


class ConfigurationModel:
    """All configuration entries that any master has held. `committed` maps log indexes to (command, term)."""

    def __init__(self, world: RaftWorld, committed: Mapping[int, tuple[bytes, int]]) -> None:
        self._world, self._committed = world, committed
        self._initial = Configuration(0, tuple(map(Member, world.peers)))
        self.entries: dict[tuple[int, int], Configuration] = {}  # by (log index, term)

    def is_new(self, command: bytes, index: int, term: int) -> bool:
        """Record a log entry; return whether it is a configuration that no master has held before."""
        if not command.startswith(CONFIGURATION) or (index, term) in self.entries:
            return False
        self.entries[index, term] = decode_configuration(command)
        return True

    def _is_committed(self, index: int, term: int) -> bool:
        return index in self._committed and self._committed[index][1] == term

    @property
    def last_committed(self) -> Configuration:
        key = max((key for key in self.entries if self._is_committed(*key)), default=None)
        return self._initial if key is None else self.entries[key]

    @property
    def possible(self) -> list[Configuration]:
        """The last committed configuration, and those that may succeed it."""
        last = self.last_committed
        return [last, *(one for one in self.entries.values() if one.version > last.version)]

    def of(self, process: Incarnation, before: int = 1 << 60) -> tuple[int, Configuration]:
        """Return the last configuration below index `before` in a master's checkpoint or log, and its index."""
        journal = process.engine.journal
        held = [
            (index, term)
            for index, term in self.entries
            if index < before
            and (self._is_committed(index, term) if index < journal.first_index else journal.term_at(index) == term)
        ]
        return (max(held)[0], self.entries[max(held)]) if held else (0, self._initial)

    def broken_rules(self, leader: Incarnation, index: int) -> Iterator[str]:
        """Yield the rules that a leader broke by appending the configuration at `index`."""
        engine, name = leader.engine, leader.host.name
        new, (old_index, old) = self.entries[index, engine.journal.term], self.of(leader, index)
        if len({*new.voters} ^ {*old.voters}) > 1:
            yield f"changes the voters from {old.voters} to {new.voters} in one entry"
        if new.version != old.version + 1:
            yield f"appends configuration {new.version} after configuration {old.version}"
        if old_index > engine.commit_index:
            yield f"appends configuration {new.version} before configuration {old.version} is committed"
        if engine.journal.term_at(engine.commit_index) != engine.journal.term:
            yield f"appends configuration {new.version} before it has committed an entry of its term"
        if name not in new.voters:
            yield "removes itself"
        if not old.version and {*new.voters} != {*old.voters}:
            yield "changes the voters before it has recorded those of cluster.ini"
        for voter in {*new.voters} - {*old.voters}:
            if self._world.hosts[voter].highest_index < old_index:
                yield f"gives {voter} a vote before it has caught up"
