"""Who the masters of this cluster are, as far as this one knows: their names, and the disk behind each name.

A majority is counted over the masters in cluster.ini. Two files that differ by a master that takes part could each have
a majority of their own; so a name may be added to the file, and is never lost. A master takes part once all others have
answered it, and each of them notes its name and its disk first. So nobody listens to the disk that it had before: that
one has votes, and entries, of the past.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

import msgspec

from dfs.errors import ConfigError, StorageCorrupt
from dfs.raft.journal import replace_file
from dfs.raft.wire import Life, Refusal

FILE = "identity.json"
_DISK_ID_SIZE = 8  # random bytes


class Known(msgspec.Struct, frozen=True):
    """What is known of another master. `disk`: empty until it has told; `generation`: the how manieth it is.

    `seen`: a term that it was in, and the end of its log then. `run`: which of its processes that was (`Life.run`).
    """

    disk: str = ""
    generation: int = 0
    seen: tuple[int, int] = (0, 0)
    run: int = 0


class _Content(msgspec.Struct, frozen=True):
    """`masters` by name."""

    format: int
    disk: str
    generation: int
    masters: dict[str, Known]


_DECODER: msgspec.json.Decoder[_Content] = msgspec.json.Decoder(_Content)


class Identity:
    """One master's `disk` id, and the `others` that it knows by name. `listed`: the masters in cluster.ini.

    `seen`: the newest term of each other master, and an end that its log had then, in this life.
    """

    def __init__(self, folder: Path, name: str, listed: Collection[str], *, is_member: bool, fsync: bool) -> None:
        self._path, self._name, self._listed, self._fsync = folder / FILE, name, frozenset(listed), fsync
        self.is_member = is_member
        self.disk, self.generation = "", 0
        self.others: dict[str, Known] = {}
        self.seen: dict[str, tuple[int, int]] = {}
        self._load()

    def _load(self) -> None:
        """Read the file; without one, begin it. A member of a program that kept none believes cluster.ini once."""
        try:
            content = _DECODER.decode(self._path.read_bytes())
        except FileNotFoundError:
            self.renew()
            if self.is_member:
                self.note_listed()
            return
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise StorageCorrupt(
                f"{self._path} cannot be read ({error}). Compare cluster.ini with that of the other masters, then move "
                "this file away and start again: it is written anew"
            ) from None
        self.disk, self.generation, self.others = content.disk, content.generation, content.masters

    def renew(self) -> None:
        """Be another disk to the other masters from now on."""
        self.disk = os.urandom(_DISK_ID_SIZE).hex()
        self.save()

    def begin_anew(self) -> None:
        """Be another disk, one that knows nothing of the others': they may have been replaced since this was copied."""
        self.is_member = False
        self.generation, self.others = 0, dict.fromkeys(self.others, Known())
        self.renew()

    @property
    def disks(self) -> dict[str, tuple[int, str]]:
        """Generation and disk of each other master, by name."""
        return {name: (known.generation, known.disk) for name, known in self.others.items()}

    def save(self) -> None:
        for peer, seen in self.seen.items():
            known = self.others.get(peer)
            if known is not None and seen > known.seen:
                self.others[peer] = msgspec.structs.replace(known, seen=seen)
        content = _Content(1, self.disk, self.generation, self.others)
        replace_file(self._path, msgspec.json.encode(content), fsync=self._fsync)

    def check_listed(self) -> None:
        """Raise `ConfigError` for a cluster.ini with which this member could lose what was acknowledged."""
        if not self.is_member:
            return
        missing = sorted(self.others.keys() - self._listed)
        if missing:
            sections = ", ".join(f"[master:{name}]" for name in missing)
            raise ConfigError(
                f"cluster.ini of master {self._name} lacks {sections} of this cluster: a majority would be another "
                "one, and acknowledged changes could be lost. Put back what is missing. A machine that is gone is "
                "replaced under its name; for fewer masters export the state and import it into new ones "
                "(docs/admin/operating.md)"
            )
        had, wanted = len(self.others) + 1, len(self._listed)
        if wanted // 2 + 1 > had:
            raise ConfigError(f"cluster.ini lists {wanted} masters, and this cluster has {had}: {_way_to_grow(had)}")

    def note_listed(self) -> None:
        """Know all masters in cluster.ini from now on."""
        missing = self._listed - self.others.keys() - {self._name}
        if missing:
            self.others.update(dict.fromkeys(sorted(missing), Known()))
            self.save()

    def note(self, peer: str, life: Life) -> None:
        """Know, on disk, that a master has this disk, and no other one from now on."""
        known = self.others.get(peer, Known())
        if known.disk != life.disk:
            self.seen.pop(peer, None)
            self.others[peer] = Known(life.disk, max(known.generation + 1, life.generation), run=life.run)
            self.save()

    def meet(self, peer: str, life: Life) -> None:
        """Know which process of a master is heard from now on."""
        known = self.others.get(peer)
        if known is not None and known.disk == life.disk:
            self.others[peer] = msgspec.structs.replace(known, run=life.run)

    def learn(self, life: Life) -> None:
        """Hear which disks a master knows. Who joins has forgotten them, or has an old copy: it believes the newest."""
        before = self.generation, dict(self.others)
        for name, (generation, disk) in life.masters.items():
            if name == self._name:
                if disk == self.disk:
                    self.generation = max(self.generation, generation)
                elif not self.is_member and disk:
                    self.generation = max(self.generation, generation + 1)
            elif not self.is_member and generation > self.others.get(name, Known()).generation:
                self.others[name] = Known(disk, generation)
        if before != (self.generation, self.others):
            self.save()

    def is_replaced(self, peer: str, life: Life) -> bool:
        """Whether this disk of a member is known to be one of the past."""
        known = self.others.get(peer, Known())
        if not life.is_member or known.disk in ("", life.disk):
            return False
        return self.is_member or life.generation < known.generation

    def refusal(self, peer: str, life: Life) -> tuple[Refusal, str] | None:
        """Return why a master that says this of itself is not listened to; None when it is."""
        if not self.is_member and (missing := sorted({*life.masters} - self._listed)):
            why = f"cluster.ini of {self._name} lacks [master:{missing[0]}], which {peer} knows: make the files equal"
            return Refusal.OTHER, why
        if not life.is_member:
            return None  # its word counts once all have noted its disk
        if self.is_replaced(peer, life):
            return Refusal.OTHER, (
                f"this disk of master {peer} was replaced by another one and has votes of the past: {self._name} does "
                f"not listen to it. If `dfs status` shows {peer} at work all the same, it is {self._name} that has the "
                "past: start that one with an empty data_dir, not this one. Else stop this process; its folder stays "
                f"as it is. If this machine is to be {peer} again, stop the other one, and start here with an empty "
                "data_dir"
            )
        # Terms only grow, and within one nothing is cut off that a master said it holds: see `seen`. A new process is
        # judged by what it found on its disk: its term may have grown since then.
        known = self.others.get(peer, Known())
        is_same_run = not life.run or known.run in (0, life.run)
        end = (life.term, life.last_index) if is_same_run else life.begun
        if known.disk == life.disk and end < max(known.seen, self.seen.get(peer, (0, 0))):
            return Refusal.SET_BACK, f"the disk of master {peer} was set back to an earlier state"
        return None


def _way_to_grow(had: int) -> str:
    if had == 1:
        return (
            "a single master cannot take others in. Start it with the old cluster.ini and `dfs admin export`; then "
            "stop it, move its data_dir away, and `dfs admin import` with the new file (docs/admin/operating.md)"
        )
    return "they would wait for each other. Add two at most, start them, and wait until all are followers"
