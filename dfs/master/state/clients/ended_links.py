"""The replicated table of the share links that were ended before their expiry (dfs.web.shares).

It is outside the namespace, so that no rename, undelete or snapshot restore can bring a link back. Each access key has
its own rows, which count only for its own links. The rows of the cluster secret count for all links.
"""

from typing import Final

import msgspec

from dfs.errors import LimitExceeded
from dfs.master.state.table import UNCHANGED, Table, hex_field

ENDED_LINKS_MAX: Final = 256  # rows of one key, or of the cluster secret; they take about 50 KiB of memory


class EndedLink(msgspec.Struct, frozen=True, array_like=True, gc=False):
    key_id: bytes  # of the key that ended the link; empty for the cluster secret
    link_id: bytes
    expires_ms: int


class EndedLinks(dict[bytes, dict[EndedLink, None]]):
    """The rows by `key_id`, oldest first."""

    def has(self, link: EndedLink) -> bool:
        return link in self.get(link.key_id, ())

    def add(self, link: EndedLink, now_ms: int) -> None:
        """Record a link. Expired ones are dropped only to make room, because a reset can move the calendar back."""
        rows = self.get(link.key_id, {}) | {link: None}
        if len(rows) > ENDED_LINKS_MAX:
            rows = {row: None for row in rows if row.expires_ms > now_ms}
        if len(rows) > ENDED_LINKS_MAX:
            raise LimitExceeded(
                f"you have ended {ENDED_LINKS_MAX} share links that have not expired, which is the limit; "
                "wait until one expires, or end all links of an access key with `dfs key rotate`"
            )
        self[link.key_id] = rows

    def restore(self, row: EndedLink) -> None:
        self.setdefault(row.key_id, {})[row] = None

    def check_invariants(self) -> None:
        assert all(0 < len(rows) <= ENDED_LINKS_MAX for rows in self.values()), "wrong number of ended links"


class EndedLinkRows(msgspec.Struct, frozen=True, array_like=True, tag=290):
    rows: list[EndedLink]  # absent before LEVEL_ENDED_LINKS


ENDED_LINKS: Final = Table[EndedLinks, EndedLink](
    piece=EndedLinkRows,
    export_name="ended_link",
    export_fields={"key_id": hex_field("key_id"), "link_id": hex_field("link_id")},
    rows=lambda table: ((48, row) for rows in table.values() for row in rows),
    restore=EndedLinks.restore,
    check_invariants=EndedLinks.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
