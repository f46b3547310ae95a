"""Chunk servers that have tried to register with the ID of another, as a cloned machine does. Pure."""

from dataclasses import dataclass
from typing import Final

from dfs.rules.ids import ServerId

FORGET_AFTER_S: Final = 25.0  # a refused server tries again every 10 s


@dataclass(slots=True)
class Twin:
    """A refused process, which last tried at `last_s`."""

    incarnation: bytes
    text: str  # its name and address
    last_s: float
    is_proven: bool = False  # both have run at the same time, so this is not the same server at a new address


class Twins:
    """The refused processes of each server ID."""

    def __init__(self) -> None:
        self._twins: dict[ServerId, dict[bytes, Twin]] = {}

    def record(self, server_id: ServerId, incarnation: bytes, text: str, now_s: float) -> Twin:
        twin = self.find(server_id, incarnation) or Twin(incarnation, text, now_s)
        twin.last_s = now_s
        self._twins[server_id] = {it.incarnation: it for it in (*self._recent(server_id, now_s), twin)}
        return twin

    def find(self, server_id: ServerId, incarnation: bytes) -> Twin | None:
        return self._twins.get(server_id, {}).get(incarnation)

    def record_heartbeat(self, server_id: ServerId, incarnation: bytes) -> None:
        """Record that the process which has the ID is still running."""
        for twin in self._twins.get(server_id, {}).values():
            twin.is_proven |= twin.incarnation != incarnation

    def text(self, server_id: ServerId, now_s: float) -> str:
        """Return the name and address of a twin that still tries to register, or ""."""
        return next((it.text for it in self._recent(server_id, now_s) if it.is_proven), "")

    def _recent(self, server_id: ServerId, now_s: float) -> list[Twin]:
        return [it for it in self._twins.get(server_id, {}).values() if now_s - it.last_s <= FORGET_AFTER_S]
