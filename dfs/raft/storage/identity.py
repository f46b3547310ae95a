"""This master's persistent record of the cluster's masters: their names, and the ID of each one's disk.

Until the first membership change, the quorum is computed from the masters in cluster.ini. If two masters' files
disagreed about an active master, there could be two disjoint quorums. A name may therefore be added to the file but
never removed.

A new master participates only after all others have answered it, and each of them durably records its name and disk ID
before answering. From then on they reject its previous disk, whose votes and log entries are stale.
"""

import os
from collections.abc import Collection, Iterable
from pathlib import Path

import msgspec

from dfs.errors import ConfigError, StorageCorrupt
from dfs.raft.configuration import EPOCH_SHIFT, FIRST_CHANGE, Member
from dfs.raft.storage.records import RECOVER
from dfs.raft.wire import Introduction, Refusal
from dfs.system.files import Sync, replace_file

FILE = "identity.json"
_DISK_ID_SIZE = 8  # random bytes


class Known(msgspec.Struct, frozen=True):
    """What this master knows about another master's data directory, to detect a replaced or rolled back disk.

    `disk` is the directory's random ID, empty until reported. `generation` counts the disks that the master has had.
    `seen` is the highest (term, last log index) that it has reported, and `run` identifies the process that reported
    it.
    """

    disk: str = ""
    generation: int = 0
    seen: tuple[int, int] = (0, 0)
    run: int = 0


