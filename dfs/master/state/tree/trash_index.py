"""The trash entries by the directory from which they were deleted. Derived from the entries, and never stored.

Commands can copy the files that it names, so it depends only on which entries exist, and not on their history.
"""

from bisect import insort
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

from dfs.master.state.tree.key_trash import delete_sorted
from dfs.master.state.tree.nodes import EntryTable
from dfs.paths import NAME_SIZE_MAX, encode_name

_SHORT_NAME = 48  # characters that fit in a name together with any suffix

type Item = int  # a trash ID, or the negated inode of a subdirectory that has entries at or below it


def _numbered(name: str, item: Item) -> str:
    suffix = f".deleted-{item}" if item > 0 else f".deleted-d{-item}"
    if len(encode_name(name + suffix)) <= NAME_SIZE_MAX:
        return name + suffix
    if item < 0:  # a directory that was renamed is an item under several names, which may have the same beginning
        suffix += f"-{blake2b(encode_name(name), digest_size=12).hexdigest()}"
    return name[:_SHORT_NAME] + suffix


@dataclass(slots=True, eq=False)
class Place:
    """One directory at one path. A directory that was renamed, or created again, has another place."""

    items: EntryTable[list[Item]] = field(default_factory=EntryTable)  # by name, in ascending order
    numbered: EntryTable[tuple[str, Item]] = field(default_factory=EntryTable)  # the items that share a name
    below: dict[tuple[str, int], Place] = field(default_factory=dict)  # by name and inode

    def add(self, names: Sequence[str], inodes: Sequence[int], trash_id: int) -> None:
        """Add the entry at the path `names`. `inodes` are those of the directories on the way."""
        place = self
        for key in zip(names[:-1], inodes, strict=False):
            if key not in place.below:
                place.below[key] = Place()
                place.add_item(key[0], -key[1])
            place = place.below[key]
        place.add_item(names[-1], trash_id)

    def remove(self, names: Sequence[str], inodes: Sequence[int], *trash_ids: int) -> None:
        """Undo `add` for ascending IDs, and remove the places that become empty."""
        keys, places = list(zip(names[:-1], inodes, strict=False)), [self]
        for key in keys:
            places.append(places[-1].below[key])
        places[-1].remove_items(names[-1], trash_ids)
        while keys and not places.pop().items:
            del places[-1].below[key := keys.pop()]
            places[-1].remove_items(key[0], [-key[1]])

    def add_item(self, name: str, item: Item) -> None:
        if (items := self.items.get(name)) is None:
            self.items.add(name, [item])
            return
        insort(items, item)
        for one in items if len(items) == 2 else (item,):
            self.numbered.add(_numbered(name, one), (name, one))

    def remove_items(self, name: str, removed: Sequence[Item]) -> None:
        items = self.items.get(name) or []
        if len(items) > 1:
            for one in items if len(items) - len(removed) == 1 else removed:
                self.numbered.remove(_numbered(name, one))
        delete_sorted(items, removed)
        if not items:
            self.items.remove(name)

    def contents(self) -> list[object]:
        """Return everything at and below this place, for a comparison."""
        places, found = [self], list[object]()
        for place in places:
            keys = sorted(place.below)
            found += list(place.items.items()), list(place.numbered.items()), keys
            places += [place.below[key] for key in keys]
        return found
