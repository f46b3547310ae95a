"""Follows each acknowledged byte. It knows the contract, and nothing of the state machine.

Each write has one byte with a value of its own, so the byte can be recognized wherever it is. The mount *owes* it until
it is replaced, saved in a copy, dropped for a permitted reason, or stored with nothing left to commit.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from tests.support.mount.commit_search.choices import require

UNTRACKED: Final = b"."  # any byte that is not owed
_NEW_VALUES: Final = b"UVWXYZ"  # for the writes of one action; a snapshot renames them


class Owed(NamedTuple):
    value: bytes
    offset: int | None  # None for an append that is not stored yet
    is_append: bool


class Oracle:
    """Judges one action."""

    def __init__(self, owed: Iterable[Owed]) -> None:
        self.owed = list(owed)
        self._write_count = 0
        self.copied = b""  # the data of the copies that the action has saved
        self.may_drop = False  # the file is deleted, its lock is lost, or a quota cancels its rewrite

    def new_value(self) -> bytes:
        self._write_count += 1
        return _NEW_VALUES[self._write_count - 1 : self._write_count]

    def written(self, value: bytes, offset: int) -> None:
        self.owed = [byte for byte in self.owed if byte.offset != offset]
        self.owed.append(Owed(value, offset, is_append=False))

    def appended(self, value: bytes) -> None:
        self.owed.append(Owed(value, offset=None, is_append=True))

    def truncated(self, size: int) -> None:
        self.owed = [byte for byte in self.owed if byte.offset is None or byte.offset < size]

    def append_stored(self, content: bytes) -> None:
        """Take in the offsets that the masters have chosen."""
        for index, byte in enumerate(self.owed):
            if byte.is_append and byte.value in content:
                require(content.count(byte.value) == 1, "an append is stored twice")
                self.owed[index] = byte._replace(offset=content.index(byte.value))

    def removed_by_others(self, content: bytes) -> None:
        """Release the mount from the bytes that it had stored in a content that is now gone."""
        self.owed = [byte for byte in self.owed if not _is_stored(byte, content)]

    def check(self, *, stored: bytes, buffered: bytes, is_dirty: bool, is_reported: bool) -> None:
        """Find each owed byte after the action, and forget those that the mount owes no longer.

        `is_reported`: a program will get an error for the changes that the action has given up.
        """
        still_owed = []
        for byte in self.owed:
            if byte.value in buffered:
                still_owed.append(byte)
            elif _is_stored(byte, stored):
                if is_dirty:  # the next commit must not remove it
                    still_owed.append(byte)
            else:
                require(byte.value in self.copied or self.may_drop, f"acknowledged data is lost: {byte}")
                require(is_reported, f"acknowledged data is given up without a report: {byte}")
        self.owed = still_owed


def _is_stored(byte: Owed, content: bytes) -> bool:
    return byte.offset is not None and content[byte.offset : byte.offset + 1] == byte.value