class _Content(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of identity.json. `masters` is keyed by name.

    `added` names those that are known only from a membership change, which cluster.ini need not list.
    """

    format: int
    disk: str
    generation: int
    masters: dict[str, Known]
    added: list[str] = []


_DECODER: msgspec.json.Decoder[_Content] = msgspec.json.Decoder(_Content)


class Identity:
    """The IDs of this master's data directory (`disk`) and of the other masters' (`others`, by name).

    They are stored in identity.json. `listed` names the masters in cluster.ini. `seen` holds the highest (term, last
    log index) that this process has observed on each other master.
    """

    def __init__(self, directory: Path, name: str, listed: Collection[str], *, is_member: bool, fsync: bool) -> None:
        self._path, self._name, self._listed, self._fsync = directory / FILE, name, frozenset(listed), fsync
        self.is_member = is_member
        self.disk, self.generation = "", 0
        self.version = 0  # of the newest configuration that this master has heard of
        self.others: dict[str, Known] = {}
        self.seen: dict[str, tuple[int, int]] = {}
        self._required: set[str] = set()  # the recorded masters that cluster.ini has listed
        self._load()

    def _load(self) -> None:
        """Read identity.json, or create it.

        A voting master that was upgraded from a version without this file takes the list of masters from cluster.ini.
        """
        try:
            content = _DECODER.decode(self._path.read_bytes())
        except FileNotFoundError:
            self.renew()
            if self.is_member:
                self.record_listed()
            return
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise StorageCorrupt(
                f"{self._path} cannot be read ({error}). Check that cluster.ini matches that of the other masters, "
                "then move this file away and restart; it will be recreated"
            ) from None
        self.disk, self.generation, self.others = content.disk, content.generation, content.masters
        self._required = self.others.keys() - set(content.added)

    def renew(self) -> None:
        """Generate and save a new random ID for this master's data directory (its disk ID)."""
        self.disk = os.urandom(_DISK_ID_SIZE).hex()
        self.save()

    def reset_disk_id(self) -> None:
        """Give a copied data directory a new ID, and forget the other masters' disk IDs, which may be outdated."""
        self.is_member = False
        self.generation, self.others = 0, dict.fromkeys(self.others, Known())
        self.renew()

    @property
    def disks(self) -> dict[str, tuple[int, str]]:
        """For each other master by name: how many data directories it has had, and the ID of the current one."""
        return {name: (known.generation, known.disk) for name, known in self.others.items()}

    def save(self) -> None:
        for peer, seen in self.seen.items():
            known = self.others.get(peer)
            if known is not None and seen > known.seen:
                self.others[peer] = msgspec.structs.replace(known, seen=seen)
        self._required |= self.others.keys() & self._listed
        content = _Content(1, self.disk, self.generation, self.others, sorted(self.others.keys() - self._required))
        replace_file(self._path, msgspec.json.encode(content), Sync.full_if(self._fsync))

    def check_listed(self) -> None:
        """Raise `ConfigError` if the masters listed in cluster.ini could cause the loss of acknowledged changes."""
        if not self.is_member:
            return
        missing = sorted(self._required - self._listed)
        if missing:
            sections = ", ".join(f"[master:{name}]" for name in missing)
            raise ConfigError(
                f"cluster.ini of master {self._name} lacks {sections} of this cluster, which would change the quorum "
                "and could lose acknowledged changes. Restore the missing sections. Replace a lost machine under the "
                "same master name; to reduce the number of masters, use `dfs admin remove-master` "
                "(see `dfs help servers`). If "
                "that was done while this master was stopped, start it once with the former sections"
            )
        had, wanted = len(self._required) + 1, len(self._listed)
        if wanted // 2 + 1 > had:
            raise ConfigError(f"cluster.ini lists {wanted} masters, but this cluster has {had}: {_growth_advice(had)}")

    def record_listed(self) -> None:
        """Durably record the names of all masters in cluster.ini."""
        missing = self._listed - self.others.keys() - {self._name}
        if missing:
            self.others.update(dict.fromkeys(sorted(missing), Known()))
            self.save()

    def record_disk(self, peer: str, introduction: Introduction) -> None:
        """Durably record the ID of another master's data directory, replacing the previous one."""
        known = self.others.get(peer, Known())
        if known.disk != introduction.disk:
            self.seen.pop(peer, None)
            self.others[peer] = Known(
                introduction.disk, max(known.generation + 1, introduction.generation), run=introduction.run
            )
            self.save()

    def record_process(self, peer: str, introduction: Introduction) -> None:
        """Record the random process ID that a peer sent on connecting, so that its next restart can be detected."""
        known = self.others.get(peer)
        if known is not None and known.disk == introduction.disk:
            self.others[peer] = msgspec.structs.replace(known, run=introduction.run)

    def merge_disk_ids(self, introduction: Introduction) -> None:
        """Merge the data directory IDs that a peer knows for all masters.

        A master that is still joining has none or stale ones, and adopts the newest.
        """
        before = self.generation, dict(self.others)
        for name, (generation, disk) in introduction.masters.items():
            if name == self._name:
                if disk == self.disk:
                    self.generation = max(self.generation, generation)
                elif not self.is_member and disk:
                    self.generation = max(self.generation, generation + 1)
            elif not self.is_member and generation > self.others.get(name, Known()).generation:
                self.others[name] = Known(disk, generation)
        if before != (self.generation, self.others):
            self.save()

    def adopt_disks(self, members: Iterable[Member]) -> set[str]:
        """Durably record the disk IDs from a configuration if they are newer; return the names that changed.

        A voting master has witnessed every replacement of a disk, so for it only a master's admission is news.
        """
        before, changed = self.generation, set()
        for member in members:
            known = self.others.get(member.name, Known())
            shift = EPOCH_SHIFT if self.is_member and known.disk else 0
            if member.name == self._name:
                self.generation = max(self.generation, member.generation if member.disk == self.disk else 0)
            elif member.disk and member.generation >> shift > known.generation >> shift:
                if known.disk != member.disk:
                    self.seen.pop(member.name, None)
                    known = Known(member.disk)
                self.others[member.name] = msgspec.structs.replace(known, generation=member.generation)
                changed.add(member.name)
        if changed or self.generation != before:
            self.save()
        return changed

    def is_replaced(self, peer: str, introduction: Introduction) -> bool:
        """Return whether a peer claims to be a voting member although its disk is known to have been replaced."""
        known = self.others.get(peer, Known())
        if not introduction.is_member or known.disk in ("", introduction.disk):
            return False
        if introduction.generation >> EPOCH_SHIFT > known.generation >> EPOCH_SHIFT:
            return False  # the name was removed and added again while this master was absent
        return self.is_member or introduction.generation < known.generation

    def is_replaced_for(self, introduction: Introduction) -> bool:
        """Return whether a voting peer knows a later disk of this voting master, and therefore rejects this one."""
        generation, disk = introduction.masters.get(self._name, (0, ""))
        return self.is_member and introduction.is_member and disk != self.disk and generation > self.generation

    def refusal(self, peer: str, introduction: Introduction) -> tuple[Refusal, str] | None:
        """Return the reason to reject a peer, given its first message, or None to accept it."""
        is_file_binding = not self.is_member and max(introduction.version, self.version) < FIRST_CHANGE
        if is_file_binding and (missing := sorted({*introduction.masters} - self._listed)):
            why = f"cluster.ini of {self._name} lacks [master:{missing[0]}], which {peer} knows; use identical files"
            return Refusal.OTHER, why
        if not introduction.is_member:
            return None  # it cannot vote until all masters have recorded its disk
        if self.is_replaced(peer, introduction):
            return Refusal.OTHER, (
                f"this disk of master {peer} was replaced or restored, so {self._name} rejects its votes. Either of "
                "the two masters may hold the newest copy of the metadata: keep both data directories, make sure that "
                f"only one process runs as {peer}, and {RECOVER}"
            )
        # Terms only increase, and acknowledged entries are never truncated within a term, so `seen` is a lower bound.
        # A restarted process is checked by what it found on disk at startup, since its term may have increased since.
        known = self.others.get(peer, Known())
        is_same_run = not introduction.run or known.run in (0, introduction.run)
        end = (introduction.term, introduction.last_index) if is_same_run else introduction.begun
        if known.disk == introduction.disk and end < max(known.seen, self.seen.get(peer, (0, 0))):
            return Refusal.SET_BACK, f"the disk of master {peer} was rolled back to an earlier state"
        return None


def _growth_advice(had: int) -> str:
    if had == 1:
        return (
            "masters cannot be added to a single master by editing the file. Start it with the old cluster.ini, and "
            "run `dfs admin add-master` (see `dfs help servers`)"
        )
    return "the existing masters would not form a quorum. Add two at most, start them, and wait until all are followers"
