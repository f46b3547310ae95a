"""The masters' addresses as a client knows them: configured, reported by the leader, and mentioned in redirects.

Once the membership has changed, the leader's list is stored next to the user's settings. The file is named after the
configured addresses, so it serves every client with the same cluster.ini, key file or settings.

Stored addresses are tried before configured ones, and cluster.ini and key files are never rewritten. A client that
cannot write the file knows only the configured masters at each start.
"""

import contextlib
import hashlib
import os
import threading
from collections.abc import Iterable
from pathlib import Path

from dfs.client.plan import MASTERS_MAX
from dfs.client.settings import settings_path
from dfs.net.address_file import load_addresses, save_addresses
from dfs.net.members import valid_addresses
from dfs.net.messages import MemberList


def address_file(cluster: str, configured: Iterable[str]) -> Path:
    """Return the file that holds the current addresses of the cluster that was at `configured`."""
    digest = hashlib.sha256("\0".join((cluster, *sorted(configured))).encode(errors="replace")).hexdigest()
    return settings_path(os.environ).with_name(f"masters-{digest[:16]}.json")


class MasterAddresses:
    """The addresses of one cluster's masters. Thread-safe: each attribute is replaced, never mutated."""

    def __init__(self, configured: tuple[str, ...], file: Path | None = None) -> None:
        self.configured, self.file = tuple(dict.fromkeys(configured)), file
        self.members: MemberList | None = None  # the newest list that a master has reported to this process
        self._lock = threading.Lock()
        self._learned = () if file is None else load_addresses(file)
        self.current = self._learned or self.configured  # plus addresses from redirects

    def fallback(self) -> tuple[str, ...]:
        """Return other addresses to try: those that another process has stored meanwhile, and the configured ones."""
        stored = () if self.file is None else load_addresses(self.file)
        return tuple(address for address in dict.fromkeys((*stored, *self.configured)) if address not in self.current)

    def add(self, addresses: Iterable[str]) -> bool:
        """Add addresses from a redirect, evicting the oldest such ones at the limit; return whether any was new."""
        with self._lock:
            new = [address for address in dict.fromkeys(addresses) if address not in self.current]
            kept = self._learned or self.configured
            hinted, room = [*self.current[len(kept) :], *new], MASTERS_MAX - len(kept)
            if not new or room <= 0:
                return False
            self.current = (*kept, *hinted[-room:])
            return True

    def learn(self, masters: MemberList | None, *, is_leader: bool) -> None:
        """Take a master's list. Only the leader's replaces the addresses, since another master may be outdated."""
        if masters is None:
            return
        addresses = valid_addresses(member.address for member in masters.members)
        # A restore returns to version 0, but not to the masters that an outdated configuration lists.
        if not masters.version and (not self._learned or set(addresses) == set(self.configured)):
            addresses = ()
        if not is_leader:
            self.add(addresses)
            return
        with self._lock:
            self.members = masters
            is_changed, self._learned = addresses != self._learned, addresses
            if addresses or is_changed:
                self.current = addresses or self.configured
            if is_changed and self.file is not None:
                with contextlib.suppress(OSError):
                    self.file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
                save_addresses(self.file, addresses)
