"""The cluster configuration: which masters exist, which of them vote, and their addresses.

Until the first membership change, the masters are those in cluster.ini (version 0) and nothing is stored. Afterwards
each change is a log entry that holds the whole configuration, so that truncating or replaying it is harmless. An entry
takes effect on a master as soon as it is in that master's log, committed or not (Raft thesis, 4.1).

Exports and metadata backups hold no configuration, so a restored cluster starts at version 0. A master may start at an
address that differs from its log, because one that was moved while it was stopped has the old address there.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from dfs.errors import StorageCorrupt
from dfs.raft.entry import Entry

CONFIGURATION: Final = b"\x04"  # first byte of a log entry; pysyncobj reserves 0 to 3
FIRST_CHANGE: Final = 2  # version 1 records cluster.ini; a log with a later one never falls back to the file
EPOCH_SHIFT: Final = 20  # a disk generation is (version that admitted the master << EPOCH_SHIFT) + later replacements


class Member(msgspec.Struct, frozen=True, array_like=True):
    """One master. A master that is not a voter is a learner: it receives the log, but is in no quorum.

    `disk` and `generation` identify its data directory (dfs.raft.storage.identity). A learner receives entries only
    once its `disk` is recorded, and only on that disk.
    """

    name: str
    address: str = ""  # for clients
    raft_address: str = ""
    is_voter: bool = True
    disk: str = ""
    generation: int = 0


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """All masters. `version` counts the changes, and `removed` lists the most recently removed names."""

    version: int
    members: tuple[Member, ...]
    removed: tuple[str, ...] = ()

    def get(self, name: str) -> Member | None:
        return next((member for member in self.members if member.name == name), None)

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.members if member.is_voter)

    @property
    def replicas(self) -> tuple[str, ...]:
        """The masters that receive the log: the voters, and the learners whose disk is recorded."""
        return tuple(member.name for member in self.members if member.is_voter or member.disk)


_DECODER: Final = msgspec.msgpack.Decoder(Configuration)


def encode_configuration(configuration: Configuration) -> bytes:
    return CONFIGURATION + msgspec.msgpack.encode(configuration)


def decode_configuration(command: bytes) -> Configuration:
    try:
        return _DECODER.decode(command[1:])
    except msgspec.DecodeError as error:
        raise StorageCorrupt(f"a configuration entry of the Raft log cannot be decoded ({error})") from None


class ConfigurationHistory:
    """The configurations in a master's checkpoint and log, by log index. `initial` applies before the first."""

    def __init__(self, initial: Configuration) -> None:
        self._initial = initial
        self._stack: list[tuple[int, Configuration]] = [(0, initial)]

    @property
    def latest(self) -> Configuration:
        """The configuration in effect."""
        return self._stack[-1][1]

    @property
    def latest_index(self) -> int:
        return self._stack[-1][0]

    def at(self, index: int) -> Configuration:
        """Return the configuration in effect after the entry at `index`, which must not precede the checkpoint."""
        return next((found for start, found in reversed(self._stack) if start <= index), self._stack[0][1])

    def append(self, command: bytes, index: int) -> None:
        self._stack.append((index, decode_configuration(command)))

    def truncate(self, index: int) -> None:
        """Discard the configurations from log index `index` on."""
        while len(self._stack) > 1 and self._stack[-1][0] >= index:
            self._stack.pop()

    def forget_before(self, index: int) -> None:
        """Discard the configurations that were superseded at or before log index `index`."""
        while len(self._stack) > 1 and self._stack[1][0] <= index:
            del self._stack[0]

    def load(self, index: int, configuration: Configuration | None, entries: Iterable[Entry]) -> None:
        """Start again from a checkpoint at `index` with its `configuration`, followed by the log `entries`."""
        self._stack = [(0, self._initial) if configuration is None else (index, configuration)]
        for command, position, _ in entries:
            if position > index and command.startswith(CONFIGURATION):
                self.append(command, position)
